// The grid of exits that an opened site shows: what crawlers have reported about each exit, and its cooldown. In these
// reports, `success` is the percentage of requests that succeeded, and `block` is the name of the last block page.

import { h } from "./dom.js";
import { COOLDOWNS, count, covers, duration, exactTime, exitName, fullName, isRead, link, note, notices, number, paged, unreadNamespace } from "./widgets.js";

const PAGE_SIZE = 40;

/** What a cooldown and a block page add to the `troubleScore` of an exit. */
const COOLDOWN_WEIGHT = 1000;
const BLOCK_PAGE_WEIGHT = 100;
/** The least percentages of successes at which an exit is shown as good, and as no worse than a warning. */
const GOOD_PERCENT = 90;
const WARNING_PERCENT = 50;

/** A number to sort exits by. A cooldown weighs most, then a block page, and then the share of requests that failed. */
function troubleScore({ cooldown, block, success }) {
  // Any exit with reports gets at least 1, so that it comes before those without.
  const failures = success === null ? 0 : 101 - success;
  if (cooldown) return COOLDOWN_WEIGHT + failures;
  return block ? BLOCK_PAGE_WEIGHT + failures : failures;
}

/**
 * Shows the exits of a row's pool, those with most trouble first. If the pool is unknown, it shows those of the row's
 * namespace that were used for the site. `grid` is the response of `api/exits`.
 */
export function exitGrid(data, { site, state, namespace, poolNamespace, pool }, grid) {
  const { proxies, proxyendpoints, proxycooldowns } = data.access;
  const home = poolNamespace ?? namespace;
  // The endpoints matter only to a user who cannot read the proxies.
  const fallback = isRead(proxies) ? [] : ["proxyendpoints"];
  const accessNotices = notices(data, "proxymetrics", "proxycooldowns", ...fallback);
  if (!covers(proxies, home) && !covers(proxyendpoints, home)) {
    const isElsewhere = isRead(proxies) || isRead(proxyendpoints);
    return isElsewhere ? h("p.notice.forbidden", `The exits belong to another namespace. ${unreadNamespace(home)}`) : accessNotices;
  }
  if (grid?.site !== site) return h("p.empty", "Reading the exits …");
  const belongs = (proxy) => proxy.namespace === home && (poolNamespace ? proxy.pool === pool : proxy.reports);
  const exits = grid.exits.filter(belongs).map((proxy) => ({ success: null, ...proxy.reports, cooldown: proxy.cooldown, proxy }));
  exits.sort((a, b) => troubleScore(b) - troubleScore(a));
  const [shown, pager] = paged(exits, PAGE_SIZE, "exits");
  const lacksOwnCooldowns = isRead(proxycooldowns) && !covers(proxycooldowns, namespace);
  return [
    accessNotices,
    lacksOwnCooldowns && h("p.notice.forbidden", `Cooldowns that apply only to namespace ${namespace} are missing, because this page has not read it.`),
    h("div.tools", h("h3", "Exits"), note("as crawlers have reported in the last hour"), pager),
    h("ul.exits", shown.map((exit) => tile(exit, state === "OnlyTunnels", data))),
  ];
}

/**
 * Draws one exit. `areTunnels` says that its successes are only HTTPS tunnels, in which the site may have refused every
 * request.
 */
function tile(exit, areTunnels, data) {
  const { proxy, ok, refusals, refusalStatus, errors, block, success, cooldown } = exit;
  const cause = block ?? refusalStatus;
  const because = cause ? ` (${cause})` : "";
  const counts = [
    success !== null && (areTunnels ? count(ok, "tunnel") : `${number(ok)} ok`),
    refusals ? `${number(refusals)} refused${because}` : block,
    errors && count(errors, "error"),
    cooldown?.onlyFor && `only for ${cooldown.onlyFor}`,
  ];
  const [tone, state] = stateOf(exit, areTunnels, data);
  return h(
    `li.${tone}`,
    { "data-key": fullName(proxy) },
    h("p", link("proxies", fullName(proxy), proxy.name), " ", h("span.muted", exitName(proxy))),
    h("p.counts", h("strong", state), " ", counts.filter(Boolean).join(" · ")),
    cooldown && h("p.muted", "until ", exactTime(cooldown.until, data)),
  );
}

/** Returns the CSS classes and the words for the state of an exit. */
function stateOf({ proxy, cooldown, block, success }, areTunnels, data) {
  if (cooldown) {
    const tone = cooldown.reason === "Banned" ? "bad" : "warn";
    return [`cooldown.${tone}`, `${COOLDOWNS[cooldown.reason]}, ${duration(Date.parse(cooldown.until) - Date.parse(data.now))} left`];
  }
  if (proxy.state === "Unhealthy") return ["bad", "unhealthy"];
  if (!covers(data.access.proxymetrics, proxy.namespace)) return ["plain", "reports not read"];
  if (success === null) return block ? ["bad", "block page"] : ["plain", "no reports"];
  if (areTunnels) return ["plain", "responses not seen"];
  const text = `${success}% succeed`;
  if (success >= GOOD_PERCENT) return ["good", text];
  return [success >= WARNING_PERCENT ? "warn" : "bad", text];
}
