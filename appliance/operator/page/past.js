"use strict";
// History: the learning curve, leadership and participation per model version, and the event log.

const METRICS = {
  accuracy: "Accuracy",
  f1: "F1",
  auroc: "AUROC",
  average_precision: "Average precision",
  calibration_error: "Calibration error",
  loss: "Loss",
};

const percent = (ratio) => `${(100 * ratio).toFixed(1)} %`;
const customMetrics = (metrics) => metrics?.own ?? {}; // metrics defined by the study's task
const metricLabel = (metric) => METRICS[metric] ?? metric;
const formatMetric = (metric, value) =>
  metric in METRICS && metric !== "loss" ? percent(value) : value.toLocaleString("en", { maximumSignificantDigits: 4 });

/** A metric's value, or null. An accuracy of 0 without a majority baseline (`usual`) means that the task has no accuracy. */
function metricValue(metrics, metric) {
  if (metric === "accuracy" && metrics && !metrics.accuracy && (metrics.usual ?? null) === null) return null;
  return metrics?.[metric] ?? customMetrics(metrics)[metric] ?? null;
}

/** The watched metric if it is available, otherwise accuracy, otherwise loss. */
const selectMetric = (metrics, watched) =>
  !metrics || metricValue(metrics, watched) !== null ? watched : metricValue(metrics, "accuracy") !== null ? "accuracy" : "loss";

// --- the curve and one lane per node, on a shared axis of model versions ---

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

const lane = (width, ...children) =>
  s("svg", { viewBox: `0 0 ${width} 100`, preserveAspectRatio: "none", "aria-hidden": "true" }, ...children, cursor(width));
const cursor = (width) => s("line", { class: "cursor", x1: width - 0.5, x2: width - 0.5, y1: 0, y2: 100 });

function drawCurve(list, best) {
  const measured = list.map((model) => metricValue(model.metrics, store.metric));
  const values = measured.filter((value) => value !== null);
  const width = list.length + 1;
  const [low, high] = [Math.min(...values), Math.max(...values)];
  const height = (value) => (high === low ? 50 : 92 - (84 * (value - low)) / (high - low));
  draw("high", [store.metric, high], () => [values.length ? formatMetric(store.metric, high) : ""]);
  draw("low", [store.metric, low, high], () => [values.length && low !== high ? formatMetric(store.metric, low) : ""]);
  draw("begin", [list[0]?.committed_at, list[0]?.version], () => (list.length ? [relativeTime(list[0].committed_at), ...(list[0].version ? [" ", showAllButton()] : [])] : []));
  draw("curve", [store.metric, measured, best], () => {
    const points = measured.flatMap((value, index) => (value === null ? [] : [[index + 0.5, height(value)]]));
    const at = list.findIndex((model) => model.version === best);
    const peak = points.find(([x]) => x === at + 0.5);
    // A zero-length line with round caps stays a circle when the SVG is stretched.
    const dot = (kind, [x, y]) => s("line", { class: kind, x1: x, x2: x, y1: y, y2: y });
    return [
      lane(
        width,
        s("polyline", { points: points.join(" ") }),
        ...(peak ? [dot("dot", peak), dot("hole", peak)] : []),
        ...(points.length ? [dot("dot", points.at(-1))] : []),
      ),
    ];
  });
}

function drawSites(status, list) {
  const width = list.length + 1;
  const rows = Object.entries(status.nodes).map(([node, site]) => {
    const past = list.map((model) => (model.leader === node ? "led" : node in (model.absent || {}) ? "absent" : "there"));
    const present = status.leader === node ? "led" : site.state === "missing" ? "absent" : "there";
    return { node, site, leads: status.leader === node, lane: [...past, present] };
  });
  draw("sites", rows.map((row) => [row.node, row.site.text, row.leads, row.lane]), () =>
    rows.map(({ node, site, leads, lane: past }) =>
      h(
        "li",
        { class: `row ${leads ? "leads" : site.state}` },
        h(
          "p",
          {},
          h("b", {}, node),
          h("span", {}, leads ? " (leader) " : " ", site.text),
          ...(site.since_s === null ? [] : [", ", relativeTime(status.at - site.since_s, "for ", "")]),
        ),
        h("div", { class: "lane" }, lane(width, ...runs(past).map(([kind, from, to]) => bar(kind, from, to)))),
        h("p", { class: "missed" }, formatMissed(past.slice(0, -1))),
      ),
    ),
  );
}

function formatMissed(past) {
  const count = past.filter((kind) => kind === "absent").length;
  return count ? `missed ${count} of ${past.length}` : "";
}

function bar(kind, from, to) {
  const height = { led: 50, absent: 30, there: 6 }[kind];
  return s("rect", { class: kind, x: from, width: to - from, y: 50 - height / 2, height });
}

function drawHistory(status) {
  const list = status.model ? models() : []; // the study may have been deleted
  $("chart").hidden = !list.length;
  const names = new Set([...Object.keys(METRICS), ...list.flatMap((model) => Object.keys(customMetrics(model.metrics)))]);
  const available = [...names].filter((metric) => list.some((model) => metricValue(model.metrics, metric) !== null));
  if (available.length && !available.includes(store.metric)) store.metric = available.includes(status.watch) ? status.watch : available[0];
  draw("metrics", [available, status.watch, status.better], () => [
    $("metrics").firstElementChild,
    ...available.map((metric) => {
      const input = h("input", { type: "radio", name: "metric", value: metric, "data-key": metric });
      input.checked = metric === store.metric;
      input.addEventListener("change", () => ((store.metric = metric), render()));
      const lowerIsBetter = metric === status.watch && status.better === "lower" && !(metric in METRICS);
      return h("label", {}, input, lowerIsBetter ? `${metric} (lower is better)` : metricLabel(metric));
    }),
  ]);
  drawCurve(list, status.best?.version);
  drawSites(status, list);
  drawSelection(list);
}

/** Describe the selected model version, which is the latest one unless the user points at another. */
function drawSelection(list) {
  const index = store.selectedVersion === null ? list.length - 1 : Math.max(0, list.findIndex((model) => model.version >= store.selectedVersion));
  const model = list[index];
  if (!model) return;
  const value = metricValue(model.metrics, store.metric);
  const absent = Object.entries(model.absent || {}).map(([node, reason]) => `${node} (${reason})`);
  const parts = [
    value !== null ? `${metricLabel(store.metric)}: ${formatMetric(store.metric, value)}` : model.metrics ? `${metricLabel(store.metric)}: none` : "not evaluated yet",
    model.study_round ? `round ${model.study_round}` : "",
    model.leader ? `leader: ${model.leader}` : "",
    model.members ? `${model.updates} of ${model.members} sites` + (absent.length ? `, absent: ${absent.join(", ")}` : "") : "",
    model.because || "",
  ].filter(Boolean);
  draw("reading", [model.version, parts], () => [h("b", {}, `Version ${model.version}`), " ", relativeTime(model.committed_at), ` · ${parts.join(" · ")}`]);
  const slider = { min: list[0].version, max: list.at(-1).version, now: model.version, text: $("reading").textContent };
  for (const [name, text] of Object.entries(slider)) $("curve").setAttribute(`aria-value${name}`, text);
  for (const line of document.querySelectorAll(".cursor")) {
    line.classList.toggle("on", store.selectedVersion !== null);
    line.setAttribute("x1", index + 0.5);
    line.setAttribute("x2", index + 0.5);
  }
}

function selectVersion(version) {
  const versions = [...store.models.keys()];
  store.selectedVersion = version === null ? null : Math.min(Math.max(version, versions[0]), versions.at(-1));
  drawSelection(models());
}

$("past").addEventListener("pointermove", (event) => {
  const box = event.target.closest(".lane")?.getBoundingClientRect();
  const versions = [...store.models.keys()];
  if (box && versions.length) selectVersion(versions[Math.min(Math.floor(((event.clientX - box.x) / box.width) * (versions.length + 1)), versions.length - 1)]);
});
$("past").addEventListener("pointerleave", () => selectVersion(null));
$("curve").addEventListener("blur", () => selectVersion(null));
$("curve").addEventListener("keydown", (event) => {
  const versions = [...store.models.keys()];
  const at = store.selectedVersion ?? versions.at(-1);
  const to = { ArrowLeft: at - 1, ArrowDown: at - 1, ArrowRight: at + 1, ArrowUp: at + 1, PageUp: at + 10, PageDown: at - 10, Home: versions[0], End: versions.at(-1) }[event.key];
  if (to === undefined || !versions.length) return;
  event.preventDefault();
  selectVersion(to);
});

/** A button that loads the study's full lineage; the page starts with only the latest models. */
function showAllButton() {
  const button = h("button", { type: "button", "data-key": "earlier" }, "show all");
  button.addEventListener("click", async () => {
    const response = await fetch(`v1/lineage?study=${encodeURIComponent(store.study)}`).catch(() => null);
    if (!response?.ok) return;
    const all = [...(await response.json()), ...models()].filter((model) => model.study === store.study);
    store.models = new Map(all.map((model) => [model.version, model]));
    render();
  });
  return button;
}

const MAX_EVENTS = 8;

/** Render the event log, newest first. */
function drawEvents() {
  const events = store.events.toReversed();
  const lines = (items) => items.map(({ at, text }) => h("li", {}, relativeTime(at), h("span", {}, text)));
  $("happened").hidden = !events.length;
  draw("events", events, () => lines(events.slice(0, MAX_EVENTS)));
  draw("before", events, () => lines(events.slice(MAX_EVENTS)));
  $("more").hidden = events.length <= MAX_EVENTS;
}
