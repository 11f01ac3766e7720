// The page's state, and the requests that keep it current.

const IDLE_TIMEOUT_MS = 6000; // the node sends an event at least every two seconds
const REQUEST_TIMEOUT_MS = 60000;
const RETRY_MS = 1000;
const HIDDEN_POLL_MS = 5000;
const MIN_REQUEST_INTERVAL_MS = 250;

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
  render: () => {},
};

/** The time on the node's clock, because the browser's may differ. */
export const nodeTime = () => store.status.at + (performance.now() - store.receivedAt) / 1000;

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

// --- a study's curves, details and result, requested when a page shows them ---

const caches = { curves: new Map(), details: new Map(), importance: new Map(), tables: new Map() };

async function getJson(path, query) {
  const response = await fetch(`${path}?${new URLSearchParams(query)}`, { cache: "no-store", signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) });
  if (!response.ok) throw new Error((await response.text()).trim());
  return response.json();
}

/** Return the cached `value` and the last `error`, and reload in the background if the study or `dependencies` changed. */
function cached(cache, study, dependencies, load) {
  if (!cache.has(study.name)) cache.set(study.name, { value: null, error: "", key: null, isPending: false });
  const entry = cache.get(study.name);
  const startedAt = Math.round(store.status.at - study.age_s);
  const key = JSON.stringify([startedAt, study.state, dependencies]);
  if (entry.key === key || store.disconnected) return entry;
  store.isLoading = true;
  if (!entry.isPending) refresh(entry, key, load);
  return entry;
}

async function refresh(entry, key, load) {
  entry.isPending = true;
  try {
    Object.assign(entry, { value: await load(entry.value), error: "", key });
  } catch (error) {
    entry.error = error.message;
  }
  store.render();
  await sleep(entry.error ? RETRY_MS : MIN_REQUEST_INTERVAL_MS);
  entry.isPending = false;
  store.render();
}

/** Set each point's `round`. The initial model, the result of a statistics round and a rollback keep the previous one. */
function withRounds(points) {
  let round = (points.find((point) => point.study_round)?.study_round ?? 1) - 1;
  for (const point of points) point.round = round = point.study_round ?? round;
  return points;
}

async function loadCurves(study, known) {
  const last = known?.at(-1);
  if (last) {
    // The last known version is requested again: it gets its metrics later, and shows whether the name was reused.
    const added = await getJson("v1/curves", { study, since: last.version });
    if (added[0]?.committed_at === last.committed_at) return withRounds([...known.slice(0, -1), ...added]);
  }
  return withRounds(await getJson("v1/curves", { study }));
}

const lineageKey = ({ model, metrics, best }) => [model?.version, model?.digest, metrics?.loss, best?.version];
const loadDetails = async (study) => (await getJson("v1/studies", { study }))[0] ?? null;

export const curvesOf = (study) => cached(caches.curves, study, lineageKey(study), (known) => loadCurves(study.name, known));
/** Of a study's details, only the residuals of a regression change with its lineage. */
export const detailsOf = (study) => cached(caches.details, study, study.metrics?.own?.RMSE !== undefined && lineageKey(study), () => loadDetails(study.name));
export const importanceOf = (study) => cached(caches.importance, study, study.best?.version ?? study.model?.version, () => getJson("v1/importance", { study: study.name }));
/** The result of an analysis, as text and as the points of its charts. */
export const tablesOf = (study) => cached(caches.tables, study, null, () => getJson("v1/tables", { study: study.name }));

// --- the event stream ---

/** Apply an event, and return its name. */
function handleEvent(event) {
  // Without the s flag, a dot does not match U+2028 and U+2029, which JSON may contain.
  const [, name, data] = /^event: (\w+)\ndata: (.*)$/s.exec(event) || [];
  if (name === "history") store.events = JSON.parse(data);
  if (name !== "status") return name;
  Object.assign(store, { status: JSON.parse(data), receivedAt: performance.now(), disconnected: null });
  const names = new Set(store.status.studies.map((study) => study.name));
  for (const cache of Object.values(caches)) for (const study of cache.keys()) if (!names.has(study)) cache.delete(study);
  return name;
}

/** Read the event stream. Return null if the tab is hidden; otherwise, once it fails, the node's error message or "". */
async function streamEvents() {
  const controller = new AbortController();
  let timer = setTimeout(() => controller.abort(), IDLE_TIMEOUT_MS);
  try {
    const response = await fetch("v1/events?lineage=false", { signal: controller.signal, cache: "no-store" });
    if (!response.ok) return (await response.text()).trim();
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    for (let text = ""; ; ) {
      const { value, done } = await reader.read();
      if (done) return "";
      clearTimeout(timer);
      timer = setTimeout(() => controller.abort(), IDLE_TIMEOUT_MS);
      const events = (text + value).split("\n\n");
      text = events.pop();
      if (!events.map(handleEvent).includes("status")) continue;
      queueMicrotask(store.render); // an error in it must not pass for a lost connection
      // Browsers open six connections to a host, so the streams of background tabs would block all other requests.
      if (document.hidden) return null;
    }
  } catch {
    return "";
  } finally {
    clearTimeout(timer);
    controller.abort();
  }
}

export async function connectForever() {
  let wake = () => {};
  document.addEventListener("visibilitychange", () => wake());
  for (;;) {
    const reason = await streamEvents();
    if (reason !== null) {
      store.disconnected = { reason };
      store.render();
    }
    await Promise.race([sleep(reason === null ? HIDDEN_POLL_MS : RETRY_MS), new Promise((resolve) => (wake = resolve))]);
  }
}
