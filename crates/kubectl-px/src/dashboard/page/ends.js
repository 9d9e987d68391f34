// The view History: the machines that have ended last, each with its cause and its cost.

import { h } from "./dom.js";
import { badge, card, copyable, duration, empty, exactTime, filterBox, isRead, longTable, money, note, notices, number, poolName, relative } from "./widgets.js";

/** Draws the view. `data` is the overview, and `record` is the response of `api/ends`, or null while it loads. */
export function ends(data, { record }) {
  const content = record ? machines(data, record) : h("p.empty", "Reading the history …");
  return card("Machines that have ended", h("div.tools", filterBox()), notices(data, "proxypools", "proxies"), content);
}

function machines(data, { machines: rows, recorded, dropped }) {
  const { proxypools, proxies } = data.access;
  // Pools and proxies each have a part of the record.
  if (!rows.length) return isRead(proxypools) && isRead(proxies) && empty("No end of a machine is recorded", proxypools, proxies);
  const lifetime = ({ started, ended }) => Date.parse(ended) - Date.parse(started);
  const pool = (row) => (row.pool ? poolName(row) : `${row.namespace}, no pool`);
  const columns = [
    { title: "Ended", kind: "nowrap", cell: (row) => [relative(row.ended, data), note(exactTime(row.ended, data))], sort: (row) => row.ended },
    { title: "Proxy", kind: "name", cell: (row) => [row.proxy, note(pool(row))], sort: (row) => row.proxy },
    { title: "Cause", kind: "wide", cell: (row) => [badge(row.isFailure ? "warn" : "plain", row.cause ?? "Unknown"), note(row.explanation)], sort: (row) => row.cause },
    { title: "Address", kind: "nowrap", cell: (row) => [row.address, note(row.exitIP && `exit ${row.exitIP}`)], sort: (row) => row.address },
    { title: "Machine", kind: "zones", cell: (row) => [row.placement, note(row.instance)], sort: (row) => row.placement },
    { title: "Ran for", kind: "number", cell: (row) => duration(lifetime(row)), sort: lifetime },
    { title: "Cost", kind: "number", cell: (row) => money(row.cost), sort: (row) => row.cost?.toFixed(12) },
  ];
  const command = copyable(`kubectl px history ${proxypools.only ? `-n ${proxypools.only}` : "-A"}`);
  return [
    longTable(columns, rows, (row) => `${row.namespace}/${row.proxy}\n${row.ended}`),
    recorded > rows.length && h("p.more", `These are the last ${number(rows.length)} of ${number(recorded)}. To see all: `, command),
    dropped.map((sentence) => h("p.more", sentence)),
  ];
}
