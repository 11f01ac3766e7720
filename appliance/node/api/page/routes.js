// The pages' addresses. They are in the URL's fragment, so they work through any tunnel or proxy.

/** Matches "#/path?query", in which every part is optional. */
const FRAGMENT = /^#?\/?(?<path>[^?]*)\??(?<query>.*)$/s;

export function studyLink(name) {
  return `#/study/${encodeURIComponent(name)}`;
}

export function compareLink(names) {
  const query = new URLSearchParams(names.map((name) => ["study", name]));
  return `#/compare?${query}`;
}

/** Decode percent escapes. Malformed text is returned unchanged. */
function decode(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

export function currentRoute() {
  const { path, query } = FRAGMENT.exec(location.hash).groups;
  const [page, name = ""] = path.split("/");
  return { path, page, name: decode(name), query: new URLSearchParams(query) };
}

/** Set a parameter of the current address, without a new entry in the browser's history. */
export function setQuery(name, values) {
  const { path, query } = currentRoute();
  query.delete(name);
  for (const value of values) query.append(name, value);
  history.replaceState(history.state, "", `#/${path}?${query}`);
}
