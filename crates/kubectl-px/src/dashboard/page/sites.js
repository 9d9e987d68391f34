// The matrix of exits by site, and the sums for each site and pool.

import { h } from "./dom.js";
import { badge, bar, card, count, covers, empty, exitName, filterBox, filtered, fullName, isRead, link, missing, note, notices, number, paged, poolName, route, sum, table, whyLink } from "./widgets.js";

const MAX_COLUMNS = 10;
const MAX_SUMS = 10;
const ALL_SITES = "(all sites)";
const COOLDOWNS = { Banned: "banned", RateLimited: "rate-limited", Requested: "cooldown" };

export function sites(data) {
  const { rows: sums } = selection(data);
  const ofMetrics = (cell) => (row) => (row.success === null ? missing(data.access.proxymetrics, row.namespace) : cell(row));
  const total = (title, field) => ({ title, kind: "number", cell: ofMetrics((row) => number(row[field])) });
  const cooldowns = (row) =>
    covers(data.access.proxycooldowns, row.namespace)
      ? [bar(row.inCooldown, row.exits, "bad"), `${number(row.inCooldown)} of ${number(row.exits)}`]
      : missing(data.access.proxycooldowns, row.namespace);
  const columns = [
    { title: "Site", kind: "name", cell: (row) => link("sites", row.site, row.site) },
    { title: "Pool", cell: (row) => (row.pool ? poolName(row) : `${row.namespace}, no pool`) },
    { title: "Exits in cooldown", kind: "nowrap", cell: cooldowns },
    { title: "Success", kind: "number", cell: ofMetrics((row) => `${row.success}%`) },
    total("OK", "ok"),
    total("Refusals", "refusals"),
    total("Bans", "banned"),
    total("Rate limits", "rateLimited"),
    total("Errors", "errors"),
    { title: "Block pages", cell: (row) => Object.entries(row.blocks).map(([name, exits]) => h("div", badge("bad", name), ` ${count(exits, "exit")}`)) },
    { title: "Ask", kind: "action", cell: (row) => whyLink(row.why) },
  ];
  const more = sums.length > MAX_SUMS && h("p.more", `The filter finds ${count(sums.length - MAX_SUMS, "more row")}.`);
  return [
    card(
      "Sites",
      h("div.tools", filterBox("Site, pool, proxy or IP address")),
      sums.length > 0 && [table(columns, sums.slice(0, MAX_SUMS), (row) => `${poolName(row)} ${row.site}`), more],
    ),
    card("Exits by site", matrix(data)),
  ];
}

/** The filter selects cells: a word may name the exit or the site. */
function selection(data) {
  if (!route().params.q) return { exits: data.proxies, rows: data.sites };
  const cells = data.proxies.flatMap((proxy) => ["", ...Object.keys(proxy.sites)].map((site) => ({ proxy, site })));
  const found = filtered(cells, ({ proxy, site }) => [fullName(proxy), poolName(proxy), exitName(proxy), site]);
  const keys = new Set(found.map(({ proxy, site }) => `${poolName(proxy)} ${site}`));
  return {
    exits: [...new Set(found.map(({ proxy }) => proxy))],
    rows: data.sites.filter((row) => keys.has(`${poolName(row)} ${row.site}`)),
  };
}

// A site may be called "constructor".
const cellOf = (proxy, site) => (Object.hasOwn(proxy.sites, site) ? proxy.sites[site] : null);

/** The exits with most trouble come first. With `limit`, only so many, and no pages. */
export function matrix(data, limit) {
  const { proxymetrics, proxycooldowns, proxies, proxyendpoints } = data.access;
  const failed = notices(data, "proxymetrics", "proxycooldowns", ...(isRead(proxies) ? [] : ["proxyendpoints"]));
  if (!data.sites.length) {
    const hasExits = isRead(proxies) || isRead(proxyendpoints);
    return [failed, hasExits && empty("Crawlers have reported no requests in the last hour", proxymetrics)];
  }
  const { exits, rows } = selection(data);
  if (!rows.length) return [failed, h("p.empty", "Nothing matches the filter.")];
  const allSites = [...new Set(rows.map((row) => row.site))];
  const names = allSites.slice(0, MAX_COLUMNS);
  const trouble = (cell) => (cell ? (cell.cooldown ? 1000 : cell.block ? 100 : 1) + 100 - (cell.success ?? 100) : 0);
  const scored = exits.map((proxy) => [sum(names, (site) => trouble(cellOf(proxy, site))), proxy]);
  const sorted = scored.sort(([a], [b]) => b - a).map(([, proxy]) => proxy);
  const [shown, pager] = limit ? [sorted.slice(0, limit)] : paged(sorted);

  const head = (site) => {
    const cooling = exits.filter((proxy) => cellOf(proxy, site)?.cooldown).length;
    const text = isRead(proxycooldowns) && `${number(cooling)} in cooldown`;
    return h("th", { scope: "col", title: site }, link("sites", site, site), note(text));
  };
  const line = (proxy) =>
    h(
      "tr",
      { "data-key": fullName(proxy) },
      h("th", { scope: "row" }, link("proxies", fullName(proxy), exitName(proxy) ?? "no address yet"), " ", h("span.muted", proxy.name)),
      names.map((site) => cell(proxy, site, data)),
    );
  const header = h("tr", h("th", { scope: "col" }, "Exit", note("reports of the last hour")), names.map(head));
  const hidden = allSites.length - names.length;
  return [
    failed,
    h("div", pager),
    h("div.scroll", h("table.matrix", h("thead", header), h("tbody", shown.map(line)))),
    hidden > 0 && h("p.more", `The filter of the view Sites finds ${count(hidden, "more site")}.`),
  ];
}

function cell(proxy, site, data) {
  const { ok, banned, rateLimited, refusals, errors, block, success = null, cooldown: own } = cellOf(proxy, site) ?? {};
  const cooldown = own ?? cellOf(proxy, ALL_SITES)?.cooldown;
  if (success === null && !cooldown && !block) return h("td.unused", missing(data.access.proxymetrics, proxy.namespace));
  const counts = [
    block,
    success !== null && `${number(ok)} ok`,
    banned && count(banned, "ban"),
    rateLimited && count(rateLimited, "rate limit"),
    refusals > banned + rateLimited && count(refusals, "refusal"),
    errors && count(errors, "error"),
    cooldown?.onlyFor && `only for ${cooldown.onlyFor}`,
  ];
  const details = h("span", counts.filter(Boolean).join(" · "));
  if (!cooldown) {
    const tone = success >= 90 ? "good" : success >= 50 ? "warn" : "bad";
    return h(`td.${tone}`, h("strong", success === null ? "block page" : `${success}%`), " ", details);
  }
  const tone = cooldown.reason === "Banned" ? "bad" : "warn";
  const title = `In cooldown until ${cooldown.until}`;
  return h(`td.cooldown.${tone}`, { title }, h("strong", `${COOLDOWNS[cooldown.reason]}, ${cooldown.left} left`), " ", details);
}
