// The names, values and formats of metrics.

import { number, percent } from "./format.js";
import { clamp } from "./scales.js";

const LABELS = new Map([
  ["loss", "Loss"],
  ["accuracy", "Accuracy"],
  ["auroc", "AUROC"],
  ["f1", "F1"],
  ["average_precision", "Average precision"],
  ["sensitivity", "Sensitivity"],
  ["specificity", "Specificity"],
  ["calibration_error", "Calibration error"],
]);
/** `rounds.watch` can't select these built-in metrics, so in that setting their names mean custom metrics. */
const NEVER_WATCHED = ["sensitivity", "specificity", "calibration_error"];
/** The proportions that are shown as percentages. The others are fractions, as in a study's summary. */
const PERCENTAGES = ["accuracy", "sensitivity", "specificity"];
/** Matches "train loss", "training/loss", "Loss/train" and the like. The node turns underscores into spaces. */
const TRAINING_LOSS = /^(train(ing)?[ ./-]?loss|loss[ ./-]train(ing)?)( epoch)?$/i;
const CUSTOM_SUFFIX = " (custom)";
/** Curves have six significant digits, and sites round their sums to millionths. */
const SUBSTITUTE_TOLERANCE = 1e-5;
const MIN_DECIMALS = 1;
const MAX_DECIMALS = 6;

/** Return a custom metric's name, with a suffix if a built-in metric has the same name. */
function customName(name) {
  return LABELS.has(name) ? name + CUSTOM_SUFFIX : name;
}

export function metricLabel(metric) {
  return LABELS.get(metric) ?? metric;
}

/** Return the key that a metric has in a summary and in a comparison. */
export function metricKey(metric) {
  if (LABELS.has(metric)) return metric;
  const builtIn = [...LABELS.keys()].find((name) => customName(name) === metric);
  return `own.${builtIn ?? metric}`;
}

export function isProportion(metric) {
  return LABELS.has(metric) && metric !== "loss";
}

export function isPercentage(metric) {
  return PERCENTAGES.includes(metric);
}

export function isTrainingLoss(metric) {
  return TRAINING_LOSS.test(metric);
}

export function watchedMetric({ watch }) {
  return NEVER_WATCHED.includes(watch) ? customName(watch) : watch;
}

/** Return whether the built-in trainer adds DP noise to a study's metrics and row counts. */
export function hasNoise(study) {
  return study.epsilon !== null && !study.has_program_epsilon;
}

function formatWithMargin(value, margin) {
  const exponent = Math.floor(Math.log10(margin));
  const decimalsForTwoDigits = 1 - exponent;
  const decimals = clamp(decimalsForTwoDigits, MIN_DECIMALS, MAX_DECIMALS);
  return `${value.toFixed(decimals)} ± ${margin.toFixed(decimals)}`;
}

/** Format a metric's value, or null as a dash. `margins` has the margins of DP noise by metric, which limit digits. */
export function formatMetric(metric, value, { extraDigits = 0, margins = {} } = {}) {
  if (value === null) return "–";

  if (Object.hasOwn(margins, metric)) {
    const margin = margins[metric];
    if (isPercentage(metric)) return formatWithMargin(100 * value, 100 * margin) + " %";
    return formatWithMargin(value, margin);
  }

  if (isPercentage(metric)) return percent(value, { decimals: 1 + extraDigits });
  if (isProportion(metric)) return value.toFixed(3 + extraDigits);
  return number(value, { digits: 4 + extraDigits, keepsZeros: true });
}

/** Format one metric of a result or of a curve's point, with its margin. A missing result gives a dash. */
export function formatMetricOf(result, metric, { extraDigits = 0 } = {}) {
  const value = metricValue(result?.metrics, metric);
  return formatMetric(metric, value, { extraDigits, margins: result?.margins });
}

/** A task without an accuracy reports 0 and no majority baseline (`usual`). */
function lacksAccuracy(metrics) {
  return metrics.accuracy === 0 && "samples" in metrics && metrics.usual === undefined;
}

/** Return a metric's value, or null if it was not reported. */
export function metricValue(metrics, metric) {
  if (!metrics) return null;
  if (metric === "accuracy" && lacksAccuracy(metrics)) return null;
  if (LABELS.has(metric)) return metrics[metric] ?? null;

  for (const name in metrics.own) {
    if (customName(name) === metric) return metrics.own[name];
  }
  return null;
}

export function hasMetric(metrics, metric) {
  return metricValue(metrics, metric) !== null;
}

/** Return whether the loss only repeats a metric, as for a program without a loss (protocol/substitute_loss.py). */
function isLossSubstituted(metrics, metric) {
  const value = metricValue(metrics, metric);
  if (value === null || metric === "loss" || hasMetric(metrics, "accuracy")) return false;

  const magnitude = Math.abs(value);
  const difference = Math.abs(Math.abs(metrics.loss) - magnitude);
  return difference <= SUBSTITUTE_TOLERANCE * Math.max(1, magnitude);
}

/** Return the names of the metrics that have a value in any of the results, beginning with `firstMetric`. */
export function availableMetrics(results, firstMetric) {
  const allMetrics = results.map((result) => result?.metrics);
  const customNames = new Set();
  for (const metrics of allMetrics) {
    for (const name in metrics?.own) {
      // A training program's F1 or AUROC is both a custom and a built-in metric.
      if (metrics[name] !== metrics.own[name]) customNames.add(customName(name));
    }
  }

  const candidates = new Set([firstMetric, ...customNames, ...LABELS.keys()]);
  const hasOwnLoss = allMetrics.some((metrics) => metrics && !isLossSubstituted(metrics, firstMetric));
  if (!hasOwnLoss) candidates.delete("loss");

  const isReported = (metric) => allMetrics.some((metrics) => hasMetric(metrics, metric));
  return [...candidates].filter(isReported);
}

function latestResult({ metrics, margins }) {
  if (!metrics) return null;
  return { version: null, metrics, margins };
}

/**
 * Return the result of a study's best model, or else of its latest evaluated model, whose `version` is null.
 * `names` lists the result's metrics, and `metric` is the first name. Return null if the study has no metrics.
 */
export function studyResult(study) {
  const result = study.best ?? latestResult(study);
  if (!result) return null;

  const names = availableMetrics([result], watchedMetric(study));
  if (names.length === 0) return null;
  return { ...result, names, metric: names[0] };
}
