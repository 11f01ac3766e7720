// The front page: what is being learned, all studies, and the cluster.

import { analysisPreview } from "./analysis.js";
import { demoRemedy, eventCard, healthCard, hostCard, membershipCard, operationCard, siteLanes } from "./cluster.js";
import { mainCurve, noCurveReason, plottedMetrics } from "./curves.js";
import { h } from "./elements.js";
import { capitalize } from "./format.js";
import { formatMetric, metricLabel, studyResult } from "./metrics.js";
import { studyLink } from "./routes.js";
import { curvesOf, detailsOf, store } from "./store.js";
import { resultFigures } from "./study.js";
import { card, linkTo, nextStep, note, pending, problemList, progress, roundsText, stateBadge, stateSentence, timeLeft, withCommands } from "./widgets.js";

const STUDY_ORDER = ["training", "waiting", "paused"];
const MAX_FINISHED = 5;
const MAX_HEADLINE_METRICS = 3;

function leadingStudy({ studies, study }) {
  const inState = (wanted) => studies.find(({ state }) => state === wanted);
  const newest = studies.at(-1);
  return inState("training") ?? inState("waiting") ?? (newest?.is_analysis ? newest : studies.find(({ name }) => name === study)) ?? newest;
}

function learningCard(status) {
  const study = leadingStudy(status);
  if (!study) return h("section", { id: "learning", class: "card empty" }, h("h1", {}, status.is_beginning ? "The first study is starting" : "No study yet"), note(withCommands(status.underway)));
  const [curves, details] = [!study.is_analysis && curvesOf(study), detailsOf(study).value];
  const [metric] = curves.value && !study.only_judges ? plottedMetrics(study, curves.value) : [];
  return h(
    "section",
    { id: "learning", class: "card", "aria-label": "Current study" },
    h("div", { class: "name" }, h("h1", {}, linkTo(study.name)), stateBadge(study), h("a", { class: "button", href: studyLink(study.name) }, "Open study")),
    details?.study.description && h("p", { class: "description" }, details.study.description),
    h("div", { class: "state" }, progress(study), resultFigures(study, curves.value, details, MAX_HEADLINE_METRICS)),
    study.is_analysis ? analysisPreview(study) : (!curves.value || curves.error) && pending(curves),
    curves.value && (metric ? mainCurve(study, curves.value, metric) : h("p", { class: "placeholder" }, noCurveReason(study))),
    study.notes.length > 0 && h("ul", { id: "notes" }, study.notes.map((text) => h("li", {}, text))),
  );
}

function studyRow(study) {
  const result = studyResult(study);
  return h(
    "li",
    { key: study.name },
    h("p", { class: "name" }, linkTo(study.name), " ", stateBadge(study)),
    h(
      "div",
      {},
      h("p", {}, [roundsText(study), timeLeft(study)].filter(Boolean).join(", ")),
      study.state !== "training" && note(stateSentence(study)),
      study.approvals && note(`${capitalize(study.approvals)}.`),
      study.command && note(nextStep(study)),
    ),
    h("div", { class: "best" }, study.has_result && !study.has_failed && h("a", { href: studyLink(study.name), "aria-label": `Result of ${study.name}` }, "Result"), result && [h("p", {}, `${metricLabel(result.metric)} `, h("b", {}, formatMetric(result.metric, result.value, 0, result.margins))), result.version !== null && note(`best: version ${result.version}`)]),
  );
}

function studyList({ studies }) {
  const finished = studies.filter(({ state }) => state === "finished").reverse();
  const open = STUDY_ORDER.flatMap((wanted) => studies.filter(({ state }) => state === wanted));
  const earlier = finished.slice(MAX_FINISHED);
  return card(
    "studies",
    "Studies",
    studies.filter(({ is_analysis }) => !is_analysis).length > 1 && h("a", { href: "#/compare" }, "Compare studies"),
    h("ul", {}, [...open, ...finished.slice(0, MAX_FINISHED)].map(studyRow)),
    earlier.length > 0 && h("details", {}, h("summary", {}, `${earlier.length} more finished`), h("ul", {}, earlier.map(studyRow))),
  );
}

export function overviewPage() {
  const { status } = store;
  const problems = !store.disconnected && problemList(status.problems, demoRemedy);
  const isBlocked = status.problems.some((problem) => problem.stops);
  const hasRequests = status.member_requests.length > 0;
  const current = status.studies.find(({ name }) => name === status.study);
  return [
    isBlocked && problems,
    h("div", { id: "top" }, learningCard(status), healthCard(status)),
    !isBlocked && problems,
    hasRequests && membershipCard(status),
    status.studies.length > 0 && studyList(status),
    operationCard(status),
    siteLanes(status, (current && curvesOf(current).value) ?? []),
    !hasRequests && membershipCard(status),
    h("div", { class: "pair" }, eventCard(), hostCard(status)),
  ];
}
