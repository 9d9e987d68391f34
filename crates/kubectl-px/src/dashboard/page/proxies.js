// The view Proxies: a table of all proxies, each with its state, the reason for it, and its machine.

import { h } from "./dom.js";
import { badge, bar, card, count, duration, empty, filterBox, filtered, fullName, link, longTable, missing, none, note, notices, poolName, relative, remedy } from "./widgets.js";

// The colour of each state. Any other state is shown as a warning.
const TONES = {
  Ready: "good", Unhealthy: "bad", Failed: "bad", CredentialsUnavailable: "bad", Cordoned: "plain", Drained: "plain", Surplus: "plain",
};
/** The table begins with the proxies of the lowest rank. */
const RANKS = { bad: 0, warn: 1, plain: 2, good: 3 };

const state = (proxy) => proxy.state;
const tone = (proxy) => TONES[state(proxy)] ?? "warn";
// `health.condition` is the condition that explains the state. It is Provisioned only if the machine has trouble.
const hasProvisioningTrouble = ({ health }) => health?.condition?.type === "Provisioned";
/** A proxy in a good state still ranks as plain if its machine has trouble or it accepts no leases. */
function rank(proxy) {
  const needsAttention = hasProvisioningTrouble(proxy) || proxy.slots?.refusal;
  return Math.min(RANKS[tone(proxy)], needsAttention ? RANKS.plain : RANKS.good);
}
// Draws the machine type. At Compute Engine it may be a path, of which only the last part is shown.
const machineType = ({ type }) => type?.split("/").at(-1) ?? h("span.muted", { title: "The type in the operator's providers file" }, "default");
const machineWords = ({ provider, zone, type, spot }) => [provider, zone, type, spot && "spot"];

/**
 * Draws the view. `data` is the response of `api/overview`. The `health` and the `machine` of a row come from its
 * Proxy, and its `slots` from its ProxyEndpoint. The user may be allowed to read only one of the two, and `missing`
 * then says so.
 */
export function proxies(data) {
  const { proxies: objects, proxyendpoints } = data.access;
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
    const used = link("leases", `${proxy.namespace}/${proxy.name}`, `${slots.active} of ${slots.max}`);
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
    { title: "Provider", kind: "nowrap", cell: ofMachine(({ provider, zone }) => [provider, note(zone)]), sort: ({ machine }) => machine && `${machine.provider} ${machine.zone ?? ""}` },
    { title: "Machine", kind: "nowrap", cell: ofMachine((machine) => [machineType(machine), machine.spot && note("spot")]), sort: ({ machine }) => machine?.type },
  ];
  const pool = (proxy) => (proxy.pool ? poolName(proxy) : `${proxy.namespace}, no pool`);
  const columns = [
    { title: "Proxy", kind: "name", cell: (proxy) => [proxy.name, note(pool(proxy)), proxy.address && note(proxy.address)], sort: fullName },
    { title: "State", cell: (proxy) => badge(tone(proxy), state(proxy)), sort: state },
    { title: "Reason", kind: "wide", cell: reason, sort: (proxy) => proxy.health?.condition?.reason },
    ...(data.proxies.some((proxy) => proxy.machine) ? machineColumns : []),
    { title: "Exit IP", kind: "nowrap", cell: (proxy) => [proxy.exitIP ?? none(), note(proxy.health?.country)], sort: (proxy) => proxy.exitIP },
    { title: "Latency", kind: "number", cell: (proxy) => (Number.isFinite(latency(proxy)) ? `${latency(proxy)} ms` : none()), sort: latency },
    { title: "Leases", kind: "nowrap", cell: leases, sort: (proxy) => proxy.slots?.active },
    { title: "Age", kind: "number", cell: age, sort: ({ created }) => created && millisecondsSince(created) },
  ];
  const searchedTexts = (proxy) => [
    fullName(proxy),
    poolName(proxy),
    proxy.exitIP,
    proxy.address?.replace(/^\w+:\/\//, ""),
    state(proxy),
    proxy.health?.condition?.reason,
    proxy.health?.country,
    ...machineWords(proxy.machine ?? {}),
  ];
  const rows = filtered(data.proxies, searchedTexts).toSorted((a, b) => rank(a) - rank(b));
  const states = [...Map.groupBy(data.proxies, state)].map(([name, inState]) =>
    link("proxies", name, badge(tone(inState[0]), count(inState.length, name, name))),
  );
  return card(
    "Proxies",
    h("div.tools", filterBox("Name, pool, address, state, reason or machine"), h("div.chips", states)),
    notices(data, "proxies", "proxyendpoints"),
    data.proxies.length ? longTable(columns, rows, fullName) : empty("There are no proxies", objects, proxyendpoints),
  );
}
