// The entry point: draws the header and the page that the address names.

import { health, leaderText } from "./cluster.js";
import { comparePage } from "./compare.js";
import { dataPage } from "./data.js";
import { clearMemos, h, patch } from "./elements.js";
import { overviewPage } from "./overview.js";
import { currentRoute } from "./routes.js";
import { connectForever, store } from "./store.js";
import { studyPage } from "./study.js";
import { clearOrders } from "./tables.js";
import { note, relativeTime } from "./widgets.js";

const PAGES = new Map([
  ["study", studyPage],
  ["compare", comparePage],
  ["data", dataPage],
]);
const SAVE_SCROLL_MS = 150;
const RELATIVE_TIME_INTERVAL_MS = 1000;
const RETRY_TEXT = "Retrying every second.";

const header = document.querySelector("header");
const main = document.querySelector("main");
const announcer = document.querySelector("#said");
/** The position to scroll to once the page has its data, after a reload or a step in the browser's history. */
let pendingScroll = history.state?.scroll ?? null;
let scrollTimer;

function navigationLink(href, text, { isCurrent }) {
  return h("a", { href, "aria-current": isCurrent ? "page" : null }, text);
}

function headerContent(status, page) {
  const { tone, verdict } = health();
  const overviewLink = navigationLink("#/", "Overview", { isCurrent: !PAGES.has(page) });
  const compareLink = navigationLink("#/compare", "Compare", { isCurrent: page === "compare" });
  const dataLink = navigationLink("#/data", "Data", { isCurrent: page === "data" });
  const connection = store.disconnected ? "not connected" : "live";
  return [
    h("p", { id: "place" }, h("b", {}, status.cluster), `, reported by ${status.node}`),
    h("nav", { "aria-label": "Pages" }, overviewLink, compareLink, dataLink),
    h("a", { id: "health", class: tone, href: "#/" }, verdict),
    h("p", { id: "link" }, connection),
  ];
}

function disconnectionNotice(status) {
  if (!store.disconnected) return null;

  const age = relativeTime(status.at, { before: "Data is ", after: " old." });
  return h(
    "section",
    { id: "lost", "aria-label": "Connection" },
    h("h2", {}, `No response from ${status.node}. `, age),
    h("p", {}, store.disconnected.reason || RETRY_TEXT),
  );
}

/** Return the card that is shown until the first status arrives. */
function connectingCard() {
  let title = "Connecting…";
  let text = "Loading the status.";
  if (store.disconnected) {
    title = "Node unavailable.";
    text = store.disconnected.reason || RETRY_TEXT;
  }
  return h("section", { class: "card empty" }, h("h1", {}, title), note(text));
}

function pageContent(route) {
  const drawPage = PAGES.get(route.page) ?? overviewPage;
  const kind = store.disconnected ? "page stale" : "page";
  return h("div", { key: route.path, class: kind }, drawPage(route));
}

function documentTitle(route, verdict, problems) {
  let title = `${store.status.cluster}: ${verdict}`;
  if (route.page === "study") title = `${route.name} · ${title}`;
  if (route.page === "compare") title = `Comparison · ${title}`;
  if (route.page === "data") title = `Data · ${title}`;
  if (problems.length > 0) title = `(${problems.length}) ${title}`;
  return title;
}

/** Return the text that screen readers announce whenever it changes. */
function announcement(verdict, problems) {
  const sentences = [];
  if (!store.disconnected) sentences.push(leaderText(store.status));
  if (verdict) sentences.push(verdict);
  for (const problem of problems) {
    if (problem.what) sentences.push(problem.what);
  }
  return sentences.join(" ");
}

function render() {
  const { status, disconnected } = store;
  if (!status) {
    patch(main, connectingCard());
    return;
  }

  const route = currentRoute();
  store.isLoading = false; // drawing the page sets it again if data is missing
  patch(header, headerContent(status, route.page));
  patch(main, disconnectionNotice(status), pageContent(route));
  main.setAttribute("aria-busy", store.isLoading);
  main.dataset.at = status.at;

  const { verdict } = health();
  const problems = disconnected ? [] : status.problems;
  document.title = documentTitle(route, verdict, problems);
  patch(announcer, announcement(verdict, problems));

  if (pendingScroll !== null && !store.isLoading) {
    scrollTo(0, pendingScroll);
    pendingScroll = null;
  }
}

function saveScrollPosition() {
  history.replaceState({ scroll: scrollY }, "");
}

function onScroll() {
  clearTimeout(scrollTimer);
  scrollTimer = setTimeout(saveScrollPosition, SAVE_SCROLL_MS);
}

function onClick({ target }) {
  if (target.closest("a")) saveScrollPosition();
}

function onHashChange() {
  clearTimeout(scrollTimer);
  clearMemos();
  clearOrders();
  store.cursor = null;

  pendingScroll = history.state?.scroll ?? null;
  scrollTo(0, 0);
  render();
  main.focus({ preventScroll: true });
}

function renderIfVisible() {
  if (!document.hidden) render();
}

history.scrollRestoration = "manual";
addEventListener("scroll", onScroll);
main.addEventListener("click", onClick);
addEventListener("hashchange", onHashChange);

store.render = render;
render();
setInterval(renderIfVisible, RELATIVE_TIME_INTERVAL_MS);
connectForever();
