// Axes. A scale has `ticks` with labels, and `at`, which maps a value to a position from 0 to 1.

import { count, number } from "./format.js";

const OUTLIER_FACTOR = 20;
const LOG_SCALE_RATIO = 1000;
const MIN_RELATIVE_SPAN = 1e-4;
const ALMOST_ZERO = 1e-300;
const ROUNDING_TOLERANCE = 1e-9;
const MAX_PARTS_WITH_LONG_LABELS = 5;
const ROUND_PROBABILITIES = [0.5, 0.2, 0.1, 0.05, 0.02, 0.01, 0.005, 0.002, 0.001, 0.0005, 0.0002, 0.0001];
/** As a fraction of the axis. */
const MIN_TICK_DISTANCE = 0.2;

export function clamp(value, low, high) {
  return Math.min(Math.max(value, low), high);
}

/** Return the lowest and the highest value. */
export function extent(values) {
  let low = Infinity;
  let high = -Infinity;
  for (const value of values) {
    low = Math.min(low, value);
    high = Math.max(high, value);
  }
  return { low, high };
}

/** Return the smallest of 1, 2 or 5 times a power of ten that divides the span into at most `parts`. */
function niceStep(span, parts) {
  const exactStep = span / parts;
  const power = 10 ** Math.floor(Math.log10(exactStep));
  const minStep = exactStep * (1 - ROUNDING_TOLERANCE);
  const factor = [1, 2, 5, 10].find((candidate) => candidate * power >= minStep);
  return power * factor;
}

/** Return the multiples from `first * step` to `last * step`, without floating-point noise in their last digits. */
function multiples(step, first, last) {
  return Array.from({ length: last - first + 1 }, (_, index) => {
    const multiple = (first + index) * step;
    return Number(multiple.toPrecision(12));
  });
}

/** Widen a range that is too narrow for distinct ticks. A range without negative values gains none. */
function widenIfNarrow({ low, high }, min, max) {
  const magnitude = Math.max(Math.abs(low), Math.abs(high));
  const isZero = magnitude < ALMOST_ZERO;
  const isNarrow = isZero || high - low <= magnitude * MIN_RELATIVE_SPAN;
  if (!isNarrow) return { low, high };

  const margin = isZero ? 1 : magnitude / 20;
  const lowerLimit = low < 0 ? min : 0;
  return { low: Math.max(low - margin, lowerLimit), high: Math.min(high + margin, max) };
}

function formatTick(value) {
  return number(value, { digits: 6 });
}

/** Return a linear scale that extends to the next ticks. `min` and `max` limit the widening of a narrow range. */
export function linearScale(range, { parts = 4, format = formatTick, min = -Infinity, max = Infinity } = {}) {
  const { low, high } = widenIfNarrow(range, min, max);
  const step = niceStep(high - low, parts);
  const first = Math.floor(low / step + ROUNDING_TOLERANCE);
  const last = Math.ceil(high / step - ROUNDING_TOLERANCE);
  const values = multiples(step, first, last);

  const start = values[0];
  const span = values.at(-1) - start;
  return {
    at: (value) => (value - start) / span,
    ticks: values.map((value) => ({ value, label: format(value) })),
  };
}

/** Return a linear scale with the ticks that the node chose. */
export function axis({ low, high, ticks }) {
  return {
    at: (value) => (value - low) / (high - low),
    ticks: ticks.map(([value, label]) => ({ value, label })),
  };
}

function logScale({ low, high }, { parts }) {
  const lowExponent = Math.log10(low);
  const highExponent = Math.log10(high);
  const step = Math.ceil((highExponent - lowExponent) / parts);
  const first = Math.floor(lowExponent / step);
  const last = Math.ceil(highExponent / step);
  const exponents = multiples(step, first, last);
  const values = exponents.map((exponent) => 10 ** exponent);

  const start = exponents[0];
  const span = exponents.at(-1) - start;
  return {
    isLog: true,
    at: (value) => (Math.log10(value) - start) / span,
    ticks: values.map((value) => ({ value, label: number(value) })),
  };
}

function formatPercentTick(value) {
  return formatTick(100 * value) + " %";
}

export function percentScale(range, { parts }) {
  return linearScale(range, { parts, format: formatPercentTick, min: 0, max: 1 });
}

/** Return a scale of probabilities from 0 to at least `high`, which spreads small values. */
export function squareRootScale(high) {
  const end = percentScale({ low: 0, high }, { parts: 5 }).ticks.at(-1).value;
  const at = (value) => Math.sqrt(value / end);

  const values = [end];
  for (const value of ROUND_PROBABILITIES) {
    const hasRoom = at(values[0]) - at(value) >= MIN_TICK_DISTANCE && at(value) >= MIN_TICK_DISTANCE;
    if (hasRoom) values.unshift(value);
  }
  return { isSquareRoot: true, at, ticks: [0, ...values].map((value) => ({ value, label: formatPercentTick(value) })) };
}

/** Return the magnitude above which a value is an outlier. */
function outlierLimit(values, required) {
  const magnitudes = Float64Array.from(values, Math.abs).sort();
  const middle = Math.floor((magnitudes.length - 1) / 2);
  const median = magnitudes[middle];
  const reference = Math.max(median, ...required.map(Math.abs));
  return reference > 0 ? OUTLIER_FACTOR * reference : Infinity;
}

/**
 * Return a scale for an unbounded metric. It leaves out the few values of a diverged model, which would flatten all
 * others, and is logarithmic if the rest still spans several orders of magnitude. `required` values are never left out.
 */
export function robustScale(values, { required, parts }) {
  const limit = outlierLimit(values, required);
  const inliers = values.filter((value) => Math.abs(value) <= limit);
  const range = extent(inliers);

  const needsLogScale = range.low > 0 && range.high / range.low > LOG_SCALE_RATIO;
  if (needsLogScale) return logScale(range, { parts });
  return linearScale(range, { parts });
}

/** Return a scale of rounds, with ticks at whole numbers. `margin` leaves room for bars, and `invert` undoes `at`. */
export function roundScale(firstRound, lastRound, { parts = 6, margin = 0 } = {}) {
  const low = firstRound - margin;
  const high = Math.max(lastRound + margin, low + 1);
  const span = high - low;

  const hasLongLabels = lastRound >= 1000;
  const maxParts = hasLongLabels ? Math.min(parts, MAX_PARTS_WITH_LONG_LABELS) : parts;
  const step = Math.max(1, niceStep(span, maxParts));
  const first = Math.ceil(low / step);
  const last = Math.floor(high / step);
  const values = multiples(step, first, last);
  return {
    at: (value) => (value - low) / span,
    invert: (position) => low + position * span,
    ticks: values.map((value) => ({ value, label: count(value) })),
  };
}
