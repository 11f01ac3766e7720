// Elements that several pages use.

import { h } from "./elements.js";
import { capitalize, count, duration, plural } from "./format.js";
import { metricLabel } from "./metrics.js";
import { setQuery, studyLink } from "./routes.js";
import { nodeTime, store } from "./store.js";

const absoluteTime = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "long" });

/** A relative time. Its tooltip shows the absolute time in the browser's time zone. */
export function relativeTime(at, before = "", after = " ago") {
  const date = new Date(Math.round(at) * 1000);
  const attributes = Number.isNaN(date.getTime()) ? {} : { datetime: date.toISOString(), title: absoluteTime.format(date) };
  return h("time", attributes, before + duration(nodeTime() - at) + after);
}

export const note = (...content) => h("p", { class: "note" }, content);
export const command = (text) => h("code", { class: "command" }, text);
export const linkTo = (name) => h("a", { href: studyLink(name) }, name);

export const card = (id, title, subtitle, ...content) =>
  h("section", { id, class: "card", "aria-labelledby": `${id}-title` }, h("div", { class: "title" }, h("h2", { id: `${id}-title` }, title), subtitle && note(subtitle)), content);

/** A row of labelled values: `[label, value, detail]`. */
export const figures = (items, attributes = {}) =>
  h("dl", { class: "figures", ...attributes }, items.filter(Boolean).map(([label, value, detail]) => h("div", { key: label }, h("dt", {}, label), h("dd", {}, h("strong", {}, value), detail && note(detail)))));

/** A horizontal bar beside a text that states the same value. */
export const bar = (ratio) => h("svg", { class: "bar", "aria-hidden": "true" }, h("rect", { width: `${100 * Math.min(Math.max(ratio, 0), 1)}%`, height: "100%" }));

/** The placeholder for data that `curvesOf`, `detailsOf` or `tablesOf` has not received. */
export const pending = ({ error }) => note(error ? `Loading failed: ${error}. Retrying.` : store.disconnected ? "Not loaded: the node does not respond." : "Loading…");

/** Radio buttons that set the address's `metric`. */
export function metricChoice(metrics, selected) {
  const choose = (metric) => (setQuery("metric", [metric]), store.render());
  return h(
    "fieldset",
    { id: "metrics", class: "choices" },
    h("legend", { class: "unseen" }, "Metric to plot"),
    metrics.map((metric) => h("label", { key: metric }, h("input", { type: "radio", name: "metric", checked: metric === selected, onchange: () => choose(metric) }), metricLabel(metric))),
  );
}

// --- a study's state ---

export function stateBadge(study) {
  const { leader, problems } = store.status;
  const isBlocked = !leader || study.stall || problems.some((problem) => problem.stops && [null, study.name].includes(problem.study));
  if (study.state === "training" && isBlocked) return h("span", { class: "badge blocked" }, "blocked");
  if (study.has_failed) return h("span", { class: "badge blocked" }, "failed");
  const text = study.state === "training" && study.is_analysis ? "running" : study.state === "training" && study.only_judges ? "evaluating" : study.state === "waiting" && study.behind.length && !study.lacks ? "queued" : study.state;
  return h("span", { class: `badge ${study.state}` }, text);
}

export function roundsText({ state, only_judges, study_round, trained_rounds, max_rounds, is_analysis, sums }) {
  if (is_analysis) return `Analysis: ${plural(sums, "sum")}${state === "finished" ? "" : " so far"}`;
  if (only_judges) return "Evaluation only";
  if (state === "training" && study_round) return `Round ${count(study_round)}${max_rounds ? ` of ${count(max_rounds)}` : ""}`;
  return max_rounds ? `${count(trained_rounds)} of ${plural(max_rounds, "round")}` : plural(trained_rounds, "round");
}

export function timeLeft({ left_s, max_rounds, patience, state, is_analysis }) {
  if (is_analysis) return false;
  if (left_s !== null) return `${patience ? "at most" : "about"} ${duration(Math.max(1, left_s))} left`;
  return max_rounds === null && state === "training" && (patience ? "until it stops improving" : "no round limit");
}

/** The node's description of a study's state, as a sentence with links to the studies ahead of it. */
export function stateSentence({ phrase, privacy, behind, lacks }) {
  const text = privacy ? `${phrase}; privacy: ${privacy}` : phrase;
  const sentence = `${capitalize(text)}${/[.!?]$/.test(text) ? "" : "."}`;
  if (lacks || !behind.length) return sentence;
  return sentence.split(/([\w.-]*\w)/).map((word) => (behind.includes(word) ? linkTo(word) : word));
}

/** Mark the commands in a sentence from the node. */
export const withCommands = (text) => text.split(/(p2pfl-node study \w+ \S*[^\s.,;)])/).map((part, index) => (index % 2 ? h("code", {}, part) : part));

export function nextStep({ name, state, lacks, is_analysis, awaits_approval, command: text }) {
  if (awaits_approval) return ["To review and approve it, at each site: ", command(`p2pfl-node study show ${name}`)];
  return [state === "paused" ? "To resume it: " : lacks ? "Too few sites can approve it: " : is_analysis ? "To end the wait: " : "To train it now: ", command(text)];
}

/** A study's rounds, its time left, and what it waits for. */
export function progress(study) {
  const { status } = store;
  const isTraining = study.state === "training";
  const left = timeLeft(study);
  return h(
    "div",
    { class: `progress ${study.state}` },
    h("p", { class: "rounds" }, h("b", {}, roundsText(study)), left && h("span", {}, left)),
    study.max_rounds > 0 && bar(study.trained_rounds / study.max_rounds),
    note(isTraining && !study.stall && !study.is_analysis ? capitalize(status.round_progress || status.underway) : stateSentence(study)),
    study.behind.length > 0 && study.lacks > 0 && note("Once approved, it is queued behind ", study.behind.map((name, index) => [index > 0 && ", ", linkTo(name)]), "."),
    study.command && note(nextStep(study)),
  );
}

/** Problems with their remedies. `action` may return a button that replaces a remedy. */
export const problemList = (problems, action = () => null) =>
  problems.length > 0 &&
  h(
    "ul",
    { id: "problems", "aria-label": "Problems and remedies" },
    problems.map((problem) =>
      h(
        "li",
        { key: `${problem.kind} ${problem.node} ${problem.study}`, class: problem.stops && "stops" },
        h("h2", {}, problem.what, problem.since_s !== null && [" ", relativeTime(store.status.at - problem.since_s, "For ", ".")]),
        action(problem) ?? [h("p", {}, problem.todo), problem.command && h("p", {}, problem.on && `On ${problem.on}: `, command(problem.command))],
      ),
    ),
  );
