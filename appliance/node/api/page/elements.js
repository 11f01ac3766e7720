// Element descriptions, and their application to the DOM. A string always becomes a text node, never markup.

const SVG_NAMESPACE = "http://www.w3.org/2000/svg";
/** The description that each DOM node was last updated with. */
const descriptions = new WeakMap();
const memos = new Map();

function isPresent(value) {
  return value !== null && value !== undefined && value !== false;
}

function flatten(children) {
  return children.flat(Infinity).filter((child) => isPresent(child) && child !== "");
}

/**
 * Describe an element. Children may be nested in arrays. Null, undefined, false and "" are left out, so
 * `condition && child` is an optional child, as in JSX. An attribute that is null, undefined or false is not set.
 */
export function h(tag, attributes = {}, ...children) {
  return { tag, attributes, children: flatten(children) };
}

function haveSameItems(first, second) {
  return first.length === second.length && first.every((item, index) => item === second[index]);
}

/** Return the result of `compute`, which is cached under this name until a dependency changes. */
export function memo(name, dependencies, compute) {
  const previous = memos.get(name);
  if (previous && haveSameItems(previous.dependencies, dependencies)) return previous.result;

  const result = compute();
  memos.set(name, { dependencies, result });
  return result;
}

export function clearMemos() {
  memos.clear();
}

/** Return an identifier for each child: its tag, its `key` or `id`, and its order among the siblings with the same. */
function identify(children) {
  const counts = new Map();
  const ids = [];
  for (const child of children) {
    const tag = child.tag ?? "#text";
    const key = child.attributes?.key ?? child.attributes?.id ?? "";
    const kind = `${tag} ${key}`;
    const occurrence = (counts.get(kind) ?? 0) + 1;
    counts.set(kind, occurrence);
    ids.push(`${occurrence} ${kind}`);
  }
  return ids;
}

function childNodesById(parent) {
  const nodes = [...parent.childNodes];
  const children = nodes.map((node) => descriptions.get(node) ?? "");
  const ids = identify(children);
  return new Map(ids.map((id, index) => [id, nodes[index]]));
}

/** Update an element's children in place, which preserves focus, text selection and scroll positions. */
export function patch(parent, ...content) {
  const children = flatten(content);
  const existingNodes = childNodesById(parent);
  const ids = identify(children);

  const wantedIds = new Set(ids);
  for (const [id, node] of existingNodes) {
    if (!wantedIds.has(id)) node.remove();
  }

  let nextNode = parent.firstChild;
  children.forEach((child, index) => {
    const node = existingNodes.get(ids[index]) ?? create(parent, child);
    if (node === nextNode) {
      nextNode = node.nextSibling;
    } else {
      parent.insertBefore(node, nextNode);
    }
    update(node, child);
  });
}

function create(parent, { tag }) {
  if (!tag) return document.createTextNode("");
  if (tag === "svg" || parent.namespaceURI === SVG_NAMESPACE) return document.createElementNS(SVG_NAMESPACE, tag);
  return document.createElement(tag);
}

function update(node, description) {
  const previous = descriptions.get(node);
  if (previous === description) return;
  descriptions.set(node, description);

  if (description.tag) {
    updateAttributes(node, previous?.attributes ?? {}, description.attributes);
    patch(node, description.children);
  } else {
    node.data = description;
  }
}

function updateAttributes(node, previous, current) {
  for (const name of Object.keys({ ...previous, ...current })) {
    const value = current[name];
    const isProperty = name === "checked" || name.startsWith("on");
    if (isProperty) {
      node[name] = value ?? null;
      continue;
    }

    if (name === "key" || value === previous[name]) continue;
    if (isPresent(value)) {
      node.setAttribute(name, value);
    } else {
      node.removeAttribute(name);
    }
  }
}
