// Element descriptions, and their application to the DOM. A string always becomes a text node, never markup.

const SVG = "http://www.w3.org/2000/svg";
const descriptions = new WeakMap();
const memos = new Map();

const isPresent = (value) => value !== null && value !== undefined && value !== false;
const flatten = (children) => children.flat(Infinity).filter((child) => isPresent(child) && child !== "");

/** Describe an element. Children may be nested in arrays; null, undefined and false are left out. */
export const h = (tag, attributes = {}, ...children) => ({ tag, attributes, children: flatten(children) });

/** Return the previous result under this name, unless a dependency has changed. */
export function memo(name, dependencies, compute) {
  const known = memos.get(name);
  if (known?.dependencies.length === dependencies.length && known.dependencies.every((each, index) => each === dependencies[index])) return known.result;
  const result = compute();
  memos.set(name, { dependencies, result });
  return result;
}
export const clearMemos = () => memos.clear();

/** Children are matched by `key` or `id`, or else by their order among the siblings of the same tag. */
function identify(children) {
  const counts = new Map();
  return children.map((child) => {
    const kind = `${child.tag ?? "#text"} ${child.attributes?.key ?? child.attributes?.id ?? ""}`;
    counts.set(kind, (counts.get(kind) ?? 0) + 1);
    return `${counts.get(kind)} ${kind}`;
  });
}

/** Update an element's children in place, which preserves focus, text selection and scroll positions. */
export function patch(parent, ...content) {
  const children = flatten(content);
  const nodes = [...parent.childNodes];
  const existing = new Map(identify(nodes.map((node) => descriptions.get(node) ?? "")).map((id, index) => [id, nodes[index]]));
  const ids = identify(children);
  const wanted = new Set(ids);
  for (const [id, node] of existing) if (!wanted.has(id)) node.remove();
  let next = parent.firstChild;
  children.forEach((child, index) => {
    const node = existing.get(ids[index]) ?? create(parent, child);
    if (node === next) next = node.nextSibling;
    else parent.insertBefore(node, next);
    update(node, child);
  });
}

function create(parent, { tag }) {
  if (!tag) return document.createTextNode("");
  return tag === "svg" || parent.namespaceURI === SVG ? document.createElementNS(SVG, tag) : document.createElement(tag);
}

function update(node, description) {
  const previous = descriptions.get(node);
  if (previous === description) return;
  descriptions.set(node, description);
  if (!description.tag) {
    node.data = description;
    return;
  }
  for (const name of Object.keys({ ...previous?.attributes, ...description.attributes })) {
    const value = description.attributes[name];
    if (name === "checked" || name.startsWith("on")) node[name] = value ?? null;
    else if (name === "key" || value === previous?.attributes[name]) continue;
    else if (isPresent(value)) node.setAttribute(name, value);
    else node.removeAttribute(name);
  }
  patch(node, description.children);
}
