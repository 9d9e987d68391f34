// The view Leases: a table of all leases, in which those that wait come first.

import { h } from "./dom.js";
import { badge, card, count, empty, exitName, filterBox, fullName, isRead, link, longTable, none, note, refusal, relative, whyLink } from "./widgets.js";

// The colour of each phase, in the order of the table.
const PHASE_TONES = { Pending: "warn", Revoked: "bad", Bound: "good", Expired: "plain" };

/** Draws the pod that holds a lease, if there is one, and its user, which for a pod is its ServiceAccount. */
function holder({ pod, user }) {
  const account = user.match(/^system:serviceaccount:(.*):(.*)$/);
  const name = account ? `ServiceAccount ${account[1]}/${account[2]}` : user;
  return pod ? [pod, note(name)] : name;
}

/** Says whose leases the table has, unless it has all. `accessToOthers` is that to the leases on the namespace's proxies. */
function whose({ only }, accessToOthers, { hasProxies }) {
  if (!only) return null;
  if (isRead(accessToOthers)) return h("p.notice.plain", `These are the leases of namespace ${only}, and those of other namespaces on its proxies.`);
  const cause = accessToOthers.state === "forbidden" ? "you may not list poolusages. The role crawl-fleet-owner allows that." : `poolusages cannot be read: ${accessToOthers.message}`;
  const others = hasProxies && ` Those of other namespaces on its proxies are missing, because ${cause}`;
  return h("p.notice.forbidden", `These are only the leases of namespace ${only}.`, others);
}

/** Draws the view. `data` is the overview, and `list` is the response of `api/leases`, or null while it loads. */
export function leases(data, { list }) {
  const byPhase = Map.groupBy(list?.leases ?? [], (lease) => lease.phase);
  const phases = Object.keys(PHASE_TONES).filter((phase) => byPhase.has(phase));
  const chip = (phase) => link("leases", phase, badge(PHASE_TONES[phase], count(byPhase.get(phase).length, phase, phase)));
  const tools = h("div.tools", filterBox(), h("div.chips", phases.map(chip)));
  return card("Leases", tools, content(data, list, phases.flatMap((phase) => byPhase.get(phase))));
}

/**
 * Draws the table of `all` leases, or says why there is none. `list.access` says whether the user could read leases,
 * and `access.only` names the one namespace that was read.
 */
function content(data, list, all) {
  if (!list) return h("p.empty", "Reading the leases …");
  const { access, accessToOthers, unreadable } = list;
  if (!isRead(access) && !all.length) return refusal("proxyleases", access);
  const timeColumn = (title, field) => ({
    title,
    kind: "nowrap",
    cell: (lease) => (lease[field] ? relative(lease[field], data) : none()),
    sort: (lease) => lease[field],
  });
  const textColumn = (title, field, noteOf) => ({
    title,
    cell: (lease) => [lease[field] ?? none(), note(noteOf?.(lease))],
    sort: (lease) => lease[field],
  });
  // A lease without a proxy gets the button "Why no proxy?" in its place.
  const proxy = (lease) => {
    if (!lease.proxy) return lease.why && whyLink(lease.why);
    const [, name] = lease.proxy.split("/");
    return link("proxies", lease.proxy, name);
  };
  const columns = [
    { ...textColumn("Lease", "name", (lease) => lease.namespace), kind: "name" },
    { title: "Phase", cell: (lease) => [badge(PHASE_TONES[lease.phase], lease.phase), note(lease.reason)], sort: (lease) => lease.phase },
    textColumn("Pool", "pool"),
    textColumn("Site", "site", (lease) => lease.session && `session ${lease.session}`),
    { title: "Proxy", kind: "nowrap", cell: (lease) => [proxy(lease), note(exitName(lease))], sort: (lease) => lease.proxy },
    { title: "Holder", kind: "holder", cell: holder, sort: (lease) => lease.pod ?? lease.user },
    timeColumn("Since", "acquired"),
    timeColumn("Ends", "expires"),
  ];
  return [
    h(
      "div",
      isRead(access) ? whose(access, accessToOthers, data) : refusal("proxyleases", access),
      unreadable.map((message) => h("p.notice.unavailable", message)),
    ),
    all.length ? longTable(columns, all, fullName) : empty("There are no leases", access),
  ];
}
