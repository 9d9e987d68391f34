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
const DETAILS = { proxies: "Proxies", sites: "Details", leases: "Leases", scalers: "AutoScaler" };

/** Draws the view. `histories` is the response of `api/rates`, with the samples for the charts of the sites. */
export function overview(data, histories) {
  return [
    figures(data),
    h("section.problems", { "aria-label": "Problems" }, problems(data), blindSpots(data)),
    sites(data, histories),
    card("Pools", notices(data, "proxypools", "leasedemands"), pools(data)),
  ];
}

const runningCrawls = (data) => data.summary.sites.filter((row) => row.level !== "idle");

/** Whether the sums can be trusted. Without any site, a zero is true only if the user could read the usage. */
const areSumsKnown = ({ summary, access }) => summary.sites.length > 0 || isRead(access.proxyusages);

/** Whether proxies are in use although no crawl is running, because leases without a site are in no summary. */
function hasOnlyLeasesWithoutSite(data) {
  const hasActiveLeases = data.proxies.some((proxy) => proxy.slots?.active > 0);
  const hasLeasesForSites = data.summary.sites.some((row) => row.leases > 0);
  return hasActiveLeases && !hasLeasesForSites && runningCrawls(data).length === 0;
}

/** The pages a second of all sites, or null if that is unknown. */
function pagesPerSecond(data) {
  if (!areSumsKnown(data) || hasOnlyLeasesWithoutSite(data)) return null;
  return data.summary.sites.length > 0 ? data.summary.total.pagesPerSecond : 0;
}

/** The note below the number of crawls. `troubled` are those that need attention, the worst first. */
function crawlsNote(data, troubled) {
  if (troubled.length > 0) return badge(toneOf(troubled[0]), `${count(troubled.length, "needs", "need")} attention`);
  if (!areSumsKnown(data)) return null;
  const unknown = data.summary.sites.filter((row) => row.state === "Unknown");
  if (unknown.length > 0) return `${number(unknown.length)} in an unknown state`;
  if (runningCrawls(data).length > 0) return "none needs attention";
  return hasOnlyLeasesWithoutSite(data) ? "leases without a site are not counted" : "none is running";
}

function crawlsFigure(data) {
  const running = runningCrawls(data);
  const troubled = running.filter((row) => row.level !== "ok");
  const allRight = running.length > 0 ? `${number(running.length - troubled.length)} of ${number(running.length)}` : "–";
  return figure("crawls", "Crawls that are all right", allRight, note(crawlsNote(data, troubled)));
}

/** Draws what the machines cost, or nothing if none has a price. */
function machinesFigure(data) {
  const cost = machineCost(data.pools);
  if (!cost) return null;
  const remark = cost.isPartial ? "some machines have no price" : "at the present size of the pools";
  return figure("machines", "Machine cost a day", cost.amount, note(remark));
}

/** Draws the row of large numbers at the top. */
function figures(data) {
  const { total } = data.summary;
  const refusedShare = ({ successes, refusals }) => (refusals ? refusals / (successes + refusals) : 0);
  const pagesChart = sparkline(data.trend, (sample) => sample.successes, "Pages a second");
  const refusalsChart = sparkline(data.trend, refusedShare, "The share refused", FEW_REFUSALS);
  const cost = areSumsKnown(data) ? total.costToday : null;
  return h(
    "div.figures",
    figure("pages", "Pages a second", rate(pagesPerSecond(data)), pagesChart, note("in the last minute")),
    figure("refusals", "Requests refused", percent(total.refusedPercent), refusalsChart, note("in the last minute")),
    figure("cost", "Traffic cost today", money(cost), note(link("usage", "", "By day, site and pool"))),
    machinesFigure(data),
    crawlsFigure(data),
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

/** Only the problem of a site has a `state`. */
const isOfSite = (found) => Boolean(found.state);

/** Draws the paragraph that says what to do about a problem, if it has a remedy. */
function whatToDo(found) {
  if (!found.remedy) return null;
  // A site's verdict already includes the advice, so its card adds only the command.
  if (isOfSite(found)) return h("p.remedy", copyable(found.remedy.command));
  return h("p.remedy", h("strong", "What to do: "), remedy(found.remedy));
}

/** Draws the buttons of a problem's card. */
function actions(found) {
  const buttons = [];
  if (found.view) {
    const [view, filter] = found.view;
    buttons.push(h("a.button", { href: href(view, { q: filter }) }, DETAILS[view]));
  }
  if (found.why && !isOfSite(found)) buttons.push(whyLink(found.why));
  return h("div.actions", buttons);
}

/** Draws the card of a problem. */
function problem(found) {
  return h(
    `article.problem.${toneOf(found)}.${isOfSite(found) ? "brief" : ""}`,
    h("h2", badge(toneOf(found), found.level === "fail" ? "Failure" : "Warning"), found.title),
    h("p", found.cause),
    whatToDo(found),
    found.effects.length > 0 && h("details", h("summary", `Show its ${count(found.effects.length, "effect")}`), `${found.effects.join(". ")}.`),
    actions(found),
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
function unserved({ forScaling, needOwnExit = 0, fitNoProxy = 0, atSiteLimit = 0, spare = 0 }) {
  const { waiting, denied, deniedInCooldown } = forScaling;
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
  // An owner may see the cost without the permission for proxyusages.
  const traffic = ({ trafficCostToday: cost, namespace }) =>
    cost > 0 || covers(proxyusages, namespace) ? money(cost) : missing(proxyusages, namespace);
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
