// A study's learning curves by round. All charts of a page share one selected version.

import { chart, dot, isOffScale, legend, line, pointing, rule, shape, slider } from "./charts.js";
import { h, memo } from "./elements.js";
import { count, number, plural } from "./format.js";
import { availableMetrics, formatMetric, isProportion, metricLabel, metricValue, watchedMetric } from "./metrics.js";
import { extent, percentScale, robustScale, roundScale } from "./scales.js";
import { store } from "./store.js";
import { table } from "./tables.js";
import { note, relativeTime } from "./widgets.js";

const MAX_TABLE_ROWS = 100;

export function setCursor(value) {
  if (store.cursor === value) return;
  store.cursor = value;
  store.render();
}

/** The `[round, value]` pairs of a metric. */
export const series = (points, metric) => points.map((point) => [point.round, metricValue(point.metrics, metric)]).filter(([, value]) => value !== null);

/** The scale for one metric of several series. `required` values stay on it. */
export function metricScale(metric, allSeries, required, parts) {
  const values = allSeries.flat().map(([, value]) => value);
  if (isProportion(metric)) return percentScale(...extent(values), parts);
  return robustScale(values, [...required, ...allSeries.map((pairs) => pairs[0][1])], parts);
}

export const plottedMetrics = (study, points) => memo(`metrics ${study.name}`, [points, study.watch], () => availableMetrics(points.map((point) => point.metrics), watchedMetric(study)));
export const findVersion = (points, version) => (version === undefined || version === null ? undefined : points?.[version - points[0]?.version]);

/** The version that the user points at, or else the latest evaluated one. */
export const selectedPoint = (points) => findVersion(points, store.cursor) ?? points.findLast((point) => point.metrics) ?? points.at(-1);

/** Select the version of the nearest round. A rollback shares its round with the model before it, and is to its right. */
export function selectRound(points, round) {
  if (round === null) return setCursor(null);
  const nearest = points.reduce((found, point) => (Math.abs(point.round - round) < Math.abs(found - round) ? point.round : found), Infinity);
  const candidates = points.filter((point) => point.round === nearest);
  return setCursor((nearest > 0 && round <= nearest ? candidates[0] : candidates.at(-1)).version);
}

function origin(point) {
  if (point.rolled_back_to !== undefined) return `rollback to version ${point.rolled_back_to}`;
  return point.study_round ? `round ${count(point.round)}` : point.version ? "statistics round" : "initial model";
}

function describe(study, point, metric) {
  const absent = Object.entries(point.absent ?? {}).map(([node, reason]) => `${node} (${reason})`);
  return [
    point.metrics ? `${metricLabel(metric)}: ${formatMetric(metric, metricValue(point.metrics, metric), 1, point.margins)}` : "not evaluated",
    origin(point),
    point.version === study.best?.version && "best model",
    point.because,
    `leader: ${point.leader}`,
    point.updates > 0 && `${point.updates} of ${point.members} sites${absent.length ? `, absent: ${absent.join(", ")}` : ""}`,
  ].filter(Boolean);
}

/** The lower and the upper edge of the margins of DP noise, as series; none without noise. */
function marginEdges(points, metric) {
  const noisy = points.filter((point) => Object.hasOwn(point.margins ?? {}, metric));
  const edge = (sign) =>
    noisy.map(({ round, metrics, margins }) => {
      const [lowest, highest] = [metrics[metric] < 0 ? -Infinity : 0, isProportion(metric) ? 1 : Infinity];
      return [round, Math.min(Math.max(metrics[metric] + sign * margins[metric], lowest), highest)];
    });
  return noisy.length ? [edge(-1), edge(1)] : [];
}

function plot(study, points, metric, isMain) {
  const best = findVersion(points, study.best?.version);
  return memo(`plot ${study.name} ${isMain} ${metric}`, [points, best], () => {
    const pairs = series(points, metric);
    const bestValue = metricValue(best?.metrics, metric);
    const x = roundScale(points[0].round, points.at(-1).round, { parts: isMain ? 8 : 4 });
    const edges = marginEdges(points, metric);
    const y = metricScale(metric, [pairs, ...edges], bestValue === null ? [] : [bestValue], isMain ? 5 : 3);
    const rollbacks = new Map(points.filter((point) => point.rolled_back_to !== undefined).map(({ round }) => [Math.round(200 * x.at(round)), round]));
    const band = edges.length > 0 && shape("polygon", x, y, [...edges[0], ...edges[1].reverse()], "area");
    const marks = h("g", {}, band, [...rollbacks.values()].map((round) => rule(x, round, "rollback")), line(x, y, pairs), bestValue !== null && dot(x, y, [best.round, bestValue], "best", isMain ? 6 : 4.5));
    const isSurpassed = pairs.some(([, value]) => (study.better === "higher" ? value > bestValue : value < bestValue));
    return { x, y, marks, isSurpassed, hasMargins: edges.length > 0, hasBest: bestValue !== null, hasRollbacks: rollbacks.size > 0, offScale: pairs.filter(([, value]) => isOffScale(y, value)).length };
  });
}

function cursorMarks({ x, y }, point, metric) {
  const value = metricValue(point.metrics, metric);
  return store.cursor !== null && h("g", { key: "cursor" }, rule(x, point.round, "cursor"), value !== null && dot(x, y, [point.round, value], "selected", 4));
}

/** The large chart, with the values of the selected version below it. */
export function mainCurve(study, points, metric) {
  const drawn = plot(study, points, metric, true);
  const point = selectedPoint(points);
  const parts = describe(study, point, metric).join(" · ");
  const range = { label: `${metricLabel(metric)} by version`, min: points[0].version, max: points.at(-1).version, now: point.version, text: `Version ${point.version} · ${parts}` };
  const attributes = { id: "curve", ...pointing(drawn.x, (round) => selectRound(points, round)), ...slider(range, setCursor) };
  const isVoted = drawn.isSurpassed && metric === watchedMetric(study) && Object.keys(study.site_results).length > 1;
  const best = isVoted && !drawn.hasMargins ? "best model by the sites' vote, not by the pooled value" : "best model";
  const hints = [metric === watchedMetric(study) && `${study.better} is better`, drawn.y.isLog && "log scale"].filter(Boolean);
  return h(
    "div",
    { key: "curve" },
    h(
      "div",
      { class: "chart-title" },
      h("p", {}, h("b", {}, metricLabel(metric)), hints.length > 0 && ` ${hints.join(", ")}`),
      legend([drawn.hasBest && ["best", best], drawn.hasMargins && ["whisker", "99 % margin of DP noise"], drawn.hasRollbacks && ["rollback", "rollback"], drawn.offScale > 0 && ["beyond", `${plural(drawn.offScale, "value")} off the scale`]]),
    ),
    chart({ ...drawn, xTitle: "Round", kind: "large", attributes }, drawn.marks, cursorMarks(drawn, point, metric)),
    h("p", { id: "reading", class: "note" }, h("b", {}, `Version ${point.version}`), ` · ${parts} · `, relativeTime(point.committed_at)),
  );
}

/** A small chart, with the value of the selected version in its title. */
export function smallCurve(study, points, metric) {
  const drawn = plot(study, points, metric, false);
  const point = selectedPoint(points);
  const attributes = { "aria-label": `${metricLabel(metric)} by round`, ...pointing(drawn.x, (round) => selectRound(points, round)) };
  return h(
    "div",
    { key: metric },
    h("div", { class: "chart-title" }, h("p", {}, h("b", {}, metricLabel(metric)), drawn.y.isLog && " log scale", drawn.offScale > 0 && ` ${count(drawn.offScale)} off the scale`), h("p", {}, formatMetric(metric, metricValue(point.metrics, metric), 1, point.margins))),
    chart({ ...drawn, kind: "small", attributes }, drawn.marks, cursorMarks(drawn, point, metric)),
  );
}

/** The latest versions' metrics as a table. */
export const valueTable = (study, points, metrics) =>
  memo(`values ${study.name}`, [points, metrics, study.best?.version], () => {
    const rows = points.slice(-MAX_TABLE_ROWS).reverse().map((point) => {
      const values = metrics.map((metric) => metricValue(point.metrics, metric)).map((value, index) => (value === null || point.margins ? formatMetric(metrics[index], value, 0, point.margins) : number(value, 6, true)));
      return { key: point.version, cells: [`${point.version}${point.version === study.best?.version ? " (best)" : ""}`, point.study_round ?? origin(point), ...values] };
    });
    return h(
      "details",
      { id: "values" },
      h("summary", {}, points.length > MAX_TABLE_ROWS ? `Table of the latest ${MAX_TABLE_ROWS} versions` : "Table of all versions"),
      table("Metrics by version", ["Version", "Round", ...metrics.map(metricLabel)], rows),
      note("To export all of them: ", h("code", { class: "command" }, `p2pfl-node study metrics ${study.name}`)),
    );
  });

/** Why a study has no curve. */
export function noCurveReason(study) {
  if (study.only_judges) return "This study only evaluates a model, so it has no learning curve.";
  if (study.state === "finished" && !study.trained_rounds) return "This study ended before its first round.";
  if (study.trained_rounds < 2 && study.state !== "finished") return "No model has been evaluated yet. The sites evaluate each model in the round after the one that trained it.";
  return "The sites have reported no metrics. They may have too few validation rows, or their training scripts submit none.";
}
