// The view Proxies: a table of all proxies, each with its state, the reason for it, and its machine.

import { h } from "./dom.js";
import { COOLDOWNS, badge, bar, card, count, duration, empty, exactTime, exactly, filterBox, fullName, href, lastKnown, link, longTable, missing, none, note, notices, poolName, relative, remedy } from "./widgets.js";

// The colour of each state. Any other state is shown as a warning.
const TONES = {
  Ready: "good", Unhealthy: "bad", Failed: "bad", CredentialsUnavailable: "bad", Cordoned: "plain", Drained: "plain", Surplus: "plain",
};
/** The table begins with the proxies of the lowest rank. */
const RANKS = { bad: 0, warn: 1, plain: 2, good: 3 };
const ALL_SITES = "(all sites)";
/** The most cooldowns that a row names. */
const MAX_COOLDOWNS = 3;
const IN_COOLDOWN = "In cooldown";

const state = (proxy) => proxy.state;
const tone = (proxy) => TONES[state(proxy)] ?? "warn";
// `health.condition` is the condition that explains the state. It is Provisioned only if the machine has trouble.
const hasProvisioningTrouble = ({ health }) => health?.condition?.type === "Provisioned";
const isExternal = ({ health, machine }) => Boolean(health) && !machine;
/** A state that a dead operator has left behind gets no colour. */
const shownTone = (proxy, { isOperatorDown }) => (isOperatorDown ? "plain" : tone(proxy));
const hasCooldown = ({ cooldowns }) => Object.keys(cooldowns).length > 0;
/** A proxy in a good state still ranks as plain if its machine has trouble, it accepts no leases, or it has a cooldown. */
function rank(proxy) {
  const needsAttention = hasProvisioningTrouble(proxy) || proxy.slots?.refusal || hasCooldown(proxy);
  return Math.min(RANKS[tone(proxy)], needsAttention ? RANKS.plain : RANKS.good);
}
// Draws the machine type. At Compute Engine it may be a path, of which only the last part is shown.
const machineType = ({ type }) => type?.split("/").at(-1) ?? h("span.muted", { title: "The type in the operator's providers file" }, "default");

/** Draws a line for each of the first cooldowns of a proxy. One for all sites comes first. */
function cooldownNotes({ cooldowns }, data) {
  const all = Object.entries(cooldowns).sort(([a], [b]) => (b === ALL_SITES) - (a === ALL_SITES));
  const line = ([site, { reason, until, onlyFor }]) => {
    const where = site === ALL_SITES ? "all sites" : site;
    return note(h("strong", where), `: ${COOLDOWNS[reason]} until `, exactTime(until, data), onlyFor && `, only for ${onlyFor}`);
  };
  const more = all.length - MAX_COOLDOWNS;
  return [all.slice(0, MAX_COOLDOWNS).map(line), more > 0 && note(`and ${count(more, "more site")}`)];
}

/**
 * Draws the view. `data` is the overview, and `fleet` is the response of `api/proxies`, or null while it loads. The
 * `health` and the `machine` of a row come from its Proxy, and its `slots` from its ProxyEndpoint. The user may be
 * allowed to read only one of the two, and `missing` then says so.
 */
export function proxies(data, { fleet }) {
  const all = fleet?.proxies ?? [];
  const chip = (name, inState, color) => link("proxies", name, badge(color, count(inState.length, name, name)));
  const states = [...Map.groupBy(all, state)].map(([name, inState]) => chip(name, inState, shownTone(inState[0], data)));
  const cooling = all.filter(hasCooldown);
  const tools = h("div.tools", filterBox(), h("div.chips", states, cooling.length > 0 && chip(IN_COOLDOWN, cooling, "warn")));
  return card("Proxies", tools, fleet ? content(data, all) : h("p.empty", "Reading the proxies …"));
}

function content(data, all) {
  const { proxies: objects, proxyendpoints } = data.access;
  const refusals = notices(data, "proxies", "proxyendpoints", "proxycooldowns");
  // Either resource has an object for each proxy.
  if (!all.length) return empty("There are no proxies", objects, proxyendpoints) || refusals;
  const reason = ({ health, namespace }) => {
    if (!health) return missing(objects, namespace);
    const { condition, next, nextTime } = health;
    return [
      condition && [hasProvisioningTrouble({ health }) ? badge("warn", condition.reason) : condition.reason, note(condition.message)],
      next && note(h("strong", "Next: "), remedy(next), nextTime && [", ", relative(nextTime, data)]),
    ];
  };
  const leases = (proxy) => {
    const { slots } = proxy;
    if (!slots) return missing(proxyendpoints, proxy.namespace);
    const used = h("a", { href: href("leases", { q: `${exactly(proxy.name)} ${proxy.namespace}` }) }, `${slots.active} of ${slots.max}`);
    return [bar(slots.active, slots.max, "info"), used, slots.refusal && note(`no new ones: ${slots.refusal}`)];
  };
  const latency = (proxy) => proxy.health?.latencyMilliseconds;
  const millisecondsSince = (time) => Date.parse(data.now) - Date.parse(time);
  const age = ({ created, namespace }) => {
    if (!created) return missing(objects, namespace);
    return h("time", { datetime: created, title: created }, duration(millisecondsSince(created)));
  };
  const ofMachine = (cell) => (proxy) => (proxy.machine ? cell(proxy.machine) : missing(objects, proxy.namespace));
  const machineColumns = [
    { title: "Provider", kind: "zones", cell: ofMachine(({ provider, zone }) => [provider, note(zone)]), sort: ({ machine }) => machine && `${machine.provider} ${machine.zone ?? ""}` },
    { title: "Machine", kind: "nowrap", cell: ofMachine((machine) => [machineType(machine), machine.spot && note("spot")]), sort: ({ machine }) => machine?.type },
  ];
  const pool = (proxy) => (proxy.pool ? poolName(proxy) : `${proxy.namespace}, no pool`);
  const columns = [
    { title: "Proxy", kind: "name", cell: (proxy) => [proxy.name, note(pool(proxy), isExternal(proxy) && [" · ", "External"]), proxy.address && note(proxy.address)], sort: fullName },
    { title: "State", cell: (proxy) => [h("div.chips", badge(shownTone(proxy, data), state(proxy)), hasCooldown(proxy) && badge("warn", IN_COOLDOWN)), lastKnown(data)], sort: state },
    { title: "Reason", kind: "wide", cell: (proxy) => [reason(proxy), cooldownNotes(proxy, data)], sort: (proxy) => proxy.health?.condition?.reason },
    ...(all.some((proxy) => proxy.machine) ? machineColumns : []),
    { title: "Exit IP", kind: "nowrap", cell: (proxy) => [proxy.exitIP ?? none(), note(proxy.health?.country)], sort: (proxy) => proxy.exitIP },
    { title: "Latency", kind: "number", cell: (proxy) => (Number.isFinite(latency(proxy)) ? `${latency(proxy)} ms` : none()), sort: latency },
    { title: "Leases", kind: "nowrap", cell: leases, sort: (proxy) => proxy.slots?.active },
    { title: "Age", kind: "number", cell: age, sort: ({ created }) => created && millisecondsSince(created) },
  ];
  return [refusals, longTable(columns, all.toSorted((a, b) => rank(a) - rank(b)), fullName)];
}
