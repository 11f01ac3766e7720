// Axes. A scale has `ticks` with labels, and `at`, which maps a value to a position from 0 to 1.

import { count, number } from "./format.js";

const OUTLIER_FACTOR = 20;
const LOG_SCALE_RATIO = 1000;
const MIN_RELATIVE_SPAN = 1e-4;

/** The smallest of 1, 2 or 5 times a power of ten that divides the span into at most `parts`. */
function niceStep(span, parts) {
  const power = 10 ** Math.floor(Math.log10(span / parts));
  return power * [1, 2, 5, 10].find((factor) => factor * power >= (span / parts) * (1 - 1e-9));
}

const multiples = (step, first, last) => Array.from({ length: last - first + 1 }, (_, index) => Number(((first + index) * step).toPrecision(12)));

export const extent = (values) => values.reduce(([low, high], value) => [Math.min(low, value), Math.max(high, value)], [Infinity, -Infinity]);

/** A linear scale, widened to the next ticks. */
export function linearScale(low, high, { parts = 4, format = (value) => number(value, 6), limits = [-Infinity, Infinity] } = {}) {
  const size = Math.max(Math.abs(low), Math.abs(high));
  if (high - low <= size * MIN_RELATIVE_SPAN || size < 1e-300) {
    const margin = size < 1e-300 ? 1 : size / 20;
    [low, high] = [Math.max(low - margin, low < 0 ? limits[0] : 0), Math.min(high + margin, limits[1])];
  }
  const step = niceStep(high - low, parts);
  const values = multiples(step, Math.floor(low / step + 1e-9), Math.ceil(high / step - 1e-9));
  return { at: (value) => (value - values[0]) / (values.at(-1) - values[0]), ticks: values.map((value) => ({ value, label: format(value) })) };
}

function logScale(low, high, parts) {
  const [from, to] = [Math.log10(low), Math.log10(high)];
  const step = Math.ceil((to - from) / parts);
  const powers = multiples(step, Math.floor(from / step), Math.ceil(to / step));
  return {
    isLog: true,
    at: (value) => (Math.log10(value) - powers[0]) / (powers.at(-1) - powers[0]),
    ticks: powers.map((power) => ({ value: 10 ** power, label: number(10 ** power) })),
  };
}

export const percentScale = (low, high, parts) => linearScale(low, high, { parts, format: (value) => `${number(100 * value, 6)} %`, limits: [0, 1] });

/**
 * A scale for an unbounded metric. It leaves out the few values of a diverged model, which would flatten all others,
 * and is logarithmic if the rest still spans several orders of magnitude. `required` values are never left out.
 */
export function robustScale(values, required, parts) {
  const sizes = Float64Array.from(values, Math.abs).sort();
  const limit = OUTLIER_FACTOR * Math.max(sizes[(sizes.length - 1) >> 1], ...required.map(Math.abs)) || Infinity;
  const [low, high] = extent(values.filter((value) => Math.abs(value) <= limit));
  return low > 0 && high / low > LOG_SCALE_RATIO ? logScale(low, high, parts) : linearScale(low, high, { parts });
}

/** A scale of rounds, with ticks at whole numbers. `margin` leaves room for bars. */
export function roundScale(first, last, { parts = 6, margin = 0 } = {}) {
  const [low, high] = [first - margin, Math.max(last + margin, first - margin + 1)];
  const step = Math.max(1, niceStep(high - low, last >= 1000 ? Math.min(parts, 5) : parts));
  return {
    at: (value) => (value - low) / (high - low),
    invert: (position) => low + position * (high - low),
    ticks: multiples(step, Math.ceil(low / step), Math.floor(high / step)).map((value) => ({ value, label: count(value) })),
  };
}
