// The page's state, and the requests that keep it current.

const IDLE_TIMEOUT_MS = 6000; // the node sends an event at least every two seconds
const REQUEST_TIMEOUT_MS = 60000;
const RETRY_MS = 1000;
const HIDDEN_POLL_MS = 5000;
const DATASETS_INTERVAL_S = 30; // each request makes the node ask all members
const MIN_REQUEST_INTERVAL_MS = 250;
const REVIEW_INTERVAL_S = 5;
const GAINS_INTERVAL_S = 10;
// Without the s flag, a dot does not match U+2028 and U+2029, which JSON may contain.
const SERVER_SENT_EVENT = /^event: (?<name>\w+)\ndata: (?<data>.*)$/s;

export const store = {
  status: null,
  receivedAt: 0,
  events: [],
  /** Set while the node does not respond: `reason` is its error message, if any. */
  disconnected: null,
  /** The version or round that the user points at. */
  cursor: null,
  /** Whether the latest rendering lacked data that has been requested. */
  isLoading: false,
  /** In a report: the snapshot that replaces the node's responses. Null in the console. */
  report: null,
  render: () => {},
};

/** Return the Unix time in seconds on the node's clock, because the browser's clock may differ. */
export function nodeTime() {
  const elapsedMs = performance.now() - store.receivedAt;
  return store.status.at + elapsedMs / 1000;
}

function sleep(ms) {
  return new Promise((resolve) => setTimeout(resolve, ms));
}

async function errorMessage(response) {
  const body = await response.text();
  return body.trim();
}

// --- a study's curves, details and result, requested when a page shows them ---

const RESOURCES = ["curves", "details", "importance", "methods", "review", "summary", "tables"];
const caches = Object.fromEntries(RESOURCES.map((resource) => [resource, new Map()]));

function emptyEntry() {
  return { value: null, error: "", key: null, isPending: false };
}

async function getJson(path, parameters) {
  const query = new URLSearchParams(parameters);
  const signal = AbortSignal.timeout(REQUEST_TIMEOUT_MS);
  const response = await fetch(`${path}?${query}`, { cache: "no-store", signal });
  if (!response.ok) throw new Error(await errorMessage(response));
  return response.json();
}

/**
 * Return a study's cache entry: its `value`, which is null until loaded, and the last request's `error` or "".
 * If the study or `dependencies` changed, `load` runs in the background, and receives the previous value.
 */
function cached(resource, study, { dependencies = null, load }) {
  if (store.report) return { value: store.report[resource] ?? null, error: "" };

  const cache = caches[resource];
  if (!cache.has(study.name)) cache.set(study.name, emptyEntry());
  const entry = cache.get(study.name);

  const startedAt = Math.round(store.status.at - study.age_s);
  const key = JSON.stringify([startedAt, study.state, study.revision, study.amendment?.digest, dependencies]);
  if (entry.key === key || store.disconnected) return entry;

  store.isLoading = true;
  if (!entry.isPending) refresh(entry, key, load);
  return entry;
}

async function refresh(entry, key, load) {
  entry.isPending = true;
  try {
    entry.value = await load(entry.value);
    entry.error = "";
    entry.key = key;
  } catch (error) {
    entry.error = error.message;
  }
  store.render();

  const delayMs = entry.error ? RETRY_MS : MIN_REQUEST_INTERVAL_MS;
  await sleep(delayMs);
  entry.isPending = false;
  store.render();
}

/** Set each point's `round`. The initial model, a statistics round's result and a rollback keep the previous round. */
function withRounds(points) {
  const firstTrained = points.find((point) => point.study_round);
  let round = firstTrained ? firstTrained.study_round - 1 : 0;
  for (const point of points) {
    round = point.study_round ?? round;
    point.round = round;
  }
  return points;
}

async function loadCurves(name, knownPoints) {
  const lastKnown = knownPoints?.at(-1);
  if (lastKnown) {
    // The last known version is requested again: it gets its metrics later, and shows whether the name was reused.
    const newPoints = await getJson("v1/curves", { study: name, since: lastKnown.version });
    const isSameStudy = newPoints[0]?.committed_at === lastKnown.committed_at;
    if (isSameStudy) return withRounds([...knownPoints.slice(0, -1), ...newPoints]);
  }

  const points = await getJson("v1/curves", { study: name });
  return withRounds(points);
}

async function loadDetails(name) {
  const studies = await getJson("v1/studies", { study: name });
  return studies[0] ?? null;
}

/** Return a value that changes whenever the study's lineage does. */
function lineageKey({ model, metrics, best }) {
  return [model?.version, model?.digest, metrics?.loss, best?.version];
}

/** Return the cache entry of a study's curves. Its value has one point for each version, in order. */
export function curvesOf(study) {
  return cached("curves", study, {
    dependencies: lineageKey(study),
    load: (knownPoints) => loadCurves(study.name, knownPoints),
  });
}

export function detailsOf(study) {
  // Of a study's details, only the residuals of a regression change with its lineage.
  const isRegression = study.metrics?.own?.RMSE !== undefined;
  return cached("details", study, {
    dependencies: isRegression ? lineageKey(study) : null,
    load: () => loadDetails(study.name),
  });
}

/** Return a value that changes when a study starts, ends or is deleted. */
function otherStudiesKey() {
  return [store.status.studies.length, finished.revision];
}

export function methodsOf(study) {
  return cached("methods", study, {
    // The methods have the study's rounds, and the other studies that are its ancestors or variants.
    dependencies: [study.epsilon, study.guarantee, study.trained_rounds, study.best?.version, otherStudiesKey()],
    load: () => getJson("v1/methods", { study: study.name }),
  });
}

/** Return the cache entry of the summary of a model's result. An analysis and a proposal have none. */
export function summaryOf(study) {
  if (study.proposal) return { value: null, error: "" };

  // No status tells when a site has trained alone, or has tried it again.
  const gains = caches.summary.get(study.name)?.value?.gains;
  const mayChange = gains?.sites.some((site) => ["pending", "failed"].includes(site.state));
  const period = mayChange ? Math.floor(store.status.at / GAINS_INTERVAL_S) : null;
  return cached("summary", study, {
    dependencies: [lineageKey(study), study.approvals, period],
    load: () => getJson(`v1/studies/${encodeURIComponent(study.name)}/summary`, {}),
  });
}

/** Return the cache entry of a study's review. It is reloaded regularly, because no status tells of a new note. */
export function reviewOf(study) {
  const period = Math.floor(store.status.at / REVIEW_INTERVAL_S);
  return cached("review", study, {
    dependencies: [period, study.approvals, study.proposal],
    load: () => getJson(`v1/studies/${encodeURIComponent(study.name)}/review`, {}),
  });
}

export function importanceOf(study) {
  return cached("importance", study, {
    dependencies: study.best?.version ?? study.model?.version,
    load: () => getJson("v1/importance", { study: study.name }),
  });
}

/** Return the cache entry of an analysis's result. Its value has the tables as text, with the points of the charts. */
export function tablesOf(study) {
  return cached("tables", study, { load: () => getJson("v1/tables", { study: study.name }) });
}

let comparison = { names: null, entry: null };

/** Return the cache entry of the comparison of these studies. Its value is null until it has exactly them. */
export function comparisonOf(studies) {
  const names = JSON.stringify(studies.map((study) => study.name));
  if (comparison.names !== names) comparison = { names, entry: emptyEntry() };

  const { entry } = comparison;
  const key = JSON.stringify(studies.map((study) => [study.state, study.revision, study.approvals, lineageKey(study)]));
  if (entry.key === key || store.disconnected) return entry;

  store.isLoading = true;
  const parameters = studies.map((study) => ["study", study.name]);
  if (!entry.isPending) refresh(entry, key, () => getJson("v1/comparison", parameters));
  return entry;
}

const datasetsEntry = emptyEntry();

/** Return the cache entry of the sites' descriptions of their datasets. */
export function datasets() {
  const key = Math.floor(store.status.at / DATASETS_INTERVAL_S);
  if (datasetsEntry.key === key || store.disconnected || document.hidden) return datasetsEntry;

  store.isLoading = true;
  if (!datasetsEntry.isPending) refresh(datasetsEntry, key, () => getJson("v1/datasets", {}));
  return datasetsEntry;
}

/** Show a report's snapshot (appliance/cli/report/snapshot.py) instead of a node's state. */
export function loadReport(snapshot) {
  if (snapshot.curves) withRounds(snapshot.curves);
  store.report = snapshot;
  store.status = { studies: [snapshot.study], problems: [] };
}

// --- the event stream ---

/** The order of all studies, and the finished ones, which a status omits. The node sends only their changes. */
const finished = { revision: "", names: new Set(), entries: new Map() };

function updateFinished({ revision, names, changed }) {
  finished.revision = revision;
  finished.names = new Set(names);
  for (const entry of changed) finished.entries.set(entry.view.name, entry);
  for (const name of finished.entries.keys()) {
    if (!finished.names.has(name)) finished.entries.delete(name);
  }
}

/** Return a status with all studies. Its proposals come last. */
function withFinished(status) {
  const sent = new Map(status.studies.map((study) => [study.name, study]));
  const started = [...finished.names].map((name) => {
    if (sent.has(name)) return sent.get(name);

    const { view, at } = finished.entries.get(name);
    return { ...view, age_s: view.age_s + status.at - at };
  });
  const others = status.studies.filter((study) => !finished.names.has(study.name));
  return { ...status, studies: [...started, ...others] };
}

function evictDeletedStudies() {
  const existingNames = new Set(store.status.studies.map((study) => study.name));
  for (const cache of Object.values(caches)) {
    for (const name of cache.keys()) {
      if (!existingNames.has(name)) cache.delete(name);
    }
  }
}

/** Apply events to the store, and return whether they included a status. */
function handleEvents(events) {
  let hasStatus = false;
  for (const event of events) {
    const match = SERVER_SENT_EVENT.exec(event);
    if (!match) continue;

    const { name, data } = match.groups;
    if (name === "history") {
      store.events = JSON.parse(data);
    } else if (name === "finished") {
      updateFinished(JSON.parse(data));
    } else if (name === "status") {
      store.status = withFinished(JSON.parse(data));
      store.status.problems = store.status.problems.filter((problem) => !problem.is_duplicate);
      store.receivedAt = performance.now();
      store.disconnected = null;
      evictDeletedStudies();
      hasStatus = true;
    }
  }
  return hasStatus;
}

/**
 * Read the event stream until it fails, and return the node's error message, or "" if there is no message.
 * If the tab is hidden, stop after the next status and return null.
 */
async function streamEvents() {
  const controller = new AbortController();
  let idleTimer = setTimeout(() => controller.abort(), IDLE_TIMEOUT_MS);
  try {
    const path = `v1/events?lineage=false&finished=${finished.revision}`;
    const response = await fetch(path, { signal: controller.signal, cache: "no-store" });
    if (!response.ok) return await errorMessage(response);

    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    let incompleteEvent = "";
    while (true) {
      const { value: chunk, done } = await reader.read();
      if (done) return "";
      clearTimeout(idleTimer);
      idleTimer = setTimeout(() => controller.abort(), IDLE_TIMEOUT_MS);

      const events = (incompleteEvent + chunk).split("\n\n");
      incompleteEvent = events.pop();
      const hasStatus = handleEvents(events);
      if (!hasStatus) continue;

      queueMicrotask(store.render); // a rendering error must not pass for a lost connection
      // Browsers open six connections to a host, so the streams of background tabs would block all other requests.
      if (document.hidden) return null;
    }
  } catch {
    return "";
  } finally {
    clearTimeout(idleTimer);
    controller.abort();
  }
}

export async function connectForever() {
  let wake = () => {};
  document.addEventListener("visibilitychange", () => wake());

  while (true) {
    const reason = await streamEvents();
    const hasFailed = reason !== null;
    if (hasFailed) {
      store.disconnected = { reason };
      store.render();
    }

    const delayMs = hasFailed ? RETRY_MS : HIDDEN_POLL_MS;
    const visibilityChange = new Promise((resolve) => {
      wake = resolve;
    });
    await Promise.race([sleep(delayMs), visibilityChange]);
  }
}
