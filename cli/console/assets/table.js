// One table or cache: its shards, traffic, settings, versions, grants and snapshots.

import { link, use } from "./api.js";
import { chart, linesOf } from "./chart.js";
import { h } from "./dom.js";
import { bytes, count, date, of, percent } from "./format.js";
import { shardPicture } from "./shards.js";
import {
  badge,
  card,
  facts,
  figures,
  loaded,
  note,
  prose,
  stats,
  table,
  tableRows,
  tableState,
  trafficStats,
} from "./widgets.js";

const SNAPSHOTS_SHOWN = 20;
/** Settings that have a place of their own on the page. */
const SHOWN_ELSEWHERE = new Set(["name", "state", "rows", "memory", "grants", "generation"]);

function charts(id, unit = "Rows") {
  const history = use("history", { table: id });
  const draw = (title, measure) =>
    card(
      title,
      "by path",
      loaded(history, (data) => chart(title, data, linesOf(data, measure))),
    );
  return h(
    "div.columns",
    draw(`${unit} per second`, "rows"),
    draw("Latency of pulls, p99", "pull-p99"),
  );
}

function versions(summary, { versions, keeps_mutable }) {
  const served = { ...summary, state: summary.generation ? "published" : summary.state };
  const columns = [
    { title: "Generation", cell: (version) => version.generation || "–" },
    {
      title: "State",
      cell: (version) => badge(version.state, version === served ? "good" : undefined),
    },
    figures("Rows", (version) => count(version.rows)),
    figures("Size", (version) => bytes(version.bytes)),
  ];
  const kept =
    keeps_mutable &&
    note("The mutable rows that the first version replaced are kept on disk, for a rollback.");
  return [table(columns, [served, ...versions]), kept];
}

function grants({ grants }) {
  if (!grants) return note("Only the table's admins see its grants.");
  const columns = [
    { title: "Principal", cell: ([name]) => name },
    { title: "Level", cell: ([, level]) => badge(level) },
  ];
  const all = Object.entries(grants);
  return all.length
    ? table(columns, all)
    : note(prose("Only admins may use this table. `mneme grant` lets others in."));
}

function snapshots({ repositories }) {
  const all = repositories.flatMap(({ name, snapshots }) =>
    snapshots.map((snapshot) => ({ ...snapshot, place: name })),
  );
  const newest = all.sort((a, b) => b.created_ms - a.created_ms).slice(0, SNAPSHOTS_SHOWN);
  const begun = (row) => row.created_ms > 0 && h("div.faint", date(row.created_ms));
  const columns = [
    {
      title: "Snapshot",
      cell: (row) => [
        `${row.place}@${row.name} `,
        row.state !== "complete" && badge(row.state, "warning"),
        begun(row),
      ],
    },
    figures("Written", (row) => bytes(row.written_bytes)),
  ];
  return [
    all.length
      ? table(columns, newest)
      : note("No repository has one. Snapshots in plain directories are unknown to the cluster."),
    all.length > newest.length && note(`and ${all.length - newest.length} older ones`),
    repositories.map(({ name, error }) => error && h("p.note.error", `${name}: `, prose(error))),
  ];
}

function cacheStats(summary) {
  const { used_bytes, bytes: room, hits, misses, puts, evictions } = summary.cache;
  return stats(
    ["Fill", percent(used_bytes, room), `${bytes(used_bytes)} of ${bytes(room)}`],
    ["Values", tableRows(summary), `in pieces of ${bytes(summary.row_bytes)}`],
    ["Hits", percent(hits, hits + misses), `${count(hits)} of ${of(hits + misses, "lookup")}`],
    ["Evictions", count(evictions), `for ${of(puts, "put")}`],
  );
}

function layout({ cache_layout }) {
  const fields = Object.entries(JSON.parse(cache_layout));
  return fields.length
    ? facts(fields.map(([name, value]) => [name, JSON.stringify(value)]))
    : note("The layout is empty.");
}

export function tablePage(overview, { id }) {
  const placement = use(`tables/${id}/shards`);
  const summary = placement.data?.table;
  const back = h("a", { href: link("tables") }, "Tables");
  if (!summary) return [h("h1", back), loaded(placement, () => note("Loading…"))];
  const settings = use(`tables/${id}/settings`, {}, 5);
  const title = [h("h1", back, h("span.faint", " / "), summary.label), tableState(summary)];
  const nodes = of(placement.data.nodes.length, "node");
  const shards = card("Shards", `on ${nodes}`, shardPicture(placement.data));
  if (summary.cache)
    return [
      h("div.title", title),
      cacheStats(summary),
      shards,
      charts(id, "Pieces"),
      h(
        "div.columns",
        card("Layout", null, loaded(settings, layout)),
        card("Grants", null, loaded(settings, grants)),
      ),
    ];
  const copies = summary.replicas > 1 ? `${summary.replicas} copies of each` : "one copy of each";
  return [
    h("div.title", title, h("a.button", { href: link(`key/${id}`) }, "Look up a key")),
    stats(
      ["Rows", tableRows(summary), `${summary.kind}, ${bytes(summary.row_bytes)} each`],
      [summary.on_disk ? "Disk" : "Memory", bytes(summary.bytes), "of one copy"],
      ["Shards", count(summary.shards), copies],
      ...trafficStats(summary.rates),
    ),
    shards,
    charts(id),
    h(
      "div.cards.three",
      card(
        "Versions",
        null,
        loaded(settings, (data) => versions(summary, data)),
      ),
      card("Snapshots", null, loaded(use(`tables/${id}/snapshots`, {}, 30), snapshots)),
      card("Grants", null, loaded(settings, grants)),
    ),
    card(
      "Settings",
      null,
      h(
        "div.newspaper",
        loaded(settings, (data) =>
          facts(data.settings.filter(([name]) => !SHOWN_ELSEWHERE.has(name))),
        ),
      ),
    ),
  ];
}
