// The first view: what is wrong, the pools, and the worst rows of the matrix.

import { h } from "./dom.js";
import { trend } from "./rates.js";
import { matrix } from "./sites.js";
import { dailyCharts } from "./usage.js";
import { badge, bar, card, count, empty, fullName, href, isRead, link, missing, note, notices, number, remedy, table, whyLink } from "./widgets.js";

const FIRST_PROBLEMS = 5;
const FIRST_UNCHECKED = 3;
const FIRST_EXITS = 8;
const DETAILS = { proxies: "Proxies", sites: "Exits by site", rates: "Rates", leases: "Leases", scalers: "AutoScaler" };

export function overview(data, usage) {
  const hasCells = data.sites.length > 0;
  const more = data.proxies.length > FIRST_EXITS && h("p.more", link("sites", "", `All ${count(data.proxies.length, "exit")}`));
  return [
    h("section.problems", { "aria-label": "Problems" }, problems(data), blindSpots(data)),
    card("Pools", notices(data, "proxypools", "leasedemands"), pools(data)),
    card("Exits by site", matrix(data, FIRST_EXITS), hasCells && more),
    usage?.days.length > 0 && card("Daily usage", dailyCharts(usage, ["pages", "cost"]), h("p.more", link("usage", "", "By site and pool"))),
    hasCells && isRead(data.access.proxymetrics) && card("Reported requests", trend(data)),
  ];
}

const tone = (problem) => (problem.level === "fail" ? "bad" : "warn");

/** One line above the other views. */
export function problemSummary({ problems: [first, ...others] }) {
  const more = others.length > 0 && h("span.muted", ` and ${count(others.length, "more problem")}`);
  return first && h(`a.summary.${tone(first)}`, { href: href("overview") }, h("strong", first.title), more);
}

function problems(data) {
  if (!data.problems.length) {
    const isAll = Object.values(data.access).every(isRead) && !data.unchecked.length;
    const text = isAll ? "No problems found" : "No problems in the parts that were checked";
    return h(`article.problem.${isAll ? "good" : "plain"}`, h("h2", text));
  }
  const cards = data.problems.map(problem);
  const rest = cards.splice(FIRST_PROBLEMS);
  const title = count(rest.length, "more problem");
  return [cards, rest.length > 0 && h("div", { "data-key": "more" }, moreProblems(title, rest))];
}

function moreProblems(title, cards) {
  const open = document.getElementById("more-problems")?.open ?? false;
  return h("details", { id: "more-problems", open }, h("summary", title), cards);
}

function problem(found) {
  const [view, q] = found.view ?? [];
  return h(
    `article.problem.${tone(found)}`,
    h(
      "div",
      h("h2", badge(tone(found), found.level === "fail" ? "Failure" : "Warning"), found.title),
      h("p", found.cause),
      found.effects.length > 0 && h("p.effects", h("strong", "Because of this: "), `${found.effects.join(". ")}.`),
      found.remedy && h("p.remedy", h("strong", "What to do: "), remedy(found.remedy)),
    ),
    h("div.actions", found.why && whyLink(found.why), view && h("a.button", { href: href(view, { q }) }, DETAILS[view])),
  );
}

/** What RBAC hides and what no dry run has shown, so that silence is not taken for health. */
function blindSpots({ access, cluster, unchecked }) {
  const those = (test) => Object.keys(access).filter((resource) => test(access[resource]));
  const [forbidden, narrowed] = [those((part) => part.state === "forbidden"), those((part) => part.only)];
  return [
    forbidden.length > 0 && h("p.notice.forbidden", h("strong", "Forbidden, so not checked: "), forbidden.join(", ")),
    narrowed.length > 0 &&
      h("p.notice.forbidden", h("strong", `Forbidden outside namespace ${cluster.namespace}: `), narrowed.join(", ")),
    unchecked.slice(0, FIRST_UNCHECKED).map((text) => h("p.notice.forbidden", h("strong", "Leasing: "), text)),
    unchecked.length > FIRST_UNCHECKED && h("p.notice.forbidden", "The table of pools shows which others were not checked."),
  ];
}

function pools(data) {
  const { proxypools, leasedemands, autoscalers } = data.access;
  if (!data.pools.length) return empty("There are no pools", proxypools, leasedemands);
  const ofDemand = (cell) => (pool) => (pool.demand ? cell(pool.demand, pool) : missing(leasedemands, pool.namespace));
  const unserved = ({ forScaling, needOwnExit = 0, fitNoProxy = 0, atSiteLimit = 0, spare = 0, ...older }) => {
    // Servers before version 0.3.0 have these numbers at the top level.
    const { waiting, denied, deniedInCooldown } = forScaling ?? older;
    const groups = [
      [waiting - spare, "waiting"],
      [spare, "spare", "plain"],
      [denied, "denied"],
      [deniedInCooldown, "waiting for cooldowns"],
      [atSiteLimit, "at the limit of their site"],
      [needOwnExit + fitNoProxy, "without a suitable proxy"],
    ].filter(([leases]) => leases > 0);
    return groups.length ? h("div.chips", groups.map(([leases, text, tone = "bad"]) => badge(tone, `${number(leases)} ${text}`))) : h("span.muted", "0");
  };
  const members = ({ members, demand, namespace }) => [
    members ? `${number(members.ready)} of ${number(members.desired)}` : missing(proxypools, namespace),
    note(Object.entries(demand?.notLeasable ?? {}).map(([reason, proxies]) => `${proxies} ${reason}`).join(", ")),
  ];
  // Leases keep their proxy when it stops accepting new ones, and then its slots are not in the capacity.
  const slots = ({ active, capacity }, { reserved }) => [
    bar(active, Math.max(active, capacity), active + reserved >= capacity ? "warn" : "info"),
    active > capacity ? number(active) : `${number(active)} of ${number(capacity)}`,
    active > capacity && note(capacity ? `usable proxies have only ${count(capacity, "slot")}` : "on proxies that accept no new leases"),
    reserved > 0 && note(`${number(reserved)} kept for other namespaces`),
  ];
  const grants = (pool) => (pool.grants === null ? badge("plain", "not checked") : badge(pool.grants ? "good" : "bad", pool.grants ? "yes" : "no"));
  const scaler = ({ scaler, namespace }) =>
    scaler ? link("scalers", `${namespace}/${scaler.name}`, `${scaler.min} to ${scaler.max}`) : missing(autoscalers, namespace);
  const columns = [
    { title: "Pool", kind: "name", cell: (pool) => link("proxies", fullName(pool), fullName(pool)) },
    { title: "Ready proxies", cell: members },
    { title: "Grants leases", cell: grants },
    { title: "Slots in use", kind: "nowrap", cell: ofDemand(slots) },
    { title: "Leases without a proxy", cell: ofDemand(unserved) },
    { title: "AutoScaler", cell: scaler },
    { title: "Ask", kind: "action", cell: (pool) => whyLink(pool.why) },
  ];
  return table(columns, data.pools, fullName);
}
