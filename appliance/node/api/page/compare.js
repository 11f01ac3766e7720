// The comparison of several studies. An entry is a compared study with its loaded data; see `loadedEntries`.

import { chart, dot, isOffScale, legend, legendEntry, line, pointing, rule, slider } from "./charts.js";
import { findVersion, metricScale, plottedMetrics, series, setCursor } from "./curves.js";
import { h, memo } from "./elements.js";
import { count, listed } from "./format.js";
import {
  availableMetrics,
  formatMetricOf,
  hasMetric,
  hasNoise,
  metricLabel,
  metricValue,
  watchedMetric,
} from "./metrics.js";
import { setQuery } from "./routes.js";
import { extent, roundScale } from "./scales.js";
import { curvesOf, detailsOf, store } from "./store.js";
import { comparedResult, hasMixedMetrics } from "./summary.js";
import { table } from "./tables.js";
import { card, linkTo, metricChoice, note, pending, roundsText } from "./widgets.js";

const MAX_STUDIES = 8;
const DEFAULT_STUDIES = 2;
const IGNORED_SETTINGS = ["name", "description"];
const SCRIPT_HYPERPARAMETERS = ["learning_rate", "batch_size", "proximal", "seed"];

function distinct(values) {
  return [...new Set(values)];
}

// --- the curves of several studies in one chart ---

function studyCurve({ study, points, color }, metric) {
  const evaluatedPoints = points.filter((point) => hasMetric(point.metrics, metric));
  const bestPoint = findVersion(points, study.best?.version);
  const bestValue = metricValue(bestPoint?.metrics, metric);
  return {
    name: study.name,
    color,
    pairs: series(points, metric),
    pointsByRound: new Map(evaluatedPoints.map((point) => [point.round, point])),
    firstRound: evaluatedPoints[0].round,
    lastRound: evaluatedPoints.at(-1).round,
    best: bestValue === null ? null : { round: bestPoint.round, value: bestValue },
  };
}

function curveMarks(x, y, { color, pairs, best }) {
  const marks = [line(x, y, pairs)];
  if (best) marks.push(dot(x, y, [best.round, best.value], { kind: "best", radius: 6 }));
  return h("g", { class: color }, marks);
}

function drawPlot(entries, metric) {
  const curves = entries.map((entry) => studyCurve(entry, metric));
  const rounds = extent(curves.flatMap((curve) => [curve.firstRound, curve.lastRound]));
  const x = roundScale(rounds.low, rounds.high, { parts: 8 });

  const allSeries = curves.map((curve) => curve.pairs);
  const bestValues = curves.filter((curve) => curve.best).map((curve) => curve.best.value);
  const y = metricScale(metric, allSeries, { required: bestValues, parts: 5 });

  const marks = curves.map((curve) => curveMarks(x, y, curve));
  const hasOutliers = allSeries.flat().some(([, value]) => isOffScale(y, value));
  return { x, y, rounds, curves, marks: h("g", {}, marks), hasBest: bestValues.length > 0, hasOutliers };
}

function overlayTitle(plot, metric) {
  const title = [h("b", {}, metricLabel(metric))];
  if (plot.y.isLog) title.push(" log scale");

  const plotLegend = legend(
    plot.hasBest && legendEntry("best", "best model"),
    plot.hasOutliers && legendEntry("beyond", "off the scale"),
  );
  return h("div", { class: "chart-title" }, h("p", {}, title), plotLegend);
}

/** Return the round under the cursor, or null if the cursor is not in this range of rounds. */
function selectedRound({ low, high }) {
  if (store.cursor === null) return null;
  const isInRange = store.cursor >= low && store.cursor <= high;
  return isInRange ? store.cursor : null;
}

function selectNearestRound(value) {
  const round = value === null ? null : Math.round(value);
  setCursor(round);
}

function overlay(key, entries, metric) {
  const dependencies = entries.flatMap(({ study, points, color }) => [points, color, study.best?.version]);
  const plot = memo(`overlay ${key}`, [metric, ...dependencies], () => drawPlot(entries, metric));
  const { x, y, rounds, marks } = plot;

  const round = selectedRound(rounds);
  const caption = round === null ? "Latest values" : `Round ${count(round)}`;
  const spokenValues = [];
  const shownValues = [];
  for (const curve of plot.curves) {
    const point = curve.pointsByRound.get(round ?? curve.lastRound);
    const value = formatMetricOf(point, metric, { extraDigits: 1 });
    spokenValues.push(`${curve.name} ${value}`);
    shownValues.push(legendEntry(`series ${curve.color}`, `${curve.name} `, h("b", {}, value)));
  }

  const range = {
    label: `${metricLabel(metric)} by round`,
    min: rounds.low,
    max: rounds.high,
    now: round ?? rounds.high,
    text: `${caption}: ${spokenValues.join(", ")}`,
  };
  const attributes = { ...pointing(x, selectNearestRound), ...slider(range, setCursor) };
  return h(
    "div",
    { class: "overlay" },
    overlayTitle(plot, metric),
    chart({ x, y, xTitle: "Round", kind: "large", attributes }, marks, round !== null && rule(x, round, "cursor")),
    h("div", { class: "values" }, note(`${caption}:`), legend(shownValues)),
  );
}

// --- a group of studies that predict the same target ---

function modelText(study, result) {
  if (!result) return "none";
  if (result.version === null) return "latest";
  if (study.only_judges) return "evaluated";

  const criterion = metricLabel(watchedMetric(study));
  return `version ${result.version}, by ${criterion}`;
}

function resultRow({ study, color, result }, metrics) {
  const name = [h("span", { class: `swatch series ${color}` }), linkTo(study.name)];
  if (hasNoise(study)) name.push(h("small", {}, " with DP noise"));
  if (result?.scope) name.push(h("small", {}, ` ${result.scope}`));

  const values = metrics.map((metric) => formatMetricOf(result, metric));
  const validationRows = result ? count(result.metrics.samples) : "–";
  return { key: study.name, cells: [name, ...values, modelText(study, result), validationRows, roundsText(study)] };
}

function resultTable(entries, firstMetric) {
  const results = entries.map((entry) => entry.result);
  const metrics = availableMetrics(results, firstMetric);
  const headings = ["Study", ...metrics.map(metricLabel), "Model", "Validation rows", "Progress"];
  const rows = entries.map((entry) => resultRow(entry, metrics));
  return [h("h3", {}, "Best models"), table("Metrics of each study's best model", headings, rows)];
}

function definitionCaveat(entries) {
  const tasks = entries.map((entry) => entry.details.study.task);
  const names = distinct(tasks.map((task) => task.name));
  if (names.length <= 1) return null;

  const warning = h("b", {}, `The tasks differ (${listed(names)}).`);
  return note(warning, " Compare only the metrics that they define in the same way.");
}

function classWeightCaveat(entries) {
  const weights = entries.map(({ details }) => JSON.stringify(details.study.task.options?.class_weights ?? null));
  if (distinct(weights).length <= 1) return null;
  return note(h("b", {}, "The class weights differ,"), " and the loss depends on them. Compare the AUROC instead.");
}

/** Compare the values that the node gives each aspect of a validation set, as `compare_validation_sets` does. */
function validationCaveat(entries) {
  const sets = entries.filter(({ study }) => study.best).map(({ study }) => study.data.validation_set);
  if (sets.length <= 1) return null;

  const different = [];
  const unknown = [];
  for (const aspect of Object.keys(sets[0])) {
    const values = new Set(sets.map((set) => set[aspect]));
    if (values.delete(null)) unknown.push(aspect);
    if (values.size > 1) different.push(aspect);
  }

  if (different.length === 1 && different[0] === "data files") {
    return note("The validation sets may differ (data files), so the metrics may not be comparable.");
  }
  if (different.length > 0) {
    return note(`The validation sets differ (${different.join(", ")}), so the metrics are not comparable.`);
  }
  if (unknown.length > 0) return note(`It is unknown whether the validation sets differ (${unknown.join(", ")}).`);
  return null;
}

function externalSitesCaveat(entries) {
  const mixed = entries.filter(({ study }) => hasMixedMetrics(study));
  if (mixed.length === 0) return null;

  const names = listed(mixed.map(({ study }) => study.name));
  return note(`The curves of ${names} include external sites. Choose a model by the table below.`);
}

function missingCurvesNote(entries, metric) {
  const missing = entries.filter((entry) => !entry.metrics.includes(metric));
  if (missing.length === 0) return null;

  const names = listed(missing.map((entry) => entry.study.name));
  if (missing.length === entries.length) return note(`No curve for ${names}.`);
  return note(`No curve of ${metricLabel(metric)} for ${names}.`);
}

/** Return the wanted metric if it is available, or else the first available metric, or else undefined. */
function chooseMetric(available, wanted) {
  return available.includes(wanted) ? wanted : available[0];
}

function groupCard(entries, index, wantedMetric) {
  const { key, title } = entries[0].target;
  const available = entries.flatMap((entry) => entry.metrics);
  const metric = chooseMetric(available, wantedMetric);
  const showsOtherMetric = available.length > 0 && metric !== wantedMetric;
  const subtitle = showsOtherMetric ? `No ${metricLabel(wantedMetric)} here` : null;

  const plottedEntries = entries.filter((entry) => entry.metrics.includes(metric));
  return card(
    { id: `group-${index}`, title, subtitle },
    definitionCaveat(entries),
    metric === "loss" && classWeightCaveat(entries),
    plottedEntries.length > 0 && overlay(key, plottedEntries, metric),
    externalSitesCaveat(plottedEntries),
    missingCurvesNote(entries, metric),
    resultTable(entries, metric ?? watchedMetric(entries[0].study)),
    validationCaveat(entries),
  );
}

// --- settings ---

/** Return a study's settings as pairs of a dotted key and the value as text. Unset settings are left out. */
function flatten(settings, prefix = "") {
  const pairs = [];
  for (const [key, value] of Object.entries(settings)) {
    if (value === null) continue;

    const isSection = typeof value === "object" && !Array.isArray(value);
    if (isSection) {
      pairs.push(...flatten(value, `${prefix}${key}.`));
    } else {
      const text = JSON.stringify(value).replaceAll('","', '", "'); // a space between the strings of a list
      pairs.push([prefix + key, text]);
    }
  }
  return pairs;
}

/** Return a study's settings by key. A script has its own hyperparameters, so the defaults don't describe it. */
function settingsOf({ study, file }) {
  const settings = new Map(flatten({ ...study, amends: study.amends ? { revision: study.amends.revision } : null }));
  if (study.task.name !== "script") return settings;

  for (const key of SCRIPT_HYPERPARAMETERS) {
    const isStated = file.includes(`\n${key} = `);
    if (!isStated) settings.delete(`training.${key}`);
  }
  return settings;
}

function differenceRows(entries) {
  const allSettings = entries.map((entry) => settingsOf(entry.details));
  const allKeys = allSettings.flatMap((settings) => [...settings.keys()]);

  const rows = [];
  for (const key of distinct(allKeys).sort()) {
    if (IGNORED_SETTINGS.includes(key)) continue;
    const values = allSettings.map((settings) => settings.get(key) ?? "–");
    if (distinct(values).length > 1) rows.push({ key, cells: [key, ...values] });
  }
  return rows;
}

function differenceCard(entries) {
  const header = { id: "differences", title: "Settings that differ" };
  const rows = differenceRows(entries);
  if (rows.length === 0) return card(header, note("The studies have the same settings."));

  const names = entries.map((entry) => entry.study.name);
  return card(header, table("Values in each study", ["Setting", ...names], rows, { kind: "words settings" }));
}

// --- the selection of studies ---

function toggleStudy(name, chosenNames) {
  const names = chosenNames.filter((other) => other !== name);
  if (!chosenNames.includes(name)) names.push(name);
  if (names.length === 0) names.push(""); // without the parameter, the page would select the default studies

  setQuery("study", names);
  store.render();
}

function studyChoice(studies, chosen) {
  const chosenNames = chosen.map((study) => study.name);
  const choices = studies.map(({ name }) => {
    const checked = chosenNames.includes(name);
    const disabled = !checked && chosen.length >= MAX_STUDIES;
    const onchange = () => toggleStudy(name, chosenNames);
    const checkbox = h("input", { type: "checkbox", checked, disabled, onchange });
    return h("label", { key: name }, checkbox, name);
  });

  const caption = h("legend", { class: "unseen" }, "Studies to compare");
  return h("fieldset", { id: "chosen", class: "choices" }, caption, choices);
}

/** Return the names of the studies in the address. An address without the parameter gets the default studies. */
function requestedNames(query, studies) {
  if (query.has("study")) {
    const names = distinct(query.getAll("study"));
    return names.filter((name) => name !== "");
  }

  // The default goes into the address, so that a new study does not change what is compared.
  const defaultNames = studies.slice(0, DEFAULT_STUDIES).map((study) => study.name);
  if (defaultNames.length > 0) setQuery("study", defaultNames);
  return defaultNames;
}

/** Return the `chosen` studies for these names, and the names that cannot be compared. */
function resolveNames(names) {
  const chosen = [];
  const unknownNames = [];
  const analysisNames = [];
  for (const name of names) {
    const study = store.status.studies.find((candidate) => candidate.name === name);
    if (!study) {
      unknownNames.push(name);
    } else if (study.is_analysis) {
      analysisNames.push(name);
    } else if (chosen.length < MAX_STUDIES) {
      chosen.push(study);
    }
  }
  return { chosen, unknownNames, analysisNames };
}

function selectionNotes(studies, { chosen, unknownNames, analysisNames }, groups) {
  const texts = [];
  if (unknownNames.length > 0) texts.push(`There is no study ${listed(unknownNames)}.`);
  if (analysisNames.length > 0) texts.push(`An analysis has no models to compare: ${listed(analysisNames)}.`);

  if (studies.length < 2) {
    texts.push("A comparison needs at least two studies that train or evaluate a model.");
  } else if (chosen.length < 2) {
    texts.push("Select at least two studies.");
  } else if (chosen.length === MAX_STUDIES) {
    texts.push(`At most ${MAX_STUDIES} studies can be compared at once.`);
  }

  if (groups.length > 1) {
    texts.push(
      "These studies differ in their dataset, label or classes. " +
        "Their metrics are not comparable, so they are shown separately.",
    );
  }
  return texts.map((text) => note(text));
}

/** Return what a study predicts. Metrics for different targets measure different things, and never share an axis. */
function predictionTarget(details) {
  const { task } = details.study;
  const label = task.options?.label;
  let title = `Dataset “${task.data}”`;
  if (typeof label === "string") title += `, label “${label}”`;
  return { title, key: JSON.stringify([task.data, label, details.classes]) };
}

/** Return an entry for each study whose curves and details have arrived. */
function loadedEntries(studies) {
  const entries = [];
  for (const [index, study] of studies.entries()) {
    const points = curvesOf(study).value;
    const details = detailsOf(study).value;
    if (!points || !details) continue;

    entries.push({
      study,
      points,
      details,
      color: `color-${index}`,
      target: predictionTarget(details),
      metrics: plottedMetrics(study, points),
      result: comparedResult(study),
    });
  }
  return entries;
}

function groupByTarget(entries) {
  const groups = new Map();
  for (const entry of entries) {
    const { key } = entry.target;
    if (!groups.has(key)) groups.set(key, []);
    groups.get(key).push(entry);
  }
  return [...groups.values()];
}

export function comparePage({ query }) {
  const studies = store.status.studies.filter((study) => !study.is_analysis).reverse();
  const names = requestedNames(query, studies);
  const selection = resolveNames(names);

  const requests = selection.chosen.flatMap((study) => [curvesOf(study), detailsOf(study)]);
  const pendingRequest = requests.find((request) => !request.value);
  const entries = loadedEntries(selection.chosen);
  const groups = groupByTarget(entries);

  const metrics = distinct(entries.flatMap((entry) => entry.metrics));
  const metric = chooseMetric(metrics, query.get("metric"));

  const selectionCard = h(
    "section",
    { id: "selection", class: "card", "aria-label": "Selection" },
    studies.length > 0 && h("div", { key: "studies" }, note("Studies"), studyChoice(studies, selection.chosen)),
    metrics.length > 0 && h("div", { key: "metric" }, note("Metric"), metricChoice(metrics, metric)),
    selectionNotes(studies, selection, groups),
    pendingRequest && pending(pendingRequest),
  );
  return [
    h("div", { id: "heading" }, h("h1", {}, "Compare studies")),
    selectionCard,
    groups.map((group, index) => groupCard(group, index, metric)),
    entries.length > 1 && differenceCard(entries),
  ];
}
