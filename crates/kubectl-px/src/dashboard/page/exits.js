// The grid of exits that an opened site shows: what crawlers have reported about each exit, and its cooldown. In these
// reports, `success` is the percentage of requests that succeeded, and `block` is the name of the last block page.

import { h } from "./dom.js";
import { count, exitName, fullName, isRead, link, note, notices, number, paged, poolName } from "./widgets.js";

const PAGE_SIZE = 40;
const ALL_SITES = "(all sites)";
/** The word for each reason of a cooldown. */
const COOLDOWNS = { Banned: "banned", RateLimited: "paused", Requested: "cooldown" };

// Returns what is known about a proxy on a site. It needs `hasOwn`, because a site may be called "constructor".
const cellOf = (proxy, site) => (Object.hasOwn(proxy.sites, site) ? proxy.sites[site] : null);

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

/** Shows the members of the pool, and all other exits that were used for the site. Those with most trouble come first. */
export function exitGrid(data, { site, state }, pool) {
  // The endpoints matter only to a user who cannot read the proxies.
  const fallback = isRead(data.access.proxies) ? [] : ["proxyendpoints"];
  const accessNotices = notices(data, "proxymetrics", "proxycooldowns", ...fallback);
  const proxies = data.proxies.filter((proxy) => cellOf(proxy, site) || poolName(proxy) === pool);
  const exits = proxies.map((proxy) => {
    const cell = cellOf(proxy, site);
    return { success: null, ...cell, cooldown: cell?.cooldown ?? cellOf(proxy, ALL_SITES)?.cooldown, proxy };
  });
  exits.sort((a, b) => troubleScore(b) - troubleScore(a));
  const [shown, pager] = paged(exits, PAGE_SIZE, "exits");
  return [
    accessNotices,
    h("div.tools", h("h3", "Exits"), note("as crawlers have reported in the last hour"), pager),
    h("ul.exits", shown.map((exit) => tile(exit, state === "OnlyTunnels"))),
  ];
}

/**
 * Draws one exit. `areTunnels` says that its successes are only HTTPS tunnels, in which the site may have refused every
 * request.
 */
function tile(exit, areTunnels) {
  const { proxy, ok, refusals, refusalStatus, errors, block, success, cooldown } = exit;
  const cause = block ?? refusalStatus;
  const because = cause ? ` (${cause})` : "";
  const counts = [
    success !== null && (areTunnels ? count(ok, "tunnel") : `${number(ok)} ok`),
    refusals ? `${number(refusals)} refused${because}` : block,
    errors && count(errors, "error"),
    cooldown?.onlyFor && `only for ${cooldown.onlyFor}`,
  ];
  const [tone, state] = stateOf(exit, areTunnels);
  return h(
    `li.${tone}`,
    { "data-key": fullName(proxy), title: cooldown && `In cooldown until ${cooldown.until}` },
    h("p", link("proxies", fullName(proxy), proxy.name), " ", h("span.muted", exitName(proxy))),
    h("p.counts", h("strong", state), " ", counts.filter(Boolean).join(" · ")),
  );
}

/** Returns the CSS classes and the words for the state of an exit. */
function stateOf({ proxy, cooldown, block, success }, areTunnels) {
  if (cooldown) {
    const tone = cooldown.reason === "Banned" ? "bad" : "warn";
    return [`cooldown.${tone}`, `${COOLDOWNS[cooldown.reason]}, ${cooldown.left} left`];
  }
  if (proxy.state === "Unhealthy") return ["bad", "unhealthy"];
  if (success === null) return block ? ["bad", "block page"] : ["plain", "no reports"];
  if (areTunnels) return ["plain", "responses not seen"];
  const text = `${success}% succeed`;
  if (success >= GOOD_PERCENT) return ["good", text];
  return [success >= WARNING_PERCENT ? "warn" : "bad", text];
}
