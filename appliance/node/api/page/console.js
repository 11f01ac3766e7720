// The entry point: draws the header and the page that the address names.

import { health, leaderText } from "./cluster.js";
import { comparePage } from "./compare.js";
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
]);
const SAVE_SCROLL_MS = 150;

const [header, main, announcer] = ["header", "main", "#said"].map((selector) => document.querySelector(selector));
/** The position to scroll to once the page has its data, after a reload or a step in the browser's history. */
let pendingScroll = history.state?.scroll ?? null;
let scrollTimer;

function headerContent(status, page) {
  const { tone, verdict } = health();
  const link = (href, text, isCurrent) => h("a", { href, "aria-current": isCurrent && "page" }, text);
  return [
    h("p", { id: "place" }, h("b", {}, status.cluster), `, reported by ${status.node}`),
    h("nav", { "aria-label": "Pages" }, link("#/", "Overview", !PAGES.has(page)), link("#/compare", "Compare", page === "compare")),
    h("a", { id: "health", class: tone, href: "#/" }, verdict),
    h("p", { id: "link" }, store.disconnected ? "not connected" : "live"),
  ];
}

const disconnectionNotice = (status) =>
  h(
    "section",
    { id: "lost", "aria-label": "Connection" },
    h("h2", {}, `No response from ${status.node}. `, relativeTime(status.at, "Data is ", " old.")),
    h("p", {}, store.disconnected.reason || "Retrying every second."),
  );

function render() {
  const { status, disconnected } = store;
  if (!status) {
    const [title, text] = disconnected ? ["Node unavailable.", disconnected.reason || "Retrying every second."] : ["Connecting…", "Loading the status."];
    return patch(main, h("section", { class: "card empty" }, h("h1", {}, title), note(text)));
  }
  const route = currentRoute();
  store.isLoading = false;
  patch(header, headerContent(status, route.page));
  patch(main, disconnected && disconnectionNotice(status), h("div", { key: route.path, class: disconnected ? "page stale" : "page" }, (PAGES.get(route.page) ?? overviewPage)(route)));
  main.setAttribute("aria-busy", store.isLoading);
  main.dataset.at = status.at;

  const { verdict } = health();
  const problems = disconnected ? [] : status.problems;
  const subject = route.page === "study" ? `${route.name} · ` : route.page === "compare" ? "Comparison · " : "";
  document.title = `${problems.length ? `(${problems.length}) ` : ""}${subject}${status.cluster}: ${verdict}`;
  patch(announcer, [!disconnected && leaderText(status), verdict, ...problems.map((problem) => problem.what)].filter(Boolean).join(" "));
  if (pendingScroll !== null && !store.isLoading) {
    scrollTo(0, pendingScroll);
    pendingScroll = null;
  }
}

history.scrollRestoration = "manual";
addEventListener("scroll", () => {
  clearTimeout(scrollTimer);
  scrollTimer = setTimeout(() => history.replaceState({ scroll: scrollY }, ""), SAVE_SCROLL_MS);
});
main.addEventListener("click", ({ target }) => target.closest("a") && history.replaceState({ scroll: scrollY }, ""));
addEventListener("hashchange", () => {
  clearTimeout(scrollTimer);
  clearMemos();
  clearOrders();
  store.cursor = null;
  pendingScroll = history.state?.scroll ?? null;
  scrollTo(0, 0);
  render();
  main.focus({ preventScroll: true });
});

store.render = render;
render();
setInterval(() => document.hidden || render(), 1000); // for the relative times
connectForever();
