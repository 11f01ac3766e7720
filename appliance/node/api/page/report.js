// The entry point of a report: draws the sections of a study's page from the snapshot in the file, without a node.

import { analysisCards } from "./analysis.js";
import { h, patch } from "./elements.js";
import { listed } from "./format.js";
import { digestCard } from "./methods.js";
import { loadReport, store } from "./store.js";
import { trainingSections } from "./study.js";
import { card, factList, note } from "./widgets.js";

const main = document.querySelector("main");
const snapshot = JSON.parse(document.querySelector("#snapshot").textContent);

function heading({ study, details, origin, warning }) {
  const { description } = details.study;
  return h(
    "div",
    { id: "heading" },
    h("h1", {}, study.name),
    description && h("p", { class: "description" }, description),
    note(origin),
    study.is_analysis && note(`Sites: ${listed(snapshot.sites)}.`),
    warning && h("p", { id: "warning" }, warning),
  );
}

/** Return the sections in the order of a paper: the abstract, the methods, and the results. */
function body({ study, details, abstract, methods }) {
  if (study.is_analysis) return [analysisCards(study), digestCard(methods)];

  const sections = trainingSections(study, details);
  const showsPooledMetrics = !snapshot.summary.groups.at(-1).is_withheld;
  return [
    card({ id: "abstract", title: "Summary" }, factList(abstract)),
    sections.summary,
    sections.methods,
    sections.participation,
    sections.performance,
    sections.sites,
    sections.gains,
    sections.evaluation,
    sections.importance,
    sections.effects,
    showsPooledMetrics && sections.curves,
    sections.digests,
  ];
}

function render() {
  patch(main, h("div", { class: "page" }, heading(snapshot), body(snapshot)));
}

loadReport(snapshot);
store.render = render;
document.title = `Report of ${snapshot.study.name}`;
render();
main.setAttribute("aria-busy", false);
