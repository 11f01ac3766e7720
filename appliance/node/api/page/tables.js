// Tables that scroll if they do not fit, and can be sorted by a column.

import { h } from "./elements.js";
import { store } from "./store.js";

/** With more rows, a table scrolls (`.scroll` in console.css). */
const VISIBLE_ROWS = 11;
/** For each table's label: the sorted `column`, and the `sign` of its order. */
const orders = new Map();

function sorted(rows, order) {
  if (!order) return rows;
  const value = (row) => row.values[order.column] ?? null;
  const compare = (a, b) => (typeof a === "string" ? a.localeCompare(b, "en", { numeric: true }) : a - b);
  return [...rows.filter((row) => value(row) !== null).sort((a, b) => order.sign * compare(value(a), value(b))), ...rows.filter((row) => value(row) === null)];
}

function sortingHeading(label, text, column) {
  const order = orders.get(label);
  const sign = order?.column === column ? order.sign : 0;
  const onclick = () => {
    orders.set(label, { column, sign: -sign || 1 });
    store.render();
  };
  return h("th", { scope: "col", "aria-sort": sign !== 0 && (sign > 0 ? "ascending" : "descending") }, h("button", { type: "button", onclick }, text));
}

/** A row has `cells`, of which the first is its heading, and attributes. Rows with `values` can be sorted by them. */
export function table(label, headings, rows, kind = "numbers", visibleRows = VISIBLE_ROWS) {
  const isSortable = rows.length > 2 && rows.every((row) => row.values);
  const row = ({ cells: [first, ...others], values, ...attributes }) => h("tr", attributes, h("th", { scope: "row" }, first), others.map((cell) => h("td", {}, cell)));
  return [
    h(
      "div",
      { class: `scroll ${kind} ${rows.length > visibleRows ? "long" : ""}`, tabindex: 0, role: "group", "aria-label": label },
      h(
        "table",
        {},
        h("thead", {}, h("tr", {}, headings.map((text, column) => (isSortable ? sortingHeading(label, text, column) : h("th", { scope: "col" }, text))))),
        h("tbody", {}, sorted(rows, isSortable && orders.get(label)).map(row)),
      ),
    ),
    rows.length > visibleRows && h("p", { class: "note" }, `${rows.length} rows; scroll for more.${isSortable ? " Select a heading to sort." : ""}`),
  ];
}

export const clearOrders = () => orders.clear();
