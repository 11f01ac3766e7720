// The best models of compared studies that predict the same target. The node ranks them, and writes all conclusions.

import { h } from "./elements.js";
import { metricLabel, watchedMetric } from "./metrics.js";
import { table } from "./tables.js";
import { linkTo, note, roundsText, stateBadge } from "./widgets.js";

/** Return the studies in the order of a metric's rankings, and then those without an evaluated model. */
function rankedStudies(group, rankings) {
  const names = rankings.flatMap((ranking) => ranking.studies);
  const ranked = names.map((name) => group.studies.find((study) => study.name === name));
  return [...ranked, ...group.studies.filter((study) => !names.includes(study.name))];
}

function valueCell(compared, key, metric, isMarked) {
  const estimate = compared.estimates[key];
  if (!estimate) return "–";

  let value = estimate.text;
  if (isMarked && metric.rankings.some((ranking) => ranking.best.includes(compared.name))) {
    value = h("b", { class: "best-value" }, value, h("span", { class: "unseen" }, " (best value)"));
  }
  return [value, estimate.interval_text && h("small", { class: "interval" }, ` ${estimate.interval_text}`)];
}

function nameCell(compared, { study, color }) {
  const cell = [h("span", { class: `swatch series ${color}` }), linkTo(study.name)];
  if (study.state !== "finished") cell.push(" ", stateBadge(study));
  if (compared.scope) cell.push(h("small", {}, ` ${compared.scope}`));
  return cell;
}

function modelCell({ version }, study) {
  const progress = h("small", { class: "interval" }, ` ${roundsText(study)}`);
  if (version === null) return [study.is_without_metrics ? "no metrics" : "not evaluated", progress];
  if (study.only_judges) return ["evaluated", progress];
  return [`version ${version}, by ${metricLabel(watchedMetric(study))}`, progress];
}

function resultRow(group, compared, entry, keys) {
  const cells = [nameCell(compared, entry)];
  const values = [compared.name];
  if (group.notes.length > 0) {
    cells.push(compared.validation_set || "–");
    values.push(compared.validation_set || null);
  }
  for (const key of keys) {
    // Only the ranked metric has its conclusion on the page, and a mark without it would pass for a winner.
    cells.push(valueCell(compared, key, group.metrics[key], key === keys[0]));
    values.push(compared.estimates[key]?.value);
  }
  cells.push(compared.rows_text || "–", modelCell(compared, entry.study));
  values.push(compared.rows, compared.version);
  return { key: compared.name, cells, values };
}

function conclusions(group, rankings) {
  const concluded = rankings.filter((ranking) => ranking.verdict);
  return concluded.map(({ validation_set, verdict, caveats }) => {
    const prefix = group.notes.length > 0 && h("b", {}, `Set ${validation_set}: `);
    return [h("p", { class: "verdict" }, prefix, verdict), caveats.map((text) => note(text))];
  });
}

/** Return the table of a group's best models, ranked by the metric `wantedKey` or else by the first, and its notes. */
export function rankingSection(group, entries, wantedKey) {
  const keys = Object.keys(group.metrics).sort((a, b) => Number(b === wantedKey) - Number(a === wantedKey));
  const rankings = group.metrics[keys[0]]?.rankings ?? [];

  const rows = rankedStudies(group, rankings).map((compared) => {
    const entry = entries.find(({ study }) => study.name === compared.name);
    return resultRow(group, compared, entry, keys);
  });
  const headings = ["Study"];
  if (group.notes.length > 0) headings.push("Validation set");
  headings.push(...keys.map((key) => group.metrics[key].label), "Validation rows", "Model");

  const estimates = group.studies.flatMap((study) => Object.values(study.estimates));
  const hasIntervals = estimates.some((estimate) => estimate.interval_text);
  // The label identifies the user's order, which must not outlast the columns.
  const label = `Best models, ${group.title}: ${headings.slice(1, 3).join(", ")}`;
  return [
    h("h3", {}, hasIntervals ? "Best models, with 95 % confidence intervals" : "Best models"),
    table(label, headings, rows, { kind: "numbers ranking", minSortedRows: 2 }),
    group.notes.map((text) => h("p", { class: "verdict" }, text)),
    conclusions(group, rankings),
  ];
}
