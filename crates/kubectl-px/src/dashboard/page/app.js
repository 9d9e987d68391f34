// The entry point of the dashboard's page. It polls the plugin for data, and shows the view that the URL names.

import { h, show } from "./dom.js";
import { leases } from "./leases.js";
import { overview, problemSummary } from "./overview.js";
import { proxies } from "./proxies.js";
import { scalers } from "./scalers.js";
import { sites, sitesRequest } from "./sites.js";
import { usage, usageRequest } from "./usage.js";
import { why, whyRequest, whySubmitted } from "./why.js";
import { duration, href, hrefWith, isRead, route } from "./widgets.js";

const POLL_MILLISECONDS = 3000;
/** The age of the data from which the page warns that it is stale. */
const STALE_MILLISECONDS = 30_000;
/** The age of the data up to which the page just says "Live". */
const LIVE_MILLISECONDS = 5000;

// The tabs of the page. `render` draws a view. If a view needs more data than the overview has, `request` returns its
// URL, which may depend on the overview and the filter.
const VIEWS = new Map([
  ["overview", { title: "Overview", render: overview, request: sitesRequest }],
  ["proxies", { title: "Proxies", render: proxies }],
  ["usage", { title: "Usage", render: usage, request: usageRequest }],
  ["leases", { title: "Leases", render: leases, request: () => "api/leases" }],
  ["scalers", { title: "AutoScalers", render: scalers }],
  ["why", { title: "Why no proxy?", render: why, request: whyRequest }],
]);

function currentView() {
  const { view } = route();
  // This address has no tab. It shows the table of sites without the rest of the overview.
  if (view === "sites") return { ...VIEWS.get("overview"), render: sites };
  return VIEWS.get(view) ?? VIEWS.get("overview");
}

const byId = (id) => document.getElementById(id);

const isRatesUrl = (url) => url?.startsWith("api/rates");

/** Keeps the last response of one URL. */
class Feed {
  /** What the feed fetches. It may have no URL, and then fetches nothing. */
  url;
  /** The last response that could be read. It stays when a later request fails. */
  data;
  /** When `data` has arrived, or else when the feed got its URL. */
  time;
  /** Why the last request has failed, if it has. */
  failure;
  /** The request that is under way, if there is one. */
  pendingRequest;

  /** Fetches the URL, unless a request for it is under way, and then draws the page again. */
  async load(url) {
    if (url !== this.url) this.switchTo(url);
    if (!url || this.pendingRequest) return;
    const request = fetchJson(url);
    this.pendingRequest = request;
    const result = await request;
    // The feed has changed to another URL in the meantime.
    if (this.pendingRequest !== request) return;
    this.pendingRequest = null;
    if ("failure" in result) {
      this.failure = result.failure;
    } else {
      this.failure = null;
      this.data = result.data;
      this.time = result.time;
    }
    render();
  }

  /** Forgets the old URL, with its data and its request. */
  switchTo(url) {
    // The charts of the sites that stay on the page must not flicker when another site comes or goes.
    const keepsData = isRatesUrl(url) && isRatesUrl(this.url);
    if (!keepsData) this.data = null;
    this.url = url;
    this.time = Date.now();
    this.failure = null;
    this.pendingRequest = null;
  }
}

/** Returns either the `data` with the `time` of its arrival, or the text of a `failure`. */
async function fetchJson(url) {
  try {
    const response = await fetch(url);
    if (response.status === 400) return { data: { invalid: await response.text() }, time: Date.now() };
    if (!response.ok) return { failure: await response.text() };
    return { data: await response.json(), time: Date.now() };
  } catch {
    return { failure: "kubectl px dashboard does not answer. Start it again, and open the new URL." };
  }
}

// `main` has the overview, and `extra` has what the present view needs besides.
const main = new Feed();
const extra = new Feed();

function poll() {
  if (document.hidden) return;
  main.load("api/overview");
  extra.load(currentView().request?.(main.data));
  render();
}

/** Returns a paragraph that says why the data is out of date, or null if it is fresh. */
function staleness() {
  const feeds = [main, extra].filter((feed) => feed.url);
  const age = Date.now() - Math.min(...feeds.map((feed) => feed.time));
  const failure = feeds.find((feed) => feed.failure)?.failure;
  if (!failure && age < STALE_MILLISECONDS) return null;
  const since = main.data ? `This page is stale: its last update was ${duration(age)} ago.` : "There is no data.";
  return h("p", h("strong", since), " ", failure ?? "It waits for the cluster.");
}

/** The part of the page's head that names the cluster and the namespaces, and says how fresh the data is. */
function scope({ cluster, access, now }, isStale) {
  const read = Object.values(access).filter(isRead);
  // Only one namespace is shown if the user has asked for that, or may read no other one.
  const isNarrow = !cluster.allNamespaces || (read.length > 0 && read.every((part) => part.only));
  const age = Date.parse(now) - Math.min(...read.map((part) => Date.parse(part.time)));
  const state = age > LIVE_MILLISECONDS ? `Live, up to ${duration(age)} old` : "Live";
  const where = h("span", `${cluster.server} · ${isNarrow ? `namespace ${cluster.namespace}` : "all namespaces"}`);
  if (isStale) return [where, h("span.pulse.bad", "Stale")];
  return [where, read.length ? h("span.pulse.good", state) : h("span.pulse.bad", "No data")];
}

/** What the title of the browser's tab begins with. */
function titleMark(data, isStale) {
  if (isStale) return "(stale) ";
  return data?.problems.length ? `(${data.problems.length}) ` : "";
}

/** Draws a link for each view, and marks that of the `current` one. */
function tabs(current) {
  return [...VIEWS].map(([name, { title }]) => h("a", { href: href(name), "aria-current": title === current.title && "page" }, title));
}

/** Draws the whole page from the data that the feeds have now. */
function render() {
  const view = currentView();
  // New data or another filter may have changed what the view needs.
  const extraUrl = view.request?.(main.data);
  if (extraUrl !== extra.url) extra.load(extraUrl);

  const data = main.data;
  const staleNotice = staleness();
  const isStale = staleNotice !== null;
  show(byId("tabs"), tabs(view));
  show(byId("stale"), staleNotice);
  document.body.classList.toggle("stale", isStale);
  document.title = `${titleMark(data, isStale)}${view.title} · proxy-operator`;
  if (!data) {
    show(byId("view"), isStale ? null : h("p.empty", "Reading the cluster …"));
    return;
  }
  show(byId("scope"), scope(data, isStale));
  // The overview shows all problems itself.
  const summary = h("div", view.render === overview ? null : problemSummary(data));
  show(byId("view"), summary, h("div.view", { "data-key": view.title }, view.render(data, extra.data)));
}

addEventListener("hashchange", ({ oldURL }) => {
  poll();
  const viewOf = (hash) => hash.split("?")[0];
  if (viewOf(new URL(oldURL).hash) === viewOf(location.hash)) return;
  scrollTo(0, 0);
  // The link that had the focus has disappeared with the old view, unless it is a tab. So move the focus to the new
  // view.
  if (document.activeElement === document.body) byId("view").focus({ preventScroll: true });
});

addEventListener("input", ({ target }) => {
  if (target.id !== "filter") return;
  history.replaceState(null, "", hrefWith({ q: target.value, page: null, open: null }));
  render();
});

addEventListener("submit", (event) => {
  event.preventDefault();
  location.hash = whySubmitted(new FormData(event.target));
});

// A Copy button copies the command before it. The next update of the page restores the text of the button.
addEventListener("click", async ({ target }) => {
  if (!target.matches("button.copy")) return;
  const code = target.previousElementSibling;
  try {
    await navigator.clipboard.writeText(code.textContent);
    target.textContent = "Copied";
  } catch {
    getSelection().selectAllChildren(code);
    target.textContent = "Press Ctrl-C";
  }
});

// The key / moves the focus to the filter.
addEventListener("keydown", (event) => {
  const isShortcut = event.key === "/" && !event.ctrlKey && !event.metaKey;
  if (!isShortcut || event.target.matches("input") || !byId("filter")) return;
  event.preventDefault();
  byId("filter").select();
  byId("filter").focus();
});

document.addEventListener("visibilitychange", poll);
setInterval(poll, POLL_MILLISECONDS);
poll();
