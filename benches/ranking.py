#!/usr/bin/env python3
"""A ranking server: threads that share one C client, and ask many tables within a short deadline.

Valkey and memcached have as many servers as mneme has nodes, and no TLS. Each thread has a
connection to each server, and a call sends it one multi-get. ranking.c has the callers, and
ranking_caller.py those in Python.
"""

from __future__ import annotations

import functools
import itertools
import os
import statistics
import subprocess
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import harness
from harness import Cluster, Options, alternate, ratio, row, spread, table

# As in ranking.c.
KEYS, ROW_BYTES, TABLES = 520_000, 264, 26
LONG_US = 5_000_000
# A tail needs more calls than a rate does, so its rounds are longer.
OFFERED_ROUND_FACTOR = 5


class Figures(NamedTuple):
    per_s: float
    p50_us: float
    p99_us: float
    calls: float
    late_share: float
    processor_us: float


class Systems:
    """Servers with the same rows, and the program that calls them. Each system has `nodes`."""

    def __init__(self, options: Options, stack: ExitStack, nodes: int = 1) -> None:
        self.options, self.stack, self.nodes = options, stack, nodes
        self.clusters: dict[str, Cluster] = {}
        self.ports: dict[str, list[int]] = {}
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.programs = {"mneme": self._compile(options.prefix / "lib/libmneme.a", "ranking")}

    def _compile(self, archive: Path, name: str) -> Path:
        """Links statically, so that another build's archive need not have every function."""
        flags = [f"-I{self.options.prefix}/include", archive, "-Wl,--gc-sections", "-ldl", "-lm"]
        source = Path(__file__).with_suffix(".c")
        subprocess.check_call(["cc", "-O2", "-pthread", source, "-o", self.folder / name, *flags])
        return self.folder / name

    def add_peer(self, peer: str) -> None:
        self.ports[peer] = [self._start_peer(peer) for _ in range(self.nodes)]
        command = b"SET %06d %s\r\n" if peer == "valkey" else b"set %06d 0 0 264\r\n%s\r\n"
        for number, port in enumerate(self.ports[peer]):
            link = harness.connect(self.stack, port)
            answers = link.makefile("rb")
            own = range(number, KEYS, self.nodes)
            for first in range(0, len(own), 1000):
                keys = own[first : first + 1000]
                link.sendall(b"".join(command % (key, b"x" * ROW_BYTES) for key in keys))
                if any(answers.readline().strip() not in (b"+OK", b"STORED") for _ in keys):
                    raise OSError(f"{peer} has not stored a row")

    def _start_peer(self, peer: str) -> int:
        if peer == "valkey":
            return harness.Valkey(self.stack).port
        (port,) = harness.free_ports(1)
        line = f"memcached -u root -l 127.0.0.1 -p {port} -m 2000 -t {len(harness.SERVER_CORES)}"
        harness.serve(self.stack, line.split(), port)
        return port

    def add_cluster(self, name: str, polls: bool) -> Cluster:
        flags = f"--no-local --nodes {self.nodes} --memory dram:2GiB"
        flags += "" if polls else " --busy-poll-us 0"
        binary = self.options.before if name == "before" else self.options.mneme
        self.clusters[name] = Cluster(self.stack, binary, flags)
        return self.clusters[name]

    def add_before(self) -> list[str]:
        """Adds the other build if there is one, and returns its name."""
        if not self.options.before:
            return []
        archive = self.options.before.with_name("libmneme_c.a")
        self.programs["before"] = self._compile(archive, "before")
        self.add_mneme("before")
        return ["before"]

    def add_mneme(self, system: str = "mneme") -> None:
        # Nodes that share a core would take it from each other by polling.
        cluster = self.add_cluster(system, polls=self.nodes <= len(harness.SERVER_CORES))
        for name, rows in [("all", KEYS), *((f"t{n}", KEYS // TABLES) for n in range(TABLES))]:
            cluster.create(name, rows, ROW_BYTES // 4, "--shards 16")
            cluster.run(f"table seal {name}")

    def call(
        self,
        system: str,
        shape: tuple[int, int],
        threads: int,
        deadline_us: float,
        rate: int = 0,
        is_varied: bool = False,
    ) -> Figures:
        """`shape` is the number of tables in a call, and of the rows of each.

        With `is_varied`, the calls from C are mixed, and those from Python ask for sums.
        """
        length_ms = self.options.ms * (OFFERED_ROUND_FACTOR if rate else 1)
        numbers: tuple[float, ...] = (threads, *shape, length_ms, deadline_us, rate, is_varied)
        numbers += tuple(self.ports.get(system, ()))
        cluster = self.clusters.get(system)
        program = self.programs.get(system, self.programs["mneme"])
        command = [program, system, *(str(int(number)) for number in numbers)]
        environment = {name: os.environ.get(name, "") for name in ("PATH", "PYTHONPATH")}
        environment |= {"MNEME_CONFIG": str(cluster.config)} if cluster else {}
        return Figures(*map(float, subprocess.check_output(command, env=environment).split()))


def throughput(options: Options, _: ExitStack) -> None:
    def per_s(name: str, systems: Systems, shape: tuple[int, int]) -> float:
        # The peers have no deadline, so their late answers count too.
        deadline_us = LONG_US if name in systems.ports else 50_000
        return systems.call(name, shape, options.threads, deadline_us).per_s / 1000

    names = ["valkey", "memcached", "mneme"]
    ratios = ["mneme / better peer", *["mneme / before"] * bool(options.before)]
    table("thousand calls/s", "nodes", *names, *ratios)
    for nodes in 1, 4, 8:
        with ExitStack() as stack:
            systems = Systems(options, stack, nodes)
            systems.add_mneme()
            systems.add_peer("valkey")
            systems.add_peer("memcached")
            before = systems.add_before()
            for shape in (1, 1), (1, 48), (1, 1024), (TABLES, 1), (TABLES, 40):
                found = alternate(options.rounds, names + before, per_s, systems, shape)
                better = list(map(max, found["valkey"], found["memcached"]))
                cells = [spread(found[name], 1) for name in names]
                cells += [ratio(found["mneme"], own) for own in (better, *map(found.get, before))]
                row("{} x {}".format(*shape), nodes, *cells)


def kinds(options: Options, stack: ExitStack) -> None:
    """Mutable hashed tables, beside sealed dense ones, each with its default shards."""
    systems = Systems(options, stack)
    hashed, dense = (systems.add_cluster(name, polls=False) for name in ("hashed", "dense"))
    rows, dim = KEYS // TABLES, ROW_BYTES // 4
    (hashed.folder / "keys").write_text("\n".join(map(str, range(rows))))
    for name in (f"t{n}" for n in range(TABLES)):
        hashed.run(f"table create {name} --kind hashed --dtype f32 --dim {dim} --durability memory")
        hashed.run(f"pull {name} --keys-file keys --missing init --out {name}.npy")
        dense.create(name, rows, dim)
        dense.run(f"table seal {name}")

    def node_us(name: str, shape: tuple[int, int]) -> float:
        pid = systems.clusters[name].node.pid
        before_s = harness.processor_s(pid)
        calls = systems.call(name, shape, options.threads, LONG_US).calls
        return (harness.processor_s(pid) - before_s) * 1e6 / calls

    table("the node's us per call", "mutable hashed", "sealed dense", "dense / hashed")
    for shape in (TABLES, 1), (TABLES, 40):
        found = alternate(options.rounds, systems.clusters, node_us, shape)
        cells = (spread(own, 1) for own in found.values())
        row("{} x {}".format(*shape), *cells, ratio(found["dense"], found["hashed"]))


def deadlines_and_tables(options: Options, stack: ExitStack) -> None:
    def goodput(systems: Systems, factor: float) -> float:
        free = systems.call("mneme", (1, 1024), options.threads, LONG_US)
        hasty = systems.call("mneme", (1, 1024), options.threads, free.p50_us * factor)
        return hasty.per_s / free.per_s

    def more_tables(systems: Systems) -> float:
        many, one = (
            systems.call("mneme", shape, 1, 50_000) for shape in [(TABLES, 1), (1, TABLES)]
        )
        return many.p50_us / one.p50_us

    both = [Systems(options, stack, nodes) for nodes in (1, 4)]
    for systems in both:
        systems.add_mneme()
    table("", "1 node", "4 nodes")
    for factor in 3, 1.5:
        found = alternate(options.rounds, both, goodput, factor)
        row(f"goodput left with a deadline of {factor} medians", *map(spread, found.values()))
    found = alternate(options.rounds, both, more_tables)
    row(f"time of one caller, {TABLES} x 1 against 1 x {TABLES}", *map(spread, found.values()))


def offered_load(options: Options, stack: ExitStack) -> None:
    systems = Systems(options, stack)
    systems.add_mneme()
    systems.add_peer("valkey")
    names = ["mneme", "valkey"]
    heads = (f"{name} {what}" for name in names for what in ("p99 ms", "% in time"))
    table(f"offered calls/s of {TABLES} x 1", *heads)
    for rate in 2_000, 5_000, 10_000, 15_000, 20_000, 40_000:
        more = ((TABLES, 1), 2 * options.threads, 20_000, rate)
        cells = []
        for found in alternate(options.rounds, names, systems.call, *more).values():
            cells.append(spread(own.p99_us / 1000 for own in found))
            cells.append(f"{statistics.median(own.per_s for own in found) * 100 / rate:.0f}")
        row(f"{rate:,}", *cells)


def tail(options: Options, stack: ExitStack) -> None:
    """At half of Valkey's capacity, which is measured in each round."""
    systems = Systems(options, stack)
    systems.add_mneme()
    systems.add_peer("valkey")
    names = ["valkey", "mneme", *systems.add_before()]

    def p99_ms(name: str) -> float:
        rate = int(systems.call("valkey", (TABLES, 1), options.threads, LONG_US).per_s / 2)
        return systems.call(name, (TABLES, 1), 2 * options.threads, 20_000, rate).p99_us / 1000

    table(f"{TABLES} x 1", *names, "mneme / valkey")
    found = alternate(options.rounds, names, p99_ms)
    cells = *map(spread, found.values()), ratio(found["mneme"], found["valkey"])
    row("p99 ms at half of Valkey's capacity", *cells)


OVERLOAD_HEADS = "goodput / capacity", "% of sent calls late", "client's time for a timely call"


def offer(name: str, of: Systems, rows: int, is_varied: bool, load: float) -> list[float]:
    """The load is relative to the capacity, which is measured before and after it."""
    call = functools.partial(of.call, name, (TABLES, rows), is_varied=is_varied)
    threads = of.options.threads
    before = call(threads, LONG_US)
    own = call(2 * threads, 20_000, int(load * before.per_s))
    free = Figures(*map(statistics.mean, zip(before, call(threads, LONG_US))))
    return [own.per_s / free.per_s, 100 * own.late_share, own.processor_us / free.processor_us]


def overload(options: Options, _: ExitStack) -> None:
    table("calls", "nodes", "load", *OVERLOAD_HEADS, *["goodput before"] * bool(options.before))
    for nodes, cases in (1, [(1, False), (1, True), (40, False), (400, False)]), (4, [(1, False)]):
        with ExitStack() as stack:
            systems = Systems(options, stack, nodes)
            systems.add_mneme()
            names = ["mneme", *systems.add_before()]
            for (rows, is_mixed), load in itertools.product(cases, (1.5, 3)):
                found = alternate(options.rounds, names, offer, systems, rows, is_mixed, load)
                cells = [spread(column) for column in zip(*found["mneme"])]
                cells += [spread(own[0] for own in found[name]) for name in names[1:]]
                row(f"{TABLES} x {rows}" + ", mixed" * is_mixed, nodes, f"{load}", *cells)


def interfaces(options: Options, stack: ExitStack) -> None:
    """Overloads of Python, and of the gateway, which is a user of the async Rust client."""
    systems = Systems(options, stack)
    systems.add_mneme()
    cluster = systems.clusters["mneme"]
    _, ready = cluster.serve("resp --deadline 20ms")
    systems.ports["gateway"] = [int(ready["listen"].split(":")[1])]
    calls = [(1, False), (40, False), (80, True)]
    table("callers", "calls", "load", *OVERLOAD_HEADS[:2])
    for way, own in {"threads": calls, "asyncio": calls, "gateway": calls[1:2]}.items():
        systems.clusters[way] = cluster
        systems.programs[way] = Path(__file__).with_name("ranking_caller.py")
        for (rows, has_sums), load in itertools.product(own, (1.5, 3)):
            found = alternate(options.rounds, [way], offer, systems, rows, has_sums, load)[way]
            cells = [spread(column) for column in zip(*found)][:2]
            row(way, f"{TABLES} x {rows}" + ", sums" * has_sums, f"{load}", *cells)


if __name__ == "__main__":
    parser = harness.parser(__doc__, threads=32, rounds=3, ms=1000)
    parser.add_argument("--prefix", type=Path, default=harness.TARGET / "c", help="of `make c`")
    parser.add_argument("--before", type=Path, help="another binary, beside its libmneme_c.a")
    parts = throughput, kinds, deadlines_and_tables, offered_load, tail, overload, interfaces
    harness.main(parser, *parts)
