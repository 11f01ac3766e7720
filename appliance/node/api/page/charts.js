// SVG charts. Positions are percentages of the plot area, so a chart fits any width and its text keeps its size.

import { h } from "./elements.js";

const RESOLUTION = 1000;
const MAX_DOTS = 40;
const LONG_LABEL = 6;

const clamp = (position) => Math.min(Math.max(position, 0), 1);
export const left = (scale, value) => `${(100 * clamp(scale.at(value))).toFixed(2)}%`;
export const top = (scale, value) => `${(100 * (1 - clamp(scale.at(value)))).toFixed(2)}%`;
export const isOffScale = (scale, value) => Math.abs(scale.at(value) - 0.5) > 0.5 + 1e-6;

/** Axes with ticks and a grid around `marks`. `attributes` go to the plot area. */
export function chart({ x, y, xTitle, yTitle, kind = "", attributes }, ...marks) {
  const hasLongLabels = y.ticks.some(({ label }) => label.length > LONG_LABEL);
  const axes = [
    y.ticks.map(({ value, label }) => [h("line", { x2: "100%", y1: top(y, value), y2: top(y, value) }), h("text", { class: "y", x: -8, y: top(y, value), dy: 4 }, label)]),
    x.ticks.map(({ value, label }) => [
      h("line", { class: "tick", x1: left(x, value), x2: left(x, value), y1: "100%", y2: "102%" }),
      h("text", { class: "x", x: left(x, value), y: "100%", dy: 20 }, label),
    ]),
  ];
  return h(
    "div",
    { class: `chart ${kind} ${hasLongLabels ? "long-labels" : ""}` },
    yTitle && h("p", { class: "y-title" }, yTitle),
    h("div", { class: "plot", role: "img", ...attributes }, h("svg", { "aria-hidden": "true" }, h("g", { class: "axes" }, axes), marks)),
    xTitle && h("p", { class: "x-title" }, xTitle),
  );
}

/** Keep the first, lowest, highest and last point of each column, which draws the same line as all points. */
function decimate(positions) {
  const columns = new Map();
  for (const position of positions) {
    const key = Math.round(position[0] / 2);
    const column = columns.get(key) ?? [position, position, position, position];
    if (position[1] < column[1][1]) column[1] = position;
    if (position[1] > column[2][1]) column[2] = position;
    column[3] = position;
    columns.set(key, column);
  }
  return [...columns.values()].flat();
}

/** A polyline or polygon through `[x, y]` values. */
export function shape(tag, x, y, points, kind) {
  const positions = points.map(([a, b]) => [RESOLUTION * clamp(x.at(a)), RESOLUTION * (1 - clamp(y.at(b)))]);
  const text = (positions.length > 2 * RESOLUTION ? decimate(positions) : positions).map(([a, b]) => `${a.toFixed(1)},${b.toFixed(1)}`).join(" ");
  return h("svg", { viewBox: `0 0 ${RESOLUTION} ${RESOLUTION}`, preserveAspectRatio: "none" }, h(tag, { class: kind, points: text }));
}

export const dot = (x, y, [a, b], kind, r) => h("circle", { class: kind, cx: left(x, a), cy: top(y, b), r });
export const rule = (x, value, kind) => h("line", { class: kind, x1: left(x, value), x2: left(x, value), y2: "100%" });

/** A line, with a dot for each point if there are few, and a triangle at the edge for each value beyond the scale. */
export function line(x, y, points, kind = "") {
  const beyond = new Map(points.filter(([, value]) => isOffScale(y, value)).map((point) => [Math.round(100 * x.at(point[0])), point]));
  return h(
    "g",
    { class: `series ${kind}` },
    shape("polyline", x, y, points),
    points.length <= MAX_DOTS && points.filter(([, value]) => !isOffScale(y, value)).map((point) => dot(x, y, point, "point", 2.25)),
    [...beyond.values()].map(([a, b]) => h("svg", { x: left(x, a), y: top(y, b) }, h("path", { class: "beyond", d: y.at(b) > 1 ? "M-5 2h10l-5-9z" : "M-5-2h10l-5 9z" }))),
  );
}

/** Legend entries: `[class of the sample, text]`. */
export const legend = (entries) => h("ul", { class: "legend" }, entries.filter(Boolean).map(([kind, ...text]) => h("li", {}, h("span", { class: `swatch ${kind}` }), h("span", {}, text))));

/** Attributes that call `select` with the x value under the pointer, and with null when it leaves. */
export function pointing(x, select) {
  const point = ({ clientX, currentTarget }) => {
    const box = currentTarget.getBoundingClientRect();
    select(x.invert(clamp((clientX - box.x) / box.width)));
  };
  return { onpointermove: point, onpointerdown: point, onpointerleave: ({ pointerType }) => pointerType === "touch" || select(null) };
}

/** Attributes that make a plot a slider over whole numbers, for the keyboard and screen readers. */
export function slider({ label, min, max, now, text }, select) {
  const onkeydown = (event) => {
    const to = { ArrowLeft: now - 1, ArrowDown: now - 1, ArrowRight: now + 1, ArrowUp: now + 1, PageUp: now + 10, PageDown: now - 10, Home: min, End: max }[event.key];
    if (to === undefined || event.altKey || event.metaKey) return;
    event.preventDefault();
    select(Math.min(Math.max(to, min), max));
  };
  const values = { "aria-valuemin": min, "aria-valuemax": max, "aria-valuenow": now, "aria-valuetext": text };
  return { role: "slider", tabindex: 0, "aria-label": label, ...values, onkeydown, onblur: () => queueMicrotask(() => select(null)) };
}
