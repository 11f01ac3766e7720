// The cluster's part of the front page: health, network, sites, events and hosts.

import { h } from "./elements.js";
import { number } from "./format.js";
import { store } from "./store.js";
import { hasMixedMetrics } from "./summary.js";
import { table } from "./tables.js";
import { card, command, figure, figures, note, relativeTime, textList, withCommands } from "./widgets.js";

const MAX_EVENTS = 8;
const MAX_LANE_VERSIONS = 100;
const MAX_LABELLED_NODES = 12;
const MAX_LABEL_LENGTH = 9;
const MESH_RADIUS = 130;
const BASELINE_SHIFT = 6;
const LANE_HEIGHT = 10;
const RUN_HEIGHTS = { led: LANE_HEIGHT, absent: LANE_HEIGHT, there: 2 };

const isDemo = document.querySelector('meta[name="p2pfl-demo"]') !== null;
let demoMessage = "";

/** Return the node's verdict, and a tone that is never more reassuring than the problems allow. */
export function health() {
  const { node, leader, problems, verdict } = store.status;
  if (store.disconnected) return { tone: "lost", verdict: `No response from ${node}.` };
  if (problems.some((problem) => problem.stops)) return { tone: "stops", verdict };
  if (!leader || problems.length > 0) return { tone: "warns", verdict };
  return { tone: "calm", verdict };
}

export function leaderText(status) {
  if (status.leader) return `${status.leader} is the leader.`;
  if (status.is_member) return "No leader.";
  return `${status.node} is not a member.`;
}

// --- demo mode: the viewer can kill the leader ---

function actionButton(text, path) {
  const onclick = async () => {
    const response = await fetch(path, { method: "POST" }).catch(() => null);
    demoMessage = response ? await response.text() : "";
    store.render();
  };
  return h("button", { type: "button", key: path, onclick }, text);
}

/** Return a button that restarts a demo's node if the problem is that the node is down, and otherwise null. */
export function demoRemedy({ kind, node }) {
  if (!isDemo || kind !== "site-down") return null;
  return actionButton(`Restart ${node}`, `demo/start/${encodeURIComponent(node)}`);
}

function demoControls({ leader }) {
  if (!isDemo || !leader) return null;

  const message = demoMessage || `Kills ${leader} immediately. Watch the failover and the curve.`;
  return h("div", { id: "demo" }, actionButton("Kill the leader", "demo/kill"), note(message));
}

// --- network diagram ---

/** Place the nodes on a circle, clockwise from the top. */
function placeNodes(status) {
  const sites = Object.entries(status.nodes);
  return sites.map(([name, site], index) => {
    const angle = (2 * Math.PI * index) / sites.length - Math.PI / 2;
    return {
      name,
      state: site.state,
      isLeader: name === status.leader,
      isLocal: name === status.node,
      isUnreachable: Object.hasOwn(status.network.unreachable, name),
      x: MESH_RADIUS * Math.cos(angle),
      y: MESH_RADIUS * Math.sin(angle),
    };
  });
}

function linkKind(from, to) {
  const hasLocalEnd = from.isLocal || to.isLocal;
  const hasUnreachableEnd = from.isUnreachable || to.isUnreachable;
  if (hasLocalEnd && hasUnreachableEnd) return "unreachable";
  if (from.isLeader && to.state === "finished") return "sent";
  if (to.isLeader && from.state === "finished") return "sent";
  return "open";
}

function meshLink(from, to, isLargeCluster) {
  if (from.state === "missing" || to.state === "missing") return null;

  const kind = linkKind(from, to);
  const isEssential = from.isLeader || to.isLeader || kind === "unreachable";
  if (isLargeCluster && !isEssential) return null;
  return h("line", { x1: from.x, y1: from.y, x2: to.x, y2: to.y, class: kind });
}

/** Return the attributes that put a node's label outside the circle of nodes. */
function labelPlacement({ x, y, isLeader }) {
  const distance = isLeader ? 34 : 28;
  const isAtTopOrBottom = Math.abs(x) < 20;
  if (isAtTopOrBottom) return { x, y: y + Math.sign(y) * distance + BASELINE_SHIFT, "text-anchor": "middle" };
  if (x > 0) return { x: x + distance, y: y + BASELINE_SHIFT, "text-anchor": "start" };
  return { x: x - distance, y: y + BASELINE_SHIFT, "text-anchor": "end" };
}

function nodeLabel(node) {
  let text = node.name;
  if (text.length > MAX_LABEL_LENGTH) text = text.slice(0, MAX_LABEL_LENGTH - 1) + "…";
  return h("text", labelPlacement(node), text);
}

function cross({ x, y }) {
  return h("path", { d: `M${x - 5} ${y - 5}l10 10m0-10l-10 10` });
}

function nodeMarker(node, isLargeCluster) {
  let radius = node.isLeader ? 18 : 11;
  if (isLargeCluster) radius *= 0.7;

  const kind = node.isLeader ? "leads" : node.state;
  const marks = [h("circle", { cx: node.x, cy: node.y, r: radius })];
  if (kind === "missing") marks.push(cross(node));
  if (kind === "missing" || !isLargeCluster) marks.push(nodeLabel(node));
  return h("g", { class: kind }, marks);
}

function mesh(status) {
  const nodes = placeNodes(status);
  const isLargeCluster = nodes.length > MAX_LABELLED_NODES;

  const links = [];
  for (const [index, from] of nodes.entries()) {
    for (const to of nodes.slice(index + 1)) {
      links.push(meshLink(from, to, isLargeCluster));
    }
  }

  const markers = nodes.map((node) => nodeMarker(node, isLargeCluster));
  return h(
    "svg",
    { id: "mesh", viewBox: "-250 -185 500 370", role: "img", "aria-label": "The nodes and their connections" },
    links,
    markers,
  );
}

// --- health and operation ---

function problemCounter([name, amount]) {
  const kind = amount > 0 ? "bad" : null;
  return h("li", { class: kind }, h("strong", {}, amount), " ", h("span", {}, name));
}

export function healthCard(status) {
  if (store.disconnected) return card({ id: "cluster", title: "Cluster" }, note("Its state is unknown."));

  const { tone, verdict } = health();
  const leaderAge = relativeTime(status.at - status.leader_since_s, { before: "For ", after: "" });
  const counters = Object.entries(status.must_be_zero).map(problemCounter);
  return h(
    "section",
    { id: "cluster", class: `card ${tone}`, "aria-label": "Cluster" },
    h("h2", { id: "verdict" }, verdict),
    h("h3", { id: "who" }, leaderText(status)),
    note(leaderAge, `, in term ${status.term}`),
    demoControls(status),
    mesh(status),
    h("ul", { id: "zeros" }, counters),
  );
}

function latestModelFigure(status) {
  if (!status.model) return figure("Latest model", "none yet");

  const age = relativeTime(status.at - status.model.committed_s);
  let version = `version ${status.model.version}`;
  if (status.studies.length > 1) version += ` of ${status.study}`;
  return figure("Latest model", age, [version, h("br"), status.trend]);
}

function qualityFigure({ quality, studies, study: name }) {
  if (!quality) return null;

  const detail = [quality.detail];
  const study = studies.find((candidate) => candidate.name === name);
  if (study && hasMixedMetrics(study)) detail.push("; includes external sites");
  if (quality.here) detail.push(h("br"), quality.here);
  return figure(quality.name, quality.value, detail);
}

function resilience({ studies, outlook, spare, underway }) {
  const kind = spare < 1 ? "near" : null;
  const isTraining = studies.some(({ state }) => state === "training");
  const hasOnlyIdleStudies = studies.length > 0 && !isTraining;
  return h(
    "div",
    {},
    h("h2", {}, "Resilience"),
    textList({ id: "outlook", class: kind }, outlook),
    hasOnlyIdleStudies && note(withCommands(underway)),
  );
}

export function operationCard(status) {
  return h(
    "section",
    { id: "operation", class: "card", "aria-label": "Latest model and resilience" },
    figures(latestModelFigure(status), qualityFigure(status)),
    resilience(status),
  );
}

// --- sites: leadership and participation by version ---

function runLengthEncode(values) {
  const runs = [];
  for (const [index, value] of values.entries()) {
    const lastRun = runs.at(-1);
    if (lastRun && lastRun.value === value) {
      lastRun.length += 1;
    } else {
      runs.push({ value, start: index, length: 1 });
    }
  }
  return runs;
}

/** Draw a site's timeline, from its state at each version: "led", "absent" or "there". */
function lane(states) {
  const rectangles = runLengthEncode(states).map((run) => {
    const height = RUN_HEIGHTS[run.value];
    const y = (LANE_HEIGHT - height) / 2;
    return h("rect", { class: run.value, x: run.start, width: run.length, y, height });
  });

  const viewBox = `0 0 ${states.length} ${LANE_HEIGHT}`;
  return h("svg", { class: "lane", viewBox, preserveAspectRatio: "none", "aria-hidden": "true" }, rectangles);
}

function pastState(point, node) {
  if (Object.hasOwn(point.absent ?? {}, node)) return "absent";
  if (point.leader === node) return "led";
  return "there";
}

function currentState(status, node) {
  if (status.leader === node) return "led";
  if (status.nodes[node].state === "missing") return "absent";
  return "there";
}

function siteRow(status, node, points) {
  const site = status.nodes[node];
  const role = status.leader === node ? " (leader) " : " ";
  const description = [h("b", {}, node), role, site.text];
  if (site.since_s !== null) {
    const age = relativeTime(status.at - site.since_s, { before: "for ", after: "" });
    description.push(", ", age);
  }

  const pastStates = points.map((point) => pastState(point, node));
  const missed = pastStates.filter((state) => state === "absent").length;
  return h(
    "li",
    { key: node, class: site.state },
    h("p", {}, description),
    lane([...pastStates, currentState(status, node)]),
    h("p", { class: "missed" }, missed > 0 && `missed ${missed} of ${pastStates.length}`),
  );
}

export function siteLanes(status, points) {
  const recentPoints = points.slice(-MAX_LANE_VERSIONS);
  const rows = Object.keys(status.nodes).map((node) => siteRow(status, node, recentPoints));

  let subtitle = null;
  if (recentPoints.length > 0) {
    const first = recentPoints[0].version;
    const last = recentPoints.at(-1).version;
    subtitle = `Versions ${first} to ${last} of ${status.study}: blue as leader, red if absent`;
  }
  return card({ id: "sites", title: "Sites", subtitle }, h("ul", {}, rows));
}

// --- events, membership and hosts ---

function eventLine({ at, text }) {
  return h("li", { key: `${at} ${text}` }, relativeTime(at), h("span", {}, text));
}

export function eventCard() {
  const lines = store.events.toReversed().map(eventLine);
  if (lines.length === 0) return null;

  const recent = lines.slice(0, MAX_EVENTS);
  const earlier = lines.slice(MAX_EVENTS);
  return card(
    { id: "events", title: "Events" },
    h("ul", { class: "log" }, recent),
    earlier.length > 0 && h("details", {}, h("summary", {}, "Earlier"), h("ul", { class: "log" }, earlier)),
  );
}

function memberRequestLine(request) {
  const description = h(
    "div",
    {},
    h("p", {}, `${request.text}.`),
    request.fingerprint && note(`Fingerprint ${request.fingerprint}`),
    request.command && note("To agree: ", command(request.command)),
  );
  return h("li", { key: request.text + request.fingerprint }, h("b", {}, "Pending"), description);
}

function memberChangeLine({ at, text }) {
  return h("li", {}, relativeTime(at), h("span", {}, `${text}.`));
}

export function membershipCard(status) {
  const requests = status.member_requests.map(memberRequestLine);
  const changes = status.member_changes.toReversed().map(memberChangeLine);
  const lines = [...requests, ...changes];
  if (lines.length === 0 && status.trust_notice === "") return null;

  let subtitle = null;
  if (changes.length > 0) subtitle = ["All changes: ", h("code", {}, "p2pfl-node member list")];
  return card(
    { id: "membership", title: "Membership", subtitle },
    lines.length > 0 && h("ul", { class: "log" }, lines),
    status.trust_notice && note(status.trust_notice),
  );
}

function freeDiskText(host) {
  if (!host.disk) return "–";
  const gigabytes = host.disk.free / 1e9;
  return `${number(gigabytes, { digits: 2 })} GB`;
}

function certificateText(host) {
  if (host.certificate_expires_in_days === null) return "–";
  const days = Math.max(0, Math.floor(host.certificate_expires_in_days));
  return `${days} days`;
}

export function hostCard({ nodes }) {
  const headings = ["Node", "Address", "Version", "Free disk", "Certificate"];
  const rows = Object.entries(nodes).map(([node, host]) => ({
    key: node,
    cells: [node, host.address || "–", host.version ?? "–", freeDiskText(host), certificateText(host)],
  }));
  return card({ id: "hosts", title: "Hosts" }, table("State of each host", headings, rows));
}
