// The view "Why no proxy?". The user describes a lease in a form, and gets the answer of `kubectl px why`.

import { h } from "./dom.js";
import { answerText, badge, card, coverageNote, empty, exactTime, fullName, href, link, longTable, none, notices, number, refusal, route, table, whyLink } from "./widgets.js";

const FIELDS = ["namespace", "pool", "selector", "site"];
const SCHEMES = ["http", "https", "socks5"];
const DEFAULT_SCHEMES = ["http", "https"];
/** The most groups of waiting leases that the view lists. */
const MAX_WAITERS = 10;
const MAX_SUGGESTIONS = 100;

const schemes = () => route().params.schemes?.split(",") ?? DEFAULT_SCHEMES;

/** Returns the URL that answers the question in the page's address, or null if there is no question yet. */
export function whyRequest() {
  const { params } = route();
  if (!params.namespace) return null;
  const fields = FIELDS.map((name) => [name, params[name] ?? ""]);
  return `api/why?${new URLSearchParams([...fields, ["schemes", schemes().join()]])}`;
}

/** Returns the page's address for the question in a submitted form. */
export function whySubmitted(form) {
  const fields = FIELDS.map((name) => [name, form.get(name)?.trim()]);
  return href("why", { ...Object.fromEntries(fields), schemes: form.getAll("scheme").join() });
}

/** Draws the view. `data` is the overview, and `answer` is the response of `api/why`, or null while it loads. */
export function why(data, { answer }) {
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
    field("Pool", "pool", [...data.pools.map(fullName), ...data.sites.map((row) => row.why.pool).filter(Boolean)], { placeholder: "any proxy of the namespace" }),
    field("Labels", "selector", [], { placeholder: "geo=de" }),
    field("Site", "site", data.sites.map((row) => row.why.site).filter(Boolean), { placeholder: "shop.example.com" }),
    h("fieldset", h("legend", "Schemes"), SCHEMES.map(scheme)),
    h("button.button.primary", "Ask"),
  );
}

/** Draws the answer, and below it the verdict for each proxy. */
function verdict(data, answer) {
  if (!answer) return h("p.empty", "Asking the lease API …");
  if (answer.invalid) return h("p.notice.unavailable", answer.invalid);
  if (answer.access) return refusal("leasereviews", answer.access);
  const { free, needsVerb, proxies = [] } = answer.review;
  const name = (row) => fullName(row.proxy);
  const proxyColumns = [
    { title: "Proxy", kind: "name", cell: (row) => link("proxies", name(row), name(row)), sort: name },
    { title: "Verdict", cell: (row) => badge(row.reason ? "warn" : "good", row.justReplaced ? "JustReplaced" : (row.reason ?? "Free")), sort: (row) => row.reason },
    { title: "Ends, if no lease is renewed", cell: (row) => (row.until ? exactTime(row.until, data) : none()), sort: (row) => row.until },
  ];
  return [
    h(`div.problem.${free && !needsVerb ? "info" : "plain"}`, { role: "status" }, answerText(answer.text)),
    h("div.spaced", proxies.length > 0 && longTable(proxyColumns, proxies, name)),
  ];
}

/** Draws the table of waiting leases. Each row is a group of leases that want the same kind of proxy. */
function waiters({ waiters: groups, access }) {
  if (!groups.length) return empty("No lease waits", access.proxyleases);
  const columns = [
    { title: "Leases", cell: (group) => number(group.leases) },
    { title: "Namespace", cell: (group) => group.why.namespace },
    { title: "Pool", cell: (group) => group.why.pool ?? none() },
    { title: "Site", cell: (group) => group.why.site ?? none() },
    { title: "Ask", kind: "action", cell: (group) => whyLink(group.why) },
  ];
  const more = groups.length > MAX_WAITERS && h("p.more", link("leases", "Pending", "All leases that wait"));
  const { only } = access.proxyleases;
  return [coverageNote({ label: only && `only namespace ${only}` }), table(columns, groups.slice(0, MAX_WAITERS), (group) => JSON.stringify(group.why)), more];
}
