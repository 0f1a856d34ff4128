// The bundles with their labels, and the versions of the one that is chosen.

import { link, use } from "./api.js";
import { h } from "./dom.js";
import { bytes, count, duration, of } from "./format.js";
import { badge, card, figures, loaded, note, prose, table } from "./widgets.js";

const labelled = (version) =>
  version.labels.map((label) => [badge(label, label === "live" ? "good" : undefined), " "]);

function labels({ versions }) {
  const shown = versions.filter((version) => version.labels.length).reverse();
  return shown.map((own) => h("div", labelled(own), `${own.number}, ${duration(own.age_s)} old`));
}

const COLUMNS = [
  {
    title: "Bundle",
    cell: ({ listed_name, tenant, name }) =>
      h("a.name", { href: link("bundles", { bundle: `${tenant}/${name}` }) }, listed_name),
  },
  { title: "Labels", cell: labels },
  figures("Versions", (bundle) => count(bundle.versions.length)),
  { title: "Open", cell: ({ open }) => (open ? `${open.number}, for ${duration(open.age_s)}` : "–") },
];

const TABLE_COLUMNS = [
  { title: "Table", cell: ([name, own]) => h("a.name", { href: link(`tables/${own.id}`) }, name) },
  { title: "Stored as", cell: ([, own]) => own.table, class: "minor" },
  figures("Rows", ([, own]) => count(own.rows ?? 0)),
  figures("Size", ([, own]) => bytes(own.bytes ?? 0)),
  figures("Not read for", ([, own]) => (own.pull_idle_s == null ? "–" : duration(own.pull_idle_s))),
];

function version(own) {
  const tables = Object.entries(own.tables);
  return card(
    `Version ${own.number}`,
    [labelled(own), `${duration(own.age_s)} old, ${of(tables.length, "table")}`],
    own.note && note(own.note),
    table(TABLE_COLUMNS, tables),
  );
}

export function bundlesPage(overview, { parameters: { bundle } }) {
  const found = use("bundles", { bundle }, bundle ? 5 : 1);
  if (bundle)
    return [
      h("h1", h("a", { href: link("bundles") }, "Bundles"), h("span.faint", " / "), bundle),
      loaded(found, ({ versions = [] }) => [...versions].reverse().map(version)),
    ];
  const { is_admin } = overview.viewer;
  const empty = is_admin ? "There are no bundles yet." : "This certificate may read no bundle.";
  const none = note(prose(`${empty} \`mneme bundle publish --help\` shows how to make one.`));
  const list = ({ bundles = [] }) => (bundles.length ? table(COLUMNS, bundles) : none);
  return [h("h1", "Bundles"), h("section.card", loaded(found, list))];
}
