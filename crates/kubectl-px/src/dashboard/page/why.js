// The view "Why no proxy?". The user describes a lease in a form, and the server answers in a LeaseReview which proxies
// it could get, as for `kubectl px why`.

import { h } from "./dom.js";
import { REMEDIES } from "./reasons.js";
import { badge, bar, card, count, empty, fullName, href, link, longTable, none, notices, number, refusal, relative, remedy, route, sum, table, whyLink } from "./widgets.js";

const SCHEMES = ["http", "https", "socks5"];
const DEFAULT_SCHEMES = ["http", "https"];
/** The most groups of waiting leases that the view lists. */
const MAX_WAITERS = 10;
const MAX_SUGGESTIONS = 100;

const schemes = () => route().params.schemes?.split(",") ?? DEFAULT_SCHEMES;

/** Returns the URL that answers the question in the page's address, or null if there is no question yet. */
export function whyRequest() {
  const { namespace, pool, site, selector } = route().params;
  if (!namespace) return null;
  // A pool is written as NAME or NAMESPACE/NAME.
  const [, poolNamespace, name] = pool?.match(/^(?:([^/]*)\/)?(.*)$/) ?? [];
  const spec = { poolRef: pool && { name, namespace: poolNamespace }, target: site, schemes: schemes() };
  try {
    if (selector && !pool) spec.selector = JSON.parse(selector);
  } catch {
    // Send a selector that is no JSON as it is. The plugin then refuses it, and says why.
    spec.selector = selector;
  }
  return `api/why?${new URLSearchParams({ namespace, spec: JSON.stringify(spec) })}`;
}

/** Returns the page's address for the question in a submitted form. */
export function whySubmitted(form) {
  const fields = ["namespace", "pool", "site", "selector"].map((name) => [name, form.get(name)?.trim()]);
  return href("why", { ...Object.fromEntries(fields), schemes: form.getAll("scheme").join() });
}

/** Draws the view. `data` is the overview, and `answer` is the response of `api/why`, or null while it loads. */
export function why(data, answer) {
  return [
    card("Why does my crawler get no proxy?", form(data)),
    route().params.namespace && card("Answer", verdict(data, answer)),
    card("Leases that wait now", notices(data, "proxyleases"), waiters(data)),
  ];
}

function form(data) {
  const { params } = route();
  const field = (title, name, suggestions, attributes) =>
    h(
      "label",
      title,
      h("input", { name, value: params[name] ?? "", list: `${name}s`, autocomplete: "off", spellcheck: "false", ...attributes }),
      h("datalist", { id: `${name}s` }, [...new Set(suggestions)].slice(0, MAX_SUGGESTIONS).map((value) => h("option", { value }))),
    );
  const scheme = (value) => h("label", h("input", { type: "checkbox", name: "scheme", value, checked: schemes().includes(value) }), value);
  const namespaces = data.pools.map((pool) => pool.namespace);
  // The form proposes the user's own namespace, unless only others have pools.
  const ownNamespace = data.cluster.namespace;
  const proposed = namespaces.includes(ownNamespace) ? ownNamespace : (namespaces[0] ?? ownNamespace);
  const namespace = params.namespace ?? proposed;
  return h(
    "form",
    field("Namespace of the crawler", "namespace", namespaces, { value: namespace, required: true }),
    field("Pool", "pool", data.pools.map(fullName), { placeholder: "any proxy of the namespace" }),
    field("Site", "site", data.sites.map((row) => row.why.spec.target).filter(Boolean), { placeholder: "shop.example.com" }),
    h("fieldset", h("legend", "Schemes"), SCHEMES.map(scheme)),
    h("button.button.primary", "Ask"),
    params.selector && field("Selector", "selector", []),
  );
}

/** The sentence that says how many proxies a lease can get. */
function headline({ free, fallbackPool }, total, site) {
  if (!total) return "There is no proxy to choose from";
  const forSite = site ? ` for ${site}` : "";
  const ofPool = fallbackPool ? ` of the fallback pool ${fallbackPool}` : "";
  return `A lease${forSite} can get ${free ? number(free) : "none"} of ${count(total, "proxy", "proxies")}${ofPool}`;
}

/** Draws the answer: the limits of the site, how many proxies are free, and why the others are not. */
function verdict(data, answer) {
  if (!answer) return h("p.empty", "Asking the lease API …");
  if (answer.invalid) return h("p.notice.unavailable", answer.invalid);
  if (answer.access) return refusal("leasereviews", answer.access);
  const { free, reasons = [], proxies = [] } = answer.review;
  const total = free + sum(reasons, (reason) => reason.proxies);
  const { site } = route().params;
  const hint = site
    ? "If your crawler still gets none, its session may need its own exit, or its pod may have too many leases."
    : "Name the site: cooldowns and maxLeasesPerTarget apply to each site.";
  // A running crawl usually has all proxies for its site, which is no fault.
  const isInUse = reasons.some(({ reason }) => reason === "AtTargetCapacity");
  const toneWithoutProxy = isInUse ? "plain" : "bad";
  // A remedy of the answer names the pool or the site, so it is better than the general one.
  const advice = (reason) => {
    if (Object.hasOwn(answer.remedies, reason)) return answer.remedies[reason];
    return REMEDIES.has(reason) && { advice: REMEDIES.get(reason) };
  };
  const reasonColumns = [
    { title: "Proxies", kind: "nowrap", cell: (row) => [bar(row.proxies, total, "warn"), number(row.proxies)] },
    { title: "Reason", kind: "name", cell: (row) => row.reason },
    { title: "Meaning", cell: (row) => row.message },
    { title: "What to do", cell: (row) => (advice(row.reason) ? remedy(advice(row.reason)) : none()) },
  ];
  const name = (row) => fullName(row.proxy);
  const proxyColumns = [
    { title: "Proxy", kind: "name", cell: (row) => link("proxies", name(row), name(row)), sort: name },
    { title: "Verdict", cell: (row) => badge(row.reason ? "warn" : "good", row.reason ?? "Free"), sort: (row) => row.reason },
    { title: "Ends, if no lease is renewed", cell: (row) => (row.until ? relative(row.until, data) : none()), sort: (row) => row.until },
  ];
  return [
    limits(answer.limits),
    h(`div.problem.${free ? "good" : toneWithoutProxy}`, { role: "status" }, h("div", h("h3", headline(answer.review, total, site)), free > 0 && h("p", hint))),
    h("div", reasons.length > 0 && table(reasonColumns, reasons, (row) => row.reason)),
    h("div.spaced", proxies.length > 0 && longTable(proxyColumns, proxies, name)),
  ];
}

/** Draws what limits the crawl: the `conclusions`, of which the first is bold, and then the facts about each site. */
function limits({ sites, conclusions }) {
  const site = ([name, facts]) => h("p", link("sites", name, name), `: ${facts.join(" ")}`);
  return h("div.facts", conclusions.map((sentence, index) => h("p", index ? sentence : h("strong", sentence))), sites.map(site));
}

/** Draws the table of waiting leases. Each row is a group of leases that want the same kind of proxy. */
function waiters({ waiters: groups, access }) {
  if (!groups.length) return empty("No lease waits", access.proxyleases);
  const columns = [
    { title: "Leases", cell: (group) => number(group.leases) },
    { title: "Namespace", cell: (group) => group.why.namespace },
    { title: "Pool", cell: (group) => group.why.spec.poolRef?.name ?? none() },
    { title: "Site", cell: (group) => group.why.spec.target ?? none() },
    { title: "Ask", kind: "action", cell: (group) => whyLink(group.why) },
  ];
  const more = groups.length > MAX_WAITERS && h("p.more", link("leases", "Pending", "All leases that wait"));
  return [table(columns, groups.slice(0, MAX_WAITERS), (group) => JSON.stringify(group.why)), more];
}
