// A study's methods: cohort, split, predictors, model, history, privacy and digests. The node writes all texts.

import { h } from "./elements.js";
import { plural } from "./format.js";
import { secondaryNotes, versionText } from "./summary.js";
import { table } from "./tables.js";
import { card, factList, note } from "./widgets.js";

const PREDICTOR_COLUMNS = [
  ["type", "Type"],
  ["unit", "Unit"],
  ["values", "Valid range or categories"],
  ["constraint", "Monotone constraint"],
  ["remarks", "Remarks"],
];

function factCard(id, title, facts) {
  if (!facts?.length) return null;
  return card({ id, title }, factList(facts));
}

export function cohortCard(methods) {
  return factCard("cohort", "Cohort and outcome", methods?.cohort);
}

export function splitCard(methods) {
  return factCard("split", "Split", methods?.split);
}

export function modelCard(methods) {
  return factCard("model", "Model", methods?.model);
}

export function privacyCard(methods) {
  return factCard("privacy", "Privacy", methods?.privacy);
}

/** Return the cards on the earlier studies, the variants and the packages. */
export function provenanceCards(methods) {
  return [
    factCard("chain", "History of the model", methods?.chain),
    factCard("variants", "Variants", methods?.variants),
    factCard("software", "Software", methods?.software),
  ];
}

export function statisticsCard(summary) {
  const paragraphs = secondaryNotes(summary).map((text) => note(text));
  if (paragraphs.length === 0) return null;
  return card({ id: "statistics", title: "Statistical methods" }, paragraphs);
}

export function predictorCard(methods) {
  const predictors = methods?.predictors ?? [];
  if (predictors.length === 0) return null;

  const columns = PREDICTOR_COLUMNS.filter(([field]) => predictors.some((predictor) => predictor[field]));
  const headings = columns.map(([, heading]) => heading);
  const rows = predictors.map((predictor) => {
    const texts = columns.map(([field]) => predictor[field] || "–");
    return { cells: [predictor.name, ...texts] };
  });
  return card(
    { id: "predictors", title: "Predictors", subtitle: plural(predictors.length, "column") },
    table("Definition of each predictor", ["Predictor", ...headings], rows, { kind: "words wrapped" }),
  );
}

export function digestCard(methods, summary) {
  if (!methods) return null;

  const digests = [...methods.digests];
  if (summary?.digest) digests.unshift([`Model, ${versionText(summary)}`, summary.digest]);
  const facts = digests.map(([label, text]) => [label, text.startsWith("sha256:") ? h("code", {}, text) : text]);
  return factCard("digests", "Digests", facts);
}
