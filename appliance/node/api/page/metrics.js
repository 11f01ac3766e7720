// The names, values and formats of metrics.

import { number, percent } from "./format.js";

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
/** `rounds.watch` can't select these built-in metrics, so there the name means a custom one. */
const NEVER_WATCHED = ["sensitivity", "specificity", "calibration_error"];
const CUSTOM_SUFFIX = " (custom)";

const customName = (name) => (LABELS.has(name) ? name + CUSTOM_SUFFIX : name);

export const metricLabel = (metric) => LABELS.get(metric) ?? metric;
export const isProportion = (metric) => LABELS.has(metric) && metric !== "loss";
export const watchedMetric = ({ watch }) => (NEVER_WATCHED.includes(watch) ? customName(watch) : watch);

/** `margins` are those of DP noise, by metric. They limit the digits. */
export function formatMetric(metric, value, extraDigits = 0, margins = {}) {
  if (value === null) return "–";
  if (Object.hasOwn(margins, metric)) {
    const [scale, unit] = isProportion(metric) ? [100, " %"] : [1, ""];
    const decimals = Math.min(Math.max(1 - Math.floor(Math.log10(scale * margins[metric])), 1), 6);
    return `${(scale * value).toFixed(decimals)} ± ${(scale * margins[metric]).toFixed(decimals)}${unit}`;
  }
  return isProportion(metric) ? percent(value, 1 + extraDigits) : number(value, 4 + extraDigits, true);
}

/** A metric's value, or null. A task without an accuracy reports 0 and no majority baseline (`usual`). */
export function metricValue(metrics, metric) {
  if (!metrics) return null;
  if (metric === "accuracy" && metrics.accuracy === 0 && "samples" in metrics && metrics.usual === undefined) return null;
  if (LABELS.has(metric)) return metrics[metric] ?? null;
  const name = Object.keys(metrics.own ?? {}).find((each) => customName(each) === metric);
  return name === undefined ? null : metrics.own[name];
}

/** The metrics that have a value in any of the results, beginning with `first`. */
export function availableMetrics(results, first) {
  const custom = new Set();
  // A training program's F1 or AUROC is both a custom and a built-in metric.
  for (const metrics of results) for (const name in metrics?.own) if (metrics[name] !== metrics.own[name]) custom.add(customName(name));
  return [...new Set([first, ...custom, ...LABELS.keys()])].filter((metric) => results.some((metrics) => metricValue(metrics, metric) !== null));
}

/** The model that stands for a study: its best one, or else the latest evaluated one, whose `version` is null. */
export function studyResult(study) {
  const result = study.best ?? (study.metrics && { version: null, metrics: study.metrics, margins: study.margins });
  if (!result) return null;
  const names = availableMetrics([result.metrics], watchedMetric(study));
  return names.length ? { ...result, names, metric: names[0], value: metricValue(result.metrics, names[0]) } : null;
}
