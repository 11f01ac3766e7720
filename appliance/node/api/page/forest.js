// Forest plots: estimates with their intervals, on a shared axis.

import { chart, left, rule } from "./charts.js";
import { h } from "./elements.js";
import { capitalize } from "./format.js";
import { axis } from "./scales.js";

const TRIANGLE_LEFT = "M2-5v10l-9-5z";
const TRIANGLE_RIGHT = "M-2-5v10l9-5z";
const DIAMOND = "M-7 0l7-6l7 6l-7 6z";

function symbol(x, value, outline, kind) {
  return h("svg", { x: left(x, value), y: "50%" }, h("path", { class: kind, d: outline }));
}

function estimateMark(x, { estimate, isSummary }) {
  if (isSummary) return symbol(x, estimate, DIAMOND, "point");
  return h("circle", { class: "point", cx: left(x, estimate), cy: "50%", r: 4 });
}

function termMarks({ x, low, high }, term) {
  const { estimate } = term;
  const lower = term.lower ?? estimate;
  const upper = term.upper ?? estimate;
  const isEstimateVisible = estimate >= low && estimate <= high;
  return [
    h("line", { class: "interval", x1: left(x, lower), x2: left(x, upper), y1: "50%", y2: "50%" }),
    isEstimateVisible && estimateMark(x, term),
    lower < low && symbol(x, low, TRIANGLE_LEFT, "beyond"),
    upper > high && symbol(x, high, TRIANGLE_RIGHT, "beyond"),
  ];
}

function forestRow(plot, term) {
  const drawing = h(
    "svg",
    { "aria-hidden": "true" },
    plot.reference !== null && rule(plot.x, plot.reference, "reference"),
    term.estimate !== null && termMarks(plot, term),
  );
  const text = term.text && h("span", { class: "estimate" }, term.text);
  return h("li", { class: term.class }, h("span", {}, term.name), drawing, text);
}

/**
 * Draw terms on the scale `x`, which spans `low` to `high`, with a line at `reference` unless that is null.
 * A term has a `name` and an `estimate`, which may be null. `lower`, `upper`, `text`, `class` and `isSummary` are
 * optional.
 */
export function forestPlot(plot, terms, xTitle) {
  const rows = terms.map((term) => forestRow(plot, term));
  const attributes = { "aria-label": "Axis of the forest plot" };
  const sharedAxis = chart({ x: plot.x, y: { ticks: [] }, xTitle, kind: "forest", attributes });

  const hasTexts = terms.some((term) => term.text);
  return h("div", { class: hasTexts ? "with-estimates" : null }, h("ul", { class: "terms" }, rows), sharedAxis);
}

function analysisTerm({ name, estimate, lower, upper, text, rows, is_overall }) {
  let label = name;
  if (estimate === null) label += ` (${text})`;
  if (rows) label += ` (n\u00a0=\u00a0${rows})`;
  return { name: label, estimate, lower, upper, isSummary: is_overall, class: is_overall ? "summary" : null };
}

/** Draw the forest plot of an analysis, whose axis the node has chosen. */
export function forestChart(forest) {
  let xTitle = capitalize(forest.measure);
  if (forest.subject) xTitle += ` of ${forest.subject}`;
  xTitle += " with 95 % interval";
  if (forest.is_log) xTitle += ", log scale";

  const plot = { x: axis(forest), low: forest.low, high: forest.high, reference: 0 };
  return forestPlot(plot, forest.terms.map(analysisTerm), xTitle);
}
