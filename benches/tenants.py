#!/usr/bin/env python3
"""What tenants cost each other on a node of one serving thread, and how weights and rates hold.

The small tenant has the first of the clients' cores and the flood the last. These may be the same,
so the flood runs at the lowest priority, and as root the small tenant at a real-time one. `--limit`
is in rows a second.
"""

from __future__ import annotations

import os
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import harness
from harness import CLIENT_CORES, Cluster, Options, Process, report, row, table

ROWS, DIM = 200_000, 66
GATES = {"on": "", "off": "--no-fair-service"}
FLOODS = ["pull", "push", "import"]


def two_tenants(options: Options, stack: ExitStack, flags: str = "") -> Cluster:
    """The tenants red and blue, each with a table `t`."""
    memory = f"--memory dram:{2 * options.import_mib + 2048}MiB"
    cluster = Cluster(stack, options.mneme, f"{memory} --threads 1 --no-console {flags}")
    for name in ("red", "blue"):
        cluster.run(f"tenant create {name}")
        authority = "--authority data/certs/authority"
        cluster.run(f"cert issue {name} {authority} --tenant {name} --out data/{name}")
        cluster.configure(name, identity=name, tenant=name, path=options.path, busy_poll_us=0)
        cluster.create("t", ROWS, DIM, f"--optimizer sgd --shards 16 --config data/{name}.toml")
    return cluster


def small_pulls(cluster: Cluster, seconds: int) -> dict[str, Any]:
    line = f"bench pull t --batch 48 --seconds {seconds} --config data/blue.toml"
    with suppress(PermissionError):
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))  # the client inherits it
    client = cluster.start(line, CLIENT_CORES[:1])
    os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
    return report(client)


def flood(cluster: Cluster, tenant: str, line: str) -> Process:
    return cluster.start(f"{line} --config data/{tenant}.toml", CLIENT_CORES[-1:], nice=19)


def calls(work: str, batch: int, seconds: int) -> str:
    """The command of 8 clients that outlast a measurement of `seconds`."""
    return f"bench {work} t --batch {batch} --threads 8 --seconds {seconds + 1}"


def beside(cluster: Cluster, work: str, options: Options) -> tuple[dict[str, Any], float]:
    """The small tenant's figures, under an import of its worst second, and the flood's bytes/s."""
    if work != "import":
        busy = flood(cluster, "red", calls(work, 16384, options.seconds))
        return small_pulls(cluster, options.seconds), report(busy)["bytes_per_s"]
    rows = (options.import_mib << 20) // (4 * DIM)
    # The file is in memory. Filling the page cache would stall the core of the small client.
    memory = Path(cluster.stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm")))
    harness.write_npy(memory / "rows.npy", "<f4", (rows, DIM), rows * 4 * DIM)
    (cluster.folder / "rows.npy").symlink_to(memory / "rows.npy")

    def import_s() -> float:
        time.sleep(harness.WARM_UP_S)  # or a short import ends before any pull counts
        return harness.timed(report, flood(cluster, "red", "import big rows.npy --create --seal"))

    took_s = ThreadPoolExecutor(1).submit(import_s)
    seconds = [small_pulls(cluster, 1)]
    while not took_s.done():
        seconds.append(small_pulls(cluster, 1))
    return max(seconds, key=lambda figures: figures["p99_us"]), rows * 4 * DIM / took_s.result()


def isolation(options: Options, stack: ExitStack) -> None:
    heads = "gate", "path", "p50 of 48 rows, us", "p99, us", "p99 / idle p99", "flood, MB/s"
    table("flood", *heads)
    for gate in options.gate:
        cluster = two_tenants(options, stack, GATES[gate])
        idle = small_pulls(cluster, options.seconds)
        for work in ["none", *options.flood]:
            small, speed = (idle, 0) if work == "none" else beside(cluster, work, options)
            times = round(small["p50_us"]), round(small["p99_us"]), small["p99_us"] / idle["p99_us"]
            row(work, gate, small["path"], *times, round(speed / 1e6))
        stack.close()


def rates(cluster: Cluster, tenants: list[str], work: str, batch: int, seconds: int) -> list[float]:
    """Rows a second as the nodes count them, while the clients of all tenants are calling."""

    def served() -> list[float]:
        return [sum(cluster.metric(f'tenant_rows_total{{tenant="{name}"')) for name in tenants]

    floods = [flood(cluster, name, calls(work, batch, seconds)) for name in tenants]
    time.sleep(harness.WARM_UP_S + 0.5)
    before, began = served(), time.monotonic()
    time.sleep(seconds)
    after, took_s = served(), time.monotonic() - began
    for busy in floods:
        report(busy)
    return [(now - then) / took_s for now, then in zip(after, before)]


def weights(options: Options, stack: ExitStack) -> None:
    cluster = two_tenants(options, stack)
    cluster.run("tenant set blue --weight 3")
    table("work", "rows per call", "M rows/s at weight 1", "at weight 3", "ratio")
    for work, batch in (("pull", 16384), ("pull", 1024), ("push", 16384)):
        one, three = rates(cluster, ["red", "blue"], work, batch, options.seconds)
        row(work, batch, one / 1e6, three / 1e6, three / one)


def rate(options: Options, stack: ExitStack) -> None:
    cluster = two_tenants(options, stack, "--nodes 2")
    cluster.run(f"tenant set red --rows-per-s {options.limit}")
    table("work", "limit over two nodes, rows/s", "measured", "measured / limit")
    for work in ("pull", "push"):
        (rows,) = rates(cluster, ["red"], work, 1024, options.seconds)
        row(work, options.limit, round(rows), rows / options.limit)


if __name__ == "__main__":
    parser = harness.parser(__doc__, seconds=3, import_mib=2048, limit=100_000)
    parser.add_argument("--path", choices=["tcp", "quic"], default="tcp")
    parser.add_argument("--gate", nargs="+", choices=GATES, default=list(GATES))
    parser.add_argument("--flood", nargs="+", choices=FLOODS, default=FLOODS)
    harness.main(parser, isolation, weights, rate)
