// The comparison of several studies.

import { chart, dot, isOffScale, legend, line, pointing, rule, slider } from "./charts.js";
import { findVersion, metricScale, plottedMetrics, series, setCursor } from "./curves.js";
import { h, memo } from "./elements.js";
import { count, listed } from "./format.js";
import { availableMetrics, formatMetric, metricLabel, metricValue, studyResult, watchedMetric } from "./metrics.js";
import { setQuery } from "./routes.js";
import { extent, roundScale } from "./scales.js";
import { curvesOf, detailsOf, store } from "./store.js";
import { table } from "./tables.js";
import { card, linkTo, metricChoice, note, pending, roundsText } from "./widgets.js";

const MAX_STUDIES = 8;
const DEFAULT_STUDIES = 2;

/** What a study predicts. Metrics of studies that differ in this measure different things, so they never share an axis. */
function target({ study: { task }, classes }) {
  const label = task.options?.label;
  return { title: `Dataset “${task.data}”${typeof label === "string" ? `, label “${label}”` : ""}`, key: JSON.stringify([task.data, label, classes]) };
}

function studyChoice(studies, names) {
  const toggle = (name) => {
    const chosen = names.includes(name) ? names.filter((each) => each !== name) : [...names, name];
    setQuery("study", chosen.length ? chosen : [""]);
    store.render();
  };
  const box = ({ name }) => h("input", { type: "checkbox", checked: names.includes(name), disabled: !names.includes(name) && names.length >= MAX_STUDIES, onchange: () => toggle(name) });
  return h("fieldset", { id: "chosen", class: "choices" }, h("legend", { class: "unseen" }, "Studies to compare"), studies.map((study) => h("label", { key: study.name }, box(study), study.name)));
}

function plot(members, metric) {
  const lines = members.map(({ study, points, color }) => {
    const best = findVersion(points, study.best?.version);
    const value = metricValue(best?.metrics, metric);
    const pairs = series(points, metric);
    return { name: study.name, color, pairs, byRound: new Map(points.filter((point) => metricValue(point.metrics, metric) !== null).map((point) => [point.round, point])), best: value === null ? null : [best.round, value] };
  });
  const [first, last] = extent(lines.flatMap(({ pairs }) => [pairs[0][0], pairs.at(-1)[0]]));
  const x = roundScale(first, last, { parts: 8 });
  const y = metricScale(metric, lines.map(({ pairs }) => pairs), lines.filter(({ best }) => best).map(({ best }) => best[1]), 5);
  const marks = h("g", {}, lines.map(({ color, pairs, best }) => h("g", { class: color }, line(x, y, pairs), best && dot(x, y, best, "best", 6))));
  return { x, y, first, last, lines, marks, hasOutliers: lines.some(({ pairs }) => pairs.some(([, value]) => isOffScale(y, value))) };
}

function overlay(key, members, metric) {
  const dependencies = [metric, ...members.flatMap(({ study, points, color }) => [points, color, study.best?.version])];
  const { x, y, first, last, lines, marks, hasOutliers } = memo(`overlay ${key}`, dependencies, () => plot(members, metric));
  const round = store.cursor !== null && store.cursor >= first && store.cursor <= last ? store.cursor : null;
  const valueOf = ({ pairs, byRound }) => {
    const point = byRound.get(round ?? pairs.at(-1)[0]);
    return formatMetric(metric, metricValue(point?.metrics, metric), 1, point?.margins);
  };
  const moment = round === null ? "Latest values" : `Round ${count(round)}`;
  const text = `${moment}: ${lines.map((each) => `${each.name} ${valueOf(each)}`).join(", ")}`;
  const attributes = {
    ...pointing(x, (value) => setCursor(value === null ? null : Math.round(value))),
    ...slider({ label: `${metricLabel(metric)} by round`, min: first, max: last, now: round ?? last, text }, setCursor),
  };
  return h(
    "div",
    { class: "overlay" },
    h("div", { class: "chart-title" }, h("p", {}, h("b", {}, metricLabel(metric)), y.isLog && " log scale"), legend([lines.some(({ best }) => best) && ["best", "best model"], hasOutliers && ["beyond", "off the scale"]])),
    chart({ x, y, xTitle: "Round", kind: "large", attributes }, marks, round !== null && rule(x, round, "cursor")),
    h("div", { class: "values" }, note(`${moment}:`), legend(lines.map((each) => [`series ${each.color}`, `${each.name} `, h("b", {}, valueOf(each))]))),
  );
}

function resultTable(members, first) {
  const results = members.map(({ study }) => studyResult(study));
  const metrics = availableMetrics(results.map((result) => result?.metrics), first);
  const rows = members.map(({ study, color }, index) => {
    const result = results[index];
    const model = !result ? "none" : result.version === null ? "latest" : study.only_judges ? "evaluated" : `version ${result.version}, by ${metricLabel(watchedMetric(study))}`;
    const values = metrics.map((metric) => formatMetric(metric, metricValue(result?.metrics, metric), 0, result?.margins));
    const name = [h("span", { class: `swatch series ${color}` }), linkTo(study.name), study.epsilon !== null && h("small", {}, " with DP noise")];
    return { key: study.name, cells: [name, ...values, model, result ? count(result.metrics.samples) : "–", roundsText(study)] };
  });
  return [h("h3", {}, "Best models"), table("Metrics of each study's best model", ["Study", ...metrics.map(metricLabel), "Model", "Validation rows", "Progress"], rows)];
}

function definitionCaveat(members, metric) {
  const distinct = (select) => [...new Set(members.map(({ details }) => select(details.study.task)))];
  const names = distinct((task) => task.name);
  if (names.length > 1) return note(h("b", {}, `The tasks differ (${listed(names)}).`), " Compare only the metrics that they define in the same way.");
  return metric === "loss" && distinct((task) => JSON.stringify(task)).length > 1 && note(h("b", {}, "The task's settings differ,"), " so the losses may be defined differently.");
}

function groupCard(members, index, wanted) {
  const { key, title } = members[0].target;
  const available = members.flatMap(({ metrics }) => metrics);
  const metric = available.includes(wanted) ? wanted : available[0];
  const plotted = members.filter(({ metrics }) => metrics.includes(metric));
  const others = members.filter((member) => !plotted.includes(member)).map(({ study }) => study.name);
  const sizes = new Set(members.map(({ study }) => studyResult(study)?.metrics.samples).filter(Boolean));
  return card(
    `group-${index}`,
    title,
    available.length > 0 && metric !== wanted && `No ${metricLabel(wanted)} here`,
    definitionCaveat(members, metric),
    plotted.length > 0 && overlay(key, plotted, metric),
    others.length > 0 && note(`No curve${plotted.length ? ` of ${metricLabel(metric)}` : ""} for ${listed(others)}.`),
    resultTable(members, metric ?? watchedMetric(members[0].study)),
    sizes.size > 1 && note("The numbers of validation rows differ, so these models were not evaluated on the same rows."),
  );
}

/** A study's settings as `[dotted key, value as text]`. */
function flatten(settings, prefix = "") {
  return Object.entries(settings).flatMap(([key, value]) => {
    if (value === null) return [];
    return typeof value === "object" && !Array.isArray(value) ? flatten(value, `${prefix}${key}.`) : [[prefix + key, JSON.stringify(value).replaceAll('","', '", "')]];
  });
}

function differenceCard(members) {
  const settings = members.map(({ details }) => new Map(flatten(details.study)));
  const keys = [...new Set(settings.flatMap((each) => [...each.keys()]))].filter((key) => !["name", "description"].includes(key)).sort();
  const rows = keys.filter((key) => new Set(settings.map((each) => each.get(key))).size > 1).map((key) => ({ key, cells: [key, ...settings.map((each) => each.get(key) ?? "–")] }));
  const content = rows.length ? table("Values in each study", ["Setting", ...members.map(({ study }) => study.name)], rows, "words settings") : note("The studies have the same settings.");
  return card("differences", "Settings that differ", null, content);
}

export function comparePage({ query }) {
  const studies = store.status.studies.filter(({ is_analysis }) => !is_analysis).reverse();
  // The default goes into the address, so that a new study does not change what is compared.
  if (!query.has("study") && studies.length) setQuery("study", studies.slice(0, DEFAULT_STUDIES).map(({ name }) => name));
  const requested = query.has("study") ? [...new Set(query.getAll("study"))].filter(Boolean) : studies.slice(0, DEFAULT_STUDIES).map(({ name }) => name);
  const unknown = requested.filter((name) => !studies.some((study) => study.name === name));
  const analyses = unknown.filter((name) => store.status.studies.some((study) => study.name === name));
  const names = requested.filter((name) => !unknown.includes(name)).slice(0, MAX_STUDIES);
  const chosen = names.map((name) => studies.find((study) => study.name === name));
  const loading = chosen.flatMap((study) => [curvesOf(study), detailsOf(study)]).find(({ value }) => !value);
  const members = chosen
    .map((study, index) => ({ study, color: `color-${index}`, points: curvesOf(study).value, details: detailsOf(study).value }))
    .filter(({ points, details }) => points && details)
    .map((member) => ({ ...member, target: target(member.details), metrics: member.study.only_judges ? [] : plottedMetrics(member.study, member.points) }));
  const groups = [...new Set(members.map((member) => member.target.key))].map((key) => members.filter((member) => member.target.key === key));
  const metrics = [...new Set(members.flatMap((member) => member.metrics))];
  const wanted = metrics.includes(query.get("metric")) ? query.get("metric") : metrics[0];
  return [
    h("div", { id: "heading" }, h("h1", {}, "Compare studies")),
    h(
      "section",
      { id: "selection", class: "card", "aria-label": "Selection" },
      studies.length > 0 && h("div", { key: "studies" }, note("Studies"), studyChoice(studies, names)),
      metrics.length > 0 && h("div", { key: "metric" }, note("Metric"), metricChoice(metrics, wanted)),
      unknown.length > analyses.length && note(`There is no study ${listed(unknown.filter((name) => !analyses.includes(name)))}.`),
      analyses.length > 0 && note(`An analysis has no models to compare: ${listed(analyses)}.`),
      names.length < 2 && note(studies.length < 2 ? "A comparison needs at least two studies that train or evaluate a model." : "Select at least two studies."),
      names.length === MAX_STUDIES && note(`At most ${MAX_STUDIES} studies can be compared at once.`),
      groups.length > 1 && note("These studies differ in their dataset, label or classes. Their metrics are not comparable, so they are shown separately."),
      loading && pending(loading),
    ),
    groups.map((group, index) => groupCard(group, index, wanted)),
    members.length > 1 && differenceCard(members),
  ];
}
