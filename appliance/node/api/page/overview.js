// The front page: what is being learned, all studies, and the cluster.

import { analysisPreview } from "./analysis.js";
import { demoRemedy, eventCard, healthCard, hostCard, membershipCard, operationCard, siteLanes } from "./cluster.js";
import { mainCurve, noCurveReason, plottedMetrics } from "./curves.js";
import { h } from "./elements.js";
import { capitalize } from "./format.js";
import { formatMetricOf, metricLabel } from "./metrics.js";
import { studyLink } from "./routes.js";
import { curvesOf, detailsOf, store } from "./store.js";
import { curveScope, resultFigures } from "./study.js";
import { comparedResult } from "./summary.js";
import {
  areSeveralRunning,
  card,
  linkTo,
  nextStep,
  note,
  pending,
  problemList,
  progress,
  roundsText,
  stateBadge,
  stateSentence,
  textList,
  timeLeft,
  withCommands,
} from "./widgets.js";

const STUDY_ORDER = ["training", "waiting", "paused"];
const MAX_FINISHED = 5;
const MAX_HEADLINE_METRICS = 3;

function currentStudy(status) {
  return status.studies.find((study) => study.name === status.study);
}

/** Return the study for the top of the page, or undefined if there are no studies. */
function featuredStudy(status) {
  const training = status.studies.find((study) => study.state === "training");
  if (training) return training;

  const waiting = status.studies.find((study) => study.state === "waiting");
  if (waiting) return waiting;

  const newest = status.studies.at(-1);
  if (newest?.is_analysis) return newest;
  return currentStudy(status) ?? newest;
}

function noStudyCard(status) {
  const title = status.is_beginning ? "The first study is starting" : "No study yet";
  const advice = note(withCommands(status.underway));
  return h("section", { id: "learning", class: "card empty" }, h("h1", {}, title), advice);
}

function curvePreview(study, curves, details) {
  if (study.proposal) return null;

  const points = curves.value;
  if (!points) return pending(curves);

  const loadingError = curves.error ? pending(curves) : null;
  const [metric] = plottedMetrics(study, points);
  const scope = study.validation_only.length > 0 && note(`${curveScope(study, details)}.`);
  if (metric) return [loadingError, mainCurve(study, points, metric), scope];
  return [loadingError, h("p", { class: "placeholder" }, noCurveReason(study))];
}

function learningCard(status) {
  const study = featuredStudy(status);
  if (!study) return noStudyCard(status);

  const curves = study.is_analysis ? null : curvesOf(study);
  const details = detailsOf(study).value;

  const title = h("h1", {}, linkTo(study.name));
  const openButton = h("a", { class: "button", href: studyLink(study.name) }, "Open study");
  const description = details?.study.description;
  const result = resultFigures(study, curves?.value, details, MAX_HEADLINE_METRICS);
  const preview = study.is_analysis ? analysisPreview(study) : curvePreview(study, curves, details);
  return h(
    "section",
    { id: "learning", class: "card", "aria-label": "Current study" },
    h("div", { class: "name" }, title, stateBadge(study), openButton),
    description && h("p", { class: "description" }, description),
    h("div", { class: "state" }, progress(study), result),
    preview,
    study.notes.length > 0 && textList({ id: "notes" }, study.notes),
  );
}

function stateColumn(study) {
  let rounds = roundsText(study);
  const remaining = timeLeft(study);
  if (remaining) rounds += `, ${remaining}`;

  return h(
    "div",
    {},
    h("p", {}, rounds),
    (study.state !== "training" || areSeveralRunning()) && note(stateSentence(study)),
    study.approvals && note(`${capitalize(study.approvals)}.`),
    study.command && note(nextStep(study)),
  );
}

function resultColumn(study) {
  const content = [];
  if (study.has_result && !study.has_failed) {
    content.push(h("a", { href: studyLink(study.name), "aria-label": `Result of ${study.name}` }, "Result"));
  }

  const result = comparedResult(study);
  if (result) {
    const value = h("b", {}, formatMetricOf(result, result.metric));
    content.push(h("p", {}, `${metricLabel(result.metric)} `, value));
    if (result.version !== null) content.push(note(`best: version ${result.version}`));
    if (result.scope) content.push(h("small", {}, result.scope));
  }
  return h("div", { class: "best" }, content);
}

function studyRow(study) {
  const name = h("p", { class: "name" }, linkTo(study.name), " ", stateBadge(study));
  return h("li", { key: study.name }, name, stateColumn(study), resultColumn(study));
}

function earlierStudyList(studies) {
  const summary = h("summary", {}, `${studies.length} more finished`);
  const rows = studies.map(studyRow);
  return h("details", {}, summary, h("ul", {}, rows));
}

function studyList({ studies }) {
  const studiesInState = (state) => studies.filter((study) => study.state === state);
  const unfinished = STUDY_ORDER.flatMap(studiesInState);
  const finished = studiesInState("finished").reverse();
  const visible = [...unfinished, ...finished.slice(0, MAX_FINISHED)];
  const earlier = finished.slice(MAX_FINISHED);

  const comparable = studies.filter((study) => !study.is_analysis);
  const subtitle = comparable.length > 1 ? h("a", { href: "#/compare" }, "Compare studies") : null;
  return card(
    { id: "studies", title: "Studies", subtitle },
    h("ul", {}, visible.map(studyRow)),
    earlier.length > 0 && earlierStudyList(earlier),
  );
}

function currentStudyPoints(status) {
  const study = currentStudy(status);
  if (!study) return [];
  return curvesOf(study).value ?? [];
}

export function overviewPage() {
  const { status } = store;
  const problems = store.disconnected ? null : problemList(status.problems, demoRemedy);

  // Problems that stop training, and pending membership requests, move up the page.
  const isBlocked = status.problems.some((problem) => problem.stops);
  const hasRequests = status.member_requests.length > 0;
  return [
    isBlocked && problems,
    h("div", { id: "top" }, learningCard(status), healthCard(status)),
    !isBlocked && problems,
    hasRequests && membershipCard(status),
    status.studies.length > 0 && studyList(status),
    operationCard(status),
    siteLanes(status, currentStudyPoints(status)),
    !hasRequests && membershipCard(status),
    h("div", { class: "pair" }, eventCard(), hostCard(status)),
  ];
}
