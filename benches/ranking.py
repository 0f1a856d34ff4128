#!/usr/bin/env python3
"""A ranking server: threads that share one C client, and ask many tables within a short deadline.

Valkey and memcached have a connection for each thread and no TLS, and a call is one multi-get for
them. ranking.c has the callers.
"""

from __future__ import annotations

import statistics
import subprocess
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import harness
from harness import Cluster, Options, alternate, ratio, row, spread, table

# As in ranking.c.
KEYS, ROW_BYTES, TABLES = 520_000, 264, 26
LONG_US = 5_000_000


class Figures(NamedTuple):
    per_s: float
    p50_us: float
    p99_us: float


class Systems:
    """All servers with the same rows, and the program that calls them."""

    def __init__(self, options: Options, stack: ExitStack) -> None:
        self.options = options
        self.clusters = {"mneme": self._cluster(stack, 1), "4 nodes": self._cluster(stack, 4)}
        self.program = self.clusters["mneme"].folder / "ranking"
        prefix = options.prefix.resolve()
        flags = [f"-I{prefix}/include", f"-L{prefix}/lib", f"-Wl,-rpath,{prefix}/lib", "-lmneme"]
        source = Path(__file__).with_suffix(".c")
        subprocess.check_call(["cc", "-O2", "-pthread", source, "-o", self.program, *flags])
        (port,) = harness.free_ports(1)
        line = f"memcached -u root -l 127.0.0.1 -p {port} -m 2000 -t {len(harness.SERVER_CORES)}"
        harness.serve(stack, line.split(), port)
        self.ports = {"valkey": harness.Valkey(stack).port, "memcached": port}
        commands = {"valkey": b"SET %06d %s\r\n", "memcached": b"set %06d 0 0 264\r\n%s\r\n"}
        for peer, command in commands.items():
            link = harness.connect(stack, self.ports[peer])
            answers = link.makefile("rb")
            for first in range(0, KEYS, 1000):
                keys = range(first, first + 1000)
                link.sendall(b"".join(command % (key, b"x" * ROW_BYTES) for key in keys))
                if any(answers.readline().strip() not in (b"+OK", b"STORED") for _ in keys):
                    raise OSError(f"{peer} has not stored a row")

    def _cluster(self, stack: ExitStack, nodes: int) -> Cluster:
        # Nodes that share a core would take it from each other by polling.
        polling = "--busy-poll-us 0" if nodes > len(harness.SERVER_CORES) else ""
        flags = f"--no-local --nodes {nodes} --memory dram:2GiB {polling}"
        cluster = Cluster(stack, self.options.mneme, flags)
        for name, rows in [("all", KEYS), *((f"t{n}", KEYS // TABLES) for n in range(TABLES))]:
            cluster.create(name, rows, ROW_BYTES // 4, "--shards 16")
            cluster.run(f"table seal {name}")
        return cluster

    def call(
        self, system: str, shape: tuple[int, int], threads: int, deadline_us: float, rate: int = 0
    ) -> Figures:
        """`shape` is the number of tables in a call, and of the rows of each."""
        numbers = (self.ports.get(system, 0), threads, *shape, self.options.ms, deadline_us, rate)
        config = self.clusters.get(system, self.clusters["mneme"]).config
        command = [self.program, system, *(str(int(number)) for number in numbers)]
        printed = subprocess.check_output(command, env={"MNEME_CONFIG": str(config)})
        return Figures(*map(float, printed.split()))


def throughput(systems: Systems, options: Options) -> None:
    names = [*systems.ports, *systems.clusters]
    table("thousand calls/s", *names, "mneme / better peer", "4 nodes / better peer")
    for shape in (1, 1), (1, 48), (TABLES, 1), (TABLES, 40):
        # The peers have no deadline, so their late answers count too.
        def per_s(name: str, shape: tuple[int, int]) -> float:
            deadline_us = LONG_US if name in systems.ports else 50_000
            return systems.call(name, shape, options.threads, deadline_us).per_s / 1000

        found = alternate(options.rounds, names, per_s, shape)
        better = list(map(max, found["valkey"], found["memcached"]))
        ratios = (ratio(found[name], better) for name in systems.clusters)
        row("{} x {}".format(*shape), *(spread(found[name], 1) for name in names), *ratios)


def deadlines_and_tables(systems: Systems, options: Options) -> None:
    def goodput(name: str, factor: float) -> float:
        free = systems.call(name, (1, 1024), options.threads, LONG_US)
        hasty = systems.call(name, (1, 1024), options.threads, free.p50_us * factor)
        return hasty.per_s / free.per_s

    def more_tables(name: str) -> float:
        many, one = (systems.call(name, shape, 1, 50_000) for shape in [(TABLES, 1), (1, TABLES)])
        return many.p50_us / one.p50_us

    table("", *systems.clusters)
    for factor in 3, 1.5:
        found = alternate(options.rounds, systems.clusters, goodput, factor)
        row(f"goodput left with a deadline of {factor} medians", *map(spread, found.values()))
    found = alternate(options.rounds, systems.clusters, more_tables)
    row(f"time of one caller, {TABLES} x 1 against 1 x {TABLES}", *map(spread, found.values()))


def offered_load(systems: Systems, options: Options) -> None:
    names = ["mneme", "valkey"]
    heads = (f"{name} {what}" for name in names for what in ("p99 ms", "% in time"))
    table(f"offered calls/s of {TABLES} x 1", *heads)
    for rate in 2_000, 5_000, 10_000, 15_000, 20_000, 30_000, 40_000, 60_000:
        more = ((TABLES, 1), 2 * options.threads, 20_000, rate)
        cells = []
        for found in alternate(options.rounds, names, systems.call, *more).values():
            cells.append(spread(own.p99_us / 1000 for own in found))
            cells.append(f"{statistics.median(own.per_s for own in found) * 100 / rate:.0f}")
        row(f"{rate:,}", *cells)


def run(options: Options, stack: ExitStack) -> None:
    systems = Systems(options, stack)
    for part in throughput, deadlines_and_tables, offered_load:
        part(systems, options)


if __name__ == "__main__":
    parser = harness.parser(__doc__, threads=32, rounds=3, ms=1000)
    parser.add_argument("--prefix", type=Path, default=harness.TARGET / "c", help="of `make c`")
    harness.main(parser, run)
