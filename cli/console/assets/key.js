// One key: its row, where it lies, and what each path to it costs.

import { forget, link, redraw, use } from "./api.js";
import { h } from "./dom.js";
import { clock, count, latency, visible } from "./format.js";
import { tableList } from "./tables.js";
import {
  badge,
  card,
  facts,
  figures,
  loaded,
  meter,
  note,
  prose,
  table,
  tableState,
} from "./widgets.js";

/** What is typed and not yet looked up. */
let draft = null;
addEventListener("hashchange", () => (draft = null));

function chooseTable({ viewer }, parameters) {
  const columns = [
    { title: "Table", cell: (row) => h("a.name", { href: link(`key/${row.id}`) }, row.label) },
    { title: "State", cell: tableState },
    figures("Rows", (row) => count(row.rows)),
  ];
  return [
    h("h1", "Look up a key"),
    note("Choose the key's table."),
    tableList(viewer, columns, parameters),
  ];
}

function form(id, key, { key_type, keys = [] } = {}) {
  const onsubmit = (event) => {
    event.preventDefault();
    location.hash = link(`key/${id}`, { key: draft ?? key ?? "" });
    forget();
    redraw();
  };
  const oninput = (event) => (draft = event.target.value);
  const placeholder = key_type === "string" ? "A string id" : "A whole number";
  const example = (text) =>
    h("a.chip", { href: link(`key/${id}`, { key: text }) }, h("bdi", visible(text)));
  return h(
    "section.card",
    h(
      "form",
      { onsubmit },
      h("input", {
        value: draft ?? key ?? "",
        placeholder,
        "aria-label": "Key",
        spellcheck: "false",
        oninput,
      }),
      h("button.button", "Look up"),
    ),
    keys.length > 0 && h("p.chips", h("span.soft", "Some of its keys"), keys.map(example)),
  );
}

function plane({ name, dtype, width }, values) {
  const largest = Math.max(
    0,
    ...values.map((text) => Math.abs(Number(text))).filter(Number.isFinite),
  );
  const cell = (text, at) => {
    const strength = Math.min(1, Math.abs(Number(text)) / largest) || 0;
    return h(
      "li",
      {
        class: text.startsWith("-") ? "negative" : "positive",
        title: `element ${at}`,
        style: { "--strength": `${Math.round(35 * strength)}%` },
      },
      text,
    );
  };
  const shown = values.length < width ? `, of which ${values.length} are shown` : "";
  return [note(`${name}: ${width} × ${dtype}${shown}`), h("ol.values", values.map(cell))];
}

function row({ key, status, values, planes, error }) {
  const title = ["Row of ", h("bdi.key", visible(key))];
  if (error) return card(title, badge("unavailable", "critical"), h("p.note.error", prose(error)));
  if (status !== "found")
    return card(
      title,
      badge("no row", "warning"),
      note(`The table has no row for this key. A pull returns its default, ${values[0]}.`),
    );
  const rest = [...values];
  return card(
    title,
    badge("found", "good"),
    planes.map((one) => plane(one, rest.splice(0, one.width))),
  );
}

function place({ place, copies }) {
  const tones = { primary: "info", dead: "critical", lost: "critical" };
  const known = [
    ["key", place.key],
    ["shard", place.shard],
    ["read from", place.node],
    [
      "copies",
      h(
        "span.marks",
        copies.map(([node, role]) => badge(`${node}: ${role}`, tones[role])),
      ),
    ],
    ["tier", place.tier?.toUpperCase()],
    ["block read", place.disk && `${place.disk.read_us.toFixed(1)} µs`],
    ["from the page cache", place.disk && `${place.disk.cached_read_us.toFixed(1)} µs`],
    ["region", place.region],
    ["offset", place.offset],
  ];
  return card(
    "Where it lies",
    null,
    facts(known.filter(([, value]) => value !== null && value !== undefined)),
  );
}

function paths({ place: { paths } }) {
  const cost = (path) => path.observed_us ?? path.predicted_us;
  const slowest = Math.max(...paths.map(cost));
  const columns = [
    {
      title: "Path",
      cell: (path) => [
        h("b", path.name),
        " ",
        path.chosen && badge("chosen", "good"),
        h("div.faint", path.why.replace("dearer", "slower")),
      ],
    },
    figures("Predicted", (path) => latency(path.predicted_us)),
    figures("Observed", (path) => latency(path.observed_us)),
    { title: "", class: "minor bar", cell: (path) => meter(cost(path) / slowest, "Cost", "info") },
  ];
  return card("What a pull of it costs", "from the console's host", table(columns, paths));
}

export function keyPage(overview, { id, parameters }) {
  if (!id) return chooseTable(overview, parameters);
  const [about, { key }] = [use(`tables/${id}/keys`, {}, Infinity), parameters];
  const title = h(
    "h1",
    h("a", { href: link("key") }, "Look up a key"),
    h("span.faint", " / "),
    about.data && h("a", { href: link(`tables/${id}`) }, about.data.label),
  );
  if (about.error) return [title, loaded(about)];
  const found = key !== undefined && use(`tables/${id}/row`, { key }, Infinity);
  const readAt = ({ read_ms }) => note(`Read at ${clock(read_ms)}. Look it up again to refresh it.`);
  const result = (data) => [row(data), readAt(data), h("div.columns", place(data), paths(data))];
  return [title, form(id, key, about.data), found && loaded(found.isCurrent ? found : {}, result)];
}
