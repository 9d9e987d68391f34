// The view Overview: the main figures, the problems, the sites, and the pools. `data` is the response of
// `api/overview`.

import { sparkline } from "./chart.js";
import { h } from "./dom.js";
import { sites } from "./sites.js";
import { badge, bar, card, copyable, count, covers, empty, figure, fullName, href, isRead, link, machineCost, missing, money, none, note, notices, number, percent, rate, remedy, table, toneOf, whyLink } from "./widgets.js";

const MAX_UNFOLDED_PROBLEMS = 6;
const MAX_UNCHECKED_NOTICES = 3;
/** The chart of the refused share has a scale of at least 20 %, so that a few refusals look small. */
const FEW_REFUSALS = 0.2;
// The text of a problem's button for each view that it can lead to.
const DETAILS = { proxies: "Proxies", sites: "Details", rates: "Details", leases: "Leases", scalers: "AutoScaler" };

/** Draws the view. `histories` is the response of `api/rates`, with the samples for the charts of the sites. */
export function overview(data, histories) {
  return [
    figures(data),
    h("section.problems", { "aria-label": "Problems" }, problems(data), blindSpots(data)),
    sites(data, histories),
    card("Pools", notices(data, "proxypools", "leasedemands"), pools(data)),
  ];
}

/** The note below the number of crawls while none needs attention. */
function calmNote(unknown, running, hasOnlyLeasesWithoutSite) {
  if (unknown) return `${number(unknown)} in an unknown state`;
  if (running) return "none needs attention";
  return hasOnlyLeasesWithoutSite ? "leases without a site are not counted" : "none is running";
}

/** Draws the row of large numbers at the top. */
function figures({ summary: { total, sites: rows }, trend, access, proxies, pools }) {
  // Without any site, a zero is true only if the user could read the usage.
  const isKnown = rows.length > 0 || (access.proxyusages && isRead(access.proxyusages));
  const ifKnown = (value) => (isKnown ? value : null);
  const refusedShare = ({ successes, refusals }) => refusals && refusals / (successes + refusals);
  const running = rows.filter((row) => row.level !== "idle");
  const troubled = running.filter((row) => row.level !== "ok");
  const crawls = running.length ? `${number(running.length - troubled.length)} of ${number(running.length)}` : "–";
  const unknown = rows.filter((row) => row.state === "Unknown").length;
  // Leases without a site are in no summary.
  const hasActiveLeases = proxies.some((proxy) => proxy.slots?.active > 0);
  const hasLeasesForSites = rows.some((row) => row.leases > 0);
  const hasOnlyLeasesWithoutSite = !running.length && hasActiveLeases && !hasLeasesForSites;
  const calm = isKnown && calmNote(unknown, running.length, hasOnlyLeasesWithoutSite);
  const warning = `${count(troubled.length, "needs", "need")} attention`;
  const attention = troubled.length ? badge(toneOf(troubled[0]), warning) : calm;
  const pages = rows.length ? total.pagesPerSecond : ifKnown(0);
  const machines = machineCost(pools);
  return h(
    "div.figures",
    figure("pages", "Pages a second", rate(hasOnlyLeasesWithoutSite ? null : pages), sparkline(trend, (sample) => sample.successes, "Pages a second"), note("in the last minute")),
    figure("refusals", "Requests refused", percent(total.refusedPercent), sparkline(trend, refusedShare, "The share refused", FEW_REFUSALS), note("in the last minute")),
    figure("cost", "Traffic cost today", money(ifKnown(total.costToday)), note(link("usage", "", "By day, site and pool"))),
    machines && figure("machines", "Machine cost a day", machines.amount, note(machines.isPartial ? "some machines have no price" : "at the present size of the pools")),
    figure("crawls", "Crawls that are all right", crawls, note(attention)),
  );
}

/** Draws the line above the other views that names the worst problem. */
export function problemSummary({ problems: [first, ...others] }) {
  const more = others.length > 0 && h("span.muted", ` and ${count(others.length, "more problem")}`);
  return first && h(`a.summary.${toneOf(first)}`, { href: href("overview") }, h("strong", first.title), more);
}

function problems(data) {
  if (!data.problems.length) {
    const isAllChecked = Object.values(data.access).every(isRead) && !data.unchecked.length;
    const text = isAllChecked ? "No problems found" : "No problems in the parts that were checked";
    return h(`article.problem.${isAllChecked ? "good" : "plain"}`, h("h2", text));
  }
  const cards = data.problems.map(problem);
  const first = cards.slice(0, MAX_UNFOLDED_PROBLEMS);
  const rest = cards.slice(MAX_UNFOLDED_PROBLEMS);
  const title = count(rest.length, "more problem");
  return [h("div.cards", first), rest.length > 0 && h("details", { "data-key": "more" }, h("summary", title), h("div.cards", rest))];
}

/** Draws the card of a problem. Only the problem of a site has a `state`. */
function problem(found) {
  // The view with the details, and the text for its filter.
  const [view, q] = found.view ?? [];
  // A site's verdict already includes the advice, so its card adds only the command.
  const next = found.remedy && (found.state ? copyable(found.remedy.command) : [h("strong", "What to do: "), remedy(found.remedy)]);
  return h(
    `article.problem.${toneOf(found)}.${found.state ? "brief" : ""}`,
    h("h2", badge(toneOf(found), found.level === "fail" ? "Failure" : "Warning"), found.title),
    h("p", found.cause),
    next && h("p.remedy", next),
    found.effects.length > 0 && h("details", h("summary", `Show its ${count(found.effects.length, "effect")}`), `${found.effects.join(". ")}.`),
    h("div.actions", view && h("a.button", { href: href(view, { q }) }, DETAILS[view]), found.why && !found.state && whyLink(found.why)),
  );
}

/**
 * Lists what RBAC hides, and the pools in which no trial lease was possible, so that silence is not taken for health.
 */
function blindSpots({ access, cluster, unchecked }) {
  const resourcesWhere = (test) => Object.keys(access).filter((resource) => test(access[resource]));
  const forbidden = resourcesWhere((part) => part.state === "forbidden");
  const narrowed = resourcesWhere((part) => part.only);
  return [
    forbidden.length > 0 && h("p.notice.forbidden", h("strong", "Forbidden, so not checked: "), forbidden.join(", ")),
    narrowed.length > 0 &&
      h("p.notice.forbidden", h("strong", `Forbidden outside namespace ${cluster.namespace}: `), narrowed.join(", ")),
    unchecked.slice(0, MAX_UNCHECKED_NOTICES).map((text) => h("p.notice.forbidden", h("strong", "Leasing: "), text)),
    unchecked.length > MAX_UNCHECKED_NOTICES && h("p.notice.forbidden", "The table of pools shows which others were not checked."),
  ];
}

function updateProgress({ update: { updated, isHalted, message }, desired }) {
  const text = `${number(updated)} of ${number(desired)} updated${isHalted ? ", halted" : ""}`;
  return h("div", { title: message }, bar(updated, Math.max(updated, desired), isHalted ? "bad" : "info"), text);
}

/** Draws a badge for each reason why leases of a pool have no proxy. The argument is the pool's LeaseDemand. */
function unserved({ forScaling, needOwnExit = 0, fitNoProxy = 0, atSiteLimit = 0, spare = 0, ...topLevel }) {
  // Servers before version 0.3.0 have these numbers at the top level.
  const { waiting, denied, deniedInCooldown } = forScaling ?? topLevel;
  // A spare lease waits only to make a crawl faster that already has exits.
  const groups = [
    { leases: waiting - spare, text: "waiting" },
    { leases: spare, text: "extra", tone: "plain" },
    { leases: denied, text: "denied" },
    { leases: deniedInCooldown, text: "waiting for cooldowns" },
    { leases: atSiteLimit, text: "at the limit of their site" },
    { leases: needOwnExit + fitNoProxy, text: "without a suitable proxy" },
  ].filter(({ leases }) => leases > 0);
  if (!groups.length) return h("span.muted", "0");
  return h("div.chips", groups.map(({ leases, text, tone = "bad" }) => badge(tone, `${number(leases)} ${text}`)));
}

/** Draws the table of pools. Most of the local functions draw one cell. */
function pools(data) {
  const { proxypools, leasedemands, autoscalers, proxyusages } = data.access;
  if (!data.pools.length) return empty("There are no pools", proxypools, leasedemands);
  // Makes a cell from the pool's LeaseDemand, or says why that is missing.
  const ofDemand = (cell) => (pool) => (pool.demand ? cell(pool.demand, pool) : missing(leasedemands, pool.namespace));
  const members = ({ members, demand, namespace }) => [
    members ? `${number(members.ready)} of ${number(members.desired)}` : missing(proxypools, namespace),
    note(Object.entries(demand?.notLeasable ?? {}).map(([reason, proxies]) => `${proxies} ${reason}`).join(", ")),
  ];
  const zonesAndUpdate = ({ members }) => {
    const zones = Object.entries(members?.zones ?? {}).map(([zone, machines]) => h("div", `${number(machines)} in ${zone}`));
    return [zones.length ? zones : none(), members?.update && updateProgress(members)];
  };
  // Leases keep their proxy when it stops accepting new ones, and then its slots are not in the capacity.
  const slots = ({ active, capacity }, { reserved }) => [
    bar(active, Math.max(active, capacity), active + reserved >= capacity ? "warn" : "info"),
    active > capacity ? number(active) : `${number(active)} of ${number(capacity)}`,
    active > capacity && note(capacity ? `usable proxies have only ${count(capacity, "slot")}` : "on proxies that accept no new leases"),
    reserved > 0 && note(`${number(reserved)} kept for other namespaces`),
  ];
  const grants = (pool) => {
    if (pool.grants === null) return badge("plain", "not checked");
    return pool.grants ? badge("good", "yes") : badge("bad", "no");
  };
  const scaler = ({ scaler, namespace }) =>
    scaler ? link("scalers", `${namespace}/${scaler.name}`, `${scaler.min} to ${scaler.max}`) : missing(autoscalers, namespace);
  const machines = (pool) => {
    if (!pool.members?.machineCost) return missing(proxypools, pool.namespace);
    const cost = machineCost([pool]);
    if (!cost) return h("span.muted", { title: "Set placements[].pricePerHour in the pool" }, "no price");
    return [cost.amount, cost.isPartial && note("some have no price")];
  };
  // An older server has no daily sums, and an owner may see the cost without the permission for proxyusages.
  const traffic = ({ trafficCostToday: cost, namespace }) => {
    if (!proxyusages) return none();
    return cost > 0 || covers(proxyusages, namespace) ? money(cost) : missing(proxyusages, namespace);
  };
  const columns = [
    { title: "Pool", kind: "name", cell: (pool) => link("proxies", fullName(pool), fullName(pool)) },
    { title: "Ready proxies", cell: members },
    { title: "Zones and update", kind: "nowrap", cell: zonesAndUpdate },
    { title: "Grants leases", cell: grants },
    { title: "Slots in use", kind: "nowrap", cell: ofDemand(slots) },
    { title: "Leases without a proxy", cell: ofDemand(unserved) },
    { title: "Machines a day", kind: "number", cell: machines },
    { title: "Traffic today", kind: "number", cell: traffic },
    { title: "AutoScaler", cell: scaler },
    { title: "Ask", kind: "action", cell: (pool) => whyLink(pool.why) },
  ];
  return table(columns, data.pools, fullName);
}
