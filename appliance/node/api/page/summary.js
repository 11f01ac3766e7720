// The summary of a study's result (appliance/sdk/views/summary.py). The node computes and formats every value.

import { h } from "./elements.js";
import { capitalize, count, listed, percent } from "./format.js";
import { availableMetrics, studyResult, watchedMetric } from "./metrics.js";
import { summaryOf } from "./store.js";
import { table } from "./tables.js";
import { card, factList, figure, figures, note, siteName } from "./widgets.js";

export const OBSERVED_EXPECTED = "observed_expected";
const ROLE_TEXTS = new Map([
  ["internal", "trained or selected the model"],
  ["external", "neither trained nor selected the model"],
]);
const MAX_LISTED_SITES = 6;
const CUSTOM_PREFIX = "own.";

export function groupName({ name }) {
  return name === "all" ? "All sites together" : `${capitalize(name)} sites`;
}

/** Return the class that gives internal and external results their colours. */
export function roleClass({ role }) {
  return `role-${role}`;
}

/** Return the groups without "all", unless that is the only one. */
export function separateGroups({ groups }) {
  return groups.length === 1 ? groups : groups.slice(0, -1);
}

/** Return whether the study's pooled metrics mix external rows with other rows. */
function isMixed(summary) {
  const hasExternalRows = summary?.sites.some((part) => part.role !== "internal" && part.evaluated !== false);
  return Boolean(hasExternalRows) && summary.groups.at(-1)?.role === "mixed";
}

function canHaveExternalSites(study) {
  return study.only_judges || study.validation_only.length > 0;
}

/** Like `isMixed`, but request the summary only of a study that can have external sites. */
export function hasMixedMetrics(study) {
  return canHaveExternalSites(study) && isMixed(summaryOf(study).value);
}

/** Return a group's estimates in the form of pooled metrics, with the margins of their noise. */
function groupMetrics(group) {
  const metrics = { samples: group.rows, own: {} };
  const margins = {};
  for (const [key, estimate] of Object.entries(group.estimates)) {
    if (key.startsWith(CUSTOM_PREFIX)) {
      metrics.own[key.slice(CUSTOM_PREFIX.length)] = estimate.value;
    } else {
      metrics[key] = estimate.value;
    }
    if (estimate.noise_margin) margins[key] = estimate.noise_margin;
  }
  return { metrics, margins };
}

/** Like `studyResult`, but for the sites that `select_compared_group` selects. `scope` then names them. */
export function comparedResult(study) {
  if (!study.best || !canHaveExternalSites(study)) return studyResult(study);
  const summary = summaryOf(study).value;
  if (!summary) return null;
  if (summary.groups.at(-1)?.role !== "mixed") return studyResult(study);

  const roles = study.only_judges ? ["external", "unknown"] : ["internal"];
  const group = summary.groups.find((candidate) => roles.includes(candidate.role)) ?? summary.groups.at(-1);
  let scope = `${group.name} sites`;
  if (group.is_withheld) scope += ", figures withheld";
  if (group.estimates.auroc?.is_site_adjusted) scope += `; AUROC: ${adjustmentText(group, group.estimates.auroc)}`;

  const result = { version: summary.version, scope, ...groupMetrics(group) };
  const names = availableMetrics([result], watchedMetric(study));
  return { ...result, names, metric: names[0] ?? watchedMetric(study) };
}

/** Return whom the study's pooled metrics describe. */
export function pooledSites(summary) {
  if (isMixed(summary)) return "internal and external sites together";
  return summary?.groups.at(-1)?.role === "external" ? "external sites" : "all sites";
}

/** Format an estimate with its interval, or a missing estimate as a dash. */
export function estimateText(estimate) {
  if (!estimate) return "–";
  if (!estimate.interval_text) return estimate.text;
  return `${estimate.text} (${estimate.interval_text})`;
}

/** Return a table cell with an estimate, and its interval below it. */
export function estimateCell(estimate) {
  if (!estimate) return "–";
  if (!estimate.interval_text) return estimate.text;
  return [estimate.text, h("small", { class: "interval" }, ` ${estimate.interval_text}`)];
}

export function eventsText({ events }) {
  return events === null ? "–" : count(events);
}

/** Name a summary's model. In an evaluation, that is a version of the study that had it. */
export function versionText({ version, source_study, source_version }) {
  return source_study ? `version ${source_version} of ${source_study}` : `version ${version}`;
}

export function thresholdText({ threshold }) {
  return threshold ? `, at the threshold ${threshold}` : "";
}

// --- the headline ---

function optimismText({ source_study }) {
  return source_study ? "optimistic unless the rows are new" : "optimistic, because these rows selected the model";
}

function groupFacts(summary, group) {
  const sites = group.sites.length > MAX_LISTED_SITES ? `${group.sites.length} sites` : listed(group.sites);
  const facts = [sites, `${group.rows_text} rows`];
  if (group.events !== null) facts.push(`${count(group.events)} with the event`);
  if (group.is_withheld) facts.push("figures withheld");
  else if (group.role === "internal") facts.push(optimismText(summary));
  return facts.filter(Boolean).join(" · ");
}

/** Say over how many sites of its group a site-adjusted estimate is a mean. */
function adjustmentText({ sites }, { omitted_sites = [] }) {
  if (omitted_sites.length === 0) return `mean of ${sites.length} sites`;
  return `mean of ${sites.length - omitted_sites.length} of ${sites.length} sites`;
}

function groupFigures(summary, group, maxMetrics) {
  const hasValue = (metric) => Object.hasOwn(group.estimates, metric);
  let metrics = summary.main_metrics;
  if (!metrics.some(hasValue)) metrics = Object.keys(summary.metrics).filter(hasValue);

  const items = metrics.slice(0, maxMetrics).map((metric) => {
    const estimate = group.estimates[metric];
    let label = summary.metrics[metric];
    if (!estimate) return figure(label, "–"); // keeps the groups' columns aligned
    if (estimate.is_site_adjusted) label += `, ${adjustmentText(group, estimate)}`;
    return figure(label, estimate.text, estimate.interval_text);
  });
  return h(
    "div",
    { key: group.name, class: `group ${roleClass(group)}` },
    note(h("b", {}, groupName(group)), ` · ${groupFacts(summary, group)}`),
    items.length > 0 && figures(items),
  );
}

/** Show the main metrics of each group. Internal and external sites are mixed only if neither has the first metric. */
export function headline(summary, maxMetrics) {
  const [firstMetric] = summary.main_metrics;
  const separate = separateGroups(summary);
  const hasFirstMetric = separate.some((group) => Object.hasOwn(group.estimates, firstMetric));
  const groups = hasFirstMetric ? separate : summary.groups;
  return groups.map((group) => groupFigures(summary, group, maxMetrics));
}

export function hasIntervals(summary) {
  const estimates = summary.groups.flatMap((group) => Object.values(group.estimates));
  return estimates.some((estimate) => estimate.lower !== null);
}

/** Return the notes that the headline does not need. They belong to the methods. */
export function secondaryNotes(summary) {
  return [...(summary?.detail_notes ?? []), ...(summary?.method_notes ?? [])];
}

/** List the sites that trained, evaluated and are missing. */
export function participationFacts(summary) {
  const entries = Object.entries(summary?.participation ?? {});
  if (entries.length === 0) return null;
  return factList(entries.map(([heading, text]) => [capitalize(heading), text]));
}

// --- all metrics, and all sites ---

function intervalMethod(summary, metric) {
  const methods = summary.groups.map((group) => group.estimates[metric]?.method);
  return [...new Set(methods)].filter(Boolean).join(", ") || "–";
}

function countRows({ groups, event }) {
  const rows = [
    { cells: ["Sites", ...groups.map((group) => count(group.sites.length))] },
    { cells: ["Rows", ...groups.map((group) => group.rows_text)] },
  ];
  if (groups.some((group) => group.events !== null)) {
    rows.push({ cells: [event ? `Events (${event})` : "Events", ...groups.map(eventsText)] });
  }
  return rows;
}

function performanceCell(group, estimate) {
  if (!estimate?.is_site_adjusted) return estimateText(estimate);
  return [estimateText(estimate), h("small", { class: "interval" }, ` ${adjustmentText(group, estimate)}`)];
}

function performanceNotes({ groups }, pooledMetrics) {
  const definitions = groups.filter((group) => ROLE_TEXTS.has(group.role));
  const sentences = definitions.map((group) => `${groupName(group)} ${ROLE_TEXTS.get(group.role)}.`);
  if (pooledMetrics?.usual !== undefined) {
    sentences.push(`The majority class has ${percent(pooledMetrics.usual)} of all evaluated rows.`);
  }
  return sentences.length > 0 && note(sentences.join(" "));
}

export function performanceCard(study, summary) {
  if (!summary?.groups.length) return null;

  const { groups } = summary;
  const headings = ["Measure", ...groups.map(groupName)];
  const counts = countRows(summary);
  const estimates = Object.entries(summary.metrics).map(([metric, label]) => {
    const texts = groups.map((group) => performanceCell(group, group.estimates[metric]));
    return { key: metric, cells: [label, ...texts] };
  });

  let subtitle = capitalize(versionText(summary)) + thresholdText(summary);
  if (hasIntervals(summary)) {
    subtitle += ", with 95 % confidence intervals";
    headings.push("Interval");
    for (const row of counts) row.cells.push("");
    for (const row of estimates) row.cells.push(intervalMethod(summary, row.key));
  }

  return card(
    { id: "performance", title: "Performance", subtitle },
    table("Metrics of each group of sites", headings, [...counts, ...estimates], { visibleRows: Infinity }),
    performanceNotes(summary, study.best?.metrics),
  );
}

function evaluationText({ evaluated, reason }) {
  if (evaluated === null) return "unknown";
  if (evaluated) return "yes";
  return h("b", {}, reason ? `no: ${reason}` : "no");
}

function roundsCell(history) {
  if (!history) return "–";
  const tag = history.present < history.rounds ? "b" : "span";
  return h(tag, {}, history.text);
}

/** Show each site's part in the best model, and in all rounds of the study. */
export function participationCard(study, summary) {
  const parts = new Map(summary?.sites.map((part) => [part.site, part]));
  const histories = new Map(Object.entries(study.participation ?? {}));
  const sites = [...new Set([...parts.keys(), ...histories.keys()])];
  if (sites.length === 0) return null;

  const hasMissedRounds = [...histories.values()].some((history) => history.present < history.rounds);
  const showsHistory = parts.size === 0 || hasMissedRounds;
  const headings = ["Site"];
  if (parts.size > 0) headings.push("Role", "Training of the model", "Evaluated the model");
  if (showsHistory) headings.push("All rounds of the study");

  const rows = sites.map((site) => {
    const cells = [siteName(site)];
    const part = parts.get(site);
    if (part) cells.push(part.role, part.training, evaluationText(part));
    if (!part && parts.size > 0) cells.push("–", "–", "–");
    if (showsHistory) cells.push(roundsCell(histories.get(site)));
    return { key: site, cells };
  });
  return card(
    { id: "participation", title: "Participation" },
    table("Participation of each site", headings, rows, { kind: "words wrapped" }),
  );
}
