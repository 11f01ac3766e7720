// Tables that scroll if they do not fit, and can be sorted by a column.

import { h } from "./elements.js";
import { store } from "./store.js";

/** With more rows, a table scrolls (`.scroll` in console.css). */
const VISIBLE_ROWS = 11;
/** For each table's label: the sorted `column`, and the `direction`, which is "ascending" or "descending". */
const orders = new Map();

function compare(a, b) {
  if (typeof a === "string") return a.localeCompare(b, "en", { numeric: true });
  return a - b;
}

/** Return the rows in the given order, if there is an order. Rows without a value come last in both directions. */
function sorted(rows, order) {
  if (!order) return rows;

  const valueOf = (row) => row.values[order.column] ?? null;
  const withValue = rows.filter((row) => valueOf(row) !== null);
  const withoutValue = rows.filter((row) => valueOf(row) === null);
  const sign = order.direction === "ascending" ? 1 : -1;
  withValue.sort((a, b) => sign * compare(valueOf(a), valueOf(b)));
  return [...withValue, ...withoutValue];
}

function sortingHeading(label, text, column) {
  const order = orders.get(label);
  const direction = order?.column === column ? order.direction : null;
  const nextDirection = direction === "ascending" ? "descending" : "ascending";
  const onclick = () => {
    orders.set(label, { column, direction: nextDirection });
    store.render();
  };

  const button = h("button", { type: "button", onclick }, text);
  return h("th", { scope: "col", "aria-sort": direction }, button);
}

function tableRow(row) {
  const [heading, ...contents] = row.cells;
  const cells = contents.map((content) => h("td", {}, content));
  return h("tr", { key: row.key, class: row.class }, h("th", { scope: "row" }, heading), cells);
}

function scrollHint(rows, isSortable) {
  let text = `${rows.length} rows; scroll for more.`;
  if (isSortable) text += " Select a heading to sort.";
  return h("p", { class: "note scroll-hint" }, text);
}

/**
 * Return a table. A row has `cells`, of which the first is its heading, and may have a `key` and a `class`.
 * If the rows have `values`, one for each cell, the user can sort by these values.
 */
export function table(label, headings, rows, options = {}) {
  const { kind = "numbers", visibleRows = VISIBLE_ROWS, minSortedRows = 3 } = options;
  const isSortable = rows.length >= minSortedRows && rows.every((row) => row.values);
  const headingCells = headings.map((text, column) => {
    if (isSortable) return sortingHeading(label, text, column);
    return h("th", { scope: "col" }, text);
  });
  const head = h("thead", {}, h("tr", {}, headingCells));

  const order = isSortable ? orders.get(label) : null;
  const body = h("tbody", {}, sorted(rows, order).map(tableRow));

  const isLong = rows.length > visibleRows;
  const lengthClass = isLong ? "long" : "";
  const attributes = { class: `scroll ${kind} ${lengthClass}`, tabindex: 0, role: "group", "aria-label": label };
  const scrollArea = h("div", attributes, h("table", {}, head, body));
  return [scrollArea, isLong && scrollHint(rows, isSortable)];
}

export function clearOrders() {
  orders.clear();
}
