// Each site that has a ProxySite: its traffic over time, and what limits it.

import { chart } from "./chart.js";
import { h } from "./dom.js";
import { badge, card, empty, filterBox, filtered, fullName, notices, paged } from "./widgets.js";

const PAGE_SIZE = 10;
const FIELDS = ["rate", "successes", "refusals"];

const flags = (row) => [row.blocked && ["bad", "blocked"], row.limitedBy && ["plain", row.limitedBy], row.escapesCeiling && ["warn", "unpaced leases"]].filter(Boolean);
const selection = (data) => paged(filtered(data.rates, (row) => [fullName(row), row.site, ...flags(row).map(([, text]) => text)]), PAGE_SIZE);

/** There can be thousands of sites, so only the histories of those on the page are loaded. */
export function ratesRequest(data) {
  const [shown] = data ? selection(data) : [[]];
  return shown.length ? `api/rates?${shown.map((row) => encodeURIComponent(row.uid)).join("&")}` : null;
}

export function rates(data, histories) {
  const { proxysites } = data.access;
  if (!proxysites) return card("Rates", h("p.empty", "The lease API of this cluster has no ProxySites. Upgrade lease-apiserver to see the rates of sites."));
  const [shown, pager] = selection(data);
  const nothing = data.rates.length ? h("p.empty", "Nothing matches the filter.") : empty("No site has a learned rate, a ceiling or a block", proxysites);
  return card(
    "Rates",
    h("div.tools", filterBox("Site, namespace or limit")),
    notices(data, "proxysites"),
    h("div", pager),
    h("div", shown.length ? shown.map((row) => section(row, histories?.[row.uid] ?? [], Date.parse(data.now))) : nothing),
  );
}

function section(row, samples, now) {
  return h(
    "article.charted",
    { "data-key": fullName(row) },
    h("h3", row.site, h("span.muted", row.namespace), flags(row).map(([tone, text]) => badge(tone, text))),
    traffic(samples, now),
    h("div", h("p", h("strong", row.verdict)), row.facts.map((fact) => h("p", fact))),
  );
}

function traffic(samples, now) {
  const top = roundedUp(Math.max(0, ...samples.flatMap((sample) => FIELDS.map((field) => sample[field]))) || 1);
  const last = samples.at(-1);
  const latest = last ? `now ${last.successes} successes and ${last.refusals} refusals` : "not measured yet";
  return h(
    "figure",
    chart({ samples, fields: FIELDS, levels: [top, top / 2, 0], now, description: `Requests a second over time: ${latest}` }),
    h("figcaption", h("span.rate", "present rate"), h("span.successes", "successes"), h("span.refusals", "refusals"), "requests a second"),
  );
}

/** All reports of crawlers since the plugin has started. Refusals are rare, so they have a scale of their own. */
export function trend({ trend: samples, now }) {
  const figure = (field, title) => {
    const top = roundedUp(Math.max(0, ...samples.map((sample) => sample[field])) || 1);
    const description = `${title} a second over time: ${samples.length ? `now ${samples.at(-1)[field]}` : "not measured yet"}`;
    const drawn = chart({ samples, fields: [field], levels: [top, top / 2, 0], now: Date.parse(now), description });
    return h("figure", drawn, h("figcaption", h(`span.${field}`, `${title} a second`)));
  };
  return h("div.charted", figure("successes", "Successes"), figure("refusals", "Refusals"));
}

/** The next number with one significant digit. */
function roundedUp(value) {
  const unit = 10 ** Math.floor(Math.log10(value));
  return Number((Math.ceil(value / unit) * unit).toPrecision(1));
}
