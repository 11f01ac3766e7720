"use strict";
// DOM helpers: element builders, rendering on change, and relative times that update themselves.

const renderedKeys = new Map();

const $ = (id) => document.getElementById(id);

function populate(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}
const h = (tag, attributes = {}, ...children) => populate(document.createElement(tag), attributes, children);
const s = (tag, attributes = {}, ...children) =>
  populate(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

/** Re-render an element only if its dependencies have changed, so that text selection and focus are preserved. */
function draw(id, dependencies, children) {
  const key = JSON.stringify(dependencies);
  if (renderedKeys.get(id) === key) return;
  renderedKeys.set(id, key);
  const focused = document.activeElement?.dataset?.key;
  $(id).replaceChildren(...children());
  if (focused) $(id).querySelector(`[data-key="${CSS.escape(focused)}"]`)?.focus();
}

// --- time, based on the node's clock because the browser's may differ ---

const nodeTime = () => store.status.at + (performance.now() - store.receivedAt) / 1000;

function formatDuration(seconds) {
  const total = Math.max(0, Math.round(seconds));
  if (total < 120) return `${total} s`;
  if (total < 7200) return `${Math.floor(total / 60)} min`;
  if (total < 172800) return `${Math.floor(total / 3600)} h ${Math.floor((total % 3600) / 60)} min`;
  return `${Math.floor(total / 86400)} days`;
}

/** A self-updating relative time. Its tooltip shows the absolute time in the browser's time zone. */
function relativeTime(at, before = "", after = " ago") {
  const date = new Date(at * 1000);
  const title = date.toLocaleString(undefined, { dateStyle: "medium", timeStyle: "long" });
  const element = h("time", { datetime: date.toISOString(), title });
  Object.assign(element.dataset, { at, before, after });
  return updateTime(element);
}
function updateTime(element) {
  const text = element.dataset.before + formatDuration(nodeTime() - element.dataset.at) + element.dataset.after;
  if (element.textContent !== text) element.textContent = text;
  return element;
}
