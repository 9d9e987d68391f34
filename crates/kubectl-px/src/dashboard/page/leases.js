// All leases. Those that wait come first.

import { h } from "./dom.js";
import { badge, card, count, empty, exitName, filterBox, filtered, fullName, isRead, link, longTable, none, note, refusal, relative, whyLink } from "./widgets.js";

const PHASES = { Pending: "warn", Revoked: "bad", Bound: "good", Expired: "plain" };

export function leases(data, list) {
  const byPhase = Map.groupBy(list?.leases ?? [], (lease) => lease.phase);
  const phases = Object.keys(PHASES).filter((phase) => byPhase.has(phase));
  const chip = (phase) => link("leases", phase, badge(PHASES[phase], count(byPhase.get(phase).length, phase, phase)));
  const tools = h("div.tools", filterBox("Name, holder, pool, site, session, proxy or IP address"), h("div.chips", phases.map(chip)));
  return card("Leases", tools, content(data, list, phases.flatMap((phase) => byPhase.get(phase))));
}

function content(data, list, all) {
  if (!list) return h("p.empty", "Reading the leases …");
  const { access, unreadable } = list;
  if (!isRead(access)) return refusal("proxyleases", access);
  const time = (title, field) => ({
    title,
    kind: "nowrap",
    cell: (lease) => (lease[field] ? relative(lease[field], data) : none()),
    sort: (lease) => lease[field],
  });
  const text = (title, field, second) => ({
    title,
    cell: (lease) => [lease[field] ?? none(), note(second?.(lease))],
    sort: (lease) => lease[field],
  });
  const proxy = (lease) => (lease.proxy ? link("proxies", lease.proxy, lease.proxy.split("/")[1]) : lease.why && whyLink(lease.why));
  const columns = [
    { ...text("Lease", "name", (lease) => lease.namespace), kind: "name" },
    { title: "Phase", cell: (lease) => [badge(PHASES[lease.phase], lease.phase), note(lease.reason)], sort: (lease) => lease.phase },
    text("Pool", "pool"),
    text("Site", "site", (lease) => lease.session && `session ${lease.session}`),
    { title: "Proxy", kind: "nowrap", cell: (lease) => [proxy(lease), note(exitName(lease))], sort: (lease) => lease.proxy },
    text("Holder", "holder"),
    time("Created", "created"),
    time("Ends", "expires"),
  ];
  const texts = (lease) => [fullName(lease), lease.phase, lease.reason, lease.pool, lease.site, lease.session, lease.proxy, exitName(lease), lease.holder];
  return [
    h(
      "div",
      access.only && h("p.notice.forbidden", `Leases outside namespace ${access.only} are forbidden.`),
      unreadable.map((message) => h("p.notice.unavailable", message)),
    ),
    all.length ? longTable(columns, filtered(all, texts), fullName) : empty("There are no leases", access),
  ];
}
