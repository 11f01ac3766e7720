// The comparison of several studies. An entry is a compared study with its loaded data; see `loadedEntries`.

import { chart, dot, isOffScale, legend, legendEntry, line, pointing, rule, slider } from "./charts.js";
import { findVersion, metricScale, plottedMetrics, series, setCursor } from "./curves.js";
import { h, memo } from "./elements.js";
import { count, listed } from "./format.js";
import { formatMetricOf, hasMetric, metricKey, metricLabel, metricValue } from "./metrics.js";
import { rankingSection } from "./ranking.js";
import { setQuery } from "./routes.js";
import { extent, roundScale } from "./scales.js";
import { comparisonOf, curvesOf, store } from "./store.js";
import { hasMixedMetrics } from "./summary.js";
import { table } from "./tables.js";
import { card, metricChoice, note, pending } from "./widgets.js";

const MAX_STUDIES = 8;
const DEFAULT_STUDIES = 2;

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

function externalSitesCaveat(entries) {
  const mixed = entries.filter(({ study }) => hasMixedMetrics(study));
  if (mixed.length === 0) return null;

  const names = listed(mixed.map(({ study }) => study.name));
  return note(`The curves of ${names} include external sites. Choose a model by the table above.`);
}

function amendmentCaveat(entries) {
  const amended = entries.filter(({ study }) => Object.keys(study.data.amended_at).length > 0);
  if (amended.length === 0) return null;

  const names = listed(amended.map(({ study }) => study.name));
  return note(`The curves of ${names} span an amendment, across which their values may not be comparable.`);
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

function groupCard({ group, entries }, index, wantedMetric) {
  const available = entries.flatMap((entry) => entry.metrics);
  const metric = chooseMetric(available, wantedMetric);
  const showsOtherMetric = available.length > 0 && metric !== wantedMetric;
  const subtitle = showsOtherMetric ? `No ${metricLabel(wantedMetric)} here` : null;

  const plottedEntries = entries.filter((entry) => entry.metrics.includes(metric));
  return card(
    { id: `group-${index}`, title: group.title, subtitle },
    rankingSection(group, entries, metric && metricKey(metric)),
    h("h3", {}, "Learning curves"),
    plottedEntries.length > 0 && overlay(index, plottedEntries, metric),
    externalSitesCaveat(plottedEntries),
    amendmentCaveat(plottedEntries),
    missingCurvesNote(entries, metric),
  );
}

// --- settings ---

function differenceCard(entries, differences) {
  const header = { id: "differences", title: "Arguments and settings that differ" };
  const names = entries.map((entry) => entry.study.name);
  const rows = Object.entries(differences).map(([key, texts]) => ({
    key,
    cells: [key, ...names.map((name) => texts[name])],
  }));
  if (rows.length === 0) return card(header, note("The studies have the same arguments and settings."));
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

/** Return an entry for each study whose curves have arrived. */
function loadedEntries(studies) {
  const entries = [];
  for (const [index, study] of studies.entries()) {
    const points = curvesOf(study).value;
    if (points) entries.push({ study, points, color: `color-${index}`, metrics: plottedMetrics(study, points) });
  }
  return entries;
}

/** Return each of the node's groups with its entries. Metrics for different targets never share an axis. */
function groupEntries(comparison, entries) {
  return comparison.groups.map((group) => {
    const names = group.studies.map((study) => study.name);
    return { group, entries: entries.filter((entry) => names.includes(entry.study.name)) };
  });
}

export function comparePage({ query }) {
  const studies = store.status.studies.filter((study) => !study.is_analysis).reverse();
  const names = requestedNames(query, studies);
  const selection = resolveNames(names);

  const comparison = comparisonOf(selection.chosen);
  const requests = [comparison, ...selection.chosen.map(curvesOf)];
  const pendingRequest = requests.find((request) => !request.value);
  const entries = loadedEntries(selection.chosen);
  const groups = pendingRequest ? [] : groupEntries(comparison.value, entries);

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
    !pendingRequest && entries.length > 1 && differenceCard(entries, comparison.value.differences),
  ];
}
