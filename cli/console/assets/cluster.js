// The first page: what is wrong, then the state of the cluster.

import { choose, link, use } from "./api.js";
import { chart } from "./chart.js";
import { nodeLink } from "./clients.js";
import { h } from "./dom.js";
import { bytes, clock, count, duration, listed, of, rate } from "./format.js";
import {
  badge,
  card,
  figures,
  gauge,
  loaded,
  meter,
  note,
  prose,
  rateColumns,
  stats,
  table,
  tableLink,
  trafficStats,
} from "./widgets.js";

const NODES_SHOWN = 12;
const TONES = { alive: "good", silent: "warning", dead: "critical" };

function problems({ problems }) {
  const problem = ({ severity, what, remedy }) =>
    h(
      "li.problem",
      { class: severity },
      h("span.sign", { role: "img", "aria-label": severity }, "!"),
      h("div", h("strong", prose(what)), h("p", prose(remedy))),
    );
  const fine = h(
    "li.problem.good",
    h("span.sign", { "aria-hidden": "true" }, "✓"),
    h("strong", "Nothing is wrong."),
  );
  return h(
    "ul.problems",
    { "aria-label": "Problems" },
    problems.length ? problems.map(problem) : fine,
  );
}

function summary({ nodes, totals, tiers, rates }) {
  const alive = nodes.filter((node) => node.state === "alive").length;
  const sum = (key) => bytes(tiers.reduce((all, tier) => all + tier[key], 0));
  return stats(
    [
      "Nodes alive",
      [alive, h("small", ` of ${nodes.length}`)],
      of(new Set(nodes.map((node) => node.domain)).size, "failure domain"),
    ],
    ["Tables", count(totals.tables), `${rate(totals.rows)} rows`],
    ["Memory", sum("used_bytes"), `of ${sum("limit_bytes")}`],
    ...trafficStats(rates),
  );
}

function moves({ moves, more_moves, copied_bytes_per_s }) {
  if (!moves.length) return null;
  const move = (group) => {
    const done = group.bytes
      ? 1 - group.bytes_left / group.bytes
      : 1 - group.shards_left / group.shards;
    const way = [
      group.cause !== "repair" && group.from.length && ` from ${listed(group.from)}`,
      group.to.length && ` to ${listed(group.to)}`,
    ].filter(Boolean);
    const label = [
      badge(group.cause, group.running ? "info" : undefined),
      " ",
      h("b", group.label),
      h("span.soft", way),
    ];
    const state = group.running
      ? `${Math.floor(100 * done)} %`
      : group.waits_for
        ? "waiting"
        : "planned";
    const figure = `${state} · ${of(group.shards_left, "shard")} and ${bytes(group.bytes_left)} left`;
    return h(
      "li",
      gauge(label, figure, done, "info"),
      group.waits_for && note("Waits: ", prose(group.waits_for)),
    );
  };
  const left = moves.reduce((all, group) => all + (group.waits_for ? 0 : group.bytes_left), 0);
  const speed =
    left > 0 &&
    copied_bytes_per_s > 0 &&
    `${bytes(copied_bytes_per_s)}/s, about ${duration(1 + left / copied_bytes_per_s)} left`;
  return card(
    "Repairs and moves",
    speed,
    h("ul.stack", moves.map(move)),
    more_moves > 0 && note(`and ${more_moves} more`),
  );
}

function traffic() {
  const draw = (history) => {
    const points = history.series[0]?.[1] ?? [];
    return chart(
      "Rows per second",
      history,
      ["pulled", "pushed"].map((name, color) => ({ name, measure: name, points, color })),
    );
  };
  return card(
    "Rows per second",
    h("a", { href: link("traffic") }, "All charts"),
    loaded(use("history"), draw),
  );
}

function busiest({ busiest }) {
  const columns = [{ title: "Table", cell: tableLink }, ...rateColumns({ latencies: false })];
  const list = busiest.length
    ? table(columns, busiest)
    : note("No table has been pulled or pushed in the last seconds.");
  return card("Busiest tables", h("a", { href: link("tables") }, "All tables"), list);
}

function nodeState(node) {
  const state =
    node.state === "alive" ? "alive" : `${node.state}, ${duration(node.silent_ms / 1000)}`;
  const marks = [
    badge(state, TONES[node.state]),
    node.is_draining && badge(node.shards ? "draining" : "drained", "info"),
    node.disk.fault && badge("disk fault", "critical"),
    node.disk.recovering_shards > 0 && badge("recovering", "warning"),
  ];
  return h("span.marks", marks);
}

function nodes({ nodes, unanswered }, showsAll) {
  const needsAttention = (node) => Number(node.state !== "alive" || node.disk.fault !== null);
  const sorted = [...nodes].sort((a, b) => needsAttention(b) - needsAttention(a));
  const columns = [
    { title: "Node", cell: (node) => [nodeLink(node), h("div.faint.minor", node.address)] },
    { title: "State", cell: nodeState },
    { title: "Domain", cell: (node) => node.domain, class: "minor" },
    {
      title: "Memory",
      class: "minor",
      cell: (node) => [
        `${bytes(node.used_bytes)} of ${bytes(node.limit_bytes)}`,
        meter(node.used_bytes / node.limit_bytes, "Memory"),
      ],
    },
    figures(
      "Disk free",
      (node) => (node.disk.free_bytes ? bytes(node.disk.free_bytes) : "–"),
      true,
    ),
    figures("Shards", (node) => count(node.shards), true),
    ...rateColumns({ latencies: false }),
  ];
  const isMany = nodes.length > NODES_SHOWN;
  const tile = (node) => h("i", { class: TONES[node.state], title: `${node.name}: ${node.state}` });
  const toggle = h(
    "button.link",
    { onclick: () => choose({ nodes: showsAll ? undefined : "all" }) },
    showsAll ? "Show fewer" : `Show all ${nodes.length}`,
  );
  return card(
    "Nodes",
    isMany && toggle,
    isMany && h("div.tiles", { "aria-hidden": "true" }, nodes.map(tile)),
    table(columns, showsAll ? sorted : sorted.slice(0, NODES_SHOWN)),
    unanswered.length > 0 &&
      note(`The rates exclude ${listed(unanswered)}, from which the console got no answer.`),
  );
}

function members({ members }) {
  const role = (member) =>
    member.answers === false
      ? badge("no answer", "critical")
      : badge(member.role, member.role === "leader" ? "info" : undefined);
  const line = (member) =>
    h(
      "li.split",
      h("span", h("b", `Member ${member.name}`), h("div.faint", member.address)),
      role(member),
    );
  return card("Catalogue", null, h("ul.stack", members.map(line)));
}

function memory({ tiers }) {
  const tier = (one) =>
    h(
      "li",
      gauge(
        h("b", one.tier.toUpperCase()),
        `${bytes(one.used_bytes)} of ${bytes(one.limit_bytes)}`,
        one.used_bytes / one.limit_bytes,
      ),
    );
  return card(
    "Memory by tier",
    null,
    tiers.length ? h("ul.stack", tiers.map(tier)) : note("No node is alive."),
  );
}

function events({ events }) {
  const event = ({ time_ms, severity, text }) =>
    h("li", h("time.faint", clock(time_ms)), h("i.dot", { class: severity }), h("span", text));
  const list = h("ul.events", { tabindex: 0, "aria-label": "Events" }, events.map(event));
  return card(
    "Events",
    events.length > 1 && "newest first",
    events.length ? list : note("Nothing has changed while the console has been watching."),
  );
}

export function clusterPage(overview, { parameters }) {
  return [
    h("h1.unseen", "Cluster"),
    problems(overview),
    overview.answered_ms > 0 &&
      h(
        "div.page",
        { class: overview.answered_ms < overview.time_ms && "outdated" },
        summary(overview),
        h("div.page", moves(overview)),
        h("div.columns.wide-left", traffic(), busiest(overview)),
        h(
          "div.columns.wide-left.loose",
          h("div.page", nodes(overview, parameters.nodes === "all"), events(overview)),
          h("div.page", memory(overview), members(overview)),
        ),
      ),
  ];
}
