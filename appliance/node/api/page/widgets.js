// Elements that several pages use.

import { h } from "./elements.js";
import { capitalize, count, duration, plural } from "./format.js";
import { metricLabel } from "./metrics.js";
import { setQuery, studyLink } from "./routes.js";
import { clamp } from "./scales.js";
import { nodeTime, store } from "./store.js";

const FINAL_PUNCTUATION = /[.!?]$/;
/** A word that may be a study's name, without the punctuation after it. */
const WORD = /([\w.-]*\w)/;
/** A command with one argument, without the punctuation after it. */
const STUDY_COMMAND = /(p2pfl-node study \w+ \S*[^\s.,;)])/;
const TOML_COMMENT_LINE = /^# .*\n/gm;
const TOML_TABLE_HEADER = /^(\[.*\])$/m;

const absoluteTime = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "long" });

/** Show how long ago a Unix time was. The tooltip shows the absolute time in the browser's time zone. */
export function relativeTime(at, { before = "", after = " ago" } = {}) {
  const date = new Date(Math.round(at) * 1000);
  const attributes = {};
  if (!Number.isNaN(date.getTime())) {
    attributes.datetime = date.toISOString();
    attributes.title = absoluteTime.format(date);
  }

  const age = duration(nodeTime() - at);
  return h("time", attributes, before + age + after);
}

export function note(...content) {
  return h("p", { class: "note" }, content);
}

export function command(text) {
  return h("code", { class: "command" }, text);
}

export function linkTo(name) {
  return h("a", { href: studyLink(name) }, name);
}

export function textList(attributes, texts) {
  const items = texts.map((text) => h("li", {}, text));
  return h("ul", attributes, items);
}

export function siteName(site) {
  if (site === store.status.node) return [site, h("small", {}, " this site")];
  return site;
}

export function card({ id, title, subtitle }, ...content) {
  const titleId = `${id}-title`;
  const heading = h("div", { class: "title" }, h("h2", { id: titleId }, title), subtitle && note(subtitle));
  return h("section", { id, class: "card", "aria-labelledby": titleId }, heading, content);
}

/** Return a labelled value for a row of `figures`. The detail is optional. */
export function figure(label, value, detail) {
  const definition = h("dd", {}, h("strong", {}, value), detail && note(detail));
  return h("div", { key: label }, h("dt", {}, label), definition);
}

export function figures(...items) {
  return h("dl", { class: "figures" }, items);
}

/** List pairs of a label and its content. */
export function factList(facts) {
  const items = facts.map(([label, content]) => h("div", {}, h("dt", {}, label), h("dd", {}, content)));
  return h("dl", { class: "facts" }, items);
}

/** Return content that the console shows on request, and a report always. */
export function disclosure(title, ...content) {
  return h("details", { open: store.report && "" }, h("summary", {}, title), content);
}

/** Return a horizontal bar. Screen readers skip it, so a text beside it must state the same value. */
export function bar(ratio) {
  const percentage = 100 * clamp(ratio, 0, 1);
  const fill = h("rect", { width: `${percentage}%`, height: "100%" });
  return h("svg", { class: "bar", "aria-hidden": "true" }, fill);
}

/** Return the placeholder for a cache entry that has no value yet. */
export function pending({ error }) {
  if (error) return note(`Loading failed: ${error}. Retrying.`);
  if (store.disconnected) return note("Not loaded: the node does not respond.");
  return note("Loading…");
}

/** Return radio buttons that set the address's `metric`. */
export function metricChoice(metrics, selected) {
  const choose = (metric) => {
    setQuery("metric", [metric]);
    store.render();
  };
  const choices = metrics.map((metric) => {
    const checked = metric === selected;
    const button = h("input", { type: "radio", name: "metric", checked, onchange: () => choose(metric) });
    return h("label", { key: metric }, button, metricLabel(metric));
  });

  const caption = h("legend", { class: "unseen" }, "Metric to plot");
  return h("fieldset", { id: "metrics", class: "choices" }, caption, choices);
}

/** Wrap each match in an element with this tag. The pattern must have one group, which captures the whole match. */
export function wrapMatches(text, pattern, tag) {
  return text.split(pattern).map((part, index) => {
    const isMatch = index % 2 === 1;
    return isMatch ? h(tag, {}, part) : part;
  });
}

/** Mark the commands in a sentence from the node. */
export function withCommands(text) {
  return wrapMatches(text, STUDY_COMMAND, "code");
}

/** Show the text of a study file, without its comments. */
export function studyFile(text) {
  const settings = text.replace(TOML_COMMENT_LINE, "");
  const highlighted = wrapMatches(settings, TOML_TABLE_HEADER, "b");
  return h("pre", { tabindex: 0, role: "group", "aria-label": "Study file" }, highlighted);
}

// --- a study's state ---

function isBlocked(study) {
  const { leader, problems } = store.status;
  if (!leader || study.stall) return true;

  const concernsStudy = (problem) => problem.study === null || problem.study === study.name;
  return problems.some((problem) => problem.stops && concernsStudy(problem));
}

function stateLabel(study) {
  if (study.proposal) return "proposed";
  if (study.state === "training" && study.is_analysis) return "running";
  if (study.state === "training" && study.only_judges) return "evaluating";
  return study.state;
}

export function stateBadge(study) {
  if (study.state === "training" && isBlocked(study)) return h("span", { class: "badge blocked" }, "blocked");
  if (study.has_failed) return h("span", { class: "badge blocked" }, "failed");
  return h("span", { class: `badge ${study.state}` }, stateLabel(study));
}

export function roundsText(study) {
  if (study.is_analysis) {
    const text = `Analysis: ${plural(study.sums, "sum")}`;
    return study.state === "finished" ? text : `${text} so far`;
  }
  if (study.only_judges) return "Evaluation only";

  if (study.state === "training" && study.study_round) {
    const text = `Round ${count(study.study_round)}`;
    return study.max_rounds ? `${text} of ${count(study.max_rounds)}` : text;
  }
  if (study.max_rounds) return `${count(study.trained_rounds)} of ${plural(study.max_rounds, "round")}`;
  return plural(study.trained_rounds, "round");
}

/** Return a text that says how long a study will still train, or null if that is unknown. */
export function timeLeft(study) {
  if (study.is_analysis) return null;

  if (study.left_s !== null) {
    const qualifier = study.patience ? "at most" : "about";
    const seconds = Math.max(1, study.left_s);
    return `${qualifier} ${duration(seconds)} left`;
  }
  if (study.state === "training" && study.max_rounds === null) {
    return study.patience ? "until it stops improving" : "no round limit";
  }
  return null;
}

/** Return the node's description of a study's state, as a sentence with a link to any study that it waits for. */
export function stateSentence(study) {
  let text = study.phrase;
  if (study.privacy) text += `; privacy: ${study.privacy}`;
  if (!FINAL_PUNCTUATION.test(text)) text += ".";
  const sentence = capitalize(text);
  if (study.behind.length === 0) return sentence;

  const parts = sentence.split(WORD);
  return parts.map((part) => (study.behind.includes(part) ? linkTo(part) : part));
}

export function nextStep(study) {
  if (study.proposal) return ["To review it, at this site: ", command(`p2pfl-node study show ${study.name}`)];
  if (study.awaits_approval) {
    return ["To review and approve it, at each site: ", command(`p2pfl-node study show ${study.name}`)];
  }
  if (study.state === "paused") return ["To resume it: ", command(study.command)];
  if (study.lacks) return ["Too few sites can approve it: ", command(study.command)];
  if (study.is_analysis) return ["To end the wait: ", command(study.command)];
  return ["To train it now: ", command(study.command)];
}

/** Return whether several studies are running, so that the cluster's activity is not that of one study. */
export function areSeveralRunning() {
  return store.status.studies.filter(({ state }) => state === "training").length > 1;
}

function activityNote(study) {
  const isInRound = study.state === "training" && !study.stall && !study.is_analysis;
  if (!isInRound) return note(stateSentence(study));

  if (areSeveralRunning()) {
    const wait = study.extended_wait;
    return [note(stateSentence(study)), wait && note(withCommands(`${wait.text} ${wait.advice}`))];
  }
  const activity = store.status.round_progress || store.status.underway;
  return note(capitalize(activity));
}

/** Show a study's rounds, its time left, and what it waits for. */
export function progress(study) {
  const rounds = h("b", {}, roundsText(study));
  const remaining = timeLeft(study);
  return h(
    "div",
    { class: `progress ${study.state}` },
    h("p", { class: "rounds" }, rounds, remaining && h("span", {}, remaining)),
    study.max_rounds > 0 && bar(study.trained_rounds / study.max_rounds),
    activityNote(study),
    study.command && note(nextStep(study)),
  );
}

// --- problems ---

function problemHeading(problem) {
  if (problem.since_s === null) return h("h2", {}, problem.what);

  const age = relativeTime(store.status.at - problem.since_s, { before: "For ", after: "." });
  return h("h2", {}, problem.what, " ", age);
}

function remedy(problem) {
  const advice = h("p", {}, problem.todo);
  if (!problem.command) return advice;

  const place = problem.on ? `On ${problem.on}: ` : "";
  return [advice, h("p", {}, place, command(problem.command))];
}

/** List problems with their remedies. `remedyButton` may return a button that replaces a problem's remedy. */
export function problemList(problems, remedyButton = () => null) {
  if (problems.length === 0) return null;

  const items = problems.map((problem) => {
    const key = `${problem.kind} ${problem.node} ${problem.study}`;
    const kind = problem.stops ? "stops" : null;
    return h("li", { key, class: kind }, problemHeading(problem), remedyButton(problem) ?? remedy(problem));
  });
  return h("ul", { id: "problems", "aria-label": "Problems and remedies" }, items);
}
