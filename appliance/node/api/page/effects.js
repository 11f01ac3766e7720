// The curve of each column in a model of private trees.

import { chart, shape } from "./charts.js";
import { h } from "./elements.js";
import { forestPlot } from "./forest.js";
import { number } from "./format.js";
import { extent, linearScale } from "./scales.js";
import { importanceOf, store } from "./store.js";
import { card, disclosure, note } from "./widgets.js";

const TICK_POSITIONS = [0.15, 0.5, 0.85];

/** Return a scale on which all intervals are equally wide, so that a skewed column stays readable. */
function intervalScale(edges) {
  const indices = new Set(TICK_POSITIONS.map((position) => Math.floor(position * edges.length)));
  const shown = [...indices].filter((index) => index < edges.length);
  const ticks = shown.map((index) => ({ value: index + 1, label: number(edges[index]) }));
  return { at: (value) => value / (edges.length + 1), ticks };
}

function numericPlot({ column, edges }, [missing, ...effects], y) {
  const x = intervalScale(edges);
  const steps = effects.flatMap((effect, index) => [
    [index, effect],
    [index + 1, effect],
  ]);
  const label = `The effect of ${column} goes from ${effects[0].toFixed(2)} to ${effects.at(-1).toFixed(2)}`;
  const options = { x, y, xTitle: `If missing: ${missing.toFixed(2)}`, attributes: { "aria-label": label } };
  return chart(options, h("g", { class: "series" }, shape("polyline", x, y, steps)));
}

function categoryPlot({ labels }, effects, x) {
  const names = ["(missing)", ...labels];
  const terms = effects.map((estimate, index) => ({ name: names[index], estimate, text: estimate.toFixed(2) }));
  terms.sort((one, other) => other.estimate - one.estimate);
  return forestPlot({ x, low: -Infinity, high: Infinity, reference: 0 }, terms);
}

function classPlots(curves, className) {
  const scale = linearScale(extent(curves.flatMap(({ effects }) => effects[className])));
  const draw = (plot) => (curve) => {
    const title = h("p", { class: "chart-title" }, h("b", {}, curve.column));
    return h("div", {}, title, plot(curve, curve.effects[className], scale));
  };
  const numbers = curves.filter(({ edges }) => edges);
  const categories = curves.filter(({ edges }) => !edges);
  return [
    h("div", { class: "plots" }, numbers.map(draw(numericPlot))),
    h("div", { class: "forests narrow" }, categories.map(draw(categoryPlot))),
  ];
}

/** Return null unless the study's model is a sum of one curve for each column. */
export function effectCard(study, details) {
  const hasPrivateTrees = details?.study.privacy.epsilon && details.study.task?.options?.model === "trees";
  const isAvailable = store.report ? store.report.importance : hasPrivateTrees && study.model;
  const curves = isAvailable && importanceOf(study).value?.curves;
  if (!curves?.length) return null;

  const [first, ...others] = Object.keys(curves[0].effects);
  const output = others.length ? "logit" : "log-odds";
  return card(
    { id: "effects", title: "Column curves", subtitle: `What each column adds to the ${output} of the class ${first}` },
    classPlots(curves, first),
    others.map((name) => disclosure(`The class ${name}`, classPlots(curves, name))),
    note(
      "0 is the mean over the rows. A number's axis is not linear: each step is one bin. Small steps may be only " +
        "noise, and so may the effects of (missing), (other) and hash codes, which can have few rows or none.",
    ),
  );
}
