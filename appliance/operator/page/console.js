"use strict";
// Shows what the node says in v1/events. All that comes from there is text, and never becomes HTML.

const SILENT_MS = 6000; // the node says something every two seconds
const RETRY_MS = 1000;
const MOST_FINISHED = 3;

const now = { status: null, heard: 0, study: null, models: new Map(), events: [], lost: null, metric: null, chosen: null };
const demo = document.querySelector('meta[name="p2pfl-demo"]') !== null;

// --- the parts of the page ---

const models = () => [...now.models.values()];

function drawTop(status) {
  const stops = status.problems.some((problem) => problem.stops);
  document.body.className = now.lost ? "lost" : stops ? "stops" : !status.leader ? "elects" : status.problems.length ? "warns" : "well";
  if (now.lost) {
    draw("who", ["lost"], () => [`No answer from ${status.node}.`]);
    draw("verdict", ["lost", now.lost.at, now.lost.reason], () => [time(now.lost.at, "All below is ", " old.")]);
    draw("reign", ["lost", now.lost.reason], () => [now.lost.reason || "This page tries again every second."]);
    return;
  }
  const leader = status.leader;
  const nobody = status.is_member ? "Nobody leads." : `${status.node} is outside.`;
  draw("who", [leader, nobody], () => (leader ? [h("b", {}, leader), " leads."] : [nobody]));
  draw("verdict", [status.verdict], () => [status.verdict]);
  $("say").classList.toggle("long", Math.max($("who").textContent.length, status.verdict.length) > 27);
  const since = Math.round(status.at - status.leader_since_s);
  draw("reign", [leader, status.term, Math.round(since / 5)], () => [time(since, "For ", ""), `, in term ${status.term}`]);
}

function drawProblems(status) {
  $("problems").hidden = now.lost || !status.problems.length;
  const key = status.problems.map((problem) => [problem.what, problem.todo]);
  draw("problems", key, () =>
    status.problems.map((problem) => {
      const since = problem.since_s === null ? [] : [" ", time(status.at - problem.since_s, "For ", ".")];
      return h("li", {}, h("h2", {}, problem.what, ...since), ...cure(problem));
    }),
  );
}

function cure({ kind, node, todo, command, on }) {
  if (demo && kind === "site-down") return [act(`Start ${node} again`, `demo/start/${encodeURIComponent(node)}`)];
  return [h("p", {}, todo), ...(command ? [h("p", {}, `On ${on}: `, h("code", {}, command))] : [])];
}

function drawFigures(status) {
  const zeros = Object.entries(status.must_be_zero);
  draw("zeros", zeros, () =>
    zeros.map(([name, count]) => h("li", count ? { class: "bad" } : {}, h("strong", {}, `${count}`), " ", h("span", {}, name))),
  );
  const { model, quality } = status;
  const of = status.studies.length > 1 ? ` of ${status.study}` : "";
  draw("model", [model?.version, model?.digest, of], () =>
    model ? [h("strong", {}, time(status.at - model.committed_s)), h("p", {}, `version ${model.version}${of}`)] : [h("strong", {}, "none yet")],
  );
  draw("measure", [quality?.name, status.watch], () => [quality?.name ?? called(status.watch)]);
  draw("quality", [quality], () =>
    quality
      ? [h("strong", {}, quality.value), h("p", {}, quality.detail), ...(quality.here ? [h("p", {}, quality.here)] : [])]
      : [h("strong", {}, "–"), h("p", {}, "no model is judged yet")],
  );
  draw("question", [of], () => [`Is ${of ? status.study : "it"} getting better?`]);
  draw("trend", [status.trend], () => [status.trend]);
  draw("outlook", status.outlook, () => status.outlook.map((text) => h("li", {}, text)));
  $("outlook").classList.toggle("near", status.spare < 1);
}

// --- the mesh ---

function drawMesh(status) {
  const names = Object.keys(status.nodes);
  const sites = Object.values(status.nodes);
  const command = /(p2pfl-node study \w+ \S+)/;
  draw("underway", [status.underway], () => status.underway.split(command).map((part) => (command.test(part) ? h("code", {}, part) : part)));
  draw("ring", [names, sites.map((site) => site.state), status.leader, status.network.unreachable], () => {
    const places = names.map((_, index) => {
      const angle = (2 * Math.PI * index) / names.length - Math.PI / 2;
      return [130 * Math.cos(angle), 130 * Math.sin(angle)];
    });
    const leader = names.indexOf(status.leader);
    const links = names.flatMap((_, from) =>
      names.slice(from + 1).map((_, more) => {
        const to = from + 1 + more;
        const other = from === leader ? to : to === leader ? from : -1;
        const cut = [from, to].some((end) => sites[end].state === "missing");
        const deaf = [from, to].some((end) => names[end] in status.network.unreachable) && [from, to].some((end) => names[end] === status.node);
        const kind = cut ? "cut" : deaf ? "deaf" : other >= 0 && sites[other].state === "finished" ? "sent" : "open";
        const [[x1, y1], [x2, y2]] = [places[from], places[to]];
        return s("line", { x1, y1, x2, y2, class: kind });
      }),
    );
    const marks = names.map((node, index) => {
      const [x, y] = places[index];
      const kind = index === leader ? "leads" : sites[index].state;
      const side = Math.abs(x) < 20 ? "middle" : x > 0 ? "start" : "end";
      const far = index === leader ? 34 : 24;
      const label = { x: side === "middle" ? x : x + Math.sign(x) * far, y: side === "middle" ? y + Math.sign(y) * far + 5 : y + 5 };
      const shown = names.length <= 12 || kind === "leads" || kind === "missing";
      return s(
        "g",
        { class: kind },
        s("circle", { cx: x, cy: y, r: index === leader ? 22 : 12 }),
        ...(kind === "missing" ? [s("path", { d: `M${x - 6} ${y - 6}l12 12m0-12l-12 12` })] : []),
        ...(shown ? [s("text", { ...label, "text-anchor": side }, node.length > 10 ? `${node.slice(0, 9)}…` : node)] : []),
      );
    });
    return [...links, ...marks];
  });
}

// --- the studies ---

const TURNS = ["training", "waiting", "paused", "finished"];

/** Show the study that trains, those that are yet to, and the last that did. One that simply trains needs no list. */
function drawStudies({ studies }) {
  const over = studies.filter((study) => study.state === "finished").reverse();
  const rows = [...TURNS.slice(0, 3).flatMap((state) => studies.filter((study) => study.state === state)), ...over.slice(0, MOST_FINISHED)];
  const more = studies.length - rows.length;
  $("studies").hidden = !studies.length || (studies.length === 1 && studies[0].state === "training");
  draw("list", [more, ...rows.map((study) => [study.name, study.state, study.text, study.approvals, result(study)])], () => [
    ...rows.map((study) =>
      h(
        "li",
        { class: study.state },
        h("p", {}, h("b", {}, study.name)),
        h("div", {}, h("p", {}, study.text), h("p", {}, study.approvals)),
        h("p", {}, result(study)),
      ),
    ),
    ...(more ? [h("li", {}, h("p", {}, `${more} more finished before`), h("p", {}, h("code", {}, "p2pfl-node study list")))] : []),
  ]);
}

function result({ model, metrics, watch }) {
  const metric = shown(metrics, watch);
  const parts = [model && `version ${model.version}`, metrics && `${called(metric)}: ${figure(metric, measure(metrics, metric))}`];
  return parts.filter(Boolean).join(" · ");
}

// --- the machines ---

function drawMachines({ nodes }) {
  const told = Object.entries(nodes).map(([node, view]) => [
    node,
    view.address,
    view.version && `version ${view.version}`,
    view.disk && `${(view.disk.free / 1e9).toLocaleString("en", { maximumFractionDigits: view.disk.free < 1e10 ? 1 : 0 })} GB free`,
    view.certificate_expires_in_days !== null && `certificate: ${Math.max(0, Math.floor(view.certificate_expires_in_days))} days`,
  ]);
  draw("nodes", told, () => told.map(([node, ...facts]) => h("li", {}, h("b", {}, node), ...facts.map((fact) => h("span", {}, fact || "")))));
}

// --- the demo: whoever looks may end the leader ---

function act(text, path) {
  const button = h("button", { type: "button", "data-key": path }, text);
  button.addEventListener("click", async () => {
    const answer = await fetch(path, { method: "POST" }).catch(() => null);
    now.answer = answer ? await answer.text() : "";
    render();
  });
  return button;
}

function drawDemo(status) {
  $("demo").hidden = !demo || now.lost || !status.leader;
  const text = now.answer || `${status.leader} ends at once. Watch who takes over, and the curve.`;
  if (demo) draw("demo", [text], () => [act("Kill the leader", "demo/kill"), h("p", {}, text)]);
}

// --- all of it ---

function render() {
  const status = now.status;
  if (!status) return;
  now.metric ??= shown(status.judged?.metrics, status.watch);
  for (const id of ["mesh", "figures", "past", "machines"]) $(id).hidden = false;
  drawTop(status);
  drawDemo(status);
  drawProblems(status);
  drawFigures(status);
  drawMesh(status);
  drawStudies(status);
  drawPast(status);
  drawEvents();
  drawMachines(status);
  draw("place", [status.cluster, status.node], () => [h("b", {}, status.cluster), ", as ", h("b", {}, status.node), " sees it"]);
  draw("link", [Boolean(now.lost)], () => [now.lost ? "not connected" : "live"]);
  document.title = `${status.problems.length ? `(${status.problems.length}) ` : ""}${status.cluster}: ${$("who").textContent} ${$("verdict").textContent}`;
  const wrong = status.problems.map((problem) => problem.what).join(" ");
  draw("said", [Boolean(now.lost), status.leader, status.verdict, wrong], () => [`${$("who").textContent} ${$("verdict").textContent} ${wrong}`]);
}

setInterval(() => {
  if (now.status) document.querySelectorAll("time").forEach(tell);
}, 1000);

function take(event) {
  // Without the flag s, a dot stops at U+2028 and U+2029, which JSON may contain.
  const [, name, data] = /^event: (\w+)\ndata: (.*)$/s.exec(event) || [];
  if (name === "lineage") for (const model of JSON.parse(data)) add(model);
  if (name === "history") now.events = JSON.parse(data);
  if (name !== "status") return;
  Object.assign(now, { status: JSON.parse(data), heard: performance.now(), lost: null });
  render();
}

/** Add a model to the past, which is that of one study. */
function add(model) {
  if (model.study !== now.study) {
    now.models.clear();
    Object.assign(now, { study: model.study, metric: null, chosen: null });
  }
  now.models.set(model.version, model);
}

/** Read the node's events until they end, or stay away. */
async function listen() {
  const silence = new AbortController();
  let timer = setTimeout(() => silence.abort(), SILENT_MS);
  try {
    const answer = await fetch("v1/events", { signal: silence.signal, cache: "no-store" });
    if (!answer.ok) return (await answer.text()).trim();
    const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
    now.models.clear();
    for (let text = ""; ; ) {
      const { value, done } = await reader.read();
      if (done) return "";
      clearTimeout(timer);
      timer = setTimeout(() => silence.abort(), SILENT_MS);
      const events = (text + value).split("\n\n");
      text = events.pop();
      events.forEach(take);
    }
  } catch {
    return "";
  } finally {
    clearTimeout(timer);
  }
}

async function stay() {
  for (;;) {
    const reason = await listen();
    if (now.status) {
      now.lost = { at: now.status.at, reason };
      render();
    } else if (reason) {
      $("who").textContent = "This node can't work.";
      $("verdict").textContent = reason;
    }
    await new Promise((resume) => setTimeout(resume, RETRY_MS));
  }
}
stay();
