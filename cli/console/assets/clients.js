// The connected clients, and what each of them pulls and pushes.

import { link, use } from "./api.js";
import { h } from "./dom.js";
import { listed, of, rate } from "./format.js";
import { badge, card, loaded, note, rateColumns, table, tableLink } from "./widgets.js";

const LINES_SHOWN = 4;

/** A line for each of the busiest tables or nodes of a client, with its rows in a second. */
function busiest(all, label) {
  const line = (one) => {
    const rows = [
      one.pulled_rows_per_s && `${rate(one.pulled_rows_per_s)} pulled`,
      one.pushed_rows_per_s && `${rate(one.pushed_rows_per_s)} pushed`,
    ];
    return h("div", label(one), h("span.faint.minor", ` ${rows.filter(Boolean).join(", ")}`));
  };
  const more = all.length - LINES_SHOWN;
  return [all.slice(0, LINES_SHOWN).map(line), more > 0 && h("div.faint", `and ${more} more`)];
}

const identity = ({ name, role, links, hosts }) => [
  h("b", name),
  role === "admin" && [" ", badge(role)],
  links > 0 && h("div.faint.minor", `${of(links, "link")} from ${listed(hosts)}`),
];

/** A node's name, which leads to the list of its clients. */
export const nodeLink = ({ name }) => h("a.name", { href: link("clients", { node: name }) }, name);

export function clientsPage({ viewer, unanswered }, { parameters: { node } }) {
  const scope = node ? " at all nodes" : "";
  const columns = [
    { title: "Client", cell: identity },
    {
      title: `Tables${scope}`,
      class: node && "minor",
      cell: ({ tables }) => busiest(tables, ({ id, name }) => tableLink({ id, label: name })),
    },
    !node && { title: "Nodes", class: "minor", cell: ({ nodes }) => busiest(nodes, nodeLink) },
    {
      title: `Paths${scope}`,
      class: "minor",
      cell: ({ paths }) => paths.map(({ name }) => h("div", name)),
    },
    ...rateColumns({ latencies: false }),
  ].filter(Boolean);
  const list = ({ clients, matching, unknown_at }) => {
    const missing = [...unanswered, ...unknown_at];
    return card(
      of(matching, "client"),
      node && h("a", { href: link("clients") }, "All nodes"),
      matching > 0 && table(columns, clients),
      matching > clients.length && note(`Only the ${clients.length} busiest are listed.`),
      missing.length > 0 && note(`These nodes did not list their clients: ${listed(missing)}.`),
    );
  };
  return [
    h("h1", node ? `Clients of ${node}` : "Clients"),
    loaded(use("clients", { node }), list),
    note(
      "Processes whose certificates have the same name count as one client.",
      !viewer.is_admin && " Others appear only while they use a table that you administer.",
    ),
  ];
}
