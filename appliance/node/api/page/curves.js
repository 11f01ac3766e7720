// A study's learning curves by round. All charts of a page share one selected version.

import { band, chart, dot, isOffScale, legend, legendEntry, line, pointing, rule, slider } from "./charts.js";
import { h, memo } from "./elements.js";
import { count, number, plural } from "./format.js";
import {
  availableMetrics,
  formatMetricOf,
  isPercentage,
  isProportion,
  isTrainingLoss,
  metricLabel,
  metricValue,
  watchedMetric,
} from "./metrics.js";
import { clamp, extent, linearScale, percentScale, robustScale, roundScale } from "./scales.js";
import { store } from "./store.js";
import { table } from "./tables.js";
import { command, note, relativeTime } from "./widgets.js";

const MAX_TABLE_ROWS = 100;
/** A chart marks at most one rollback in each of this many columns. */
const ROLLBACK_COLUMNS = 200;
const LARGE_CHART = { name: "large", xParts: 8, yParts: 5, bestRadius: 6 };
const SMALL_CHART = { name: "small", xParts: 4, yParts: 3, bestRadius: 4.5 };

export function setCursor(value) {
  if (store.cursor === value) return;
  store.cursor = value;
  store.render();
}

/** Return a `[round, value]` pair for each point that has the metric. */
export function series(points, metric) {
  const pairs = [];
  for (const point of points) {
    const value = metricValue(point.metrics, metric);
    if (value !== null) pairs.push([point.round, value]);
  }
  return pairs;
}

/** Return the scale for one metric of several series. It includes the `required` values and each series' start. */
export function metricScale(metric, allSeries, { required, parts }) {
  const values = allSeries.flat().map(([, value]) => value);
  if (isPercentage(metric)) return percentScale(extent(values), { parts });
  if (isProportion(metric)) return linearScale(extent(values), { parts, min: 0, max: 1 });

  const firstPairs = allSeries.map((pairs) => pairs[0]);
  const firstValues = firstPairs.map(([, value]) => value);
  return robustScale(values, { required: [...required, ...firstValues], parts });
}

/** Return the names of the metrics that have a curve, beginning with the monitored metric. */
export function plottedMetrics(study, points) {
  if (study.only_judges) return [];
  return memo(`metrics ${study.name}`, [points, study.watch], () => availableMetrics(points, watchedMetric(study)));
}

/** Return the name of the training loss if it shares this metric's chart, or else undefined. */
export function pairedMetric(study, points, metric) {
  if (metric !== "loss") return undefined;
  return plottedMetrics(study, points).find(isTrainingLoss);
}

/** Return the point of a version, or undefined if there is none. The points' versions are consecutive. */
export function findVersion(points, version) {
  if (version === undefined || version === null) return undefined;
  if (!points || points.length === 0) return undefined;
  return points[version - points[0].version];
}

/** Return the point under the cursor, or else that of a report's model, or else the latest, preferably evaluated. */
export function selectedPoint(points) {
  const version = store.cursor ?? store.report?.summary.version;
  return findVersion(points, version) ?? points.findLast((point) => point.metrics) ?? points.at(-1);
}

function nearestRound(points, round) {
  let nearest = Infinity;
  for (const point of points) {
    const isNearer = Math.abs(point.round - round) < Math.abs(nearest - round);
    if (isNearer) nearest = point.round;
  }
  return nearest;
}

/** Select the version that is nearest to a fractional round. Null clears the selection. */
export function selectRound(points, round) {
  if (round === null) {
    setCursor(null);
    return;
  }

  // A rollback shares its round with the model before it. Pointing to the right of that round selects the rollback.
  const nearest = nearestRound(points, round);
  const candidates = points.filter((point) => point.round === nearest);
  const selectsTrainedModel = nearest > 0 && round <= nearest;
  const selected = selectsTrainedModel ? candidates[0] : candidates.at(-1);
  setCursor(selected.version);
}

function isRollback(point) {
  return point.rolled_back_to !== undefined;
}

function originText(point) {
  if (isRollback(point)) return `rollback to version ${point.rolled_back_to}`;
  if (point.study_round) return `round ${count(point.round)}`;
  if (point.version) return "statistics round";
  return "initial model";
}

function evaluationText(point, metric) {
  if (!point.metrics) return "not evaluated";
  const value = formatMetricOf(point, metric, { extraDigits: 1 });
  return `${metricLabel(metric)}: ${value}`;
}

function participationText(point) {
  const absences = Object.entries(point.absent ?? {}).map(([node, reason]) => `${node} (${reason})`);
  let text = `${point.updates} of ${point.members} sites`;
  if (absences.length > 0) text += `, absent: ${absences.join(", ")}`;
  return text;
}

function describe(study, points, point, metric) {
  const facts = [evaluationText(point, metric)];
  const paired = pairedMetric(study, points, metric);
  if (paired && point.metrics) facts.push(evaluationText(point, paired));
  facts.push(originText(point));
  if (points.at(-1).revision) facts.push(`revision ${point.revision ?? 1}`);
  if (point.version === study.best?.version) facts.push("best model");
  if (store.report) return facts.join(" · ");

  if (point.because) facts.push(point.because);
  facts.push(`leader: ${point.leader}`);
  if (point.updates > 0) facts.push(participationText(point));
  return facts.join(" · ");
}

/** Return the lower and the upper edge of the margins of DP noise, as series. Both are empty without noise. */
function marginEdges(points, metric) {
  const lower = [];
  const upper = [];
  for (const { round, metrics, margins } of points) {
    if (!Object.hasOwn(margins ?? {}, metric)) continue;

    const value = metrics[metric];
    const min = value < 0 ? -Infinity : 0;
    const max = isProportion(metric) ? 1 : Infinity;
    lower.push([round, clamp(value - margins[metric], min, max)]);
    upper.push([round, clamp(value + margins[metric], min, max)]);
  }
  return { lower, upper };
}

function rollbackRules(x, points) {
  const roundsByColumn = new Map();
  for (const { round } of points.filter(isRollback)) {
    const column = Math.round(ROLLBACK_COLUMNS * x.at(round));
    roundsByColumn.set(column, round);
  }
  return [...roundsByColumn.values()].map((round) => rule(x, round, "rollback"));
}

/** Mark each model from which a revision has continued. A point of the first revision has no `revision`. */
function amendmentRules(x, points) {
  const bases = points.slice(0, -1).filter((point, index) => point.revision !== points[index + 1].revision);
  return bases.map(({ round }) => rule(x, round, "amendment"));
}

/** Return the first revision whose metrics are comparable with a version's, as `DataView.comparable_revision` does. */
function comparableRevision(study, version) {
  const breaks = Object.entries(study.data?.amended_at ?? {}).filter(([first]) => Number(first) <= version);
  return Math.max(1, ...breaks.map(([, revision]) => revision));
}

function isBetter(study, value, other) {
  return study.better === "higher" ? value > other : value < other;
}

/** Return a curve's scales, its marks, and the facts that its legend needs. */
function drawPlot(study, points, bestPoint, metric, size) {
  const pairs = series(points, metric);
  const { lower, upper } = marginEdges(points, metric);
  const hasMargins = lower.length > 0;
  const bestValue = metricValue(bestPoint?.metrics, metric);
  const hasBest = bestValue !== null;

  const x = roundScale(points[0].round, points.at(-1).round, { parts: size.xParts });
  const allSeries = hasMargins ? [pairs, lower, upper] : [pairs];
  const paired = pairedMetric(study, points, metric);
  const trainingPairs = paired ? series(points, paired) : [];
  if (paired) allSeries.push(trainingPairs);

  const required = hasBest ? [bestValue] : [];
  const y = metricScale(metric, allSeries, { required, parts: size.yParts });

  const rollbacks = rollbackRules(x, points);
  const amendments = amendmentRules(x, points);
  const marks = h(
    "g",
    {},
    hasMargins && band(x, y, lower, upper),
    rollbacks,
    amendments,
    paired && line(x, y, trainingPairs, "training-loss"),
    line(x, y, pairs),
    hasBest && dot(x, y, [bestPoint.round, bestValue], { kind: "best", radius: size.bestRadius }),
  );

  const isBestSurpassed = pairs.some(([, value]) => isBetter(study, value, bestValue));
  const offScaleCount = [...pairs, ...trainingPairs].filter(([, value]) => isOffScale(y, value)).length;
  const hasRollbacks = rollbacks.length > 0;
  const hasAmendments = amendments.length > 0;
  return { x, y, marks, paired, isBestSurpassed, hasMargins, hasBest, hasRollbacks, hasAmendments, offScaleCount };
}

function cachedPlot(study, points, metric, size) {
  const bestPoint = findVersion(points, study.best?.version);
  const name = `plot ${study.name} ${size.name} ${metric}`;
  return memo(name, [points, bestPoint], () => drawPlot(study, points, bestPoint, metric, size));
}

function cursorMarks(x, y, point, metric) {
  if (store.cursor === null) return null;

  const marks = [rule(x, point.round, "cursor")];
  const value = metricValue(point.metrics, metric);
  if (value !== null) marks.push(dot(x, y, [point.round, value], { kind: "selected", radius: 4 }));
  return h("g", { key: "cursor" }, marks);
}

function bestModelLabel(study, plot, metric) {
  const revision = comparableRevision(study, study.best.version);
  if (revision > 1 && plot.isBestSurpassed) return `best model under revision ${revision} or later`;

  const looksSuboptimal = metric === watchedMetric(study) && plot.isBestSurpassed && !plot.hasMargins;
  const isVoted = Object.keys(study.site_results).length > 1;
  if (looksSuboptimal && isVoted) return "best model by the sites' vote, not by the pooled value";
  return "best model";
}

function mainCurveTitle(study, plot, metric) {
  const hints = [];
  if (metric === watchedMetric(study)) hints.push(`${study.better} is better`);
  if (plot.y.isLog) hints.push("log scale");

  const title = [h("b", {}, metricLabel(metric))];
  if (hints.length > 0) title.push(` ${hints.join(", ")}`);

  const curveLegend = legend(
    plot.paired && [legendEntry("series", "validation"), legendEntry("series training-loss", "training")],
    plot.hasBest && legendEntry("best", bestModelLabel(study, plot, metric)),
    plot.hasMargins && legendEntry("whisker", "99 % margin of DP noise"),
    plot.hasRollbacks && legendEntry("rollback", "rollback"),
    plot.hasAmendments && legendEntry("amendment", "amendment"),
    plot.offScaleCount > 0 && legendEntry("beyond", `${plural(plot.offScaleCount, "value")} off the scale`),
  );
  return h("div", { class: "chart-title" }, h("p", {}, title), curveLegend);
}

/** Draw the large chart, with the values of the selected version below it. */
export function mainCurve(study, points, metric) {
  const plot = cachedPlot(study, points, metric, LARGE_CHART);
  const { x, y, marks } = plot;
  const point = selectedPoint(points);
  const version = `Version ${point.version}`;
  const description = describe(study, points, point, metric);

  const range = {
    label: `${metricLabel(metric)} by version`,
    min: points[0].version,
    max: points.at(-1).version,
    now: point.version,
    text: `${version} · ${description}`,
  };
  const attributes = {
    id: "curve",
    ...pointing(x, (round) => selectRound(points, round)),
    ...slider(range, setCursor),
  };

  const reading = [h("b", {}, version), ` · ${description}`];
  if (!store.report) reading.push(" · ", relativeTime(point.committed_at));
  return h(
    "div",
    { key: "curve" },
    mainCurveTitle(study, plot, metric),
    chart({ x, y, xTitle: "Round", kind: "large", attributes }, marks, cursorMarks(x, y, point, metric)),
    h("p", { id: "reading", class: "note" }, reading),
  );
}

function lossLegend(point, trainingLoss) {
  const value = formatMetricOf(point, trainingLoss, { extraDigits: 1 });
  return legend(legendEntry("series", "validation"), legendEntry("series training-loss", `training ${value}`));
}

/** Draw a small chart, with the value of the selected version in its title. */
export function smallCurve(study, points, metric) {
  const { x, y, marks, paired, offScaleCount } = cachedPlot(study, points, metric, SMALL_CHART);
  const point = selectedPoint(points);
  const value = formatMetricOf(point, metric, { extraDigits: 1 });

  const title = [h("b", {}, metricLabel(metric))];
  if (y.isLog) title.push(" log scale");
  if (offScaleCount > 0) title.push(` ${count(offScaleCount)} off the scale`);

  const attributes = {
    "aria-label": `${metricLabel(metric)} by round`,
    ...pointing(x, (round) => selectRound(points, round)),
  };
  return h(
    "div",
    { key: metric },
    h("div", { class: "chart-title" }, h("p", {}, title), h("p", {}, value)),
    chart({ x, y, kind: "small", attributes }, marks, cursorMarks(x, y, point, metric)),
    paired && lossLegend(point, paired),
  );
}

function valueCell(point, metric) {
  const value = metricValue(point.metrics, metric);
  if (value === null) return "–";
  if (point.margins) return formatMetricOf(point, metric);
  return number(value, { digits: 6, keepsZeros: true });
}

function valueRow(study, point, metrics) {
  let version = String(point.version);
  if (point.version === study.best?.version) version += " (best)";

  const round = point.study_round ?? originText(point);
  const values = metrics.map((metric) => valueCell(point, metric));
  return { key: point.version, cells: [version, round, ...values] };
}

/** Show the latest versions' metrics as a table. */
export function valueTable(study, points, metrics) {
  return memo(`values ${study.name}`, [points, metrics, study.best?.version], () => {
    const newestFirst = points.slice(-MAX_TABLE_ROWS).reverse();
    const rows = newestFirst.map((point) => valueRow(study, point, metrics));
    const headings = ["Version", "Round", ...metrics.map(metricLabel)];

    const isTruncated = points.length > MAX_TABLE_ROWS;
    const summary = isTruncated ? `Table of the latest ${MAX_TABLE_ROWS} versions` : "Table of all versions";
    return h(
      "details",
      { id: "values" },
      h("summary", {}, summary),
      table("Metrics by version", headings, rows),
      note("To export all of them: ", command(`p2pfl-node study metrics ${study.name}`)),
    );
  });
}

export function noCurveReason(study) {
  if (study.only_judges) return "This study only evaluates a model, so it has no learning curve.";
  if (study.is_without_metrics) return "The script shares no metrics, so the study has no learning curve.";

  const isFinished = study.state === "finished";
  if (isFinished && !study.trained_rounds) return "This study ended before its first round.";
  if (!isFinished && study.trained_rounds < 2) {
    return "No model has been evaluated yet. The sites evaluate each model in the round after the one that trained it.";
  }
  return (
    "The sites have reported no metrics. " +
    "They may have too few validation rows, or their training scripts submit none."
  );
}
