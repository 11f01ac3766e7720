// Each site's learning curve.

import { chart, isOffScale, legend, legendEntry, line, pointing, rule, slider } from "./charts.js";
import { findVersion, metricScale, selectRound, series, setCursor } from "./curves.js";
import { h, memo } from "./elements.js";
import { count } from "./format.js";
import { availableMetrics, formatMetricOf, hasMetric, metricLabel, metricValue, watchedMetric } from "./metrics.js";
import { currentRoute, setQuery } from "./routes.js";
import { roundScale } from "./scales.js";
import { store } from "./store.js";
import { table } from "./tables.js";
import { card, metricChoice, note, siteName } from "./widgets.js";

/** More sites can't be told apart by color, so their curves are gray, except for one that the user selects. */
const MAX_COLORED_SITES = 7;
const POOLED_LABEL = "All sites";
const MISSING_VERSIONS =
  "This node lacks some versions' results by site: it thins a long study, and can miss rounds while offline.";

function resultOf(point, site) {
  if (!Object.hasOwn(point.sites ?? {}, site)) return undefined;
  return point.sites[site];
}

/** Return the points from the first to the last with results by site. */
function retainedPoints(points) {
  const last = points.findLastIndex((point) => point.sites);
  if (last < 0) return [];

  const first = points.findIndex((point) => point.sites);
  return points.slice(first, last + 1);
}

function collectResults(study, allPoints) {
  const points = retainedPoints(allPoints);
  const entries = points.flatMap((point) => Object.entries(point.sites ?? {}));
  const names = new Set(entries.map(([site]) => site));
  const results = entries.map(([, result]) => result);
  return {
    points,
    evaluated: points.filter((point) => point.sites),
    sites: [...names].sort((a, b) => a.localeCompare(b, "en", { numeric: true })),
    metrics: availableMetrics(results, watchedMetric(study)),
    lacksVersions: allPoints.some((point) => point.metrics && !point.sites),
  };
}

/** Return a site's curve as several series, so that no line crosses a version that only other sites evaluated. */
function segments(points, site, metric) {
  const runs = [[]];
  for (const point of points.filter((each) => each.sites)) {
    const value = metricValue(resultOf(point, site)?.metrics, metric);
    if (value === null) {
      runs.push([]);
    } else {
      runs.at(-1).push([point.round, value]);
    }
  }
  return runs.filter((pairs) => pairs.length > 0);
}

function hasColors(sites) {
  return sites.length <= MAX_COLORED_SITES;
}

function siteClass(sites, site, highlighted) {
  if (hasColors(sites)) return `color-${sites.indexOf(site)}`;
  return site === highlighted ? "highlighted" : "muted";
}

function drawPlot({ points, sites }, metric, highlighted) {
  const curves = sites.map((site) => ({ site, runs: segments(points, site, metric) }));
  const pooled = series(points, metric);
  const allSeries = curves.flatMap((curve) => curve.runs);
  if (pooled.length > 0) allSeries.push(pooled);

  // A site that stands apart is what the chart is for, so its latest value is always on the scale.
  const latestValues = allSeries.map((pairs) => pairs.at(-1)[1]);
  const x = roundScale(points[0].round, points.at(-1).round, { parts: 8 });
  const y = metricScale(metric, allSeries, { required: latestValues, parts: 5 });

  const draw = ({ site, runs }) => {
    const lines = runs.map((pairs) => line(x, y, pairs));
    return h("g", { key: site, class: `site ${siteClass(sites, site, highlighted)}` }, lines);
  };
  const behind = curves.filter((curve) => curve.site !== highlighted);
  const inFront = curves.filter((curve) => curve.site === highlighted);
  const marks = h("g", {}, behind.map(draw), line(x, y, pooled, "pooled"), inFront.map(draw));
  return { x, y, marks, hasOutliers: allSeries.flat().some(([, value]) => isOffScale(y, value)) };
}

function plotTitle(plot, { points, sites }, metric, highlighted) {
  const title = [h("b", {}, metricLabel(metric))];
  if (plot.y.isLog) title.push(" log scale");

  const hasPooled = points.some((point) => hasMetric(point.metrics, metric));
  const entries = [];
  if (!hasColors(sites)) {
    entries.push(legendEntry("series highlighted", highlighted), legendEntry("series muted", "other sites"));
    if (hasPooled) entries.push(legendEntry("series pooled", "all sites"));
  }
  if (plot.hasOutliers) entries.push(legendEntry("beyond", "off the scale"));
  return h("div", { class: "chart-title" }, h("p", {}, title), entries.length > 0 && legend(entries));
}

function formatValue(result, metric) {
  return formatMetricOf(result, metric, { extraDigits: 1 });
}

function valueLegend(sites, point, metric, caption) {
  const entries = sites.map((site) => {
    const value = formatValue(resultOf(point, site), metric);
    return legendEntry(`series ${siteClass(sites, site)}`, `${site} `, h("b", {}, value));
  });
  const pooled = legendEntry("series pooled", `${POOLED_LABEL} `, h("b", {}, formatValue(point, metric)));
  return h("div", { class: "values" }, note(`${caption}:`), legend(entries, pooled));
}

function highlight(site) {
  setQuery("site", [site]);
  store.render();
}

function siteTable(sites, point, metric, caption, highlighted) {
  const rows = sites.map((site) => {
    const result = resultOf(point, site);
    const checked = site === highlighted;
    const button = h("input", { type: "radio", name: "site", checked, onchange: () => highlight(site) });
    return {
      key: site,
      values: [site, metricValue(result?.metrics, metric)],
      cells: [h("label", {}, button, siteName(site)), formatValue(result, metric)],
    };
  });
  return h(
    "div",
    { class: "site-values" },
    note(`${caption}. ${POOLED_LABEL}: `, h("b", {}, formatValue(point, metric))),
    table("Site to highlight", ["Site", metricLabel(metric)], rows),
  );
}

function firstAvailable(available, ...wanted) {
  return wanted.find((candidate) => available.includes(candidate)) ?? available[0];
}

function plotWithValues(study, results, metric, highlighted) {
  const { points, sites } = results;
  const dependencies = [results, metric, highlighted];
  const plot = memo(`site plot ${study.name}`, dependencies, () => drawPlot(results, metric, highlighted));
  const { x, y, marks } = plot;

  const pointedAt = findVersion(points, store.cursor);
  const point = pointedAt ?? points.at(-1);
  const caption = `Version ${point.version}, round ${count(point.round)}`;
  const spokenSites = hasColors(sites) ? sites : [highlighted];
  const spokenValues = spokenSites.map((site) => `${site} ${formatValue(resultOf(point, site), metric)}`);
  const range = {
    label: `${metricLabel(metric)} of each site by version`,
    min: points[0].version,
    max: points.at(-1).version,
    now: point.version,
    text: `${caption}: ${spokenValues.join(", ")}, ${POOLED_LABEL} ${formatValue(point, metric)}`,
  };
  const attributes = { ...pointing(x, (round) => selectRound(results.evaluated, round)), ...slider(range, setCursor) };

  const drawing = h(
    "div",
    {},
    plotTitle(plot, results, metric, highlighted),
    chart({ x, y, xTitle: "Round", kind: "large", attributes }, marks, pointedAt && rule(x, point.round, "cursor")),
  );
  if (hasColors(sites)) return h("div", {}, drawing, valueLegend(sites, point, metric, caption));
  return h("div", { class: "many-sites" }, drawing, siteTable(sites, point, metric, caption, highlighted));
}

/** Return the card, or null unless the sites have shared metrics. `points` is null until the curves are loaded. */
export function siteCurveCard(study, points) {
  if (!points || study.only_judges) return null;

  const results = memo(`site results ${study.name}`, [points, study.watch], () => collectResults(study, points));
  if (results.metrics.length === 0) return null;

  const { query } = currentRoute();
  const metric = firstAvailable(results.metrics, query.get("metric"));
  let highlighted = null;
  if (!hasColors(results.sites)) highlighted = firstAvailable(results.sites, query.get("site"), store.status.node);

  const hasNoisyValues = results.points.some((point) => point.margins);
  let subtitle = "The global model on each site's own data";
  if (hasNoisyValues) subtitle += ", with DP noise and its 99 % margin";
  return card(
    { id: "site-curves", title: "Learning curves by site", subtitle },
    results.metrics.length > 1 && metricChoice(results.metrics, metric),
    plotWithValues(study, results, metric, highlighted),
    results.lacksVersions && note(MISSING_VERSIONS),
  );
}
