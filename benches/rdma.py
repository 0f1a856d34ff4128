#!/usr/bin/env python3
"""Pulls by RDMA READ beside perftest's `ib_read_bw`, and what they cost the node beside QUIC.

It needs an RDMA device and perftest. Both readers use one queue pair, 128 READs in flight, chains
of 32 and one completion for each chain. The node's processor time is that of `mneme dev`: a
device's work is not in it.
"""

from __future__ import annotations

import subprocess
import time
from contextlib import ExitStack

import harness
from harness import Cluster, Options, processor_s, ratio, row, spread, table

ROW_BYTES = 264
BARE = "`ib_read_bw`"


def perftest(options: Options) -> float:
    """READs a second."""
    (port,) = harness.free_ports(1)
    words = (
        f"ib_read_bw -d {options.device} -p {port} -s {ROW_BYTES} -q 1 -t 128 -l 32 -Q 32 -F "
        f"-D {options.seconds + 2} -f 1 --output message_rate"
    ).split()
    with ExitStack() as stack:
        harness.serve(stack, words, port, stderr=subprocess.DEVNULL)
        printed = subprocess.check_output([*words, "127.0.0.1"], stderr=subprocess.DEVNULL)
        return float(printed.split()[-1]) * 1e6


def compare(options: Options, stack: ExitStack) -> None:
    flags = "--memory dram:1GiB --no-local --no-console --threads 1 --busy-poll-us 0"
    cluster = Cluster(stack, options.mneme, f"{flags} --rdma {options.device}")
    cluster.configure(rdma=options.device)
    cluster.create("t", options.rows, ROW_BYTES // 4)
    cluster.run("table seal t")
    pulls = {f"{path}, {n} rows": (path, n) for n in options.batch for path in ("rdma", "quic")}

    def measure(name: str) -> tuple[float, float]:
        if name == BARE:
            return perftest(options), 0
        path, batch = pulls[name]
        figures = cluster.bench(f"pull t --path {path} --batch {batch}", options.seconds)
        assert figures["path"] == path, figures
        return figures["rows_per_s"], figures["node_us"]

    rounds = harness.alternate(options.rounds, [BARE, *pulls], measure)
    bare = [rate for rate, _ in rounds[BARE]]
    table("", "rows/s", f"ratio to {BARE}", "node's us per row")
    for name, own in rounds.items():
        rates, node_us = zip(*own)
        row(name, spread(rates, 0), ratio(rates, bare), "" if name == BARE else spread(node_us))
    before_s = processor_s(cluster.node.pid)
    time.sleep(options.seconds)
    idle = (processor_s(cluster.node.pid) - before_s) / options.seconds
    print(f"\nThe node's times include its idle load, which is {idle:.1%} of a core.")


if __name__ == "__main__":
    parser = harness.parser(__doc__, rows=200_000, rounds=5, seconds=3)
    parser.add_argument("--device", default="rxe0")
    parser.add_argument("--batch", type=int, nargs="+", default=[1024, 48])
    harness.main(parser, compare)
