// The view AutoScalers: for each one, a chart of its replicas, and the text of `kubectl px autoscaler why`.

import { chart } from "./chart.js";
import { h } from "./dom.js";
import { badge, card, empty, filterBox, filtered, fullName, notices, paged, relative, remedy } from "./widgets.js";

const PAGE_SIZE = 10;
const MAX_CHANGES = 5;
/**
 * A hold is the reason why the replicas differ from what the metrics ask for. These reasons are normal, and get no
 * warning.
 */
const ROUTINE_HOLDS = new Set([
  "WindowIncomplete", "Stabilizing", "ScaleUpStabilizing", "TooFewReplicas", "Floor", "Forecast",
  "ScaleDownIntervalLimited", "ScaleDownStepLimited", "ScaleDownRateLimited",
]);

/** Draws the view. `data` is the overview, and `scaling` is the response of `api/scalers`, or null while it loads. */
export function scalers(data, { scaling }) {
  const all = scaling?.scalers ?? [];
  const [shown, pager] = paged(filtered(all, (scaler) => section(scaler, data)), PAGE_SIZE);
  let nothing = all.length ? h("p.empty", "Nothing matches the filter.") : empty("There are no AutoScalers", data.access.autoscalers);
  if (!scaling) nothing = h("p.empty", "Reading the AutoScalers …");
  return card(
    "AutoScalers",
    h("div.tools", filterBox()),
    notices(data, "autoscalers", "events"),
    h("div", pager),
    h("div", shown.length ? shown.map((scaler) => section(scaler, data)) : nothing),
  );
}

/** Draws one AutoScaler: its name and badges, its chart, the explanation, and its last changes. */
function section(scaler, data) {
  const change = ({ time, from, to, cause }) => h("li", relative(time, data), ": ", h("strong", `${from} to ${to}`), `, ${cause}`);
  const changes = scaler.changes.slice(-MAX_CHANGES).reverse();
  const flags = [
    scaler.dryRun && badge("plain", "dry run"),
    scaler.paused && badge("warn", "paused"),
    scaler.hold && badge(ROUTINE_HOLDS.has(scaler.hold) ? "plain" : "warn", scaler.hold),
  ];
  return h(
    "article.charted",
    { "data-key": fullName(scaler) },
    h("h3", fullName(scaler), flags),
    replicasChart(scaler, Date.parse(data.now)),
    h("div", scaler.why.split("\n").filter(Boolean).map(explanationLine), changes.length > 0 && [h("h4", "Last changes"), h("ul", changes.map(change))]),
  );
}

/** Draws a line of the command's output, which has its headings in capitals, and an arrow before a remedy. */
function explanationLine(text) {
  const capitalized = (word) => word[0] + word.slice(1).toLowerCase();
  if (/^(DECISION|ATTENTION)\b/.test(text)) return h("h4", text.replace(/^\w+/, capitalized));
  return text.startsWith("-> ") ? h("p", h("strong", "What to do: "), remedy({ advice: text.slice("-> ".length) })) : h("p", text);
}

function replicasChart({ samples, min, max }, now) {
  const top = Math.max(max, ...samples.flatMap((sample) => [sample.replicas, sample.recommended]));
  // The description for screen readers has each change once.
  const isChange = (value, index, all) => value !== null && value !== all[index - 1];
  const values = samples.map((sample) => sample.replicas).filter(isChange);
  return h(
    "figure",
    chart({ samples, fields: ["recommended", "replicas"], levels: [max, min, top, 0], now, description: `Replicas over time: ${values.join(", ")}` }),
    h("figcaption", h("span.replicas", "replicas"), h("span.recommended", "what the metrics ask for"), `allowed: ${min} to ${max}`),
  );
}
