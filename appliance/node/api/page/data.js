// The sites' descriptions of their tables, side by side.

import { h, memo } from "./elements.js";
import { datasets } from "./store.js";
import { table } from "./tables.js";
import { card, command, note, pending } from "./widgets.js";

const STATE_TEXTS = {
  known: "Nothing published",
  unreachable: "Unknown, because the site is unreachable",
  invalid: "Unknown, because the answer is invalid",
};
/** Peers choose the number of columns, and a larger table would block the page. */
const MAX_CELLS = 20000;

function rowsText(rows) {
  if (rows === null) return "privacy budget";
  if (rows === 0) return "very few rows";
  return `${rows.toLocaleString("en")}+ rows`;
}

function columnCell(column) {
  if (!column) return h("span", { class: "unlisted" }, "not listed");

  const details = [...(column.units ?? [])];
  if (column.is_group) details.push("group");
  const values = (column.values ?? []).map((value) => (value.includes(",") ? `"${value}"` : value));
  if (column.has_other_values) values.push("…");
  return [column.type, details.length > 0 && ` (${details.join(", ")})`, values.length > 0 && note(values.join(", "))];
}

function datasetCard(name, sites) {
  const headings = ["Column"];
  const columnsBySite = [];
  const names = new Map(); // by their lowercase form, because studies ignore the case of names
  for (const site of sites) {
    if (!Object.hasOwn(site.datasets, name)) continue;
    const { rows, published, columns } = site.datasets[name];
    headings.push([h("b", {}, site.site), note(rowsText(rows)), note(published)]);
    const lastFirst = [...columns].reverse(); // of two equal names, drafts use the first
    columnsBySite.push(new Map(lastFirst.map((column) => [column.name.toLowerCase(), column])));
    for (const column of columns) names.set(column.name.toLowerCase(), column.name);
  }

  const subtitle = `Described by ${columnsBySite.length} of ${sites.length} sites`;
  const heading = { id: `data:${name}:card`, title: name, subtitle };
  if (names.size * columnsBySite.length > MAX_CELLS) {
    return card(heading, note("Too many columns for this page. Run ", command(`p2pfl-node data list ${name}`)));
  }

  const rows = [...names].map(([key, column]) => {
    const cells = columnsBySite.map((columns) => columnCell(columns.get(key)));
    return { cells: [column, ...cells] };
  });
  return card(heading, table(`Columns of ${name}`, headings, rows, { kind: "descriptions", visibleRows: 20 }));
}

function siteNotes(sites) {
  const notes = [];
  for (const [state, text] of Object.entries(STATE_TEXTS)) {
    const silent = sites.filter((site) => site.state === state && Object.keys(site.datasets).length === 0);
    if (silent.length > 0) notes.push(`${text}: ${silent.map((site) => site.site).join(", ")}.`);
  }
  for (const [name, reason] of sites.flatMap((site) => Object.entries(site.withheld))) {
    notes.push(`This site withholds its description of ${name}: ${reason}.`);
  }
  return notes.map((text) => h("p", {}, text));
}

function cards(sites) {
  const names = new Set(sites.flatMap((site) => Object.keys(site.datasets)));
  const hint = note("Each site decides what it describes, with ", command("p2pfl-node data publish NAME"));
  const datasetCards = [...names].sort().map((name) => datasetCard(name, sites));
  return [h("section", { class: "card", "aria-label": "Sites" }, siteNotes(sites), hint), datasetCards];
}

export function dataPage() {
  const request = datasets();
  const heading = h("div", { id: "heading" }, h("h1", {}, "Data"));
  if (!request.value || request.error) return [heading, pending(request)];
  return [heading, memo("datasets", [request.value], () => cards(request.value))];
}
