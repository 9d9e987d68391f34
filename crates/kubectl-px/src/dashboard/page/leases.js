// The view Leases: a table of all leases, in which those that wait come first.

import { h } from "./dom.js";
import { badge, card, count, empty, exitName, filterBox, filtered, fullName, isRead, link, longTable, none, note, refusal, relative, whyLink } from "./widgets.js";

// The colour of each phase, in the order of the table.
const PHASE_TONES = { Pending: "warn", Revoked: "bad", Bound: "good", Expired: "plain" };

/** Draws the view. `data` is the overview, and `list` is the response of `api/leases`, or null while it loads. */
export function leases(data, list) {
  const byPhase = Map.groupBy(list?.leases ?? [], (lease) => lease.phase);
  const phases = Object.keys(PHASE_TONES).filter((phase) => byPhase.has(phase));
  const chip = (phase) => link("leases", phase, badge(PHASE_TONES[phase], count(byPhase.get(phase).length, phase, phase)));
  const tools = h("div.tools", filterBox("Name, holder, pool, site, session, proxy or IP address"), h("div.chips", phases.map(chip)));
  return card("Leases", tools, content(data, list, phases.flatMap((phase) => byPhase.get(phase))));
}

/**
 * Draws the table of `all` leases, or says why there is none. `list.access` says whether the user could read leases,
 * and `access.only` names the one namespace that was allowed.
 */
function content(data, list, all) {
  if (!list) return h("p.empty", "Reading the leases …");
  const { access, unreadable } = list;
  if (!isRead(access)) return refusal("proxyleases", access);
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
    textColumn("Holder", "holder"),
    timeColumn("Created", "created"),
    timeColumn("Ends", "expires"),
  ];
  const searchedTexts = (lease) => [fullName(lease), lease.phase, lease.reason, lease.pool, lease.site, lease.session, lease.proxy, exitName(lease), lease.holder];
  return [
    h(
      "div",
      access.only && h("p.notice.forbidden", `Leases outside namespace ${access.only} are forbidden.`),
      unreadable.map((message) => h("p.notice.unavailable", message)),
    ),
    all.length ? longTable(columns, filtered(all, searchedTexts), fullName) : empty("There are no leases", access),
  ];
}
