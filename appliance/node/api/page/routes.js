// The pages' addresses. They are in the URL's fragment, so they work through any tunnel or proxy.

export const studyLink = (name) => `#/study/${encodeURIComponent(name)}`;
export const compareLink = (names) => `#/compare?${new URLSearchParams(names.map((name) => ["study", name]))}`;

function decode(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

export function currentRoute() {
  const [, path, query] = /^#?\/?([^?]*)\??(.*)$/s.exec(location.hash);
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
