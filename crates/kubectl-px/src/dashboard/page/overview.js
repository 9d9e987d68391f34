// The view Overview: the main figures, the problems, the sites, and the pools. `data` is the response of
// `api/overview`.

import { sparkline } from "./chart.js";
import { h } from "./dom.js";
import { sites } from "./sites.js";
import { answerText, badge, bar, card, copyable, count, coverageGap, coverageNote, covers, empty, exactly, figure, fullName, href, isRead, lastKnown, link, machineCost, missing, money, none, note, notices, number, percent, rate, remedy, sum, table, toneOf, unreadNamespace, whyLink } from "./widgets.js";

const MAX_UNFOLDED_PROBLEMS = 6;
/** The chart of the refused share has a scale of at least 20 %, so that a few refusals look small. */
const FEW_REFUSALS = 0.2;
// The text of a problem's button for each view that it can lead to.
const DETAILS = { proxies: "Proxies", sites: "Details", scalers: "AutoScaler" };

/** Draws the view. `extra` has the responses that the table of sites needs. */
export function overview(data, extra) {
  return [
    figures(data),
    h("section.problems", { "aria-label": "Problems" }, coverageGap(data.coverage, data), problems(data), blindSpots(data)),
    sites(data, extra),
    card("Pools", pools(data), foreignPools(data)),
  ];
}

const runningCrawls = (data) => data.sites.filter((row) => row.level !== "idle");
const unknownCrawls = (data) => data.sites.filter((row) => row.state === "Unknown");

/** Whether proxies are in use although no crawl is running, because leases without a site are in no summary. */
function hasOnlyLeasesWithoutSite(data) {
  const hasLeasesForSites = data.sites.some((row) => row.leases > 0);
  return data.hasActiveLeases && !hasLeasesForSites && runningCrawls(data).length === 0;
}

/** The pages a second of all sites, or null if that is unknown. */
function pagesPerSecond(data) {
  if (hasOnlyLeasesWithoutSite(data)) return null;
  if (data.sites.length > 0) return data.total.pagesPerSecond;
  return data.coverage.isKnown ? 0 : null;
}

/** The note below the number of crawls. `troubled` are those that need attention, the worst first. */
function crawlsNote(data, troubled) {
  if (troubled.length > 0) return badge(toneOf(troubled[0]), `${count(troubled.length, "needs", "need")} attention`);
  if (!data.coverage.isKnown) return null;
  const unknown = unknownCrawls(data);
  if (unknown.length > 0) return `${number(unknown.length)} in an unknown state`;
  if (runningCrawls(data).length > 0) return "none needs attention";
  if (!hasOnlyLeasesWithoutSite(data)) return "none is running";
  return data.coverage.gap ? "leases of other namespaces, or without a site, are not counted" : "leases without a site are not counted";
}

function crawlsFigure(data) {
  const running = runningCrawls(data);
  const troubled = running.filter((row) => row.level !== "ok");
  const all = running.length + unknownCrawls(data).length;
  const allRight = running.length > 0 ? `${number(running.length - troubled.length)} of ${number(all)}` : "–";
  return figure("crawls", "Crawls that are all right", allRight, note(crawlsNote(data, troubled)), coverageNote(data.coverage));
}

/** Draws what the machines cost, or nothing if none has a price. */
function machinesFigure(data) {
  const cost = machineCost(data.pools);
  if (!cost) return null;
  const remark = cost.isPartial ? "some machines of the pools have no price" : "at the present size of the pools";
  const { only } = data.access.proxypools;
  const leftOut = data.machinesWithoutPool > 0 && note(`not counting ${count(data.machinesWithoutPool, "machine")} without a pool`);
  return figure("machines", "Machine cost a day", cost.amount, note(remark), leftOut, coverageNote({ label: only && `namespace ${only}` }));
}

const probesNote = (cost) => cost > 0 && note(`probes add about ${money(cost)} a day`);

/** Draws the row of large numbers at the top. */
function figures(data) {
  const { total, coverage } = data;
  const refusedShare = ({ successes, refusals }) => (refusals ? refusals / (successes + refusals) : 0);
  const pagesChart = sparkline(data.trend, (sample) => sample.successes, "Pages a second");
  const refusalsChart = sparkline(data.trend, refusedShare, "The share refused", FEW_REFUSALS);
  const cost = coverage.isKnown ? total.costToday : null;
  const probes = sum(data.pools, (pool) => pool.members?.probeCost ?? 0);
  const whose = coverageNote(coverage);
  return h(
    "div.figures",
    figure("pages", "Pages a second", rate(pagesPerSecond(data)), pagesChart, note("in the last minute"), whose),
    figure("refusals", "Requests refused", percent(total.refusedPercent), refusalsChart, note("in the last minute"), whose),
    figure("cost", "Traffic cost today", money(cost), note(link("usage", "", "By day, site and pool")), probesNote(probes), whose),
    machinesFigure(data),
    crawlsFigure(data),
  );
}

/** Draws the line above the other views that names the worst problem. */
export function problemSummary({ problems: all }) {
  const [first] = all;
  if (!first) return null;
  const howMany = badge(toneOf(first), count(all.length, "problem"));
  return h(`a.summary.${toneOf(first)}`, { href: href("overview") }, howMany, " ", h("strong", first.title), " ", h("span.muted", first.cause));
}

function problems(data) {
  if (!data.problems.length) {
    const isAllChecked = Object.values(data.access).every(isRead) && !data.coverage.gap && !data.notes.some((found) => found.isUnchecked);
    const { only } = Object.values(data.access).find((part) => part.only) ?? {};
    const where = only ? ` in namespace ${only}` : "";
    const text = isAllChecked ? `No problems found${where}` : `Not everything could be checked${where}. The rest shows no problem.`;
    return h(`article.problem.${isAllChecked ? "good" : "plain"}`, h("h2", text));
  }
  const cards = data.problems.map(problem);
  const first = cards.slice(0, MAX_UNFOLDED_PROBLEMS);
  const rest = cards.slice(MAX_UNFOLDED_PROBLEMS);
  const title = count(rest.length, "more problem");
  return [h("div.cards", first), rest.length > 0 && h("details", { "data-key": "more" }, h("summary", title), h("div.cards", rest))];
}

/** Draws the paragraph that says what to do about a problem, if it has a remedy. */
function whatToDo(found) {
  if (!found.remedy) return null;
  // A site's verdict already includes the advice, so its card adds only the command.
  if (found.isVerdict) return h("p.remedy", copyable(found.remedy.command));
  return h("p.remedy", h("strong", "What to do: "), remedy(found.remedy));
}

/** Draws the buttons of a problem's card. */
function actions(found) {
  const buttons = [];
  if (found.view) {
    const [view, filter] = found.view;
    buttons.push(h("a.button", { href: href(view, { q: exactly(filter) }) }, DETAILS[view]));
  }
  if (found.why) buttons.push(whyLink(found.why));
  return h("div.actions", buttons);
}

/** Draws the card of a problem. */
function problem(found) {
  return h(
    `article.problem.${toneOf(found)}.${found.isVerdict ? "brief" : ""}`,
    h("h2", badge(toneOf(found), found.level === "fail" ? "Failure" : "Warning"), found.title, note(found.crawler)),
    found.why ? answerText(found.cause) : h("p", found.cause),
    whatToDo(found),
    actions(found),
  );
}

/** Lists what RBAC hides, so that silence is not taken for health, and the doctor's notes, which include what it has skipped. */
function blindSpots({ access, notes }) {
  const forbidden = Object.keys(access).filter((resource) => access[resource].state === "forbidden");
  const skipped = notes.filter((found) => found.isUnchecked).length;
  const title = `${count(notes.length, "note")} of the doctor${skipped ? `, with ${count(skipped, "check")} that it has skipped` : ""}`;
  const line = (found) => h("li", h("strong", found.subject), ": ", found.message, found.remedy && note(remedy(found.remedy)));
  return [
    forbidden.length > 0 && h("p.notice.forbidden", h("strong", "Forbidden, so not checked: "), forbidden.join(", ")),
    notes.length > 0 && h("details.notes", { "data-key": "notes" }, h("summary", title), h("ul", notes.map(line))),
  ];
}

/** Names the pools that crawls use, but which lie in a namespace that the page has not read. */
function foreignPools({ sites: crawls, access }) {
  const isUnread = ({ pool, poolNamespace }) =>
    pool && [access.proxypools, access.leasedemands].some(isRead) && !covers(access.proxypools, poolNamespace) && !covers(access.leasedemands, poolNamespace);
  return [...Map.groupBy(crawls.filter(isUnread), (row) => row.poolNamespace)].map(([namespace, rows]) => {
    const names = new Set(rows.map((row) => `${namespace}/${row.pool}`));
    return h("p.notice.forbidden", `Your crawls use ${[...names].join(", ")}. ${unreadNamespace(namespace)}`);
  });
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
    { leases: needOwnExit, text: "waiting for their own exit" },
    { leases: fitNoProxy, text: "that more proxies would not help" },
  ].filter(({ leases }) => leases > 0);
  if (!groups.length) return h("span.muted", "0");
  return h("div.chips", groups.map(({ leases, text, tone = "bad" }) => badge(tone, `${number(leases)} ${text}`)));
}

/** Draws the table of pools. Most of the local functions draw one cell. */
function pools(data) {
  const { proxypools, leasedemands, autoscalers, proxyusages } = data.access;
  const refusals = notices(data, "proxypools", "leasedemands");
  // Either resource has an object for each pool.
  if (!data.pools.length) return empty("There are no pools", proxypools, leasedemands) || refusals;
  // Makes a cell from the pool's LeaseDemand, or says why that is missing.
  const ofDemand = (cell) => (pool) => (pool.demand ? cell(pool.demand, pool) : missing(leasedemands, pool.namespace));
  const members = ({ members, demand, namespace }) => [
    members ? `${number(members.ready)} of ${number(members.desired)}` : missing(proxypools, namespace),
    members && lastKnown(data),
    note(Object.entries(demand?.notLeasable ?? {}).map(([reason, proxies]) => `${proxies} ${reason}`).join(", ")),
  ];
  const zonesAndUpdate = ({ members }) => {
    const zones = Object.entries(members?.zones ?? {}).map(([zone, machines]) => h("div", `${number(machines)} in ${zone}`));
    return [zones.length ? zones : none(), members?.update && updateProgress(members)];
  };
  // Leases keep their proxy when it stops accepting new ones, and then its slots are not in the capacity.
  const slots = ({ active, capacity }) => [
    bar(active, Math.max(active, capacity), active >= capacity ? "warn" : "info"),
    active > capacity ? number(active) : `${number(active)} of ${number(capacity)}`,
    active > capacity && note(capacity ? `usable proxies have only ${count(capacity, "slot")}` : "on proxies that accept no new leases"),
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
  const traffic = ({ trafficCostToday: cost, hasAllTraffic, namespace, members }) => {
    if (!hasAllTraffic && !covers(proxyusages, namespace)) return missing(proxyusages, namespace);
    return [money(cost), !hasAllTraffic && coverageNote({ label: `only by ${namespace}` }), probesNote(members?.probeCost)];
  };
  const columns = [
    { title: "Pool", kind: "name", cell: (pool) => link("proxies", fullName(pool), fullName(pool)) },
    { title: "Ready proxies", cell: members },
    { title: "Zones and update", kind: "zones", cell: zonesAndUpdate },
    { title: "Grants leases", cell: grants },
    { title: "Slots in use", kind: "nowrap", cell: ofDemand(slots) },
    { title: "Leases without a proxy", cell: ofDemand(unserved) },
    { title: "Machines a day", kind: "number", cell: machines },
    { title: "Traffic today", kind: "number", cell: traffic },
    { title: "AutoScaler", cell: scaler },
    { title: "Ask", kind: "action", cell: (pool) => whyLink(pool.why) },
  ];
  return [refusals, table(columns, data.pools, fullName)];
}
