// The page of one study.

import { analysisCards, analysisSites } from "./analysis.js";
import { findVersion, mainCurve, noCurveReason, plottedMetrics, smallCurve, valueTable } from "./curves.js";
import { h } from "./elements.js";
import { capitalize, count, number, percent, plural } from "./format.js";
import { formatMetric, metricLabel, metricValue, studyResult } from "./metrics.js";
import { classCard, importanceCard, residualCard, rocCard, siteCard } from "./results.js";
import { compareLink } from "./routes.js";
import { curvesOf, detailsOf, store } from "./store.js";
import { timingCard } from "./timing.js";
import { table } from "./tables.js";
import { card, command, figures, note, pending, problemList, progress, relativeTime, stateBadge } from "./widgets.js";

/** The absences in `StudyView.sites` that stand for a decision (appliance/common/absence_reasons.py). */
const DECISIONS = new Map([
  ["approval", "not approved"],
  ["refused", "refused"],
]);
const SHORT_DIGEST_LENGTH = 40; // as SHORT_DIGEST_DIGITS in common/ids.py
const MAX_HEADLINE_METRICS = 5;

const formatEpsilon = (epsilon) => number(Math.ceil(100 * epsilon) / 100);
const withNote = (text, qualification) => [text, qualification].filter(Boolean).join(", ");

function guaranteeFigure({ kind, epsilon, delta, reason }, initial) {
  if (kind !== "private") return ["Privacy guarantee", capitalize(kind), "for this model"];
  return ["Model's epsilon", formatEpsilon(epsilon), withNote(`delta ${number(delta)}${initial ? ", with earlier studies" : ""}`, reason)];
}

/** The metrics of the study's best model, its privacy guarantee, and the study's own budget. */
export function resultFigures(study, points, details, limit) {
  const result = studyResult(study);
  const budget = details?.study.privacy.epsilon;
  const epsilon = study.epsilon !== null && ["Epsilon spent", formatEpsilon(study.epsilon), withNote(budget && `of ${number(budget)}, by this study alone`, study.epsilon_note)];
  const guarantee = study.guarantee && guaranteeFigure(study.guarantee, details?.study.initial);
  if (!result) return (guarantee || epsilon) && h("div", { id: "result" }, figures([guarantee, epsilon]));
  const round = findVersion(points, result.version)?.study_round;
  const model = study.only_judges ? "Evaluated model" : result.version === null ? "Latest evaluated model" : `Best model: version ${result.version}${round ? `, round ${count(round)}` : ""}`;
  const baseline = (metric) => metric === "accuracy" && result.metrics.usual !== undefined && `majority class: ${percent(result.metrics.usual)}`;
  return h(
    "div",
    { id: "result" },
    note(h("b", {}, model), `, on ${plural(result.metrics.samples, "validation row")}${study.epsilon === null ? "" : ", with DP noise and its 99 % margin"}`),
    figures([
      ...result.names.slice(0, limit).map((metric) => [metricLabel(metric), formatMetric(metric, metricValue(result.metrics, metric), 0, result.margins), baseline(metric)]),
      guarantee,
      epsilon,
    ]),
  );
}

function curveCard(study, curves) {
  const points = curves.value;
  if (study.only_judges) return card("curves", "Learning curves", null, note(noCurveReason(study)));
  if (!points) return card("curves", "Learning curves", null, pending(curves));
  const metrics = plottedMetrics(study, points);
  if (!metrics.length) return card("curves", "Learning curves", null, note(noCurveReason(study)));
  return card(
    "curves",
    "Learning curves",
    "On the pooled validation sets of the sites",
    curves.error && pending(curves),
    mainCurve(study, points, metrics[0]),
    metrics.length > 1 && h("div", { class: "multiples" }, metrics.slice(1).map((metric) => smallCurve(study, points, metric))),
    valueTable(study, points, metrics),
  );
}

function approvalCard(study, details) {
  const sites = Object.entries(study.sites).map(([site, { absence }]) => ({ site, decision: DECISIONS.get(absence) ?? "approved" }));
  const open = sites.filter(({ decision }) => decision !== "approved");
  const rows = [...open, ...sites.filter(({ decision }) => decision === "approved")].map(({ site, decision }) => ({
    key: site,
    cells: [[site, site === store.status.node && h("small", {}, " this site")], [h(decision === "approved" ? "span" : "b", {}, decision), study.validation_only.includes(site) && ", validation only"]],
  }));
  const digest = details?.digest.replace("sha256:", "").slice(0, SHORT_DIGEST_LENGTH);
  return card(
    "approvals",
    "Approvals",
    `${sites.length - open.length} of ${plural(sites.length, "site")}; ${study.is_analysis ? "an analysis needs all" : `a round needs ${study.needs}`}`,
    table("Decision of each site", ["Site", "Decision"], rows, "words"),
    open.length > 0 && study.state !== "finished" && digest &&
      h(
        "div",
        { class: "steps" },
        note("To approve, a site's operator first reviews the study on that site's node:"),
        command(`p2pfl-node study show ${study.name}`),
        note("The digest binds the approval to the settings on this page:"),
        command(`p2pfl-node study approve ${study.name} --digest ${digest}`),
      ),
  );
}

function participationCard(study) {
  const sites = Object.entries(study.participation ?? {}).sort(([, a], [, b]) => a.present / a.rounds - b.present / b.rounds);
  const rows = sites.map(([site, { text, present, rounds }]) => ({ key: site, cells: [site, h(present < rounds ? "b" : "span", {}, text)] }));
  return rows.length > 0 && card("participation", "Participation", "In the training rounds, according to the lineage", table("Participation of each site", ["Site", "Rounds"], rows, "words"));
}

const settingsCard = (details) =>
  card(
    "settings",
    "Settings",
    "The study file; most defaults are omitted",
    details.value ? h("pre", { tabindex: 0, role: "group", "aria-label": "Study file" }, details.value.file.replace(/^# .*\n/gm, "").split(/^(\[.*\])$/m).map((part, index) => (index % 2 ? h("b", {}, part) : part))) : pending(details),
  );

const unknownStudy = (name) =>
  h(
    "section",
    { class: "card empty" },
    h("h1", {}, `There is no study ${name}`),
    note(`It was deleted, or ${store.status.node} has not heard of it yet. This page opens it as soon as it exists.`),
    h("p", {}, h("a", { href: "#/" }, "All studies")),
  );

const pair = (key, ...cards) => cards.some(Boolean) && h("div", { key, class: "pair" }, cards);

export function studyPage({ name }) {
  const { status } = store;
  const study = status.studies.find((each) => each.name === name);
  if (!study) return unknownStudy(name);
  const loaded = detailsOf(study);
  const details = loaded.value;
  const concernsSite = ({ kind, node }) => study.state === "training" && kind.startsWith("site-") && (!study.is_analysis || Object.hasOwn(study.sites, node));
  const problems = status.problems.filter((problem) => problem.study === name || problem.stops || concernsSite(problem));
  const heading = [
    h(
      "div",
      { id: "heading" },
      h("div", { class: "name" }, h("h1", {}, name), stateBadge(study), !study.is_analysis && status.studies.length > 1 && h("a", { class: "button", href: compareLink([name]) }, "Compare")),
      details?.study.description && h("p", { class: "description" }, details.study.description),
      details && note(`${study.is_analysis ? "Analysis" : "Task"} ${details.study.task.name} on ${details.study.task.data} · started by ${details.by}, `, relativeTime(details.at)),
    ),
    !store.disconnected && problemList(problems),
  ];
  if (study.is_analysis) {
    const summary = h("section", { id: "summary", class: "card", "aria-label": "Progress" }, progress(study), analysisSites(study));
    return [heading, summary, analysisCards(study), pair("setup", approvalCard(study, details), settingsCard(loaded))];
  }
  const [curves, result] = [curvesOf(study), studyResult(study)];
  const here = status.study === name && status.quality?.here;
  return [
    heading,
    h(
      "section",
      { id: "summary", class: "card", "aria-label": "Progress and result" },
      progress(study),
      resultFigures(study, curves.value, details, study.only_judges ? Infinity : MAX_HEADLINE_METRICS),
      (here || study.notes.length > 0) && h("ul", { id: "notes" }, here && h("li", {}, `${status.quality.name} at ${status.node}: ${here}.`), study.notes.map((text) => h("li", {}, text))),
    ),
    curveCard(study, curves),
    pair("evaluation", rocCard(study, result), residualCard(study, result, details), classCard(study, result, details)),
    participationCard(study),
    siteCard(study, details),
    pair("setup", h("div", { class: "stack" }, importanceCard(study, details), curves.value && timingCard(study, curves.value), approvalCard(study, details)), settingsCard(loaded)),
  ];
}
