"use strict";
// Renders the event stream from v1/events. All data from the node is inserted as text, never as HTML.

const IDLE_TIMEOUT_MS = 6000; // the node sends an event at least every two seconds
const RETRY_MS = 1000;
const MAX_FINISHED = 3;

const store = { status: null, receivedAt: 0, study: null, models: new Map(), events: [], disconnected: null, metric: null, selectedVersion: null };
const demo = document.querySelector('meta[name="p2pfl-demo"]') !== null;

// --- headline, problems and summary ---

const models = () => [...store.models.values()];

function drawHeadline(status) {
  const stops = status.problems.some((problem) => problem.stops);
  document.body.className = store.disconnected ? "lost" : stops ? "stops" : !status.leader ? "elects" : status.problems.length ? "warns" : "well";
  if (store.disconnected) {
    draw("who", ["lost"], () => [`No response from ${status.node}.`]);
    draw("verdict", ["lost", store.disconnected.at, store.disconnected.reason], () => [relativeTime(store.disconnected.at, "Data is ", " old.")]);
    draw("reign", ["lost", store.disconnected.reason], () => [store.disconnected.reason || "Retrying every second."]);
    return;
  }
  const leader = status.leader;
  const noLeader = status.is_member ? "No leader." : `${status.node} is not a member.`;
  draw("who", [leader, noLeader], () => (leader ? [h("b", {}, leader), " is the leader."] : [noLeader]));
  draw("verdict", [status.verdict], () => [status.verdict]);
  $("say").classList.toggle("long", Math.max($("who").textContent.length, status.verdict.length) > 27);
  const since = Math.round(status.at - status.leader_since_s);
  draw("reign", [leader, status.term, Math.round(since / 5)], () => [relativeTime(since, "For ", ""), `, in term ${status.term}`]);
}

function drawProblems(status) {
  $("problems").hidden = store.disconnected || !status.problems.length;
  const key = status.problems.map((problem) => [problem.what, problem.todo]);
  draw("problems", key, () =>
    status.problems.map((problem) => {
      const since = problem.since_s === null ? [] : [" ", relativeTime(status.at - problem.since_s, "For ", ".")];
      return h("li", {}, h("h2", {}, problem.what, ...since), ...remedy(problem));
    }),
  );
}

function remedy({ kind, node, todo, command, on }) {
  if (demo && kind === "site-down") return [actionButton(`Restart ${node}`, `demo/start/${encodeURIComponent(node)}`)];
  return [h("p", {}, todo), ...(command ? [h("p", {}, `On ${on}: `, h("code", {}, command))] : [])];
}

function drawSummary(status) {
  const counts = Object.entries(status.must_be_zero);
  draw("zeros", counts, () =>
    counts.map(([name, count]) => h("li", count ? { class: "bad" } : {}, h("strong", {}, `${count}`), " ", h("span", {}, name))),
  );
  const { model, quality } = status;
  const studySuffix = status.studies.length > 1 ? ` of ${status.study}` : "";
  draw("model", [model?.version, model?.digest, studySuffix], () =>
    model ? [h("strong", {}, relativeTime(status.at - model.committed_s)), h("p", {}, `version ${model.version}${studySuffix}`)] : [h("strong", {}, "none yet")],
  );
  draw("measure", [quality?.name, status.watch], () => [quality?.name ?? metricLabel(status.watch)]);
  draw("quality", [quality], () =>
    quality
      ? [h("strong", {}, quality.value), h("p", {}, quality.detail), ...(quality.here ? [h("p", {}, quality.here)] : [])]
      : [h("strong", {}, "–"), h("p", {}, "no model evaluated yet")],
  );
  draw("question", [studySuffix], () => [`Learning curve${studySuffix}`]);
  draw("trend", [status.trend], () => [status.trend]);
  draw("outlook", status.outlook, () => status.outlook.map((text) => h("li", {}, text)));
  $("outlook").classList.toggle("near", status.spare < 1);
}

// --- network diagram ---

function drawMesh(status) {
  const names = Object.keys(status.nodes);
  const sites = Object.values(status.nodes);
  const command = /(p2pfl-node study \w+ \S+)/;
  draw("underway", [status.underway], () => status.underway.split(command).map((part) => (command.test(part) ? h("code", {}, part) : part)));
  draw("ring", [names, sites.map((site) => site.state), status.leader, status.network.unreachable], () => {
    const positions = names.map((_, index) => {
      const angle = (2 * Math.PI * index) / names.length - Math.PI / 2;
      return [130 * Math.cos(angle), 130 * Math.sin(angle)];
    });
    const leader = names.indexOf(status.leader);
    const links = names.flatMap((_, from) =>
      names.slice(from + 1).map((_, offset) => {
        const to = from + 1 + offset;
        const other = from === leader ? to : to === leader ? from : -1;
        const isDown = [from, to].some((end) => sites[end].state === "missing");
        const isUnreachable = [from, to].some((end) => names[end] in status.network.unreachable) && [from, to].some((end) => names[end] === status.node);
        const kind = isDown ? "cut" : isUnreachable ? "deaf" : other >= 0 && sites[other].state === "finished" ? "sent" : "open";
        const [[x1, y1], [x2, y2]] = [positions[from], positions[to]];
        return s("line", { x1, y1, x2, y2, class: kind });
      }),
    );
    const markers = names.map((node, index) => {
      const [x, y] = positions[index];
      const kind = index === leader ? "leads" : sites[index].state;
      const side = Math.abs(x) < 20 ? "middle" : x > 0 ? "start" : "end";
      const labelOffset = index === leader ? 34 : 24;
      const label = { x: side === "middle" ? x : x + Math.sign(x) * labelOffset, y: side === "middle" ? y + Math.sign(y) * labelOffset + 5 : y + 5 };
      const showLabel = names.length <= 12 || kind === "leads" || kind === "missing";
      return s(
        "g",
        { class: kind },
        s("circle", { cx: x, cy: y, r: index === leader ? 22 : 12 }),
        ...(kind === "missing" ? [s("path", { d: `M${x - 6} ${y - 6}l12 12m0-12l-12 12` })] : []),
        ...(showLabel ? [s("text", { ...label, "text-anchor": side }, node.length > 10 ? `${node.slice(0, 9)}…` : node)] : []),
      );
    });
    return [...links, ...markers];
  });
}

// --- studies ---

const STUDY_ORDER = ["training", "waiting", "paused", "finished"];

/** List unfinished and recently finished studies. The list is hidden if the only study is training. */
function drawStudies({ studies }) {
  const finished = studies.filter((study) => study.state === "finished").reverse();
  const rows = [...STUDY_ORDER.slice(0, 3).flatMap((state) => studies.filter((study) => study.state === state)), ...finished.slice(0, MAX_FINISHED)];
  const more = studies.length - rows.length;
  $("studies").hidden = !studies.length || (studies.length === 1 && studies[0].state === "training");
  draw("list", [more, ...rows.map((study) => [study.name, study.state, study.text, study.approvals, studyResult(study)])], () => [
    ...rows.map((study) =>
      h(
        "li",
        { class: study.state },
        h("p", {}, h("b", {}, study.name)),
        h("div", {}, h("p", {}, study.text), h("p", {}, study.approvals)),
        h("p", {}, studyResult(study)),
      ),
    ),
    ...(more ? [h("li", {}, h("p", {}, `${more} more finished`), h("p", {}, h("code", {}, "p2pfl-node study list")))] : []),
  ]);
}

function studyResult({ model, metrics, watch }) {
  const metric = selectMetric(metrics, watch);
  const parts = [model && `version ${model.version}`, metrics && `${metricLabel(metric)}: ${formatMetric(metric, metricValue(metrics, metric))}`];
  return parts.filter(Boolean).join(" · ");
}

/** Show the current study's notes, and the results that its sites share. */
function drawSiteResults(status) {
  const study = status.studies.find(({ name }) => name === status.study);
  const [results, notes] = [Object.entries(study?.site_results ?? {}), study?.notes ?? []];
  $("notes").hidden = !notes.length;
  draw("notes", notes, () => notes.map((text) => h("li", {}, text)));
  $("results").hidden = !results.length;
  if (!results.length) return;
  const reported = results.map(([, result]) => result.metrics).filter(Boolean);
  const metrics = [...new Set([study.watch, "accuracy", "loss"])].filter((metric) => reported.some((each) => metricValue(each, metric) !== null));
  const hasProblem = (kind, site) => study.problems.some((problem) => problem.kind === kind && problem.node === site);
  const rows = results.map(([site, result]) => ({
    site,
    cells: [
      result.samples.toLocaleString("en"),
      percent(result.share),
      result.metrics?.samples.toLocaleString("en") ?? "–",
      ...metrics.map((metric) => (metricValue(result.metrics, metric) === null ? "–" : formatMetric(metric, metricValue(result.metrics, metric)))),
      result.norm ? result.norm.toLocaleString("en", { maximumSignificantDigits: 2 }) : "–",
    ],
    remark: [(result.limited || hasProblem("update-limited", site)) && "update scaled down", hasProblem("metrics-outlier", site) && "metrics stand apart"].filter(Boolean).join(", "),
  }));
  const version = study.site_results_version;
  const title = `Results by site, for version ${version}${version === study.best?.version ? " (the best)" : ""}`;
  draw("whose", [title], () => [title]);
  const headings = ["Site", "Training rows", "Weight", "Validation rows", ...metrics.map(metricLabel), "Update norm", "Warning"];
  draw("table", [headings, rows], () => [
    h("thead", {}, h("tr", {}, ...headings.map((text) => h("th", { scope: "col" }, text)))),
    h(
      "tbody",
      {},
      ...rows.map(({ site, cells, remark }) => h("tr", remark ? { class: "apart" } : {}, h("th", { scope: "row" }, site), ...[...cells, remark].map((cell) => h("td", {}, cell)))),
    ),
  ]);
}

// --- hosts ---

function drawHosts({ nodes }) {
  const rows = Object.entries(nodes).map(([node, view]) => [
    node,
    view.address,
    view.version && `version ${view.version}`,
    view.disk && `${(view.disk.free / 1e9).toLocaleString("en", { maximumFractionDigits: view.disk.free < 1e10 ? 1 : 0 })} GB free`,
    view.certificate_expires_in_days !== null && `certificate: ${Math.max(0, Math.floor(view.certificate_expires_in_days))} days`,
  ]);
  draw("nodes", rows, () => rows.map(([node, ...cells]) => h("li", {}, h("b", {}, node), ...cells.map((cell) => h("span", {}, cell || "")))));
}

// --- demo mode: the viewer can kill the leader ---

function actionButton(text, path) {
  const button = h("button", { type: "button", "data-key": path }, text);
  button.addEventListener("click", async () => {
    const response = await fetch(path, { method: "POST" }).catch(() => null);
    store.demoMessage = response ? await response.text() : "";
    render();
  });
  return button;
}

function drawDemo(status) {
  $("demo").hidden = !demo || store.disconnected || !status.leader;
  const text = store.demoMessage || `Kills ${status.leader} immediately. Watch the failover and the curve.`;
  if (demo) draw("demo", [text], () => [actionButton("Kill the leader", "demo/kill"), h("p", {}, text)]);
}

// --- rendering and event stream ---

function render() {
  const status = store.status;
  if (!status) return;
  store.metric ??= selectMetric(status.judged?.metrics, status.watch);
  for (const id of ["mesh", "figures", "past", "machines"]) $(id).hidden = false;
  drawHeadline(status);
  drawDemo(status);
  drawProblems(status);
  drawSummary(status);
  drawMesh(status);
  drawStudies(status);
  drawHistory(status);
  drawSiteResults(status);
  drawEvents();
  drawHosts(status);
  draw("place", [status.cluster, status.node], () => [h("b", {}, status.cluster), ", reported by ", h("b", {}, status.node)]);
  draw("link", [Boolean(store.disconnected)], () => [store.disconnected ? "not connected" : "live"]);
  document.title = `${status.problems.length ? `(${status.problems.length}) ` : ""}${status.cluster}: ${$("who").textContent} ${$("verdict").textContent}`;
  const problemText = status.problems.map((problem) => problem.what).join(" ");
  draw("said", [Boolean(store.disconnected), status.leader, status.verdict, problemText], () => [`${$("who").textContent} ${$("verdict").textContent} ${problemText}`]);
}

setInterval(() => {
  if (store.status) document.querySelectorAll("time").forEach(updateTime);
}, 1000);

function handleEvent(event) {
  // Without the s flag, a dot does not match U+2028 and U+2029, which JSON may contain.
  const [, name, data] = /^event: (\w+)\ndata: (.*)$/s.exec(event) || [];
  if (name === "lineage") for (const model of JSON.parse(data)) addModel(model);
  if (name === "history") store.events = JSON.parse(data);
  if (name !== "status") return;
  Object.assign(store, { status: JSON.parse(data), receivedAt: performance.now(), disconnected: null });
  render();
}

/** Add a model to the history. The history holds one study, and is cleared when the study changes. */
function addModel(model) {
  if (model.study !== store.study) {
    store.models.clear();
    Object.assign(store, { study: model.study, metric: null, selectedVersion: null });
  }
  store.models.set(model.version, model);
}

/** Read the event stream until it ends or times out. Return the node's error message, if any. */
async function streamEvents() {
  const controller = new AbortController();
  let timer = setTimeout(() => controller.abort(), IDLE_TIMEOUT_MS);
  try {
    const response = await fetch("v1/events", { signal: controller.signal, cache: "no-store" });
    if (!response.ok) return (await response.text()).trim();
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    store.models.clear();
    for (let text = ""; ; ) {
      const { value, done } = await reader.read();
      if (done) return "";
      clearTimeout(timer);
      timer = setTimeout(() => controller.abort(), IDLE_TIMEOUT_MS);
      const events = (text + value).split("\n\n");
      text = events.pop();
      events.forEach(handleEvent);
    }
  } catch {
    return "";
  } finally {
    clearTimeout(timer);
  }
}

async function connectForever() {
  for (;;) {
    const reason = await streamEvents();
    if (store.status) {
      store.disconnected = { at: store.status.at, reason };
      render();
    } else if (reason) {
      $("who").textContent = "Node unavailable.";
      $("verdict").textContent = reason;
    }
    await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }
}
connectForever();
