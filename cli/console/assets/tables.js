// The list of tables. The server filters, sorts and pages it, because there may be thousands.

import { choose, use } from "./api.js";
import { h } from "./dom.js";
import { bytes, of, percent } from "./format.js";
import {
  figures,
  loaded,
  note,
  prose,
  rateColumns,
  table,
  tableLink,
  tableRows,
  tableState,
} from "./widgets.js";

const cacheUse = (cache) =>
  `${percent(cache.used_bytes, cache.bytes)} full, ` +
  `${percent(cache.hits, cache.hits + cache.misses)} hits, ${of(cache.evictions, "eviction")}`;

const COLUMNS = [
  { title: "Table", cell: tableLink, sort: "name" },
  { title: "State", cell: tableState, sort: "state" },
  { title: "Kind", cell: (row) => (row.cache ? cacheUse(row.cache) : row.kind), class: "minor" },
  figures("Rows", tableRows, true, "rows"),
  figures("Memory", (row) => bytes(row.bytes) + (row.on_disk ? " on disk" : ""), true, "bytes"),
  figures(
    "Shards",
    (row) => (row.replicas > 1 ? `${row.shards} × ${row.replicas}` : row.shards),
    true,
  ),
  ...rateColumns({ sortable: true }),
];

function pager({ page, pages }) {
  const button = (text, to) =>
    h(
      "button.plain",
      { disabled: to < 0 || to >= pages, onclick: () => choose({ page: to }) },
      text,
    );
  return (
    pages > 1 &&
    h(
      "div.pager",
      button("Previous", page - 1),
      h("span.soft", `Page ${page + 1} of ${pages}`),
      button("Next", page + 1),
    )
  );
}

/** A filter and the matching tables, in `columns`. */
export function tableList(viewer, columns, { filter = "", sort = "name", page, tenant }) {
  const found = use("tables", { filter, sort, page, tenant });
  const oninput = (event) => choose({ filter: event.target.value || undefined, page: undefined });
  const empty = viewer.is_admin ? "There are no tables yet." : "This certificate may read no table.";
  const none =
    filter || tenant
      ? "No table matches."
      : `${empty} \`mneme table create items --kind hashed --dtype f32 --dim 4\` makes one.`;
  return h(
    "section.card",
    h(
      "div.card-head",
      h("input", {
        type: "search",
        placeholder: "Filter by name",
        "aria-label": "Filter by name",
        value: filter,
        oninput,
      }),
      h(
        "div.aside",
        found.data && of(found.data.matching, "table"),
        tenant && ` of tenant ${tenant}`,
      ),
    ),
    loaded(found, (data) =>
      data.matching ? [table(columns, data.tables, sort), pager(data)] : note(prose(none)),
    ),
  );
}

export function tablesPage(overview, { parameters }) {
  return [h("h1", "Tables"), tableList(overview.viewer, COLUMNS, parameters)];
}
