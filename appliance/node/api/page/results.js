// The evaluation of a study's model on all sites' rows: by class, by feature, and as a ROC curve or residuals.
// A function for a card returns null if the card does not apply to the study.

import { chart, dot, legend, legendEntry, shape } from "./charts.js";
import { h } from "./elements.js";
import { count, number, percent, plural } from "./format.js";
import { formatMetric, hasMetric } from "./metrics.js";
import { extent, linearScale, percentScale } from "./scales.js";
import { importanceOf, store } from "./store.js";
import { pooledSites, thresholdText } from "./summary.js";
import { table } from "./tables.js";
import { bar, card, disclosure, note } from "./widgets.js";

const MAX_REPORTED_CLASSES = 100;
/** The metrics whose formats the precision, the recall, the F1 and the AUROC of a class have. */
const CLASS_METRICS = ["sensitivity", "sensitivity", "f1", "auroc"];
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
  const scoreCells = scores.map((score, column) => formatMetric(CLASS_METRICS[column], score));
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

export function classCard(study, result, details, summary) {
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
  let subtitle = `${modelName(study, result.version)}, ${pooledSites(summary)}`;
  if (summary) subtitle += thresholdText(summary);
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

export function rocCard(study, result, summary) {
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

  let subtitle = `${modelName(study, result.version)}, ${pooledSites(summary)}`;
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
  return disclosure("Table of residuals", table("Residuals by prediction", headings, rows));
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
  const hasImportance = store.report ? store.report.importance : trainsTrees && study.model;
  if (!hasImportance) return null;

  const header = { id: "importance", title: "Feature importance" };
  const { value: importance, error } = importanceOf(study);
  const features = importance?.features ?? [];
  const [largestShare] = features.map(([, share]) => share); // the most important feature comes first
  if (!largestShare) {
    if (!error) return null;
    return card(header, note(error));
  }

  const rows = features.map((feature) => importanceRow(feature, largestShare));
  const subtitle = `${modelName(study, importance.version)}: ${plural(importance.trees, "tree")}, on their training rows`;
  return card(
    { ...header, subtitle },
    table("Feature importance", ["Feature", "Share of the gain"], rows),
    note("Because of noise and overfitting, an irrelevant feature has a share too."),
  );
}
