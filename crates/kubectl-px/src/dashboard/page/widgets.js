// What several views share: links, formats, tables, and the words for data that is missing.
//
// A "tone" is the CSS class for a colour, such as good, warn or bad. An "access" says whether the user could read a
// resource: its `state` is read, forbidden or unavailable, and `only` names the one namespace that was read.

import { h, textsOf } from "./dom.js";

const PAGE_SIZE = 50;

/**
 * Reads the view and its parameters from the fragment of the URL, which has the whole state of the page:
 * `#proxies?q=eu&page=2`.
 */
export function route() {
  const [, view, query] = location.hash.match(/^#?([^?]*)\??(.*)$/);
  return { view: view || "overview", params: Object.fromEntries(new URLSearchParams(query)) };
}

export function href(view, params = {}) {
  const query = new URLSearchParams(Object.entries(params).filter(([, value]) => value)).toString();
  return `#${view}${query && "?"}${query}`;
}

/** The address of the present view with some parameters changed. A null removes a parameter. */
export const hrefWith = (changes) => href(route().view, { ...route().params, ...changes });
/** The filter for the rows that show exactly this text, so that `eu` does not find `eu-2`. */
export const exactly = (text) => text && `"${text}"`;
/** A link to the rows of a view that show the text `wanted`. */
export const link = (view, wanted, ...text) => h("a", { href: href(view, { q: exactly(wanted) }) }, text);

/** A button that opens the view "Why no proxy?" with its form filled in. */
export const whyLink = (question) => h("a.button", { href: href("why", { ...question, schemes: question.schemes.join() }) }, "Why no proxy?");

export const fullName = (row) => `${row.namespace}/${row.name}`;
export const poolName = (row) => `${row.namespace}/${row.pool ?? ""}`;
export const number = (value) => value.toLocaleString("en-US");
export const count = (value, one, many = `${one}s`) => `${number(value)} ${value === 1 ? one : many}`;
export const sum = (rows, value) => rows.reduce((total, row) => total + value(row), 0);
export const badge = (tone, text) => h(`span.badge.${tone}`, text);
export const note = (...text) => h("span.note", text);
const capitalized = (text) => text[0].toUpperCase() + text.slice(1);
export const none = () => h("span.muted", "–");
export const toneOf = ({ level }) => ({ fail: "bad", warn: "warn", ok: "good" })[level] ?? "plain";

/** Makes a format that shows a dash for a number that is unknown. */
const ifKnown = (format) => (value) => (Number.isFinite(value) ? format(value) : "–");
const rounded = (value, digits) => value.toLocaleString("en-US", digits);
export const rate = ifKnown((value) => {
  if (value < 1) return rounded(value, { maximumSignificantDigits: 2 });
  return rounded(value, { maximumFractionDigits: value < 100 ? 1 : 0 });
});
export const percent = ifKnown((value) => (value > 0 && value < 1 ? "<1%" : `${Math.round(value)}%`));
export const money = ifKnown((value) => {
  if (value > 0 && value < 0.001) return "<0.001";
  return rounded(value, { minimumFractionDigits: 2, maximumFractionDigits: value < 0.1 ? 3 : 2 });
});

/** What the machines of these pools cost a day, or null if none has a price. */
export function machineCost(pools) {
  const costs = pools.map((pool) => pool.members?.machineCost).filter(Boolean);
  if (costs.every((cost) => cost.perDay === null)) return null;
  return { amount: money(sum(costs, (cost) => cost.perDay ?? 0)), isPartial: costs.some((cost) => cost.isPartial) };
}

/**
 * The name of an exit: its IP address, or the proxy's own address if the operator's probes have not found out the exit
 * IP.
 */
export const exitName = ({ exitIP, address }) => exitIP ?? (address && `via ${address.replace(/^\w+:\/\//, "")}`);

/**
 * Draws a command with a button that copies it. A command can have names that strangers chose, so there is no button if
 * a shell would interpret any of its characters.
 */
export function copyable(command) {
  const copy = /^kubectl [\w ./:=,-]+$/.test(command) && h("button.button.copy", { type: "button", "aria-label": `Copy ${command}` }, "Copy");
  return h("span.command", h("code", command), " ", copy);
}

export function remedy({ advice, command }) {
  const words = command ? `${advice}:` : advice;
  return [capitalized(words), command && [" ", copyable(command)]];
}

/**
 * Draws the output of `kubectl px why`. Only its remedies, which are indented, and its figure Next get a button for their
 * command, because other lines may quote what a site has answered.
 */
export function answerText(text) {
  const withCommand = (line) => {
    const [, words, command] = line.match(/^(.*?)(?<=^|: )(kubectl .*)$/) ?? [];
    return command ? [words, copyable(command)] : line;
  };
  const draw = (line) => {
    const [, name, value] = line.match(/^(\w+): +(.*)$/) ?? [];
    if (name) return h("p.named", h("span.muted", name), h("span", name === "Next" ? withCommand(value) : value));
    return line.startsWith(" ") ? h("p.indented", withCommand(line.trim())) : h("p", line);
  };
  return text.trim().split("\n\n").map((paragraph) => h("div.answer", paragraph.split("\n").map(draw)));
}

export function duration(milliseconds) {
  const seconds = Math.round(Math.abs(milliseconds) / 1000);
  if (seconds < 90) return `${seconds} s`;
  if (seconds < 90 * 60) return `${Math.round(seconds / 60)} min`;
  return seconds < 48 * 3600 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86400)} days`;
}

/** `in 5 min` or `5 min ago`, from the time of the data. */
export function relative(time, data) {
  const ahead = Date.parse(time) - Date.parse(data.now);
  return h("time", { datetime: time, title: time }, ahead > 0 ? `in ${duration(ahead)}` : `${duration(ahead)} ago`);
}

/** An exact time in UTC, as the commands print it. The date is left out if it is that of the data. */
export function exactTime(time, data) {
  const [date, clock] = time.slice(0, "2000-01-01T00:00:00".length).split("T");
  return h("time", { datetime: time }, data.now.startsWith(date) ? `${clock} UTC` : `${date} ${clock} UTC`);
}

/** The word for each reason of a cooldown. */
export const COOLDOWNS = { Banned: "banned", RateLimited: "paused", Requested: "cooldown" };

export function bar(value, max, tone) {
  const width = max > 0 ? Math.min(100, (100 * value) / max) : 0;
  return h(`svg:svg.bar.${tone}`, { "aria-hidden": true }, h("svg:rect", { width: `${width}%`, height: "100%" }));
}

export const card = (title, ...content) => h("section.card", { "data-key": title }, h("h2", title), content);
/** A large number with a title, and with a note or a chart. */
export const figure = (kind, title, value, ...more) => h(`div.headline.${kind}`, { role: "group", "aria-label": title }, h("h3", title), h("strong", value), more);
export const isRead = (access) => access.state === "read";
/** Whether the objects of this namespace could be read. */
export const covers = (access, namespace) => isRead(access) && (access.only ?? namespace) === namespace;

/**
 * Draws what stands in place of a missing value: a dash if there is none, or a badge if RBAC or an outage hides it.
 */
export function missing(access, namespace) {
  if (covers(access, namespace)) return none();
  const state = isRead(access) ? "forbidden" : access.state;
  return h(`span.badge.${state}`, { title: access.message }, state);
}

/** Draws the notice that a resource could not be read. */
export function refusal(what, access) {
  return h(`p.notice.${access.state}`, h("strong", `${what}: ${access.state}.`), " ", access.message);
}

/** A notice for each of these resources that could not be read. */
export function notices(data, ...resources) {
  const failed = resources.filter((resource) => !isRead(data.access[resource]));
  return h("div", failed.map((resource) => refusal(resource, data.access[resource])));
}

/** Draws the `text` that there is nothing, but only if one of the resources could be read. */
export function empty(text, ...accesses) {
  const read = accesses.filter(isRead);
  const only = read.every((access) => access.only) && read[0]?.only;
  return read.length > 0 && h("p.empty", only ? `${text} in namespace ${only}.` : `${text}.`);
}

/** The note beside the health of a proxy or a pool while nobody updates it. */
export const lastKnown = ({ isOperatorDown }) => isOperatorDown && note("last known, the operator is down");

/** The words that say whose traffic a figure has, unless it has that of all namespaces. */
export const coverageNote = ({ label }) => label && h("span.note.partial", label);

/** Says why the figures lack the crawls of other namespaces through the proxies on the page, if they do. */
export const coverageGap = ({ gap }, { hasProxies }) => gap && hasProxies && h("p.notice.forbidden", gap);

/** The sentence about a pool's namespace that the page has not read. */
export const unreadNamespace = (namespace) =>
  `This page has not read namespace ${namespace}. With a role there, start the dashboard with -n ${namespace}.`;

export function filterBox() {
  const attributes = { type: "search", id: "filter", "aria-label": "Filter", placeholder: "Filter by any text", value: route().params.q ?? "" };
  return h("div.filter", h("input", attributes), h("kbd", { title: "Press / to filter" }, "/"));
}

/** The texts of the rows that a filter has read. Each update brings new rows. */
const textsByRow = new WeakMap();

/**
 * Keeps the rows in which `draw(row)` shows every word of the filter. Words in quotes must be the whole of one text.
 * `standsFor(row, word)` can accept a word that the row does not show.
 */
export function filtered(rows, draw, standsFor = () => false) {
  const terms = (route().params.q ?? "").toLowerCase().match(/"[^"]+"|[^\s"]+/g);
  if (!terms) return rows;
  // Each text of a row is on a line of its own.
  const words = terms.map((term) => term.replaceAll('"', "\n"));
  return rows.filter((row) => {
    if (!textsByRow.has(row)) textsByRow.set(row, `\n${textsOf(draw(row)).join("\n").toLowerCase()}\n`);
    const text = textsByRow.get(row);
    return words.every((word) => text.includes(word) || standsFor(row, word));
  });
}

/** Draws the cells of a row for `filtered`. Its key counts too, which is its full name. */
export const cellsOf = (columns, key) => (row) => [key(row), columns.map(({ cell }) => cell(row))];

const compare = new Intl.Collator("en", { numeric: true }).compare;

/** The rows of the present page, and links to the pages next to it. `parameter` has the number of the page in the URL. */
export function paged(rows, size = PAGE_SIZE, parameter = "page") {
  const pages = Math.max(1, Math.ceil(rows.length / size));
  const page = Math.min(pages, Math.max(1, parseInt(route().params[parameter]) || 1));
  const first = (page - 1) * size;
  const shown = rows.slice(first, first + size);
  const step = (text, to) => {
    const exists = to >= 1 && to <= pages;
    return h("a.button", { href: hrefWith({ [parameter]: exists ? to : page }), "aria-disabled": !exists }, text);
  };
  const range = `${number(first + 1)} to ${number(first + shown.length)} of ${number(rows.length)}`;
  const links = [h("span", range), step("Previous", page - 1), step("Next", page + 1)];
  return [shown, pages > 1 && h("nav.pager", { "aria-label": "Pages" }, links)];
}

/**
 * Draws a table. A column is `{title, cell(row), sort(row), kind}`, where `kind` is a CSS class. If a column has
 * `sort`, its title is a link that sorts. `key(row)` identifies a row from one update to the next.
 */
export function table(columns, rows, key) {
  const { sort, down } = route().params;
  const head = ({ title, kind = "", sort: isSortable }) => {
    const order = sort === title && (down ? "descending" : "ascending");
    const target = hrefWith({ sort: title, down: order === "ascending", page: null });
    return h(`th.${kind}`, { scope: "col", "aria-sort": order }, isSortable ? h("a", { href: target }, title) : title);
  };
  const line = (row) => h("tr", { "data-key": key(row) }, columns.map(({ title, cell, kind = "" }) => h(`td.${kind}`, { "data-title": title }, cell(row))));
  return h("div.scroll", h("table", h("thead", h("tr", columns.map(head))), h("tbody", rows.map(line))));
}

/** The rows in the order that the URL asks for. */
export function sorted(columns, rows) {
  const { sort, down } = route().params;
  const value = columns.find(({ title }) => title === sort)?.sort;
  if (!value) return rows;
  const direction = down ? -1 : 1;
  return rows.toSorted((a, b) => direction * compare(value(a) ?? "", value(b) ?? ""));
}

/** A table that is filtered, sorted and split into pages as the URL says. */
export function longTable(columns, all, key) {
  const rows = filtered(all, cellsOf(columns, key));
  if (!rows.length) return h("p.empty", "Nothing matches the filter.");
  const [shown, pager] = paged(sorted(columns, rows));
  return [h("div", pager), table(columns, shown, key)];
}
