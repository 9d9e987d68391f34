// The view Usage: a daily chart each for pages, refusals, traffic and cost, and a table by site, pool and namespace.

import { columnChart } from "./chart.js";
import { h } from "./dom.js";
import { card, count, coverageGap, coverageNote, empty, figure, filterBox, hrefWith, isRead, longTable, machineCost, money, none, number, refusal, route, sum } from "./widgets.js";

/** The periods that the table offers, by their number of days. The server keeps 35 days. */
const PERIODS = new Map([["1", "Today"], ["7", "7 days"], ["35", "35 days"]]);
const period = () => (PERIODS.has(route().params.days) ? route().params.days : "7");
export const usageRequest = () => `api/usage?${period()}`;

function bytes(value) {
  const units = [["GB", 1e9], ["MB", 1e6], ["kB", 1e3]];
  const [unit, size] = units.find(([, size]) => value >= size) ?? ["B", 1];
  return `${number(Number((value / size).toPrecision(3)))} ${unit}`;
}

// The title and the format of each field.
const MEASURES = { pages: ["Pages", number], refusals: ["Refusals", number], bytes: ["Traffic", bytes], cost: ["Cost", money] };

/**
 * Draws a chart for each measure, from the first day that has requests. A single day gets large numbers instead.
 * `dates` are all days that the server keeps, and `days` has the sums of those with requests.
 */
function daily({ dates: kept, days, coverage }) {
  const dates = kept.filter((date) => date >= days[0].day);
  const measure = ([field, [title, format]]) => {
    const values = dates.map((date) => days.find(({ day }) => day === date)?.[field] ?? 0);
    if (dates.length < 2) return figure(field, `${title} today`, format(days[0][field]), coverageNote(coverage));
    const summary = `${format(values.at(-1))} today, ${format(sum(values, (value) => value))} in ${dates.length} days`;
    const drawn = columnChart({ names: dates, values, format, description: `${title} a day: ${summary}` });
    return h(`figure.${field}`, drawn, h("figcaption", h("span", `${title} a day`), summary, coverageNote(coverage)));
  };
  return h(dates.length < 2 ? "div.figures" : "div.charted", Object.entries(MEASURES).map(measure));
}

/** Draws the view. `data` is the overview, and `sums` is the response of `api/usage`, or null while it loads. */
export function usage(data, { sums }) {
  if (!sums) return card("Usage", h("p.empty", "Reading the daily sums …"));
  const { access, coverage, days, rows, maxRows } = sums;
  const notice = h("div", !isRead(access) && refusal("proxyusages", access), coverageGap(coverage, data));
  if (!days.length) return card("Usage", notice, empty("Crawlers have reported no requests", access));
  const names = (row) => [row.site, row.pool, row.namespace];
  const measures = Object.entries({ ...MEASURES, costPer1000Pages: ["Cost of 1,000 pages", money] });
  const columns = [
    ...["Site", "Pool", "Namespace"].map((title, index) => ({ title, cell: (row) => names(row)[index], sort: (row) => names(row)[index] })),
    ...measures.map(([field, [title, format]]) => ({
      title,
      kind: "number",
      cell: (row) => (row[field] === null ? none() : format(row[field])),
      // The table compares texts, so all numbers need the same decimal places.
      sort: (row) => row[field]?.toFixed(12),
    })),
  ];
  // The chosen period stays a link, so that it keeps the focus.
  const periodButton = ([days, text]) => h("a.button", { href: hrefWith({ days, page: null }), "aria-current": days === period() && "true" }, text);
  const machines = machineCost(data.pools);
  const leftOut = data.machinesWithoutPool > 0 ? `, not counting ${count(data.machinesWithoutPool, "machine")} without a pool` : "";
  const machinesNote = machines && ` Besides, the present machines of the pools cost ${machines.isPartial ? "at least " : ""}${machines.amount} a day${leftOut}.`;
  const probes = sum(data.pools, (pool) => pool.members?.probeCost ?? 0);
  const probesNote = probes > 0 && ` Probes add about ${money(probes)} a day.`;
  return [
    card("Usage", notice, daily(sums), h("p.more", "Days are in UTC. The cost is an estimate from the reported bytes and pricePerGB.", machinesNote, probesNote)),
    card(
      "By site",
      h("div.tools", filterBox(), [...PERIODS].map(periodButton), coverageNote(coverage)),
      rows.length ? longTable(columns, rows, (row) => names(row).join(" ")) : h("p.empty", "There are no requests in this period."),
      rows.length === maxRows && h("p.more", `These are the ${number(maxRows)} most expensive rows. kubectl px top --since ${period()}d shows all.`),
    ),
  ];
}
