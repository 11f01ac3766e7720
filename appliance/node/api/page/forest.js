// Forest plots: estimates with their intervals, on a shared axis.

import { chart, left, rule } from "./charts.js";
import { h } from "./elements.js";
import { capitalize } from "./format.js";
import { axis } from "./scales.js";

const TRIANGLE_LEFT = "M2-5v10l-9-5z";
const TRIANGLE_RIGHT = "M-2-5v10l9-5z";

function arrowhead(x, value, outline) {
  return h("svg", { x: left(x, value), y: "50%" }, h("path", { class: "beyond", d: outline }));
}

function estimateMarks(x, forest, term) {
  if (term.estimate === null) return null;

  const isEstimateVisible = term.estimate >= forest.low && term.estimate <= forest.high;
  const radius = term.is_overall ? 6 : 4;
  return [
    h("line", { class: "interval", x1: left(x, term.lower), x2: left(x, term.upper), y1: "50%", y2: "50%" }),
    isEstimateVisible && h("circle", { class: "point", cx: left(x, term.estimate), cy: "50%", r: radius }),
    term.lower < forest.low && arrowhead(x, forest.low, TRIANGLE_LEFT),
    term.upper > forest.high && arrowhead(x, forest.high, TRIANGLE_RIGHT),
  ];
}

function forestRow(x, forest, term) {
  let label = term.name;
  if (term.estimate === null) label += ` (${term.text})`;
  if (term.rows) label += ` (n\u00a0=\u00a0${term.rows})`;
  if (term.is_overall) label = h("strong", {}, label);

  const drawing = h("svg", { "aria-hidden": "true" }, rule(x, 0, "reference"), estimateMarks(x, forest, term));
  return h("li", {}, h("span", {}, label), drawing);
}

export function forestChart(forest) {
  const x = axis(forest);
  const rows = forest.terms.map((term) => forestRow(x, forest, term));

  let xTitle = capitalize(forest.measure);
  if (forest.subject) xTitle += ` of ${forest.subject}`;
  xTitle += " with 95 % interval";
  if (forest.is_log) xTitle += ", log scale";

  const attributes = { "aria-label": "Axis of the forest plot" };
  const sharedAxis = chart({ x, y: { ticks: [] }, xTitle, kind: "forest", attributes });
  return h("div", {}, h("ul", { class: "terms" }, rows), sharedAxis);
}
