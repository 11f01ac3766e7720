// The page of one study.

import { analysisCards, analysisSites } from "./analysis.js";
import { calibrationCard } from "./calibration.js";
import {
  findVersion,
  mainCurve,
  noCurveReason,
  pairedMetric,
  plottedMetrics,
  smallCurve,
  valueTable,
} from "./curves.js";
import { effectCard } from "./effects.js";
import { h } from "./elements.js";
import { failureCard, neverTrainedWarning } from "./failures.js";
import { capitalize, count, number, plural } from "./format.js";
import { gainCard } from "./gains.js";
import {
  cohortCard,
  digestCard,
  modelCard,
  predictorCard,
  privacyCard,
  provenanceCards,
  splitCard,
  statisticsCard,
} from "./methods.js";
import { formatMetricOf, hasNoise, metricLabel, studyResult } from "./metrics.js";
import { classCard, importanceCard, residualCard, rocCard } from "./results.js";
import { reviewCards, reviewOrigin } from "./review.js";
import { compareLink, setQuery, studyLink } from "./routes.js";
import { siteCurveCard } from "./site_curves.js";
import { forestCard, siteCard } from "./sites.js";
import { curvesOf, detailsOf, methodsOf, store, summaryOf } from "./store.js";
import {
  hasIntervals,
  hasMixedMetrics,
  headline,
  participationCard,
  participationFacts,
  performanceCard,
  secondaryNotes,
  thresholdText,
  versionText,
} from "./summary.js";
import { table } from "./tables.js";
import { timingCard } from "./timing.js";
import {
  areSeveralRunning,
  card,
  figure,
  figures,
  note,
  pending,
  problemList,
  progress,
  relativeTime,
  roundsText,
  siteName,
  stateBadge,
  studyFile,
  textList,
} from "./widgets.js";

/** The absences in `StudyView.sites` that stand for a decision (appliance/common/absence_reasons.py). */
const DECISIONS = new Map([
  ["approval", "not approved"],
  ["refused", "refused"],
]);
const MAX_HEADLINE_METRICS = 5;
const PROGRAM_TASKS = new Set(["script", "flower"]);
/** The faults that the node reports instead of this site's absence, and that may name no study. */
const ABSENCE_FAULTS = new Set(["fault-disk", "fault-state", "fault-task", "fault-trainer", "fault-training"]);

// --- the result ---

function formatEpsilon(epsilon) {
  const roundedUp = Math.ceil(100 * epsilon) / 100;
  return number(roundedUp);
}

function guaranteeFigure({ guarantee }, details) {
  if (!guarantee) return null;
  if (guarantee.kind !== "private") return figure("Privacy guarantee", capitalize(guarantee.kind), "for this model");

  const remarks = [`delta ${number(guarantee.delta)}`];
  const units = new Set(Object.values(guarantee.units ?? {}).flat());
  if (units.size === 1) remarks.push(`for each ${[...units][0]}`);
  if (units.size > 1) remarks.push(`with different units (${[...units].join(", ")})`);
  if (details?.study.initial) remarks.push("with earlier studies");
  if (guarantee.reason) remarks.push(guarantee.reason);
  return figure("Model's epsilon", formatEpsilon(guarantee.epsilon), remarks.join(", "));
}

function spentEpsilonFigure(study, details) {
  if (study.epsilon === null) return null;
  if (study.has_program_epsilon && study.guarantee?.kind === "unknown") return null; // the recorded value is capped

  const budget = details?.study.privacy.epsilon;
  const remarks = [];
  if (budget) remarks.push(`of ${number(budget)}, by this study alone`);
  if (study.epsilon_note) remarks.push(study.epsilon_note);
  const label = study.has_program_epsilon ? "Highest epsilon" : "Epsilon spent";
  return figure(label, formatEpsilon(study.epsilon), remarks.join(", "));
}

function modelTitle(study, points, summary) {
  if (summary.source_study) return `Evaluated model: ${versionText(summary)}`;
  if (study.only_judges) return "Evaluated model";

  const { version } = summary;
  const round = findVersion(points, version)?.study_round;
  if (round) return `Best model: version ${version}, round ${count(round)}`;
  return `Best model: version ${version}`;
}

function summaryFigures(study, points, summary, maxMetrics) {
  let remark = "";
  if (hasNoise(study)) remark = ", with DP noise and its 99 % margin";
  if (hasIntervals(summary)) remark = ", with 95 % confidence intervals";
  const title = h("b", {}, modelTitle(study, points, summary));
  return [note(title, thresholdText(summary) + remark), headline(summary, maxMetrics)];
}

/** Show the pooled metrics of a study that has no best model, such as those of its initial model. */
function pooledFigures(study, maxMetrics) {
  const result = studyResult(study);
  if (!result) return null;

  let evaluation = `, on ${plural(result.metrics.samples, "validation row")}`;
  if (study.validation_only.length > 0) evaluation += ", including validation-only sites";
  if (hasNoise(study)) evaluation += ", with DP noise and its 99 % margin";

  const metrics = result.names.slice(0, maxMetrics);
  const items = metrics.map((metric) => figure(metricLabel(metric), formatMetricOf(result, metric)));
  return [note(h("b", {}, "Latest evaluated model"), evaluation), figures(items)];
}

function metricFigures(study, points, maxMetrics) {
  const entry = summaryOf(study);
  if (!entry.value) return studyResult(study) && pending(entry);

  const loadingError = entry.error && pending(entry);
  if (entry.value.groups.length > 0) return [loadingError, summaryFigures(study, points, entry.value, maxMetrics)];
  return pooledFigures(study, maxMetrics);
}

/** Show the metrics of the study's best model, the model's privacy guarantee, and the study's own budget. */
export function resultFigures(study, points, details, maxMetrics) {
  const metrics = study.is_analysis ? null : metricFigures(study, points, maxMetrics);
  const privacy = [guaranteeFigure(study, details), spentEpsilonFigure(study, details)].filter(Boolean);
  if (!metrics && privacy.length === 0) return null;
  return h("div", { id: "result" }, metrics, privacy.length > 0 && figures(privacy));
}

function reportedProgress(study) {
  if (study.only_judges) return null;
  return [h("p", { class: "rounds" }, h("b", {}, roundsText(study))), study.cause && note(`Finished: ${study.cause}.`)];
}

function summaryCard(study, points, details, summary) {
  const { status } = store;
  const allNotes = new Set([...(summary?.notes ?? []), ...study.notes]);
  const secondary = secondaryNotes(summary);
  const notes = [...allNotes].filter((text) => !secondary.includes(text));
  if (status.study === study.name && status.quality?.here) {
    notes.push(`${status.quality.name} at ${status.node}: ${status.quality.here}.`);
  }

  const state = store.report ? reportedProgress(study) : progress(study);
  return h(
    "section",
    { id: "summary", class: "card", "aria-label": "Progress and result" },
    h("div", { class: "progress" }, state, participationFacts(summary)),
    resultFigures(study, points, details, MAX_HEADLINE_METRICS),
    notes.length > 0 && textList({ id: "notes" }, notes),
  );
}

/** Return how the learning curves combine the sites. A program's finished metrics can only be averaged. */
function combination(study, details) {
  const pooled = "On the pooled validation sets of the sites";
  if (!PROGRAM_TASKS.has(details?.study.task?.name)) return pooled;

  const averaged = "averaged over the sites by their validation samples";
  const reportsScores = studyResult(study)?.metrics.usual !== undefined;
  return reportsScores ? `${pooled}; the code's own metrics are ${averaged}` : `The code's metrics, ${averaged}`;
}

/** Return whom the learning curves describe. */
export function curveScope(study, details) {
  const text = combination(study, details);
  if (hasMixedMetrics(study)) return `${text}, internal and external together`;
  if (study.validation_only.length > 0) return `${text}, including validation-only sites`;
  return text;
}

function hasMissedRounds({ participation }) {
  return Object.values(participation ?? {}).some(({ present, rounds }) => present < rounds);
}

function curveCard(study, curves, details) {
  const header = { id: "curves", title: "Learning curves" };
  if (study.only_judges) return null;

  const points = curves.value;
  if (!points) return card(header, pending(curves));

  const metrics = plottedMetrics(study, points);
  if (metrics.length === 0) return card(header, note(noCurveReason(study)));

  const [mainMetric, ...otherMetrics] = metrics;
  const largeCurve = mainCurve(study, points, mainMetric);
  const pairedMetrics = metrics.map((metric) => pairedMetric(study, points, metric));
  const smallMetrics = otherMetrics.filter((metric) => !pairedMetrics.includes(metric));
  const smallCurves = smallMetrics.map((metric) => smallCurve(study, points, metric));
  return card(
    { ...header, subtitle: curveScope(study, details) },
    curves.error && pending(curves),
    largeCurve,
    smallCurves.length > 0 && h("div", { class: "multiples" }, smallCurves),
    !store.report && hasMissedRounds(study) && note("A site that misses a round is missing from its metrics too."),
    store.report?.curves_note && note(store.report.curves_note),
    !store.report && valueTable(study, points, metrics),
  );
}

// --- approvals and settings ---

function decisionOf(study, site) {
  return DECISIONS.get(study.sites[site].absence) ?? "approved";
}

function approvalRow(study, site) {
  const decision = decisionOf(study, site);
  const tag = decision === "approved" ? "span" : "b";
  const decisionCell = [h(tag, {}, decision)];
  if (study.validation_only.includes(site)) decisionCell.push(", validation only");
  return { key: site, cells: [siteName(site), decisionCell] };
}

function approvalCard(study) {
  const sites = Object.keys(study.sites);
  const approved = sites.filter((site) => decisionOf(study, site) === "approved");
  const notApproved = sites.filter((site) => decisionOf(study, site) !== "approved");
  const rows = [...notApproved, ...approved].map((site) => approvalRow(study, site));

  const requirement = study.is_analysis ? "an analysis needs all" : `a round needs ${study.needs}`;
  const subtitle = `${approved.length} of ${plural(sites.length, "site")}; ${requirement}`;
  return card(
    { id: "approvals", title: "Approvals", subtitle },
    table("Decision of each site", ["Site", "Decision"], rows, { kind: "words" }),
    note(h("a", { href: viewLink(study, "review") }, "The review"), " has the sites' notes, and the commands."),
  );
}

function amendmentRow(amendment, site, decision) {
  const notes = new Map(Object.entries(amendment.notes));
  return { key: site, cells: [siteName(site), decision, notes.get(site) ?? "–"] };
}

function amendmentCard(study) {
  const { amendment } = study;
  if (!amendment) return null;

  const rows = [
    ...amendment.undecided.map((site) => amendmentRow(amendment, site, h("b", {}, "not decided"))),
    ...amendment.refused_by.map((site) => amendmentRow(amendment, site, h("b", {}, "refused"))),
    ...amendment.approved_by.map((site) => amendmentRow(amendment, site, "approved")),
  ];
  return card(
    { id: "amendment", title: "Pending amendment", subtitle: capitalize(amendment.text) },
    table("Decision of each site on the amendment", ["Site", "Decision", "Note"], rows, { kind: "words wrapped" }),
    note(
      `Proposed by ${amendment.by}, `,
      relativeTime(amendment.at),
      ". ",
      h("a", { href: viewLink(study, "review") }, "The review"),
      " has the changes, and the commands.",
    ),
  );
}

function settingsCard(detailsEntry) {
  const header = { id: "settings", title: "Settings", subtitle: "The study file; most defaults are omitted" };
  if (!detailsEntry.value) return card(header, pending(detailsEntry));
  return card(header, studyFile(detailsEntry.value.file));
}

// --- the page ---

function unknownStudy(name) {
  return h(
    "section",
    { class: "card empty" },
    h("h1", {}, `There is no study ${name}`),
    note(`It was deleted, or ${store.status.node} has not heard of it yet. This page opens it as soon as it exists.`),
    h("p", {}, h("a", { href: "#/" }, "All studies")),
  );
}

function taskNote(study, details) {
  const kind = study.is_analysis ? "Analysis" : "Task";
  const { task } = details.study;
  const revision = study.revision > 1 && ` · revision ${study.revision}`;
  const origin = `${kind} ${task.name} on ${task.data} · started by ${details.by}, `;
  return note(origin, relativeTime(details.at), revision);
}

function viewLink(study, view) {
  return `${studyLink(study.name)}?view=${view}`;
}

function viewLinks(study, current) {
  const links = ["review", "results"].map((view) => {
    const attributes = { href: viewLink(study, view), "aria-current": view === current && "page" };
    return h("a", attributes, capitalize(view));
  });
  return h("nav", { id: "views", "aria-label": "Views of the study" }, links);
}

/** Return whether to show the review. Unless the address says, it comes first while a decision is due. */
function showsReview(study, query) {
  if (study.proposal) return true;
  if (query.has("view")) return query.get("view") === "review";
  if (study.amendment?.undecided.includes(store.status.node)) return true;
  if (study.state === "finished") return false;
  return study.awaits_approval || study.sites[store.status.node]?.absence === "approval";
}

function reviewHeading(study) {
  const printButton = h("button", { type: "button", class: "button", onclick: () => print() }, "Print");
  return h(
    "div",
    { id: "heading" },
    h("div", { class: "name" }, h("h1", {}, study.name), stateBadge(study), printButton),
    reviewOrigin(study),
    !study.proposal && viewLinks(study, "review"),
  );
}

function studyHeading(study, details) {
  const title = [h("h1", {}, study.name), stateBadge(study)];
  const isComparable = !study.is_analysis && store.status.studies.length > 1;
  if (isComparable) title.push(h("a", { class: "button", href: compareLink([study.name]) }, "Compare"));

  const description = details?.study.description;
  return h(
    "div",
    { id: "heading" },
    h("div", { class: "name" }, title),
    description && h("p", { class: "description" }, description),
    details && taskNote(study, details),
    viewLinks(study, "results"),
  );
}

function concernsStudy(problem, study) {
  if (problem.study === study.name || problem.stops) return true;
  if (problem.kind === "fault-data") return store.status.suspect_data_studies.includes(study.name);
  if (ABSENCE_FAULTS.has(problem.kind) && problem.study === null) {
    return study.state !== "finished" && Object.hasOwn(study.sites, problem.node);
  }
  if (study.state !== "training") return false;
  if (!problem.kind.startsWith("site-")) return false;
  if (areSeveralRunning()) return study.sites[problem.node]?.state === "missing";
  if (study.is_analysis) return Object.hasOwn(study.sites, problem.node);
  return true;
}

/** Put cards side by side. Return null if every card is null. */
function pair(key, ...cards) {
  if (!cards.some(Boolean)) return null;
  return h("div", { key, class: "pair" }, cards);
}

function analysisSections(study, detailsEntry) {
  return [
    h("section", { id: "summary", class: "card", "aria-label": "Progress" }, progress(study), analysisSites(study)),
    failureCard(study),
    analysisCards(study),
    pair("setup", approvalCard(study), settingsCard(detailsEntry)),
    detailsEntry.value && digestCard(methodsOf(study).value),
  ];
}

/** Return the sections that a training's page and its report have in common, by name. */
export function trainingSections(study, details) {
  const curves = curvesOf(study);
  const summary = summaryOf(study).value;
  const methodsEntry = details && methodsOf(study);
  const methods = methodsEntry?.value;
  const result = studyResult(study);

  const roc = rocCard(study, result, summary);
  const residuals = store.report ? null : residualCard(study, result, details);
  return {
    summary: summaryCard(study, curves.value, details, summary),
    curves: curveCard(study, curves, details),
    performance: [performanceCard(study, summary), calibrationCard(summary, details)],
    evaluation: pair("evaluation", roc, residuals, classCard(study, result, details, summary)),
    sites: [forestCard(summary), siteCard(study, summary, details)],
    gains: gainCard(summary),
    participation: participationCard(study, summary),
    methods: [
      methodsEntry?.error && card({ id: "methods", title: "Methods" }, pending(methodsEntry)),
      pair("data", cohortCard(methods), splitCard(methods)),
      predictorCard(methods),
      pair("training", modelCard(methods), privacyCard(methods)),
      provenanceCards(methods),
      statisticsCard(summary),
    ],
    effects: effectCard(study, details),
    importance: importanceCard(study, details),
    digests: digestCard(methods, summary),
  };
}

/** Return a script's sections on sites and methods. Only its code knows its cohort and its split. */
function scriptSections(study, details) {
  const summary = summaryOf(study).value;
  const methodsEntry = methodsOf(study);
  const hasPooledMetricsOnly = details.study.privacy.site_metrics !== "shared";
  return {
    sites: siteCard(study, summary, details),
    methods: [
      methodsEntry.error && card({ id: "methods", title: "Methods" }, pending(methodsEntry)),
      pair("training", modelCard(methodsEntry.value), privacyCard(methodsEntry.value)),
      provenanceCards(methodsEntry.value),
      hasPooledMetricsOnly && statisticsCard(summary), // it says which rows these metrics lack
    ],
  };
}

function trainingPage(study, detailsEntry) {
  const details = detailsEntry.value;
  const sections = trainingSections(study, details);
  if (details?.study.task?.name === "script") Object.assign(sections, scriptSections(study, details));
  const points = curvesOf(study).value;

  const timing = points && timingCard(study, points);
  const stackedCards = h("div", { class: "stack" }, sections.importance, timing, approvalCard(study));
  return [
    sections.summary,
    amendmentCard(study),
    failureCard(study),
    sections.curves,
    siteCurveCard(study, points),
    sections.performance,
    sections.evaluation,
    sections.effects,
    sections.sites,
    sections.gains,
    sections.participation,
    sections.methods,
    pair("setup", stackedCards, settingsCard(detailsEntry)),
    sections.digests,
  ];
}

export function studyPage({ name, query }) {
  const study = store.status.studies.find((candidate) => candidate.name === name);
  if (!study) return unknownStudy(name);
  if (showsReview(study, query)) {
    if (query.get("view") !== "review") setQuery("view", ["review"]); // it stays open when the decision arrives
    return [reviewHeading(study), reviewCards(study)];
  }

  const detailsEntry = detailsOf(study);
  const problems = store.status.problems.filter((problem) => concernsStudy(problem, study));
  const heading = [studyHeading(study, detailsEntry.value), neverTrainedWarning(study)];
  if (!store.disconnected) heading.push(problemList(problems));

  if (study.is_analysis) return [heading, analysisSections(study, detailsEntry)];
  return [heading, trainingPage(study, detailsEntry)];
}
