#!/usr/bin/env python3
"""`mneme bench` of this binary and of another, each against its own node, in alternating rounds.

Pulls read sealed rows of 264 B. Pushes have rows of 64 f32, with adagrad and durability `memory`.
The node's processor time includes its polling, unless `--node=--busy-poll-us=0` turns that off.
"""

from __future__ import annotations

import itertools
from contextlib import ExitStack
from pathlib import Path
from statistics import median

import harness
from harness import Cluster, Options, ratio, row, table


def compare(options: Options, stack: ExitStack) -> None:
    flags = f"--memory dram:{options.rows * 1024 + (1 << 30)} {options.node}"
    both = [Cluster(stack, binary, flags) for binary in (options.before, options.mneme)]
    for cluster in both:
        cluster.create("pull", options.rows, 66, "--init uniform:-1:1")
        cluster.run("table seal pull")
        cluster.create("push", options.rows, 64, "--init uniform:-1:1 --optimizer adagrad")
    times = "p50 us before", "now", "node's us per call before", "now"
    table("call", "rows", "path", "rows/s before", "now", "ratio", *times)
    for work, path, batch in itertools.product(options.work, options.path, options.batch):
        line = f"{work} {work} --path {path} --batch {batch} --threads {options.clients}"
        sides = harness.alternate(options.rounds, both, Cluster.bench, line, options.seconds)
        then, now = ([own["rows_per_s"] for own in rounds] for rounds in sides.values())
        p50 = (median(own["p50_us"] for own in rounds) for rounds in sides.values())
        node = (batch * median(own["node_us"] for own in rounds) for rounds in sides.values())
        rates = f"{median(then):,.0f}", f"{median(now):,.0f}", ratio(now, then)
        row(work, batch, path, *rates, *p50, *node)


if __name__ == "__main__":
    parser = harness.parser(__doc__, rows=400_000, rounds=5, seconds=1, clients=1)
    parser.add_argument("before", type=Path, help="the other binary")
    parser.add_argument("--work", nargs="+", choices=["pull", "push"], default=["pull", "push"])
    paths = ["tcp", "local", "quic"]
    parser.add_argument("--path", nargs="+", choices=paths, default=paths[:2])
    parser.add_argument("--batch", nargs="+", type=int, default=[1, 48, 1024])
    parser.add_argument("--node", default="", help="more options of `mneme dev`")
    harness.main(parser, compare)
