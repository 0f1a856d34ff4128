// The parts that several pages are made of.

import { choose, link } from "./api.js";
import { h } from "./dom.js";
import { count, duration, latency, rate } from "./format.js";

/** A titled box. `aside` stands at the right of the title. */
export function card(title, aside, ...content) {
  return h(
    "section.card",
    h("div.card-head", h("h2", title), aside && h("div.aside", aside)),
    content,
  );
}

export const note = (...text) => h("p.note", text);
export const badge = (text, tone) => h("span.badge", { class: tone }, text);

/** A sentence in which commands stand in backticks. */
export const prose = (text) => text.split("`").map((part, at) => (at % 2 ? h("code", part) : part));

/** What `view` makes of a result of `use`, or why there is none. */
export function loaded({ data, error }, view) {
  if (error) return h("p.note.error", prose(error));
  return data ? view(data) : note("Loading…");
}

/** Large figures, each as `[label, value, detail]`. */
export function stats(...all) {
  const stat = ([label, value, detail]) =>
    h("div.stat", h("dt", label), h("dd", value), h("dd.detail", detail));
  return h("dl.stats", all.map(stat));
}

export function trafficStats(rates) {
  const p99 = (us) => (us === null ? "idle" : `p99 ${latency(us)}`);
  return [
    ["Rows pulled", [rate(rates.pulled_rows_per_s), h("small", "/s")], p99(rates.pull_p99_us)],
    ["Rows pushed", [rate(rates.pushed_rows_per_s), h("small", "/s")], p99(rates.push_p99_us)],
  ];
}

/** A bar that is filled to `fraction`. Without a `tone` it changes colour when it is nearly full. */
export function meter(fraction, label, tone) {
  const percent = Math.min(100, 100 * (fraction || 0));
  tone ??= percent >= 100 ? "critical" : percent > 90 ? "warning" : undefined;
  const bar = h("span", {
    class: tone,
    style: { width: percent ? `max(2px, ${percent.toFixed(1)}%)` : "0" },
  });
  return h(
    "div.meter",
    { role: "meter", "aria-label": label, "aria-valuenow": Math.round(percent) },
    bar,
  );
}

/** A meter under a label at the left and a figure at the right. */
export function gauge(label, figure, fraction, tone) {
  return h(
    "div.gauge",
    h("div.split", h("span", label), h("span.soft", figure)),
    fraction !== null && meter(fraction, "Used", tone),
  );
}

/** A table. Each column has a `title` and a `cell(row)`, and may have a `class` and a `sort`. */
export function table(columns, rows, sortedBy) {
  const title = ({ title, sort, class: kind }) => {
    const order = sort && sort === sortedBy && (sort === "name" ? "ascending" : "descending");
    const button = sort && h("button", { onclick: () => choose({ sort, page: undefined }) }, title);
    return h("th", { class: kind, scope: "col", "aria-sort": order }, button || title);
  };
  const line = (row) =>
    h(
      "tr",
      columns.map((column) => h("td", { class: column.class }, column.cell(row))),
    );
  return h(
    "div.scroll",
    h("table", h("thead", h("tr", columns.map(title))), h("tbody", rows.map(line))),
  );
}

/** A column of figures. Narrow screens leave it out if it is `minor`. */
export const figures = (title, cell, minor, sort) => ({
  title,
  cell,
  sort,
  class: minor ? "number minor" : "number",
});

const idle = () => h("span.faint", "–");
const rows = (value) => (value ? rate(value) : idle());
const time = (us) => (us === null ? idle() : latency(us));

/** The columns of rows in a second and of latency, for rows that have `rates` or are rates. */
export function rateColumns({ sortable = false, latencies = true } = {}) {
  const of = (row) => row.rates ?? row;
  return [
    figures("Pulled/s", (row) => rows(of(row).pulled_rows_per_s), false, sortable && "pulled"),
    figures("Pushed/s", (row) => rows(of(row).pushed_rows_per_s), false, sortable && "pushed"),
    latencies && figures("Pull p99", (row) => time(of(row).pull_p99_us), true),
    latencies && figures("Push p99", (row) => time(of(row).push_p99_us), true),
  ].filter(Boolean);
}

/** Buttons of which one is chosen. They set the page's parameter `name`. */
export function choice(label, name, options, chosen) {
  const button = ([value, text]) =>
    h(
      "button",
      { "aria-pressed": `${value === chosen}`, onclick: () => choose({ [name]: value }) },
      text,
    );
  return h(
    "div.choice",
    { role: "group", "aria-label": label },
    Object.entries(options).map(button),
  );
}

export const tableLink = (table) => h("a.name", { href: link(`tables/${table.id}`) }, table.label);

/** A table's rows, with the nodes whose count is missing or old. */
export function tableRows({ rows, uncounted, cache }) {
  const how = cache ? "not counted" : "as last reported";
  return count(rows) + (uncounted.length ? ` (${uncounted.join(", ")} ${how})` : "");
}

export function tableState(table) {
  if (table.state === "lost") return badge("lost", "critical");
  if (table.unavailable_shards)
    return badge(`${table.unavailable_shards} of ${table.shards} shards unavailable`, "critical");
  if (table.restoring) return badge("restore incomplete", "critical");
  if (table.damaged_shards) return badge("damaged", "critical");
  if (table.below_min_shards) return badge("refuses pushes", "critical");
  if (table.under_replicated_shards) return badge("lacks copies", "warning");
  if (table.cache) return badge("cache", "info");
  if (table.staged_generation) {
    const age = table.staged_age_s === null ? "" : ` ${duration(table.staged_age_s)} ago`;
    return badge(`${table.state}, generation ${table.staged_generation} staged${age}`, "info");
  }
  return badge(table.state, { mutable: "good", sealed: "info" }[table.state]);
}

/** Labels and values. */
export const facts = (pairs) =>
  h(
    "dl.facts",
    pairs.map(([label, value]) => h("div", h("dt", label), h("dd", value))),
  );
