// SVG charts. Positions are percentages of the plot area, so a chart fits any width and its text keeps its size.
// The parameters `x` and `y` are scales, a point is `[xValue, yValue]`, and `kind` is a CSS class.

import { h } from "./elements.js";
import { clamp } from "./scales.js";

/** The width and height of a shape's view box. */
const RESOLUTION = 1000;
const COLUMN_WIDTH = 2;
const MAX_SHAPE_POINTS = 2 * RESOLUTION;
const MAX_DOTS = 40;
const MAX_SHORT_LABEL_LENGTH = 6;
const EDGE_TOLERANCE = 1e-6;
const TRIANGLE_UP = "M-5 2h10l-5-9z";
const TRIANGLE_DOWN = "M-5-2h10l-5 9z";

function clampedPosition(scale, value) {
  return clamp(scale.at(value), 0, 1);
}

/** Return a value's distance from the left edge of the plot area, as a CSS percentage. */
export function left(scale, value) {
  const percentage = 100 * clampedPosition(scale, value);
  return `${percentage.toFixed(2)}%`;
}

/** Return a value's distance from the top edge of the plot area, as a CSS percentage. */
export function top(scale, value) {
  const percentage = 100 * (1 - clampedPosition(scale, value));
  return `${percentage.toFixed(2)}%`;
}

export function isOffScale(scale, value) {
  const distanceFromCenter = Math.abs(scale.at(value) - 0.5);
  return distanceFromCenter > 0.5 + EDGE_TOLERANCE;
}

function axes(x, y) {
  const elements = [];
  for (const { value, label } of y.ticks) {
    const position = top(y, value);
    elements.push(h("line", { x2: "100%", y1: position, y2: position }));
    elements.push(h("text", { class: "y", x: -8, y: position, dy: 4 }, label));
  }
  for (const { value, label } of x.ticks) {
    const position = left(x, value);
    elements.push(h("line", { class: "tick", x1: position, x2: position, y1: "100%", y2: "102%" }));
    elements.push(h("text", { class: "x", x: position, y: "100%", dy: 20 }, label));
  }
  return h("g", { class: "axes" }, elements);
}

/** Draw axes with ticks and a grid around `marks`. `attributes` go to the plot area. */
export function chart({ x, y, xTitle, yTitle, kind = "", attributes }, ...marks) {
  const hasLongLabels = y.ticks.some(({ label }) => label.length > MAX_SHORT_LABEL_LENGTH);
  const labelClass = hasLongLabels ? "long-labels" : "";
  const drawing = h("svg", { "aria-hidden": "true" }, axes(x, y), marks);
  return h(
    "div",
    { class: `chart ${kind} ${labelClass}` },
    yTitle && h("p", { class: "y-title" }, yTitle),
    h("div", { class: "plot", role: "img", ...attributes }, drawing),
    xTitle && h("p", { class: "x-title" }, xTitle),
  );
}

/** Keep the first, lowest, highest and last position of each column, which draws the same line as all positions. */
function decimate(positions) {
  const columns = new Map();
  for (const position of positions) {
    const index = Math.round(position.x / COLUMN_WIDTH);
    const column = columns.get(index) ?? { first: position, min: position, max: position, last: position };
    if (position.y < column.min.y) column.min = position;
    if (position.y > column.max.y) column.max = position;
    column.last = position;
    columns.set(index, column);
  }
  return [...columns.values()].flatMap(({ first, min, max, last }) => [first, min, max, last]);
}

/** Draw a "polyline" or a "polygon" through the points. */
export function shape(tag, x, y, points, kind) {
  let positions = points.map(([xValue, yValue]) => ({
    x: RESOLUTION * clampedPosition(x, xValue),
    y: RESOLUTION * (1 - clampedPosition(y, yValue)),
  }));
  if (positions.length > MAX_SHAPE_POINTS) positions = decimate(positions);

  const coordinates = positions.map((position) => `${position.x.toFixed(1)},${position.y.toFixed(1)}`);
  const element = h(tag, { class: kind, points: coordinates.join(" ") });
  return h("svg", { viewBox: `0 0 ${RESOLUTION} ${RESOLUTION}`, preserveAspectRatio: "none" }, element);
}

/** Fill the area between two lines. */
export function band(x, y, lowerPoints, upperPoints) {
  const outline = [...lowerPoints, ...upperPoints.toReversed()];
  return shape("polygon", x, y, outline, "area");
}

export function dot(x, y, [xValue, yValue], { kind, radius }) {
  return h("circle", { class: kind, cx: left(x, xValue), cy: top(y, yValue), r: radius });
}

/** Draw a vertical line across the plot area. */
export function rule(x, value, kind) {
  const position = left(x, value);
  return h("line", { class: kind, x1: position, x2: position, y2: "100%" });
}

/** Draw triangles at the edge for the values beyond the scale, at most one for each percent of the width. */
function offScaleMarks(x, y, points) {
  const pointsByColumn = new Map();
  for (const [xValue, yValue] of points) {
    if (!isOffScale(y, yValue)) continue;
    const column = Math.round(100 * x.at(xValue));
    pointsByColumn.set(column, [xValue, yValue]);
  }

  return [...pointsByColumn.values()].map(([xValue, yValue]) => {
    const outline = y.at(yValue) > 1 ? TRIANGLE_UP : TRIANGLE_DOWN;
    const triangle = h("path", { class: "beyond", d: outline });
    return h("svg", { x: left(x, xValue), y: top(y, yValue) }, triangle);
  });
}

/** Draw a line, with a dot for each point if there are few, and with marks for the values beyond the scale. */
export function line(x, y, points, kind = "") {
  let dots = [];
  if (points.length <= MAX_DOTS) {
    const visiblePoints = points.filter(([, yValue]) => !isOffScale(y, yValue));
    dots = visiblePoints.map((point) => dot(x, y, point, { kind: "point", radius: 2.25 }));
  }
  return h("g", { class: `series ${kind}` }, shape("polyline", x, y, points), dots, offScaleMarks(x, y, points));
}

export function legendEntry(kind, ...content) {
  const swatch = h("span", { class: `swatch ${kind}` });
  return h("li", {}, swatch, h("span", {}, content));
}

export function legend(...entries) {
  return h("ul", { class: "legend" }, entries);
}

/** Return attributes that call `select` with the x value under the pointer, and with null when a mouse leaves. */
export function pointing(x, select) {
  const onPoint = ({ clientX, currentTarget }) => {
    const box = currentTarget.getBoundingClientRect();
    const position = clamp((clientX - box.x) / box.width, 0, 1);
    select(x.invert(position));
  };
  const onLeave = ({ pointerType }) => {
    if (pointerType !== "touch") select(null);
  };
  return { onpointermove: onPoint, onpointerdown: onPoint, onpointerleave: onLeave };
}

/** Return attributes that make a plot a slider over whole numbers, for the keyboard and screen readers. */
export function slider({ label, min, max, now, text }, select) {
  const targetsByKey = {
    ArrowLeft: now - 1,
    ArrowDown: now - 1,
    ArrowRight: now + 1,
    ArrowUp: now + 1,
    PageUp: now + 10,
    PageDown: now - 10,
    Home: min,
    End: max,
  };
  const onkeydown = (event) => {
    const target = targetsByKey[event.key];
    if (target === undefined || event.altKey || event.metaKey) return;
    event.preventDefault();
    select(clamp(target, min, max));
  };
  const onblur = () => queueMicrotask(() => select(null));

  return {
    role: "slider",
    tabindex: 0,
    "aria-label": label,
    "aria-valuemin": min,
    "aria-valuemax": max,
    "aria-valuenow": now,
    "aria-valuetext": text,
    onkeydown,
    onblur,
  };
}
