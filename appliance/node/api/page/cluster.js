// The cluster's part of the front page: health, network, sites, events and hosts.

import { h } from "./elements.js";
import { number } from "./format.js";
import { store } from "./store.js";
import { table } from "./tables.js";
import { card, command, figures, note, relativeTime, withCommands } from "./widgets.js";

const MAX_EVENTS = 8;
const MAX_LANE_VERSIONS = 100;
const MAX_LABELLED_NODES = 12;
const isDemo = document.querySelector('meta[name="p2pfl-demo"]') !== null;
let demoMessage = "";

/** The node's verdict, and a tone that is never more reassuring than the problems allow. */
export function health() {
  const { status, disconnected } = store;
  if (disconnected) return { tone: "lost", verdict: `No response from ${status.node}.` };
  const tone = status.problems.some((problem) => problem.stops) ? "stops" : !status.leader || status.problems.length ? "warns" : "calm";
  return { tone, verdict: status.verdict };
}

export const leaderText = ({ leader, is_member, node }) => (leader ? `${leader} is the leader.` : is_member ? "No leader." : `${node} is not a member.`);

// --- demo mode: the viewer can kill the leader ---

function actionButton(text, path) {
  const onclick = async () => {
    const response = await fetch(path, { method: "POST" }).catch(() => null);
    demoMessage = response ? await response.text() : "";
    store.render();
  };
  return h("button", { type: "button", key: path, onclick }, text);
}

export const demoRemedy = ({ kind, node }) => (isDemo && kind === "site-down" ? actionButton(`Restart ${node}`, `demo/start/${encodeURIComponent(node)}`) : null);

const demoControls = ({ leader }) =>
  isDemo && leader && h("div", { id: "demo" }, actionButton("Kill the leader", "demo/kill"), note(demoMessage || `Kills ${leader} immediately. Watch the failover and the curve.`));

// --- network diagram ---

function mesh(status) {
  const [names, sites] = [Object.keys(status.nodes), Object.values(status.nodes)];
  const isLarge = names.length > MAX_LABELLED_NODES;
  const positions = names.map((_, index) => {
    const angle = (2 * Math.PI * index) / names.length - Math.PI / 2;
    return [130 * Math.cos(angle), 130 * Math.sin(angle)];
  });
  const leader = names.indexOf(status.leader);
  const links = names.flatMap((_, from) =>
    names.slice(from + 1).map((_, offset) => {
      const to = from + 1 + offset;
      const other = from === leader ? to : to === leader ? from : -1;
      const isUnreachable = [from, to].some((end) => Object.hasOwn(status.network.unreachable, names[end])) && [from, to].some((end) => names[end] === status.node);
      if ([from, to].some((end) => sites[end].state === "missing") || (isLarge && other < 0 && !isUnreachable)) return null;
      const [[x1, y1], [x2, y2]] = [positions[from], positions[to]];
      return h("line", { x1, y1, x2, y2, class: isUnreachable ? "unreachable" : other >= 0 && sites[other].state === "finished" ? "sent" : "open" });
    }),
  );
  const markers = names.map((node, index) => {
    const [x, y] = positions[index];
    const kind = index === leader ? "leads" : sites[index].state;
    const side = Math.abs(x) < 20 ? "middle" : x > 0 ? "start" : "end";
    const offset = index === leader ? 34 : 28;
    const label = { x: side === "middle" ? x : x + Math.sign(x) * offset, y: side === "middle" ? y + Math.sign(y) * offset + 6 : y + 6 };
    return h(
      "g",
      { class: kind },
      h("circle", { cx: x, cy: y, r: (index === leader ? 18 : 11) * (isLarge ? 0.7 : 1) }),
      kind === "missing" && h("path", { d: `M${x - 5} ${y - 5}l10 10m0-10l-10 10` }),
      (!isLarge || kind === "missing") && h("text", { ...label, "text-anchor": side }, node.length > 9 ? `${node.slice(0, 8)}…` : node),
    );
  });
  return h("svg", { id: "mesh", viewBox: "-250 -185 500 370", role: "img", "aria-label": "The nodes and their connections" }, links, markers);
}

export function healthCard(status) {
  const { tone, verdict } = health();
  if (store.disconnected) return card("cluster", "Cluster", null, note("Its state is unknown."));
  return h(
    "section",
    { id: "cluster", class: `card ${tone}`, "aria-label": "Cluster" },
    h("h2", { id: "verdict" }, verdict),
    h("h3", { id: "who" }, leaderText(status)),
    note(relativeTime(status.at - status.leader_since_s, "For ", ""), `, in term ${status.term}`),
    demoControls(status),
    mesh(status),
    h("ul", { id: "zeros" }, Object.entries(status.must_be_zero).map(([name, amount]) => h("li", { class: amount > 0 && "bad" }, h("strong", {}, amount), " ", h("span", {}, name)))),
  );
}

export function operationCard({ model, quality, study, studies, at, outlook, spare, trend, underway }) {
  const ofStudy = studies.length > 1 ? ` of ${study}` : "";
  return h(
    "section",
    { id: "operation", class: "card", "aria-label": "Latest model and resilience" },
    figures([
      ["Latest model", model ? relativeTime(at - model.committed_s) : "none yet", model && [`version ${model.version}${ofStudy}`, h("br"), trend]],
      quality && [quality.name, quality.value, [quality.detail, quality.here && [h("br"), quality.here]]],
    ]),
    h(
      "div",
      {},
      h("h2", {}, "Resilience"),
      h("ul", { id: "outlook", class: spare < 1 && "near" }, outlook.map((text) => h("li", {}, text))),
      !studies.some(({ state }) => state === "training") && studies.length > 0 && note(withCommands(underway)),
    ),
  );
}

// --- sites: leadership and participation by version ---

/** Run-length encode values as [value, begin, end]. */
function runs(values) {
  const result = [];
  values.forEach((value, index) => {
    const last = result.at(-1);
    if (last && last[0] === value) last[2] = index + 1;
    else result.push([value, index, index + 1]);
  });
  return result;
}

function lane(states) {
  const rectangles = runs(states).map(([kind, from, to]) => {
    const height = { led: 10, absent: 10, there: 2 }[kind];
    return h("rect", { class: kind, x: from, width: to - from, y: 5 - height / 2, height });
  });
  return h("svg", { class: "lane", viewBox: `0 0 ${states.length} 10`, preserveAspectRatio: "none", "aria-hidden": "true" }, rectangles);
}

export function siteLanes(status, points) {
  const recent = points.slice(-MAX_LANE_VERSIONS);
  const rows = Object.entries(status.nodes).map(([node, site]) => {
    const past = recent.map((point) => (Object.hasOwn(point.absent ?? {}, node) ? "absent" : point.leader === node ? "led" : "there"));
    const leads = status.leader === node;
    const missed = past.filter((kind) => kind === "absent").length;
    return h(
      "li",
      { key: node, class: site.state },
      h("p", {}, h("b", {}, node), leads ? " (leader) " : " ", site.text, site.since_s !== null && [", ", relativeTime(status.at - site.since_s, "for ", "")]),
      lane([...past, leads ? "led" : site.state === "missing" ? "absent" : "there"]),
      h("p", { class: "missed" }, missed > 0 && `missed ${missed} of ${past.length}`),
    );
  });
  const period = recent.length > 0 && `Versions ${recent[0].version} to ${recent.at(-1).version} of ${status.study}: blue as leader, red if absent`;
  return card("sites", "Sites", period, h("ul", {}, rows));
}

export function eventCard() {
  const lines = store.events.toReversed().map(({ at, text }) => h("li", { key: `${at} ${text}` }, relativeTime(at), h("span", {}, text)));
  const earlier = lines.length > MAX_EVENTS && h("details", {}, h("summary", {}, "Earlier"), h("ul", { class: "log" }, lines.slice(MAX_EVENTS)));
  return lines.length > 0 && card("events", "Events", null, h("ul", { class: "log" }, lines.slice(0, MAX_EVENTS)), earlier);
}

export function membershipCard({ member_requests: requests, member_changes: changes, trust_notice: notice }) {
  const requestLine = ({ text, fingerprint, command: agree }) =>
    h("li", { key: text + fingerprint }, h("b", {}, "Pending"), h("div", {}, h("p", {}, `${text}.`), fingerprint && note(`Fingerprint ${fingerprint}`), agree && note("To agree: ", command(agree))));
  const changeLine = ({ at, text }) => h("li", {}, relativeTime(at), h("span", {}, `${text}.`));
  const lines = [...requests.map(requestLine), ...changes.toReversed().map(changeLine)];
  const earlier = changes.length > 0 && ["All changes: ", h("code", {}, "p2pfl-node member list")];
  return (lines.length > 0 || notice !== "") && card("membership", "Membership", earlier, lines.length > 0 && h("ul", { class: "log" }, lines), notice && note(notice));
}

export function hostCard({ nodes }) {
  const rows = Object.entries(nodes).map(([node, { address, version, disk, certificate_expires_in_days: days }]) => ({
    key: node,
    cells: [node, address || "–", version ?? "–", disk ? `${number(disk.free / 1e9, 2)} GB` : "–", days === null ? "–" : `${Math.max(0, Math.floor(days))} days`],
  }));
  return card("hosts", "Hosts", null, table("State of each host", ["Node", "Address", "Version", "Free disk", "Certificate"], rows));
}
