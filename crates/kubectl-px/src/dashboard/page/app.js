// The entry point of the dashboard's page. It polls the plugin for data, and shows the view that the URL names.

import { h, show } from "./dom.js";
import { ends } from "./ends.js";
import { leases } from "./leases.js";
import { overview, problemSummary } from "./overview.js";
import { proxies } from "./proxies.js";
import { scalers } from "./scalers.js";
import { SITES_REQUESTS, sites } from "./sites.js";
import { usage, usageRequest } from "./usage.js";
import { why, whyRequest, whySubmitted } from "./why.js";
import { duration, href, hrefWith, isRead, route } from "./widgets.js";

const POLL_MILLISECONDS = 3000;
/** The age of the data from which the page warns that it is stale. */
const STALE_MILLISECONDS = 30_000;
/** The age of the data up to which the page just says "Live". */
const LIVE_MILLISECONDS = 5000;

// The tabs of the page. `render` draws a view. If a view needs more data than the overview has, `requests` has a function
// for each further response. It returns the URL, which may depend on the overview, the other responses and the filter.
const VIEWS = new Map([
  ["overview", { title: "Overview", render: overview, requests: SITES_REQUESTS }],
  ["proxies", { title: "Proxies", render: proxies, requests: { fleet: () => "api/proxies" } }],
  ["history", { title: "History", render: ends, requests: { record: () => "api/ends" } }],
  ["usage", { title: "Usage", render: usage, requests: { sums: usageRequest } }],
  ["leases", { title: "Leases", render: leases, requests: { list: () => "api/leases" } }],
  ["scalers", { title: "AutoScalers", render: scalers, requests: { scaling: () => "api/scalers" } }],
  ["why", { title: "Why no proxy?", render: why, requests: { answer: whyRequest } }],
]);

function currentView() {
  const { view } = route();
  // This address has no tab. It shows the table of sites without the rest of the overview.
  if (view === "sites") return { ...VIEWS.get("overview"), render: sites };
  return VIEWS.get(view) ?? VIEWS.get("overview");
}

const byId = (id) => document.getElementById(id);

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

  /** Forgets the old URL and its request. */
  switchTo(url) {
    // The old data stays until the new one comes, so that nothing flickers or loses the focus. But an answer must not
    // stand below another question.
    if (!url || url.startsWith("api/why")) this.data = null;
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

// `main` has the overview, and `extras` has a feed for each request of any view.
const main = new Feed();
const extras = new Map([...VIEWS.values()].flatMap(({ requests }) => Object.keys(requests)).map((name) => [name, new Feed()]));

const extraData = () => Object.fromEntries([...extras].map(([name, feed]) => [name, feed.data]));
/** The URL that the present view needs from a feed, if any. */
const extraUrl = (name) => currentView().requests[name]?.(main.data, extraData());

function poll() {
  if (document.hidden) return;
  main.load("api/overview");
  for (const [name, feed] of extras) feed.load(extraUrl(name));
  render();
}

/** Returns a paragraph that says why the data is out of date, or null if it is fresh. */
function staleness() {
  const feeds = [main, ...extras.values()].filter((feed) => feed.url);
  const age = Date.now() - Math.min(...feeds.map((feed) => feed.time));
  const failure = feeds.find((feed) => feed.failure)?.failure;
  if (!failure && age < STALE_MILLISECONDS) return null;
  const since = main.data ? `This page is stale: its last update was ${duration(age)} ago.` : "There is no data.";
  return h("p", h("strong", since), " ", failure ?? "It waits for the cluster.");
}

/** `read` has the access of each resource that was read. */
function namespacesShown(cluster, read) {
  if (read.every((part) => part.only)) return `namespace ${cluster.namespace}`;
  return read.some((part) => part.only) ? `partly only namespace ${cluster.namespace}` : "all namespaces";
}

/** Says so if the user has named no namespace, and still gets only one. */
function narrowScope({ cluster, access }) {
  const resources = Object.keys(access).filter((resource) => access[resource].only);
  const isNarrow = Object.values(access).every((part) => part.only || !isRead(part));
  const isRefused = resources.length > 0 || Object.values(access).every((part) => part.state === "forbidden");
  if (!cluster.allNamespaces || !isRefused) return null;
  return h(
    "p.notice.forbidden",
    `You may not list ${isNarrow ? "" : resources.join(", ")} across the cluster, so only namespace ${cluster.namespace} of your context was tried. `,
    "To see another, start the dashboard with -n NAMESPACE.",
  );
}

/** The part of the page's head that names the cluster and the namespaces, and says how fresh the data is. */
function scope({ cluster, access, now }, isStale) {
  const read = Object.values(access).filter(isRead);
  const age = Date.parse(now) - Math.min(...read.map((part) => Date.parse(part.time)));
  const state = age > LIVE_MILLISECONDS ? `Live, up to ${duration(age)} old` : "Live";
  const where = h("span", `${cluster.server} · ${namespacesShown(cluster, read)}`);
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
  for (const [name, feed] of extras) {
    const url = extraUrl(name);
    if (url !== feed.url) feed.load(url);
  }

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
  const summary = h("div", narrowScope(data), view.render === overview ? null : problemSummary(data));
  show(byId("view"), summary, h("div.view", { "data-key": view.title }, view.render(data, extraData())));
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
