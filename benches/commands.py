#!/usr/bin/env python3
"""Figures from mneme's own commands: threads of a client, many connections, and a restart."""

from __future__ import annotations

from contextlib import ExitStack

import harness
from harness import Cluster, Options, row, spread, table

DIM = 66
CLIENTS = {
    "a client for each thread": "",
    "one client": "--shared-client",
    "one client with `io_threads = 2`": "--shared-client --config data/two.toml",
}


def with_sealed_table(options: Options, stack: ExitStack, pool: str) -> Cluster:
    cluster = Cluster(stack, options.mneme, f"--memory {pool}{3 * options.mib + 256}MiB")
    cluster.create("t", (options.mib << 20) // (4 * DIM), DIM, "--init uniform:-1:1")
    cluster.run("table seal t")
    return cluster


def threads(options: Options, stack: ExitStack) -> None:
    cluster = with_sealed_table(options, stack, "dram:")
    cluster.configure("two", io_threads=2)

    def measure(flags: str, path: str) -> float:
        return cluster.bench(f"pull t --threads 2 --path {path} {flags}", 1)["rows_per_s"] / 1e6

    table("M rows/s of two threads", *CLIENTS)
    for path in ("tcp", "quic", "local"):
        rates = harness.alternate(options.rounds, CLIENTS.values(), measure, path)
        row(path, *map(spread, rates.values()))
    if len(harness.CLIENT_CORES) < 2:
        print("\nClients have one core on this machine, so their threads cannot run side by side.")


def connections(options: Options, stack: ExitStack) -> None:
    found = Cluster(stack, options.mneme).run(f"bench connect --clients {options.clients}")
    table("{clients} clients with {tables} tables, by `{path}`".format(**found), "p50 us", "p99 us")
    for step in found["steps"]:
        row(step["step"], step["p50_us"], step["p99_us"])


def restart(options: Options, stack: ExitStack) -> None:
    cluster = with_sealed_table(options, stack, "file:pool,size=")
    ready_s, first_row_s = zip(*(cluster.time_restart("t") for _ in range(options.rounds)))
    table("`mneme dev` after `kill -9`", "ready, s", "first row, s")
    row(f"{options.mib} MiB of sealed rows in a `file:` pool", spread(ready_s), spread(first_row_s))


if __name__ == "__main__":
    parser = harness.parser(__doc__, mib=2048, rounds=3, clients=100)
    harness.main(parser, threads, connections, restart)
