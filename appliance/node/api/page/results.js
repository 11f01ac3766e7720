// The evaluation of a study's model: by site, by class, by feature, and as a ROC curve or residuals.
// A function for a card returns null if the card does not apply to the study.

import { chart, dot, legend, legendEntry, shape } from "./charts.js";
import { h } from "./elements.js";
import { count, number, percent, plural } from "./format.js";
import {
  availableMetrics,
  formatMetric,
  formatMetricOf,
  hasMetric,
  isProportion,
  metricLabel,
  metricValue,
  watchedMetric,
} from "./metrics.js";
import { extent, linearScale, percentScale } from "./scales.js";
import { importanceOf, store } from "./store.js";
import { table } from "./tables.js";
import { bar, card, note, siteName } from "./widgets.js";

const MAX_SITE_METRICS = 4;
const MAX_REPORTED_CLASSES = 100;
const ROC_SCALE = 1000;
const CHANCE_DIAGONAL = [
  [0, 0],
  [1, 1],
];
/** A space that is as wide as a digit. */
const FIGURE_SPACE = "\u2007";

function modelName(study, version) {
  if (study.only_judges) return "The evaluated model";
  if (version === null) return "Latest evaluated model";
  if (version === study.best?.version) return `Version ${version} (the best)`;
  return `Version ${version}`;
}

// --- by site ---

function noSiteResultsReason({ privacy }) {
  if (privacy.site_metrics === "shared") return "No site has reported its results yet.";

  const sentence = [
    "This study shares only pooled metrics. To see each site's, start a study with ",
    h("code", {}, 'exchange = "sum"'),
    " and ",
    h("code", {}, 'site_metrics = "shared"'),
    " under ",
    h("code", {}, "[privacy]"),
  ];
  if (store.status.protocol < 2) sentence.push(", after ", h("code", {}, "p2pfl-node member finalize"));
  return [...sentence, "."];
}

/** Return the warnings about a site as one text, which is "" if there are none. */
function siteWarning(study, site, result) {
  const hasProblem = (kind) => study.problems.some((problem) => problem.kind === kind && problem.node === site);
  const warnings = [];
  if (result.limited || hasProblem("update-limited")) warnings.push("update scaled down");
  if (hasProblem("metrics-outlier")) warnings.push("metrics stand apart");
  return warnings.join(", ");
}

function metricCells(result, metrics) {
  return metrics.map((metric, column) => {
    const value = metricValue(result.metrics, metric);
    const text = formatMetricOf(result, metric);
    const hasBar = column === 0 && value !== null && isProportion(metric);
    return hasBar ? [bar(value), text] : text;
  });
}

/** Return the cells for a site's training rows, weight and update norm. */
function trainingCells(study, site, result) {
  const onlyEvaluates = study.only_judges || study.validation_only.includes(site);
  if (onlyEvaluates) return ["–", "–", "–"];

  const norm = result.norm ? number(result.norm, { digits: 2 }) : "–";
  return [count(result.samples), percent(result.share), norm];
}

function siteRow(study, site, metrics) {
  const result = study.site_results[site];
  const warning = siteWarning(study, site, result);
  const name = [siteName(site)];
  if (warning) name.push(h("small", { class: "warning" }, warning));

  const values = metrics.map((metric) => metricValue(result.metrics, metric));
  const validationRows = result.metrics ? count(result.metrics.samples) : "–";
  return {
    key: site,
    class: warning ? "apart" : "",
    values: [site, ...values, result.metrics?.samples, result.samples, result.share, result.norm],
    cells: [name, ...metricCells(result, metrics), validationRows, ...trainingCells(study, site, result)],
  };
}

export function siteCard(study, details) {
  const header = { id: "by-site", title: "Results by site" };
  const results = Object.values(study.site_results);
  if (results.length === 0) {
    if (!details) return null;
    const reason = noSiteResultsReason(details.study);
    return card(header, note(reason));
  }

  const metrics = availableMetrics(results, watchedMetric(study)).slice(0, MAX_SITE_METRICS);
  const headings = ["Site", ...metrics.map(metricLabel), "Validation rows", "Training rows", "Weight", "Update norm"];
  const rows = Object.keys(study.site_results).map((site) => siteRow(study, site, metrics));

  const isComplete = (result) => metrics.every((metric) => hasMetric(result.metrics, metric));
  const hasGaps = !results.every(isComplete);
  const subtitle = `${modelName(study, study.site_results_version)}, on each site's validation set`;
  return card(
    { ...header, subtitle },
    table("Metrics of each site", headings, rows),
    hasGaps && note("A site reports no value if it has too few validation rows, in total or of one class."),
  );
}

// --- by class ---

function isClassifier(metrics, details) {
  const hasClassificationMetric = hasMetric(metrics, "auroc") || hasMetric(metrics, "f1");
  const hasMajorityBaseline = metrics.usual !== undefined;
  return hasClassificationMetric || hasMajorityBaseline || details.classes.length > 0;
}

function noClassResultsReason(details) {
  if (details.study.privacy.epsilon) {
    return (
      "With differential privacy, the sites report only accuracy and loss, " +
      "so there are no results by class and no ROC curve."
    );
  }
  if (store.status.protocol < 2) {
    return ["Results by class and the ROC curve are recorded after ", h("code", {}, "p2pfl-node member finalize"), "."];
  }
  if (details.classes.length > MAX_REPORTED_CLASSES) {
    return `Results by class are recorded for up to ${MAX_REPORTED_CLASSES} classes.`;
  }
  return "The sites reported no counts by class for this model.";
}

/** Return each class's name, counts and AUROC. Classes are numbered unless there is one name for each class. */
function classResults(byClass, names) {
  const hasNames = names.length === byClass.samples.length;
  return byClass.samples.map((samples, index) => ({
    name: hasNames ? names[index] : `Class ${index}`,
    samples,
    predicted: byClass.predicted[index],
    correct: byClass.correct[index],
    auroc: byClass.auroc[index],
  }));
}

function ratioOrNull(part, whole) {
  return whole ? part / whole : null;
}

function classRow({ name, samples, predicted, correct, auroc }, index) {
  const precision = ratioOrNull(correct, predicted);
  const recall = ratioOrNull(correct, samples);
  const f1 = ratioOrNull(2 * correct, samples + predicted);

  const scores = [precision, recall, f1, auroc];
  const scoreCells = scores.map((score) => (score === null ? "–" : percent(score)));
  return { key: index, values: [name, samples, ...scores], cells: [name, count(samples), ...scoreCells] };
}

/** With two classes, the counts by class determine the confusion matrix. Return null if the counts don't add up. */
function confusionMatrix(classes) {
  if (classes.length !== 2) return null;

  const [first, second] = classes;
  const firstMisclassified = first.samples - first.correct;
  const secondMisclassified = second.samples - second.correct;
  if (first.predicted !== first.correct + secondMisclassified) return null;
  if (second.predicted !== second.correct + firstMisclassified) return null;

  const correctCell = (amount) => h("b", {}, count(amount));
  const errorCell = (amount) => h("span", {}, count(amount));
  const headings = ["Actual class", `Predicted ${first.name}`, `Predicted ${second.name}`];
  const rows = [
    { cells: [first.name, correctCell(first.correct), errorCell(firstMisclassified)] },
    { cells: [second.name, errorCell(secondMisclassified), correctCell(second.correct)] },
  ];
  return [h("h3", {}, "Confusion matrix"), table("Confusion matrix", headings, rows)];
}

export function classCard(study, result, details) {
  if (!result || !details) return null;

  const header = { id: "by-class", title: "Results by class" };
  const { metrics } = result;
  if (!metrics.by_class) {
    if (!isClassifier(metrics, details)) return null;
    const reason = noClassResultsReason(details);
    return card(header, note(reason));
  }

  const classes = classResults(metrics.by_class, details.classes);
  const headings = ["Class", "Rows", "Precision", "Recall", "F1", "AUROC"];
  const subtitle = `${modelName(study, result.version)}, all sites`;
  return card(
    { ...header, subtitle },
    table("Metrics of each class", headings, classes.map(classRow)),
    metrics.sensitivity !== undefined && confusionMatrix(classes),
  );
}

// --- ROC curve ---

/** Return a ROC curve's points. `roc` has scaled true positive rates, at quadratically spaced false positive rates. */
function rocPoints(roc) {
  const steps = roc.length - 1;
  const points = [[0, 0]];
  for (const [step, scaledRate] of roc.entries()) {
    const falsePositiveRate = (step / steps) ** 2;
    const truePositiveRate = scaledRate / ROC_SCALE;
    points.push([falsePositiveRate, truePositiveRate]);
  }
  return points;
}

export function rocCard(study, result) {
  if (!result?.metrics.roc) return null;

  const { roc, auroc = null, sensitivity, specificity } = result.metrics;
  const hasThreshold = sensitivity !== undefined && specificity !== undefined;
  const aurocText = `AUROC ${formatMetric("auroc", auroc)}`;

  const scale = percentScale({ low: 0, high: 1 }, { parts: 5 });
  const points = rocPoints(roc);
  const bottomRight = [1, 0];
  const plot = chart(
    {
      x: scale,
      y: scale,
      xTitle: "False positive rate",
      yTitle: "True positive rate",
      kind: "tall",
      attributes: { "aria-label": `ROC curve with ${aurocText}` },
    },
    shape("polygon", scale, scale, [...points, bottomRight], "area"),
    shape("polyline", scale, scale, CHANCE_DIAGONAL, "reference"),
    h("g", { class: "series" }, shape("polyline", scale, scale, points)),
    hasThreshold && dot(scale, scale, [1 - specificity, sensitivity], { kind: "selected", radius: 5 }),
  );
  const plotLegend = legend(
    legendEntry("series", aurocText),
    legendEntry("reference", "chance"),
    hasThreshold && legendEntry("selected", `sensitivity ${percent(sensitivity)}, specificity ${percent(specificity)}`),
  );

  let subtitle = `${modelName(study, result.version)}, all sites`;
  if (!hasThreshold) subtitle += ", macro average of the classes";
  return card({ id: "roc", title: "ROC curve", subtitle }, plot, plotLegend);
}

// --- residuals ---

/** Return a scale that is symmetric around zero, and includes each bin's whisker. */
function residualScale(bins) {
  const whiskerEnds = bins.flatMap(({ mean, std }) => [mean - std, mean + std]);
  const largest = extent(whiskerEnds.map(Math.abs)).high;
  if (!largest) return linearScale({ low: -1, high: 1 });
  return linearScale({ low: -largest, high: largest }, { parts: 6 });
}

function residualMarks(x, y, { predicted, mean, std }) {
  const lowerEnd = [predicted, mean - std];
  const upperEnd = [predicted, mean + std];
  const whisker = shape("polyline", x, y, [lowerEnd, upperEnd], "whisker");
  const center = dot(x, y, [predicted, mean], { kind: "point", radius: 4 });
  return h("g", { class: "series" }, whisker, center);
}

function residualChart(bins, target) {
  const predictions = bins.map((bin) => bin.predicted);
  const x = linearScale(extent(predictions), { parts: 4 });
  const y = residualScale(bins);
  const zeroLine = [
    [x.ticks[0].value, 0],
    [x.ticks.at(-1).value, 0],
  ];

  const xTitle = typeof target === "string" ? `Predicted ${target}` : "Prediction";
  const attributes = { "aria-label": "Residuals by prediction" };
  return chart(
    { x, y, xTitle, yTitle: "Actual minus predicted", kind: "tall", attributes },
    shape("polyline", x, y, zeroLine, "reference"),
    bins.map((bin) => residualMarks(x, y, bin)),
  );
}

function residualTable(bins) {
  const headings = ["Prediction", "Rows", "Mean", "Standard deviation"];
  const rows = bins.map((bin) => ({
    cells: [number(bin.predicted), count(bin.rows), number(bin.mean), number(bin.std)],
  }));
  return h("details", {}, h("summary", {}, "Table of residuals"), table("Residuals by prediction", headings, rows));
}

export function residualCard(study, result, details) {
  if (!details || details.classes.length > 0) return null;

  const header = { id: "residuals", title: "Residuals" };
  const { task } = details.study;
  const bins = details.residuals?.bins ?? [];
  if (bins.length === 0) {
    const isRegression = task.name === "tabular" && hasMetric(result?.metrics, "RMSE");
    if (!isRegression) return null;
    return card(header, note("Residuals stay at the site that computes them, and this site has none for this study."));
  }

  const model = modelName(study, details.residuals.version);
  const rowCount = bins.reduce((total, bin) => total + bin.rows, 0);
  const subtitle = `${model}, on this site's ${plural(rowCount, "validation row")}`;
  const plotLegend = legend(
    legendEntry("selected", "mean of rows with similar predictions"),
    legendEntry("whisker", "± one standard deviation"),
  );
  return card({ ...header, subtitle }, residualChart(bins, task.options?.label), plotLegend, residualTable(bins));
}

// --- feature importance ---

function importanceRow([name, share], largestShare) {
  const width = percent(largestShare).length;
  const text = percent(share).padStart(width, FIGURE_SPACE);
  const shareCell = [bar(share / largestShare), text];
  return { values: [name, share], cells: [name, shareCell] };
}

export function importanceCard(study, details) {
  const task = details?.study.task;
  const trainsTrees = task?.name === "tabular" && task.options?.model === "trees";
  if (!trainsTrees || !study.model) return null;

  const header = { id: "importance", title: "Feature importance" };
  const { value: importance, error } = importanceOf(study);
  const features = importance?.features ?? [];
  const [largestShare] = features.map(([, share]) => share); // the most important feature comes first
  if (!largestShare) {
    if (!error) return null;
    return card(header, note(error));
  }

  const rows = features.map((feature) => importanceRow(feature, largestShare));
  const subtitle = `${modelName(study, importance.version)}, on all sites' training rows`;
  return card(
    { ...header, subtitle },
    table("Feature importance", ["Feature", "Share of the gain"], rows),
    note("Because of noise and overfitting, an irrelevant feature has a share too."),
  );
}
