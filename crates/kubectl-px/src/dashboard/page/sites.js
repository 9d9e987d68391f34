// The table of sites, with the summary that `kubectl px why` and `kubectl px top` also show. The URL has its state: the
// filter `q`, the site that is `open`, and whether the `idle` sites are shown.

import { sparkline, trafficChart } from "./chart.js";
import { h } from "./dom.js";
import { exitGrid } from "./exits.js";
import { badge, card, cellsOf, count, coverageNote, empty, exitName, filterBox, filtered, fullName, hrefWith, link, money, none, note, notices, number, paged, percent, poolName, rate, route, sorted, table, toneOf, whyLink } from "./widgets.js";

const PAGE_SIZE = 20;
/** A table with more sites than this also offers a filter for each state. */
const FEW_SITES = 8;
/** These states need no attention, but they must not look like a healthy crawl. */
const TONES = { AtSiteLimit: "info", AtCeiling: "info", OnlyTunnels: "plain", Starting: "plain" };

const siteKey = (row) => row.key;
const tone = (row) => TONES[row.state] ?? toneOf(row);
const poolOf = (row) => row.pool && `${row.poolNamespace}/${row.pool}`;

/** The names and addresses of each pool's exits as text, for each response of `api/exits`. */
const exitTexts = new WeakMap();

function exitTextsByPool(grid) {
  if (!grid) return new Map();
  if (!exitTexts.has(grid)) {
    const text = (exits) => `\n${exits.map((exit) => `${fullName(exit)}\n${exitName(exit) ?? ""}`).join("\n")}\n`;
    exitTexts.set(grid, new Map([...Map.groupBy(grid.exits, poolName)].map(([pool, exits]) => [pool, text(exits)])));
  }
  return exitTexts.get(grid);
}

/**
 * Returns the rows that match the filter. It also reads the facts and the exits that a row shows once it is opened, and
 * any host finds its site.
 */
function matching(data, grid) {
  const cells = cellsOf(columns(data), siteKey);
  const exits = exitTextsByPool(grid);
  const standsFor = (row, word) => word.trim().endsWith(`.${row.site}`) || exits.get(`${row.poolNamespace}/${row.pool ?? ""}`)?.includes(word);
  return filtered(data.sites, (row) => [cells(row), row.facts], standsFor);
}

/** The key of the row whose details are shown. If only one row matches, it is open unless the URL says otherwise. */
const openKey = (rows) => route().params.open ?? (rows.length === 1 && siteKey(rows[0]));

/**
 * Whether a row is an idle site that the table hides by default. Nothing is hidden while the user filters, and the open
 * site stays. A site in an unknown state may be running, so it stays too.
 */
function isFoldable(row, { q, open }) {
  if (q || siteKey(row) === open) return false;
  return row.level === "idle" && row.state !== "Unknown";
}

/** Returns the rows to show, which include the idle sites only if the URL asks for them. */
function unfolded(rows) {
  const { params } = route();
  return params.idle ? rows : rows.filter((row) => !isFoldable(row, params));
}

/** Draws the link that shows or hides the idle sites, if there are any. */
function idleToggle(rows) {
  const { params } = route();
  const idleSites = rows.filter((row) => isFoldable(row, params)).length;
  if (idleSites === 0) return null;
  const areShown = Boolean(params.idle);
  const text = `${areShown ? "Hide" : "Show"} ${count(idleSites, "idle site")}`;
  const target = hrefWith({ idle: areShown ? null : "shown" });
  return h("p.more", { "data-key": "idle" }, h("a", { href: target, "aria-expanded": String(areShown) }, text));
}

/** What the table needs besides the overview. There can be thousands of sites and proxies, so it asks only for what it shows. */
export const SITES_REQUESTS = {
  /** The exits of the open site. The filter needs their names too. */
  grid(data, { grid }) {
    if (!data) return null;
    const key = openKey(matching(data, grid));
    const open = data.sites.find((row) => siteKey(row) === key);
    return open || route().params.q ? `api/exits?${encodeURIComponent(open?.site ?? "")}` : null;
  },
  /** The samples for the charts. */
  histories(data, { grid }) {
    if (!data) return null;
    const [shown] = paged(sorted(columns(data), unfolded(matching(data, grid))), PAGE_SIZE);
    const keys = shown.map((row) => encodeURIComponent(siteKey(row))).sort();
    return keys.length ? `api/rates?${keys.join("&")}` : null;
  },
};

/** Draws the table. `data` is the response of `api/overview`, and `extra` has those of `SITES_REQUESTS`. */
export function sites(data, extra) {
  const all = data.sites;
  const rows = matching(data, extra.grid);
  const failed = notices(data, "proxyusages", "proxysites");
  if (!all.length) return card("Sites", failed, empty("Crawlers have reported no requests today", data.access.proxyusages));
  const shownColumns = columns(data, extra, openKey(rows));
  const [shown, pager] = paged(sorted(shownColumns, unfolded(rows)), PAGE_SIZE);
  const chip = (inState) => {
    const [first] = inState;
    return link(route().view, first.title, badge(tone(first), `${first.title}: ${number(inState.length)}`));
  };
  const states = all.length > FEW_SITES && h("div.chips", [...Map.groupBy(all, (row) => row.title).values()].map(chip));
  const nothing = rows.length ? "No crawl is running." : "Nothing matches the filter.";
  return h(
    "section.card.sites",
    { "data-key": "Sites", "aria-label": "Sites" },
    h("div.tools", h("h2", "Sites"), coverageNote(data.coverage), filterBox()),
    h("div.tools", states, pager),
    failed,
    shown.length ? table(shownColumns, shown, siteKey) : h("p.muted", nothing),
    idleToggle(rows),
  );
}

/** The note below the name of a site. The crawler's namespace is left out if the pool's name already has it. */
function namespaceAndPool(row) {
  if (!row.pool) return row.namespace;
  if (row.poolNamespace === row.namespace) return poolOf(row);
  return `${row.namespace} · ${poolOf(row)}`;
}

/** Returns the columns of the table. `open` is the key of the site whose details are shown. */
function columns(data, { histories, grid } = {}, open) {
  const isOpen = (row) => siteKey(row) === open;
  const samples = (row) => histories?.[siteKey(row)] ?? [];
  const name = (row) => [
    h("a", { href: hrefWith({ open: isOpen(row) ? "none" : siteKey(row), exits: null }), "aria-expanded": String(isOpen(row)), title: row.site }, row.site),
    note(namespaceAndPool(row)),
  ];
  const errorPages = (row) => row.errorPagesPercent > 0 && note(`${percent(row.errorPagesPercent)} with ${row.errorStatuses.join(", ") || "4xx"}`);
  const speed = (row) => [h("strong", rate(row.pagesPerSecond)), sparkline(samples(row), (sample) => sample.successes, `Pages a second of ${row.site}`)];
  // "0%" beside a dead host would look like good news.
  const hasOnlyErrors = (row) => row.errorsPerSecond > 0 && !row.pagesPerSecond && !row.refusalsPerSecond;
  const refused = (row) => (hasOnlyErrors(row) ? note("only errors") : [percent(row.refusedPercent), note(row.refusedPercent > 0 && row.refusedWith.join(", "))]);
  const exits = ({ exits }) => (exits ? [`${number(exits.working)} of ${number(exits.total)}`, exits.banned > 0 && note(`${number(exits.banned)} banned`)] : none());
  // The table compares texts, so all numbers need the same decimal places.
  const byNumber = (field) => (row) => row[field]?.toFixed(12);
  return [
    { title: "Site", kind: "name", cell: name, sort: (row) => row.site },
    { title: "State", kind: "state", cell: (row) => [badge(tone(row), row.title), errorPages(row)] },
    { title: "Pages a second", kind: "speed", cell: speed, sort: byNumber("pagesPerSecond") },
    { title: "Refused now", kind: "figure", cell: refused, sort: byNumber("refusedPercent") },
    { title: "Limit", kind: "figure", cell: (row) => row.limit ?? none() },
    { title: "Proxies that work there", kind: "figure", cell: exits, sort: (row) => row.exits?.working },
    { title: "Cost today", kind: "figure", cell: (row) => money(row.costToday), sort: byNumber("costToday") },
    { title: "Verdict", kind: "verdict", cell: (row) => row.verdict },
    { title: "Details", kind: "details", cell: (row) => isOpen(row) && details(row, samples(row), grid, data) },
  ];
}

/** Draws what an opened row adds: the chart of its traffic, its facts, and the grid of exits. */
function details(row, samples, grid, data) {
  const leases = row.leases > 0 && h("p", `Crawlers have ${count(row.leases, "lease")} for this site.`);
  return [
    h("div.charted", samples.length > 0 && trafficChart(samples, Date.parse(data.now)), h("div.facts", row.facts.map((fact) => h("p", fact)), leases, whyLink(row.why))),
    exitGrid(data, row, grid),
  ];
}
