// Live charts of rows per second and of latency.

import { use } from "./api.js";
import { COLORS, chart, linesOf } from "./chart.js";
import { h } from "./dom.js";
import { bytes, listed, rate } from "./format.js";
import { card, choice, figures, loaded, note, rateColumns, table } from "./widgets.js";

const GROUPINGS = { table: "By table", path: "By path", tenant: "By tenant", node: "By node" };
const PERCENTILES = { p50: "Median", p99: "p99" };

const PATHS = {
  "in-place": "read from mapped memory, without a request",
  "rdma-read": "one-sided RDMA, without a request",
  local: "the node's Unix socket",
  rdma: "requests over RDMA",
  tcp: "TCP with TLS",
  "tcp-clear": "TCP without encryption",
  quic: "QUIC over UDP",
};

function paths({ paths }) {
  const columns = [
    {
      title: "Path",
      cell: (path) => [h("b", path.name), h("span.faint.minor", ` ${PATHS[path.name] ?? ""}`)],
    },
    figures("Requests/s", (path) => rate(path.pulls_per_s + path.pushes_per_s), true),
    figures("Bytes/s", (path) => bytes(path.bytes_per_s), true),
    ...rateColumns(),
  ];
  return card(
    "Paths",
    null,
    paths.length > 0 && table(columns, paths),
    note(
      "A request's latency is its time at the node, without the network. A read without a request is timed by its client, as a whole call.",
    ),
  );
}

export function trafficPage(overview, { parameters }) {
  const by = Object.hasOwn(GROUPINGS, parameters.by) ? parameters.by : "table";
  const percentile = parameters.latency === "p50" ? "p50" : "p99";
  const history = use("history", { by });
  const draw = (title, measure, aside) =>
    card(
      title,
      aside,
      loaded(history, (data) => chart(title, data, linesOf(data, measure))),
    );
  const all = history.data ? history.data.series.length + history.data.more : 0;
  const more = all > COLORS && note(`Each chart shows its ${COLORS} busiest of ${all}.`);
  return [
    h(
      "div.title",
      h("h1", "Traffic"),
      h(
        "div.controls",
        choice("Lines", "by", GROUPINGS, by),
        choice("Latency", "latency", PERCENTILES, percentile),
      ),
    ),
    h(
      "div.columns",
      draw("Rows pulled per second", "pulled"),
      draw("Rows pushed per second", "pushed"),
      draw("Latency of pulls", `pull-${percentile}`, percentile),
      draw("Latency of pushes", `push-${percentile}`, percentile),
    ),
    more,
    overview.unanswered.length > 0 &&
      note(`The rates exclude ${listed(overview.unanswered)}, from which the console got no answer.`),
    paths(overview),
  ];
}
