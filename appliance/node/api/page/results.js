// The evaluation of a study's model: by site, by class, by feature, and as a ROC curve or residuals.

import { chart, dot, legend, shape } from "./charts.js";
import { h } from "./elements.js";
import { count, number, percent, plural } from "./format.js";
import { availableMetrics, formatMetric, isProportion, metricLabel, metricValue, watchedMetric } from "./metrics.js";
import { extent, linearScale, percentScale } from "./scales.js";
import { importanceOf, store } from "./store.js";
import { table } from "./tables.js";
import { bar, card, note } from "./widgets.js";

const MAX_SITE_METRICS = 4;
const MAX_REPORTED_CLASSES = 100;
const ROC_SCALE = 1000;

const ratio = (part, whole) => (whole ? part / whole : null);
const isClassifier = (metrics) => metricValue(metrics, "auroc") !== null || metricValue(metrics, "f1") !== null || metrics.usual !== undefined;

function modelName(study, version) {
  if (study.only_judges) return "The evaluated model";
  return version === null ? "Latest evaluated model" : `Version ${version}${version === study.best?.version ? " (the best)" : ""}`;
}

function noSiteResultsReason({ privacy }) {
  if (privacy.site_metrics === "shared") return "No site has reported its results yet.";
  const setting = h("code", {}, 'site_metrics = "shared"');
  const upgrade = store.status.protocol < 2 && [", after ", h("code", {}, "p2pfl-node member finalize")];
  return ["This study shares only pooled metrics. To see each site's, start a study with ", h("code", {}, 'exchange = "sum"'), " and ", setting, " under ", h("code", {}, "[privacy]"), upgrade, "."];
}

export function siteCard(study, details) {
  const results = Object.entries(study.site_results);
  if (!results.length) return details && card("by-site", "Results by site", null, note(noSiteResultsReason(details.study)));
  const metrics = availableMetrics(results.map(([, result]) => result.metrics), watchedMetric(study)).slice(0, MAX_SITE_METRICS);
  const hasProblem = (kind, site) => study.problems.some((problem) => problem.kind === kind && problem.node === site);
  const warning = (site, { limited }) => [(limited || hasProblem("update-limited", site)) && "update scaled down", hasProblem("metrics-outlier", site) && "metrics stand apart"].filter(Boolean).join(", ");
  const rows = results.map(([site, result]) => {
    const values = metrics.map((metric) => metricValue(result.metrics, metric));
    const trains = !study.only_judges && !study.validation_only.includes(site);
    return {
      key: site,
      class: warning(site, result) && "apart",
      values: [site, ...values, result.metrics?.samples, result.samples, result.share, result.norm],
      cells: [
        [site, site === store.status.node && h("small", {}, " this site"), warning(site, result) && h("small", { class: "warning" }, warning(site, result))],
        ...values.map((value, index) => [index === 0 && value !== null && isProportion(metrics[0]) && bar(value), formatMetric(metrics[index], value, 0, result.margins)]),
        result.metrics ? count(result.metrics.samples) : "–",
        ...(trains ? [count(result.samples), percent(result.share), result.norm ? number(result.norm, 2) : "–"] : ["–", "–", "–"]),
      ],
    };
  });
  const headings = ["Site", ...metrics.map(metricLabel), "Validation rows", "Training rows", "Weight", "Update norm"];
  const hasGaps = results.some(([, result]) => metrics.some((metric) => metricValue(result.metrics, metric) === null));
  return card(
    "by-site",
    "Results by site",
    `${modelName(study, study.site_results_version)}, on each site's validation set`,
    table("Metrics of each site", headings, rows),
    hasGaps && note("A site reports no value if it has too few validation rows, in total or of one class."),
  );
}

function missingClassResultsReason(details) {
  if (details.study.privacy.epsilon) return "With differential privacy, the sites report only accuracy and loss, so there are no results by class and no ROC curve.";
  if (store.status.protocol < 2) return ["Results by class and the ROC curve are recorded after ", h("code", {}, "p2pfl-node member finalize"), "."];
  if (details.classes.length > MAX_REPORTED_CLASSES) return `Results by class are recorded for up to ${MAX_REPORTED_CLASSES} classes.`;
  return "The sites reported no counts by class for this model.";
}

export function classCard(study, result, details) {
  if (!result || !details) return null;
  const results = result.metrics.by_class;
  if (!results) return (isClassifier(result.metrics) || details.classes.length > 0) && card("by-class", "Results by class", null, note(missingClassResultsReason(details)));
  const names = details.classes.length === results.samples.length ? details.classes : [];
  const rows = results.samples.map((samples, index) => {
    const [predicted, correct, auroc] = [results.predicted[index], results.correct[index], results.auroc[index]];
    const [name, scores] = [names[index] ?? `Class ${index}`, [ratio(correct, predicted), ratio(correct, samples), ratio(2 * correct, samples + predicted), auroc]];
    return { key: index, values: [name, samples, ...scores], cells: [name, count(samples), ...scores.map((score) => (score === null ? "–" : percent(score)))] };
  });
  const headings = ["Class", "Rows", "Precision", "Recall", "F1", "AUROC"];
  return card("by-class", "Results by class", `${modelName(study, result.version)}, all sites`, table("Metrics of each class", headings, rows), result.metrics.sensitivity !== undefined && confusionMatrix(results, names));
}

/** With two classes, the counts by class determine the confusion matrix. */
function confusionMatrix({ samples, predicted, correct }, [first = "Class 0", second = "Class 1"]) {
  if (samples.length !== 2 || predicted[0] !== correct[0] + samples[1] - correct[1] || predicted[1] !== correct[1] + samples[0] - correct[0]) return null;
  const cell = (amount, isCorrect) => h(isCorrect ? "b" : "span", {}, count(amount));
  const rows = [
    { cells: [first, cell(correct[0], true), cell(samples[0] - correct[0], false)] },
    { cells: [second, cell(samples[1] - correct[1], false), cell(correct[1], true)] },
  ];
  return [h("h3", {}, "Confusion matrix"), table("Confusion matrix", ["Actual class", `Predicted ${first}`, `Predicted ${second}`], rows)];
}

export function rocCard(study, result) {
  const { roc, auroc, sensitivity, specificity } = result?.metrics ?? {};
  if (!roc) return null;
  const scale = percentScale(0, 1, 5);
  const points = [[0, 0], ...roc.map((rate, index) => [(index / (roc.length - 1)) ** 2, rate / ROC_SCALE])];
  const hasThreshold = sensitivity !== undefined && specificity !== undefined;
  const area = `AUROC ${formatMetric("auroc", auroc ?? null)}`;
  return card(
    "roc",
    "ROC curve",
    `${modelName(study, result.version)}, all sites${hasThreshold ? "" : ", macro average of the classes"}`,
    chart(
      { x: scale, y: scale, xTitle: "False positive rate", yTitle: "True positive rate", kind: "tall", attributes: { "aria-label": `ROC curve with ${area}` } },
      shape("polygon", scale, scale, [...points, [1, 0]], "area"),
      shape("polyline", scale, scale, [[0, 0], [1, 1]], "reference"),
      h("g", { class: "series" }, shape("polyline", scale, scale, points)),
      hasThreshold && dot(scale, scale, [1 - specificity, sensitivity], "selected", 5),
    ),
    legend([["series", area], ["reference", "chance"], hasThreshold && ["selected", `sensitivity ${percent(sensitivity)}, specificity ${percent(specificity)}`]]),
  );
}

export function residualCard(study, result, details) {
  if (details?.classes.length) return null;
  const bins = details?.residuals?.bins ?? [];
  if (!bins.length) {
    const isRegression = details?.study.task.name === "tabular" && metricValue(result?.metrics, "RMSE") !== null;
    return isRegression && card("residuals", "Residuals", null, note("Residuals stay at the site that computes them, and this site has none for this study."));
  }
  const [lower, upper] = [-1, 1].map((sign) => bins.map(({ predicted, mean, std }) => [predicted, mean + sign * std]));
  const reach = extent([...lower, ...upper].map(([, value]) => Math.abs(value)))[1];
  const x = linearScale(...extent(bins.map(({ predicted }) => predicted)), { parts: 4 });
  const y = reach ? linearScale(-reach, reach, { parts: 6 }) : linearScale(-1, 1);
  const rows = bins.map(({ rows: amount, predicted, mean, std }) => ({ cells: [number(predicted), count(amount), number(mean), number(std)] }));
  const target = details.study.task.options?.label;
  return card(
    "residuals",
    "Residuals",
    `${modelName(study, details.residuals.version)}, on this site's ${plural(bins.reduce((total, bin) => total + bin.rows, 0), "validation row")}`,
    chart(
      { x, y, xTitle: typeof target === "string" ? `Predicted ${target}` : "Prediction", yTitle: "Actual minus predicted", kind: "tall", attributes: { "aria-label": "Residuals by prediction" } },
      shape("polyline", x, y, [x.ticks[0], x.ticks.at(-1)].map(({ value }) => [value, 0]), "reference"),
      bins.map((bin, index) => h("g", { class: "series" }, shape("polyline", x, y, [lower[index], upper[index]], "whisker"), dot(x, y, [bin.predicted, bin.mean], "point", 4))),
    ),
    legend([["selected", "mean of rows with similar predictions"], ["whisker", "± one standard deviation"]]),
    h("details", {}, h("summary", {}, "Table of residuals"), table("Residuals by prediction", ["Prediction", "Rows", "Mean", "Standard deviation"], rows)),
  );
}

export function importanceCard(study, details) {
  const task = details?.study.task;
  if (task?.name !== "tabular" || task.options?.model !== "trees" || !study.model) return null;
  const { value, error } = importanceOf(study);
  const largest = value?.features[0]?.[1];
  if (!largest) return error && card("importance", "Feature importance", null, note(error));
  const rows = value.features.map(([name, share]) => ({ values: [name, share], cells: [name, [bar(share / largest), percent(share).padStart(percent(largest).length, "\u2007")]] }));
  return card(
    "importance",
    "Feature importance",
    `${modelName(study, value.version)}, on all sites' training rows`,
    table("Feature importance", ["Feature", "Share of the gain"], rows),
    note("Because of noise and overfitting, an irrelevant feature has a share too."),
  );
}
