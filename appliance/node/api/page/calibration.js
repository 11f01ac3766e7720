// The calibration plots of a study's best model: for each group of sites, and for each site that shares its own.

import { chart, dot, left, legend, legendEntry, shape, top } from "./charts.js";
import { h } from "./elements.js";
import { count, listed, number } from "./format.js";
import { extent, percentScale, squareRootScale } from "./scales.js";
import { store } from "./store.js";
import { estimateText, groupName, OBSERVED_EXPECTED, roleClass } from "./summary.js";
import { table } from "./tables.js";
import { card, disclosure, note } from "./widgets.js";

/** If the median prediction is below this fraction of the axis, a linear scale would crowd the points at zero. */
const CROWDED_FRACTION = 0.125;

function probabilityText(probability) {
  return `${number(100 * probability, { digits: 3, keepsZeros: true })} %`;
}

/** Return one scale for both axes of all plots, so that the diagonal is perfect calibration in each. */
function probabilityScale(results) {
  const points = results.flatMap((result) => result.calibration);
  const { high } = extent(points.flatMap((point) => [point.predicted, point.upper]));
  const predictions = Float64Array.from(points, (point) => point.predicted).sort();
  const median = predictions[Math.floor(predictions.length / 2)];

  if (median < CROWDED_FRACTION * high) return squareRootScale(high);
  return percentScale({ low: 0, high }, { parts: 5 });
}

function pointMarks(scale, { predicted, observed, lower, upper }) {
  const x = left(scale, predicted);
  const interval = h("line", { class: "interval", x1: x, x2: x, y1: top(scale, lower), y2: top(scale, upper) });
  return [interval, dot(scale, scale, [predicted, observed], { kind: "point", radius: 3.5 })];
}

function calibrationPlot(scale, result, name) {
  const end = scale.ticks.at(-1).value;
  const diagonal = [
    [0, 0],
    [end, end],
  ];
  const marks = result.calibration.map((point) => pointMarks(scale, point));
  const attributes = { "aria-label": `Calibration plot of ${name}` };
  const plot = chart(
    { x: scale, y: scale, xTitle: "Predicted probability", yTitle: "Observed fraction", kind: "square", attributes },
    shape("polyline", scale, scale, diagonal, "reference"),
    h("g", { class: `series ${roleClass(result)}` }, marks),
  );

  const ratio = result.estimates[OBSERVED_EXPECTED];
  return h(
    "div",
    { key: name },
    h("p", { class: "chart-title" }, h("b", {}, name)),
    note(`Observed/expected ${estimateText(ratio)}`),
    plot,
  );
}

function hasPlot([, result]) {
  return hasPoints(result) && !result.has_wide_bins;
}

function wideBinsNote(namedResults) {
  const names = namedResults.filter(([, result]) => result.has_wide_bins).map(([name]) => name);
  if (names.length === 0) return null;

  return note(
    `${listed(names)}: there is no plot, because the minimum counts leave too few bins. These mix low and high `,
    "predictions, whose errors can cancel out, so even a poorly calibrated model could lie on the diagonal.",
  );
}

/** Draw the results, which are pairs of a name and a `Performance`, and name those that have no plot. */
function plotsWithNote(namedResults, kind) {
  return [plotGrid(namedResults.filter(hasPlot), kind), wideBinsNote(namedResults)];
}

function plotGrid(namedResults, kind) {
  if (namedResults.length === 0) return null;

  const scale = probabilityScale(namedResults.map(([, result]) => result));
  const plots = namedResults.map(([name, result]) => calibrationPlot(scale, result, name));
  const hint = scale.isSquareRoot && note("Both axes have a square-root scale, because most predictions are small.");
  return [hint, h("div", { class: `plots ${kind}` }, plots)];
}

function pointRow(name, point) {
  const interval = `${probabilityText(point.lower)} to ${probabilityText(point.upper)}`;
  const probabilities = [probabilityText(point.predicted), probabilityText(point.observed), interval];
  return { cells: [name, count(point.rows), count(point.events), ...probabilities] };
}

function pointTable(namedResults, kind) {
  const headings = ["Sites", "Rows", "Events", "Predicted", "Observed", "95 % interval"];
  const rows = namedResults.flatMap(([name, result]) => result.calibration.map((point) => pointRow(name, point)));
  if (rows.length === 0) return null;
  return disclosure("Table of the bins", table(`Calibration of the ${kind}`, headings, rows));
}

function sitePlots(namedSites) {
  if (namedSites.length === 0) return null;

  // Ten rows for each site would fill a report's pages.
  const values = store.report ? note("The values are in calibration_by_site.csv.") : pointTable(namedSites, "sites");
  return disclosure("Calibration of each site", plotsWithNote(namedSites, "sites"), values);
}

function noCalibrationReason(summary, details) {
  if (details.study.privacy.epsilon) {
    return "With differential privacy, the sites send no histograms of their predictions, so there is no plot.";
  }
  if (summary.groups.at(-1).is_withheld) return "The plot is withheld, because it would reveal a site's small class.";
  if (details.classes.length > 2) return "A calibration plot needs two classes, and this study has more.";
  return (
    "There is no plot for this model: it needs two classes, enough rows and events, " +
    "and a study that began with release 0.5 or later."
  );
}

function hasPoints(result) {
  return result.calibration.length > 0;
}

/** Return the card, or null if the study has no evaluated classifier. */
export function calibrationCard(summary, details) {
  if (!summary?.groups.length || !details) return null;

  const groups = summary.groups.filter((group) => hasPoints(group) || group.has_wide_bins);
  const namedGroups = groups.map((group) => [groupName(group), group]);
  const isGroupOfItsOwn = (site) => groups.some(({ sites }) => sites.length === 1 && sites[0] === site.name);
  const sites = summary.by_site.filter((site) => hasPoints(site) && !isGroupOfItsOwn(site));
  const namedSites = sites.map((site) => [`${site.name} (${site.role})`, site]);

  const header = { id: "calibration", title: "Calibration" };
  if (namedGroups.length === 0 && namedSites.length === 0) {
    const isClassifier = details.classes.length > 0 || Object.hasOwn(summary.metrics, "auroc");
    return isClassifier ? card(header, note(noCalibrationReason(summary, details))) : null;
  }

  const plotLegend = legend(
    legendEntry("selected neutral", "rows with similar predictions, with the 95 % interval"),
    legendEntry("reference", "perfect calibration"),
  );
  return card(
    { ...header, subtitle: summary.event && `Event: ${summary.event}` },
    [...namedGroups, ...namedSites].some(hasPlot) && plotLegend,
    plotsWithNote(namedGroups, "groups"),
    pointTable(namedGroups, "groups"),
    sitePlots(namedSites),
  );
}
