// Line charts of the last minutes. The pointer and the arrow keys show the values at a time.

import { redraw } from "./api.js";
import { h } from "./dom.js";
import { clock, duration, latency, rate } from "./format.js";

const [WIDTH, HEIGHT] = [1000, 100];
/** The most lines of a chart. */
export const COLORS = 6;
const SPAN_MIN_MS = 30000;

/** What a chart can show, from the values of a point of the server's history. */
export const MEASURES = {
  rows: { value: (v) => v[0] + v[1] },
  pulled: { value: (v) => v[0] },
  pushed: { value: (v) => v[1] },
  "pull-p50": { value: (v) => v[2], isLatency: true },
  "pull-p99": { value: (v) => v[3], isLatency: true },
  "push-p50": { value: (v) => v[4], isLatency: true },
  "push-p99": { value: (v) => v[5], isLatency: true },
};

/** The time under the pointer, which all charts show. */
let pointedMs = null;
/** The colours of the names in the charts of "pulled", "pushed" and all "rows". */
const palettes = new Map();

/** Gives each name a colour, and keeps those of the names that were shown before. */
function assignColors(side, names) {
  const colors = new Map([...(palettes.get(side) ?? [])].filter(([name]) => names.includes(name)));
  const free = [...Array(COLORS).keys()].filter((color) => ![...colors.values()].includes(color));
  names.filter((name) => !colors.has(name)).forEach((name, at) => colors.set(name, free[at]));
  palettes.set(side, colors);
  return colors;
}

/** The lines of the series that have had the most rows of the kind that `measure` is about. */
export function linesOf(history, measure) {
  const side = { pull: "pulled", push: "pushed" }[measure.slice(0, 4)] ?? "rows";
  const rows = ([, points]) => points.reduce((all, [, v]) => all + MEASURES[side].value(v), 0);
  const busiest = history.series.toSorted((a, b) => rows(b) - rows(a)).slice(0, COLORS);
  const colors = assignColors(
    side,
    busiest.map(([name]) => name),
  );
  const line = ([name, points]) => ({ name, points, measure, color: colors.get(name) });
  return busiest.map(line).sort((a, b) => a.color - b.color);
}

function linearScale(values) {
  const most = Math.max(4, ...values);
  const power = 10 ** Math.floor(Math.log10(most / 4));
  const step = power * [1, 2, 2.5, 5, 10].find((factor) => 4 * factor * power >= most);
  const steps = Math.ceil(most / step);
  return {
    ticks: Array.from({ length: steps + 1 }, (_, at) => at * step),
    place: (value) => value / step / steps,
  };
}

/** Latencies of one chart differ by factors of thousands. */
function logScale(values) {
  const low = Math.floor(Math.log10(Math.min(...values)));
  const high = Math.floor(Math.log10(Math.max(...values))) + 1;
  const ticks = Array.from({ length: high - low + 1 }, (_, at) => 10 ** (low + at));
  return { ticks, place: (value) => (Math.log10(value) - low) / (high - low) };
}

/** The runs of points between gaps, as path commands. */
function runs(times, values, x, y) {
  const all = [];
  times.forEach((time, at) => {
    if (values[at] === null) return;
    if (!all.length || values[at - 1] === null || time - times[at - 1] > 10000) all.push([]);
    all.at(-1).push([x(time).toFixed(1), y(values[at]).toFixed(2)]);
  });
  return all;
}

function draw(line, times, x, y, isFilled) {
  const all = runs(times, line.values, x, y);
  const stroke = (run) => `M${run.join("L")}h0`;
  const area = (run) => `${stroke(run)}V${HEIGHT}H${run[0][0]}Z`;
  const color = `color-${line.color}`;
  return [
    isFilled && h("path.area", { class: color, d: all.map(area).join("") }),
    h("path.line", { class: color, d: all.map(stroke).join("") }),
  ];
}

function point(ms) {
  pointedMs = ms;
  redraw();
}

/** A chart of `lines`, each with a `name`, `points`, a `measure` and a `color`. */
export function chart(label, history, lines) {
  const times = history.times_ms;
  const { isLatency } = MEASURES[lines[0]?.measure] ?? {};
  lines = lines.map((line) => {
    const byTime = new Map(line.points);
    const value = (time) =>
      byTime.has(time) ? MEASURES[line.measure].value(byTime.get(time)) : isLatency ? null : 0;
    return { ...line, values: times.map(value) };
  });
  lines = lines.filter((line) => line.values.some(Boolean));
  if (!lines.length)
    return h("div.chart", h("div.plot.empty", "Nothing in the last minutes"), h("ul.legend"));

  const [end, values] = [times.at(-1), lines.flatMap((line) => line.values.filter(Boolean))];
  const spanMs = Math.max(SPAN_MIN_MS, end - times[0]);
  const scale = isLatency ? logScale(values) : linearScale(values);
  const format = isLatency ? latency : rate;
  const x = (time) => WIDTH * (1 - (end - time) / spanMs);
  const y = (value) => HEIGHT * (1 - scale.place(value));
  const nearest = (ms) =>
    times.reduce(
      (best, time, at) => (Math.abs(time - ms) < Math.abs(times[best] - ms) ? at : best),
      0,
    );
  const shown = pointedMs === null ? times.length - 1 : nearest(pointedMs);

  const controls = {
    tabindex: 0,
    role: "img",
    "aria-label": `${label}. The arrow keys choose a time.`,
    onpointermove({ currentTarget, clientX }) {
      const { right, width } = currentTarget.getBoundingClientRect();
      point(end - ((right - clientX) / width) * spanMs);
    },
    onkeydown(event) {
      const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
      if (step) point(times[Math.max(0, shown + step)] ?? null);
    },
    onpointerleave: () => point(null),
    onblur: () => point(null),
  };
  const tick = (value) =>
    h("div.tick", { style: { top: `${y(value).toFixed(2)}%` } }, h("span", format(value)));
  const cursor =
    pointedMs !== null && h("div.cursor", { style: { left: `${x(times[shown]) / 10}%` } });
  const paths = lines.map((line) => draw(line, times, x, y, !isLatency && lines.length <= 2));
  const entry = (line) =>
    h(
      "li",
      h("i", { class: `color-${line.color}` }),
      line.name,
      h("b", format(line.values[shown])),
    );
  return h(
    "div.chart",
    h(
      "div.plot",
      controls,
      h("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none" }, paths),
      scale.ticks.map(tick),
      cursor,
    ),
    h(
      "div.split.axis",
      h("span", `${duration(spanMs / 1000)} ago`),
      h("span", pointedMs === null ? "now" : `values at ${clock(times[shown])}`),
    ),
    h("ul.legend", lines.map(entry)),
  );
}
