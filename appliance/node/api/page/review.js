// A study's review, for the person who decides on it. The node writes its texts (appliance/sdk/review/).

import { h } from "./elements.js";
import { capitalize } from "./format.js";
import { reviewOf, store } from "./store.js";
import { card, command, disclosure, factList, note, pending, studyFile, textList, withCommands } from "./widgets.js";

const SIGNATURE_FIELDS = ["Decision", "Note", "Name and date", "Signature"];

function topicList(topics) {
  const facts = topics.map(({ heading, texts }) => {
    // Other topics may quote a peer, whose text must not look like a command to run.
    const hasCommands = heading === "not checked" || heading === "code";
    const items = hasCommands ? texts.map(withCommands) : texts;
    return [capitalize(heading), textList({ class: heading === "unusual" && "unusual" }, items)];
  });
  return factList(facts);
}

/** Return the complete review, which is folded on the screen and an appendix in print. */
function detailsCard({ sections, settings }) {
  const part = (key, title, ...content) => h("div", { id: `review-${key}` }, disclosure(title, ...content));
  return card(
    { id: "review-details", title: "Appendix: complete risks and settings" },
    sections.map(({ key, title, topics }) => part(key, title, topicList(topics))),
    part("settings", "Settings", note("An approval applies to exactly these settings."), studyFile(settings)),
  );
}

function commandFact(step) {
  const line = `${step.command} ${step.options}`.trim();
  return [capitalize(step.purpose), command(line)];
}

function decisionCard(review) {
  const digest = [
    h("code", { id: "review-digest" }, review.digest),
    note(
      "The digest is a checksum of all settings below. An approval that names it fails if they have changed. ",
      "It does not cover the weights of an initial model, the site that started the study, or installed packages.",
    ),
  ];
  const facts = factList([["Digest", digest], ...review.commands.map(commandFact)]);
  if (!review.is_open) {
    const title = review.decision ? `Decision of ${review.site}` : "Digest of the study";
    return card({ id: "decision", title }, facts);
  }

  const blankFields = SIGNATURE_FIELDS.map((label) => [label, ""]);
  return card(
    { id: "decision", title: `Decision of ${review.site}` },
    facts,
    note(
      `This page changes nothing. An administrator runs the command on ${review.site}, with sudo if it is installed `,
      "from packages. To record a reason or a reference, which all members can read, add ",
      h("code", {}, '--note "TEXT"'),
      ".",
    ),
    h("div", { id: "signature" }, factList(blankFields)),
  );
}

/** Put the digest at the foot of each printed page. A page's margin inherits only from the root element. */
function setPageFooter(digest) {
  document.documentElement.style.setProperty("--review-digest", JSON.stringify(digest));
}

// Not every browser lets a style sheet unfold the appendix.
window.addEventListener("beforeprint", () => {
  for (const details of document.querySelectorAll("#review details")) details.open = true;
});

/** Say in which state, for whom and when the study was reviewed, because a printout has no header. */
export function reviewOrigin(study) {
  const review = reviewOf(study).value;
  const { node, cluster, at } = store.status;
  const [date] = new Date(1000 * at).toISOString().split("T");
  return [
    review && h("p", { class: "description" }, `The study ${review.state}`),
    review?.decision && h("p", { id: "own-decision", class: "description" }, h("b", {}, review.decision)),
    note("Review for the site ", h("b", {}, node), ` of the cluster ${cluster}, on ${date} (UTC)`),
  ];
}

/** Return the review's cards. They come from one response, so the digest always belongs to the texts. */
export function reviewCards(study) {
  const entry = reviewOf(study);
  const review = entry.value;
  if (!review) return card({ id: "review-pending", title: "Review" }, pending(entry));

  setPageFooter(review.digest);
  return h(
    "div",
    { id: "review" },
    entry.error && pending(entry),
    review.changes.length > 0 && card({ id: "review-changes", title: "Changes" }, topicList(review.changes)),
    card({ id: "review-summary", title: "Summary" }, topicList(review.summary)),
    decisionCard(review),
    detailsCard(review),
  );
}
