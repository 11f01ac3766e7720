// Each site's results for a study's best model: a table, and forest plots.

import { h } from "./elements.js";
import { forestPlot } from "./forest.js";
import { count, number, percent } from "./format.js";
import { hasNoise } from "./metrics.js";
import { clamp, extent, linearScale } from "./scales.js";
import { store } from "./store.js";
import {
  estimateCell,
  estimateText,
  eventsText,
  groupName,
  OBSERVED_EXPECTED,
  roleClass,
  separateGroups,
} from "./summary.js";
import { table } from "./tables.js";
import { card, note, siteName } from "./widgets.js";

const MAX_SITE_METRICS = 4;
const ROLE_ORDER = ["internal", "external", "mixed", "unknown"];
/** The axis of a ratio spans at most this many doublings on each side of 1. */
const MAX_DOUBLINGS = 3;

function roleRank({ role }) {
  return ROLE_ORDER.indexOf(role);
}

function hasSeveralRoles(results) {
  return new Set(results.map((result) => result.role)).size > 1;
}

// --- the table ---

function noSiteResultsReason({ privacy }) {
  if (privacy.mechanism === "dp-sgd") return "The sites of a private script share no metrics.";
  if (privacy.site_metrics === "shared") return "No site has reported its results for the best model.";
  if (store.report) return "This study shares only pooled metrics.";

  return [
    "This study shares only pooled metrics. To see each site's, start a study with ",
    h("code", {}, 'exchange = "sum"'),
    " and ",
    h("code", {}, 'site_metrics = "shared"'),
    " under ",
    h("code", {}, "[privacy]"),
    ".",
  ];
}

/** Return the warnings about a site as one text, which is "" if there are none. */
function siteWarning(study, site, training) {
  const hasProblem = (kind) => study.problems.some((problem) => problem.kind === kind && problem.node === site);
  const warnings = [];
  if (training?.limited || hasProblem("update-limited")) warnings.push("update scaled down");
  if (hasProblem("large-update")) warnings.push("large update: different data, or a fault");
  if (hasProblem("metrics-outlier")) warnings.push("metrics stand apart");
  return warnings.join(", ");
}

/** Return an entry for each site that has reported, internal sites first. `result` and `training` may be undefined. */
function siteEntries(study, summary) {
  const results = new Map(summary.by_site.map((result) => [result.name, result]));
  const reports = new Map(Object.entries(study.site_results));
  const roles = new Map(summary.sites.map((part) => [part.site, part.role]));

  const sites = new Set([...results.keys(), ...reports.keys()]);
  const entries = [...sites].map((site) => {
    const trains = !study.only_judges && !study.validation_only.includes(site);
    const training = trains ? reports.get(site) : undefined;
    return { site, role: roles.get(site) ?? "unknown", result: results.get(site), training };
  });
  return entries.sort((a, b) => roleRank(a) - roleRank(b));
}

/** Return the columns that have a value at any site. `value` sorts a column, and `cell` is shown if there is one. */
function siteColumns(study, summary, entries) {
  const metricColumns = summary.main_metrics.slice(0, MAX_SITE_METRICS).map((metric) => ({
    heading: summary.metrics[metric],
    value: ({ result }) => result?.estimates[metric]?.value,
    cell: ({ result }) => estimateCell(result.estimates[metric]),
  }));
  const trainingColumn = (heading, field, format) => ({
    heading,
    value: ({ training }) => training?.[field] || null,
    cell: ({ training }) => format(training[field]),
  });

  const rowsHeading = hasNoise(study) ? "Training rows (with noise)" : "Training rows";
  const columns = [
    ...metricColumns,
    { heading: "Evaluated rows", value: ({ result }) => result?.rows, cell: ({ result }) => result.rows_text },
    { heading: "Events", value: ({ result }) => result?.events, cell: ({ result }) => eventsText(result) },
    trainingColumn(rowsHeading, "samples", count),
    trainingColumn("Weight", "share", percent),
    trainingColumn("Update norm", "norm", (norm) => number(norm, { digits: 2 })),
  ];
  return columns.filter((column) => entries.some((entry) => hasValue(column, entry)));
}

function hasValue(column, entry) {
  const value = column.value(entry);
  return value !== null && value !== undefined;
}

function siteRow(study, entry, columns) {
  const { site, role } = entry;
  const warning = siteWarning(study, site, entry.training);
  const name = [siteName(site)];
  if (role === "external") name.push(h("small", { class: "external" }, " external"));
  if (warning) name.push(h("small", { class: "warning" }, warning));

  const values = columns.map((column) => column.value(entry));
  const cells = columns.map((column) => (hasValue(column, entry) ? column.cell(entry) : "–"));
  return { key: site, class: warning ? "apart" : "", values: [site, ...values], cells: [name, ...cells] };
}

export function siteCard(study, summary, details) {
  if (!summary) return null;

  const header = { id: "by-site", title: "Results by site" };
  const entries = siteEntries(study, summary);
  if (entries.length === 0) return details && card(header, note(noSiteResultsReason(details.study)));

  const columns = siteColumns(study, summary, entries);
  const headings = ["Site", ...columns.map((column) => column.heading)];
  const rows = entries.map((entry) => siteRow(study, entry, columns));

  const metrics = summary.main_metrics.slice(0, MAX_SITE_METRICS);
  const hasGaps = entries.some(({ result }) => metrics.some((metric) => !result?.estimates[metric]));
  return card(
    { ...header, subtitle: summary.version !== null && `Version ${summary.version}` },
    table("Metrics of each site", headings, rows),
    hasGaps && note("A dash marks a value that is not shared, can't be computed, or is withheld to protect a small count."),
  );
}

// --- forest plots ---

/** Return a result's row. `transform` maps its values to the axis. */
function forestTerm(result, metric, transform, { name, isSummary }) {
  const estimate = result.estimates[metric];
  const position = (value) => (value === null || value === undefined ? null : transform(value));
  return {
    name,
    isSummary,
    estimate: position(estimate?.value),
    lower: position(estimate?.lower),
    upper: position(estimate?.upper),
    text: estimateText(estimate),
    class: isSummary ? `${roleClass(result)} summary` : roleClass(result),
  };
}

/** Return the rows of each role's sites, followed by the row of their group. */
function forestTerms(summary, metric, transform) {
  const groups = separateGroups(summary);
  const terms = [];
  for (const role of ROLE_ORDER) {
    const group = groups.find((candidate) => candidate.role === role);
    const needsRoleInName = !group && hasSeveralRoles(summary.by_site);
    for (const site of summary.by_site.filter((candidate) => candidate.role === role)) {
      const name = needsRoleInName ? `${site.name} (${role})` : site.name;
      terms.push(forestTerm(site, metric, transform, { name, isSummary: false }));
    }
    if (group) terms.push(forestTerm(group, metric, transform, { name: groupName(group), isSummary: true }));
  }
  return terms;
}

function plottedValues(terms) {
  return terms.flatMap(({ estimate, lower, upper }) => [estimate, lower, upper]).filter(Number.isFinite);
}

function axisTitle(label, terms) {
  return terms.some((term) => term.lower !== null) ? `${label} with 95 % interval` : label;
}

function metricForest(summary, metric) {
  // The axis has the unit of the node's texts.
  const isPercentage = summary.by_site.some((site) => site.estimates[metric]?.text.endsWith("%"));
  const factor = isPercentage ? 100 : 1;
  const terms = forestTerms(summary, metric, (value) => factor * value);

  const x = linearScale(extent(plottedValues(terms)), { parts: 4 });
  const plot = { x, low: -Infinity, high: Infinity, reference: null };
  const label = isPercentage ? `${summary.metrics[metric]} (%)` : summary.metrics[metric];
  return forestPlot(plot, terms, axisTitle(label, terms));
}

function ratioForest(summary) {
  const terms = forestTerms(summary, OBSERVED_EXPECTED, Math.log2);
  const largest = Math.max(0, ...plottedValues(terms).map(Math.abs));
  const doublings = clamp(Math.ceil(largest), 1, MAX_DOUBLINGS);

  const ticks = [-doublings, 0, doublings].map((value) => ({ value, label: number(2 ** value) }));
  const x = { at: (value) => (value + doublings) / (2 * doublings), ticks };
  const plot = { x, low: -doublings, high: doublings, reference: 0 };
  return forestPlot(plot, terms, `${axisTitle(summary.metrics[OBSERVED_EXPECTED], terms)}, log scale`);
}

/** Return the card, or null unless the study shares site metrics. */
export function forestCard(summary) {
  if (!summary) return null;

  const isReported = (metric) => summary.by_site.some((site) => site.estimates[metric]);
  const metric = summary.main_metrics.find((candidate) => candidate !== OBSERVED_EXPECTED && isReported(candidate));
  if (!metric) return null;

  const plots = [metricForest(summary, metric), isReported(OBSERVED_EXPECTED) && ratioForest(summary)];
  return card(
    { id: "forest", title: "Forest plot by site", subtitle: "A diamond is the result of a group of sites" },
    h("div", { class: "forests" }, plots),
  );
}
