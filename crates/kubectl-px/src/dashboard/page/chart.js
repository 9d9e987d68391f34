// Draws the dashboard's charts as SVG: numbers over time as steps, small lines or columns.

import { h } from "./dom.js";

/** The shortest time that a chart covers. */
const MIN_SPAN_MILLISECONDS = 5 * 60_000;
/** The empty time that a chart shows before its first sample. */
const LEAD_MILLISECONDS = 10_000;
const MAX_COLUMN_WIDTH = 48;
/** The least vertical distance between two labels of an axis. */
const LABEL_DISTANCE = 12;
// The size of a chart, and the edges of the area within its axes.
const WIDTH = 640;
const HEIGHT = 190;
const LEFT = 36;
const RIGHT = 628;
const TOP = 14;
const BOTTOM = 166;

const clock = (time) => new Date(time).toLocaleTimeString([], { hour: "2-digit", minute: "2-digit" });

/**
 * Draws a line of steps for each of the `fields` of the samples, the last field on top. A sample holds from its `time`
 * until the next one. `levels` are the values to mark on the vertical axis, and the largest is the top of the chart. If
 * two levels are too close for their labels, only the earlier one is marked.
 */
export function chart({ samples, fields, levels, now, description }) {
  const start = Math.min(now - MIN_SPAN_MILLISECONDS, ...samples.map((sample) => Date.parse(sample.time) - LEAD_MILLISECONDS));
  const top = Math.max(...levels);
  const x = (time) => (LEFT + ((RIGHT - LEFT) * (time - start)) / (now - start)).toFixed(1);
  const y = (value) => BOTTOM - ((BOTTOM - TOP) * value) / top;
  // There is a gap where the number is unknown.
  const steps = (field) => {
    // In an SVG path, M moves to a point, L draws a line to it, and H draws a horizontal line.
    const parts = samples.map((sample, index) => {
      if (sample[field] === null) return "";
      const end = samples[index + 1] ? Date.parse(samples[index + 1].time) : now;
      const move = Number.isFinite(samples[index - 1]?.[field]) ? "L" : "M";
      return `${move}${x(Date.parse(sample.time))} ${y(sample[field])}H${x(end)}`;
    });
    return h(`svg:path.${field}`, { d: parts.join("") });
  };
  const label = (attributes, text) => h("svg:text", attributes, text);
  const isClear = (value, others) => others.every((other) => Math.abs(y(value) - y(other)) > LABEL_DISTANCE);
  const marked = levels.filter((value, index) => isClear(value, levels.slice(0, index)));
  const level = (value) => [
    h("svg:line", { x1: LEFT, x2: RIGHT, y1: y(value), y2: y(value) }),
    label({ x: LEFT - 6, y: y(value) + 4, "text-anchor": "end" }, value),
  ];
  // The time axis has three labels: at its start, its middle and its end.
  const tick = (anchor, index) => {
    const time = start + ((now - start) * index) / 2;
    return label({ x: x(time), y: HEIGHT - 6, "text-anchor": anchor }, clock(time));
  };
  const attributes = { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, role: "img", "aria-label": description };
  return h("svg:svg.chart", attributes, marked.map(level), ["start", "middle", "end"].map(tick), fields.map(steps));
}

/** The chart of an opened site. */
export function trafficChart(samples, now) {
  const fields = ["refusals", "successes"];
  const values = samples.flatMap((sample) => fields.map((field) => sample[field]));
  const top = roundedUp(Math.max(0, ...values) || 1);
  const last = samples.at(-1);
  const latest = last ? `now ${last.successes} pages and ${last.refusals} refusals` : "not measured yet";
  const description = `Requests a second over time: ${latest}`;
  const legend = h("figcaption", h("span.successes", "pages a second"), h("span.refusals", "refusals a second"));
  return h("figure", chart({ samples, fields, levels: [top, top / 2, 0], now, description }), legend);
}

/** Rounds up to one significant digit. */
function roundedUp(value) {
  const unit = 10 ** Math.floor(Math.log10(value));
  return Number((Math.ceil(value / unit) * unit).toPrecision(1));
}

/** A small line without axes. Its scale goes from zero to at least `minTop`, so a steady number gives a flat line. */
export function sparkline(samples, valueOf, description, minTop = 0) {
  if (samples.length < 2) return null;
  const start = Date.parse(samples[0].time);
  const end = Date.parse(samples.at(-1).time);
  const top = Math.max(minTop, ...samples.map(valueOf)) || 1;
  // The picture is 100 by 100 units. Zero is at y = 95 and the top at y = 15, which leaves room for the stroke.
  const x = (sample) => (100 * (Date.parse(sample.time) - start)) / (end - start);
  const y = (sample) => 95 - (80 * valueOf(sample)) / top;
  const point = (sample) => `${x(sample).toFixed(1)} ${y(sample).toFixed(1)}`;
  const line = `M${samples.map(point).join("L")}`;
  const attributes = { viewBox: "0 0 100 100", preserveAspectRatio: "none", role: "img" };
  const title = h("svg:title", `${description} since ${clock(start)}`);
  // The shaded area follows the line, and returns along the bottom edge.
  return h("svg:svg.spark", attributes, title, h("svg:path.area", { d: `${line}V100H0Z` }), h("svg:path", { d: line }));
}

/** Draws a column for each of the `values`. Its tooltip has its name and its value. */
export function columnChart({ names, values, format, description }) {
  const top = Math.max(...values);
  const step = WIDTH / values.length;
  // The first and the last name line up with the outer edges of their columns.
  const margin = Math.max(0, (step - MAX_COLUMN_WIDTH) / 2);
  const column = (value, index) => {
    // Any value above zero gets a visible column.
    const height = value && Math.max(1, ((BOTTOM - TOP) * value) / top);
    const width = Math.min(step - 2, MAX_COLUMN_WIDTH);
    const box = { x: (index + 0.5) * step - width / 2, y: BOTTOM - height, width, height };
    return h("svg:rect", box, h("svg:title", `${names[index]}: ${format(value)}`));
  };
  return h(
    "svg:svg.chart",
    { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, role: "img", "aria-label": description },
    [TOP, BOTTOM].map((y) => h("svg:line", { x1: 0, x2: WIDTH, y1: y, y2: y })),
    h("svg:text", { x: 0, y: TOP - 4 }, top > 0 && format(top)),
    h("svg:text", { x: margin, y: HEIGHT - 6 }, names[0]),
    h("svg:text", { x: WIDTH - margin, y: HEIGHT - 6, "text-anchor": "end" }, names.at(-1)),
    values.map(column),
  );
}
