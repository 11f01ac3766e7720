// The result of an analysis: its tables, survival curves and forest plots. The node formats all numbers.

import { band, chart, left, legend, legendEntry, shape } from "./charts.js";
import { h, memo } from "./elements.js";
import { forestChart } from "./forest.js";
import { listed } from "./format.js";
import { axis, percentScale } from "./scales.js";
import { store, tablesOf } from "./store.js";
import { table } from "./tables.js";
import { card, command, note, pending, textList } from "./widgets.js";

const COLORS = 8;
const VISIBLE_ROWS = 30;
/** `shape` thins a longer list of points in a way that suits lines, but not bands. */
const MAX_STEPS = 450;

function seriesClass(index) {
  const color = index % COLORS;
  return `series color-${color}`;
}

/** Return the corners of the step function that one field of the points follows over time. */
function stepCorners(points, field) {
  const corners = [];
  let previous = points[0];
  for (const point of points) {
    corners.push([point.time, previous[field]]);
    corners.push([point.time, point[field]]);
    previous = point;
  }
  return corners;
}

/** Keep at most `MAX_STEPS` points at a regular stride, and the last point. */
function downsample(points) {
  const stride = Math.ceil(points.length / MAX_STEPS);
  const lastIndex = points.length - 1;
  return points.filter((_, index) => index % stride === 0 || index === lastIndex);
}

/** Return the corners of straight lines between the points. Steps between merged points would be too high. */
function lineCorners(points, field) {
  return points.map((point) => [point.time, point[field]]);
}

function survivalCurve(x, y, curve, kind, corners) {
  if (curve.points.length === 0) return null;

  const points = curve.points.map(([time, survival, lower, upper]) => ({ time, survival, lower, upper }));
  const bandPoints = downsample(points);
  const interval = band(x, y, corners(bandPoints, "lower"), corners(bandPoints, "upper"));
  const estimate = shape("polyline", x, y, corners(points, "survival"));
  return h("g", { class: kind }, interval, estimate);
}

/** Show a group's number at risk below each tick of the time axis. */
function atRiskRow(x, curve, kind) {
  const label = legendEntry(kind, `${curve.group}, at risk`);
  const numbers = curve.at_risk.map((text, index) => {
    const time = x.ticks[index].value;
    return h("text", { x: left(x, time), y: "75%" }, text);
  });
  return [legend(label), h("svg", { "aria-hidden": "true" }, numbers)];
}

function survivalChart({ time, end, ticks, curves, test, is_merged }) {
  const x = axis({ low: 0, high: end, ticks });
  const y = percentScale({ low: 0, high: 1 }, { parts: 5 });
  const corners = is_merged ? lineCorners : stepCorners;
  const marks = curves.map((curve, index) => survivalCurve(x, y, curve, seriesClass(index), corners));
  const atRiskRows = curves.map((curve, index) => atRiskRow(x, curve, seriesClass(index)));

  let yTitle = "Survival with 95 % interval";
  if (test) yTitle += `; ${test}`;

  const attributes = { "aria-label": "Kaplan-Meier curves" };
  const plot = chart({ x, y, xTitle: time, yTitle, kind: "survival", attributes }, marks);
  return h("div", {}, plot, h("div", { class: "at-risk" }, atRiskRows));
}

function chartOf({ survival, forest }) {
  if (survival) return survivalChart(survival);
  if (forest) return forestChart(forest);
  return null;
}

function resultRow([heading, ...cells]) {
  const label = heading.trim() || "–";
  const kind = heading.startsWith(" ") ? "indented" : null;
  return { cells: [label, ...cells], class: kind };
}

function tableCard(result) {
  const headings = result.headings.map((text) => text || "–");
  const rows = result.rows.map(resultRow);
  const content = h(
    "div",
    { class: "content" },
    result.error && h("p", { class: "failed" }, `Failed: ${result.error}`),
    headings.length > 0 && table(`Table ${result.name}`, headings, rows, { visibleRows: VISIBLE_ROWS }),
    result.notes.map((text) => note(text)),
  );

  const section = card(
    { id: `table-${result.name}`, title: result.title, subtitle: result.facts },
    h("div", { class: "pair" }, content, chartOf(result)),
  );
  return h("div", { key: result.name, class: "result" }, section);
}

function exportNote(study) {
  if (!study.has_result) return null;

  const tables = tablesOf(study).value ?? [];
  const hasValidTable = tables.some(({ error }) => !error);
  if (!hasValidTable) return null;
  return note("For CSV files and plots: ", command(`p2pfl-node study result ${study.name} --out ${study.name}`));
}

export function analysisSites(study) {
  const sites = listed(Object.keys(study.sites));
  return h("div", { class: "steps" }, note(`Sites: ${sites}.`), exportNote(study));
}

/** Return the tables in the study's order. A report begins with the regressions, so that its first page has them. */
function orderTables(tables) {
  if (!store.report) return tables;

  const regressions = tables.filter(({ forest }) => forest);
  const others = tables.filter(({ forest }) => !forest);
  return [...regressions, ...others];
}

export function analysisCards(study) {
  if (!study.has_result) return null;

  const tables = tablesOf(study);
  if (!tables.value) return card({ id: "tables", title: "Result" }, pending(tables));
  return memo("tables", [tables.value], () => orderTables(tables.value).map(tableCard));
}

function noTablesPlaceholder(study) {
  const text = study.state === "finished" ? "This analysis has no tables." : "The tables appear after the last sum.";
  return h("p", { class: "placeholder" }, text);
}

function drawPreview(tables) {
  const charted = tables.find(({ survival }) => survival) ?? tables.find(({ forest }) => forest);
  if (charted) return [h("h2", {}, charted.title), chartOf(charted)];

  const titles = tables.map(({ title }) => title);
  return textList({}, titles);
}

/** Show a result on the front page: a survival chart, or else a forest plot, or else the titles of the tables. */
export function analysisPreview(study) {
  if (!study.has_result) return noTablesPlaceholder(study);

  const tables = tablesOf(study);
  if (!tables.value) return pending(tables);
  if (tables.value.length === 0) return noTablesPlaceholder(study);
  return memo("preview", [tables.value], () => drawPreview(tables.value));
}
