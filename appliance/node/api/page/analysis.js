// The result of an analysis: its tables, survival curves and forest plots. The node formats all numbers.

import { chart, left, legend, rule, shape } from "./charts.js";
import { h, memo } from "./elements.js";
import { capitalize, listed } from "./format.js";
import { percentScale } from "./scales.js";
import { tablesOf } from "./store.js";
import { table } from "./tables.js";
import { card, command, note, pending } from "./widgets.js";

const COLORS = 8;
const VISIBLE_ROWS = 30;
/** `shape` thins a longer list of points in a way that suits lines, but not bands. */
const MAX_STEPS = 450;

const axis = (low, high, ticks) => ({ at: (value) => (value - low) / (high - low), ticks: ticks.map(([value, label]) => ({ value, label })) });
const color = (index) => `color-${index % COLORS}`;

/** The corners of a step function, from one column of the points. */
const steps = (points, column) => points.flatMap((point, index) => [[point[0], points[Math.max(index - 1, 0)][column]], [point[0], point[column]]]);

function survivalChart({ time, end, ticks, curves, test }) {
  const [x, y] = [axis(0, end, ticks), percentScale(0, 1, 5)];
  const marks = curves.map(({ points }, index) => {
    const band = points.filter((_, at) => at % Math.ceil(points.length / MAX_STEPS) === 0 || at === points.length - 1);
    return h("g", { class: `series ${color(index)}` }, shape("polygon", x, y, [...steps(band, 2), ...steps(band, 3).reverse()], "area"), shape("polyline", x, y, steps(points, 1)));
  });
  const atRisk = ({ group, at_risk }, index) => [
    legend([[`series ${color(index)}`, `${group}, at risk`]]),
    h("svg", { "aria-hidden": "true" }, at_risk.map((text, at) => h("text", { x: left(x, ticks[at][0]), y: "75%" }, text))),
  ];
  return h(
    "div",
    {},
    chart({ x, y, xTitle: time, yTitle: `Survival with 95 % interval${test && `; ${test}`}`, kind: "survival", attributes: { "aria-label": "Kaplan-Meier curves" } }, marks),
    h("div", { class: "at-risk" }, curves.map(atRisk)),
  );
}

function forestChart({ measure, is_log, low, high, ticks, terms }) {
  const x = axis(low, high, ticks);
  const arrow = (value, d) => h("svg", { x: left(x, value), y: "50%" }, h("path", { class: "beyond", d }));
  const row = ({ name, estimate, lower, upper }) =>
    h(
      "li",
      {},
      h("span", {}, name),
      h(
        "svg",
        { "aria-hidden": "true" },
        rule(x, 0, "reference"),
        h("line", { class: "interval", x1: left(x, lower), x2: left(x, upper), y1: "50%", y2: "50%" }),
        estimate >= low && estimate <= high && h("circle", { class: "point", cx: left(x, estimate), cy: "50%", r: 4 }),
        lower < low && arrow(low, "M2-5v10l-9-5z"),
        upper > high && arrow(high, "M-2-5v10l9-5z"),
      ),
    );
  const xTitle = `${capitalize(measure)} with 95 % interval${is_log ? ", log scale" : ""}`;
  return h("div", {}, h("ul", { class: "terms" }, terms.map(row)), chart({ x, y: { ticks: [] }, xTitle, kind: "forest", attributes: { "aria-label": "Axis of the forest plot" } }));
}

const chartOf = ({ survival, forest }) => (survival ? survivalChart(survival) : forest && forestChart(forest));

function tableCard(shown) {
  const { name, title, facts, headings, rows, notes, error } = shown;
  const lines = rows.map((cells) => ({ cells: [cells[0].trim() || "–", ...cells.slice(1)], class: cells[0].startsWith(" ") && "indented" }));
  const content = h(
    "div",
    { class: "content" },
    error && h("p", { class: "failed" }, `Failed: ${error}`),
    headings.length > 0 && table(`Table ${name}`, headings.map((text) => text || "–"), lines, "numbers", VISIBLE_ROWS),
    notes.map((text) => note(text)),
  );
  const section = card(`table-${name}`, title, facts, h("div", { class: "pair" }, content, chartOf(shown)));
  return h("div", { key: name, class: "result" }, section);
}

export function analysisSites(study) {
  const hasTables = study.has_result && tablesOf(study).value?.some(({ error }) => !error);
  const files = hasTables && note("For CSV files and plots: ", command(`p2pfl-node study result ${study.name} --out ${study.name}`));
  return h("div", { class: "steps" }, note(`Sites: ${listed(Object.keys(study.sites))}.`), files);
}

export function analysisCards(study) {
  if (!study.has_result) return null;
  const tables = tablesOf(study);
  return tables.value ? memo("tables", [tables.value], () => tables.value.map(tableCard)) : card("tables", "Result", null, pending(tables));
}

/** For the front page: the first chart of the result, or else the titles of its tables. */
export function analysisPreview(study) {
  const tables = study.has_result ? tablesOf(study) : { value: [] };
  if (tables.value?.length === 0) return h("p", { class: "placeholder" }, study.state === "finished" ? "This analysis has no tables." : "The tables appear after the last sum.");
  if (!tables.value) return pending(tables);
  const first = tables.value.find(({ survival }) => survival) ?? tables.value.find(({ forest }) => forest);
  return memo("preview", [tables.value], () => (first ? [h("h2", {}, first.title), chartOf(first)] : h("ul", {}, tables.value.map(({ title }) => h("li", {}, title)))));
}
