#!/usr/bin/env python3
"""The longest call beside one fault, or beside planned work.

Each trial has a new cluster of three hosts, each with a member and a node, and tables with two
copies. Each reader is a process that pulls 48 rows of 264 B every millisecond. A pusher trains the
mutable table meanwhile.
"""

from __future__ import annotations

import gc
import multiprocessing
import os
import select
import signal
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

import harness
import mneme
import numpy as np
from harness import Options, Process, row, spread, table

ROWS, DIM, BATCH = 48_000, 66, 48
TABLES = {"sealed": "", "disk": "", "mutable": "--optimizer sgd"}
#: Each column's table and `max_staleness`.
COLUMNS = {
    "sealed": ("sealed", None),
    "on disk": ("disk", None),
    "mutable, 10 s": ("mutable", 10),
    "mutable": ("mutable", None),
}
PATHS = {"TCP": "tcp", "in place": "auto"}
WARM_UP_S = 1.0

Call = Callable[[Any], object]


class Seen(NamedTuple):
    longest_ms: float
    p99_ms: float
    failures: int
    #: With those of the warm-up.
    calls: int


def keep_calling(connect: Callable[[], Call], period_s: float, pipe: Connection) -> None:
    """Answers two messages with what it has seen since the last: the warm-up, and the event."""
    gc.disable()
    call, calls = connect(), 0
    batches = np.random.default_rng().permutation(ROWS).reshape(-1, BATCH)
    pipe.send(None)
    for _ in range(2):
        times: list[float] = []
        failures = 0
        while not times or not select.select([pipe], [], [], 0)[0]:
            began = time.perf_counter()
            try:
                call(batches[calls % len(batches)])
            except Exception:
                failures += 1
            times.append(time.perf_counter() - began)
            calls += 1
            time.sleep(max(0, period_s - times[-1]))
        pipe.recv()
        # The calls that were due during a long one count as having waited for it.
        waits = sorted(t - n * period_s for t in times for n in range(1 + int(t / period_s)))
        pipe.send(Seen(max(times) * 1e3, waits[len(waits) * 99 // 100] * 1e3, failures, calls))


def observe(callers: dict[Any, Callable[[], Call]], event: Callable[[], object]) -> dict[Any, Seen]:
    context, pipes = multiprocessing.get_context("fork"), {}
    for name, connect in callers.items():
        pipes[name], theirs = context.Pipe()
        arguments = (connect, 0.01 if "push" in name else 0.001, theirs)
        context.Process(target=keep_calling, args=arguments, daemon=True).start()
        theirs.close()
        pipes[name].recv()
    for phase in partial(time.sleep, WARM_UP_S), event:
        phase()
        for pipe in pipes.values():
            pipe.send(None)
        seen = {name: pipe.recv() for name, pipe in pipes.items()}
    return seen


class Hosts(harness.Servers):
    """A cluster whose first host has the catalogue's leader."""

    def __init__(self, stack: ExitStack, options: Options) -> None:
        super().__init__(stack, options.mneme, nodes=3)
        shape = f"--kind dense --rows {ROWS} --dtype f32 --dim {DIM} --shards 8 --replicas 2"
        for name, flags in TABLES.items():
            self.run(f"table create {name} {shape} {flags}")
        for line in "table seal sealed", "table seal disk", "table set disk --tier disk":
            self.run(line)
        self.run("cluster wait")

    def open(self, name: str, path: str) -> mneme.Table:
        # Processes that share a core would take it from each other by polling.
        return mneme.connect(self.config, path=path, busy_poll_us=0).table(name)

    def reader(self, column: str, path: str, rows: int = BATCH) -> Call:
        name, bound = COLUMNS[column]
        opened = self.open(name, PATHS[path])
        if hasattr(opened, "with_max_staleness"):  # an earlier release may be measured too
            opened = opened.with_max_staleness(bound)
        return lambda keys: opened.pull(keys[:rows])

    def pusher(self) -> Call:
        return partial(self.open("mutable", "tcp").push, values=np.ones((BATCH, DIM), np.float32))

    def served_rows(self) -> float:
        return self.metric(self.nodes, "pulled_rows_total ")


def sleeper() -> Call:
    """Shows the pauses of the servers' cores, which delay all copies alike."""
    os.sched_setaffinity(0, harness.SERVER_CORES)
    return lambda _: time.sleep(0.001)


def strike(number: int, *processes: Process, seconds: float = 3.5) -> None:
    for process in processes:
        process.send_signal(number)
    time.sleep(seconds)


def stop_in_order(hosts: Hosts) -> None:
    hosts.nodes[0].terminate()
    hosts.nodes[0].wait()
    strike(signal.SIGTERM, hosts.members[0], seconds=1.5)


EVENTS: dict[str, Callable[[Hosts], object]] = {
    "none": lambda _: time.sleep(3),
    "drain": lambda hosts: (hosts.run("node drain n1 --wait"), time.sleep(1)),
    "node killed": lambda hosts: strike(signal.SIGKILL, hosts.nodes[1]),
    "node frozen": lambda hosts: strike(signal.SIGSTOP, hosts.nodes[1]),
    "leader's host stopped": stop_in_order,
    "leader's host killed": lambda h: strike(signal.SIGKILL, h.nodes[0], h.members[0], seconds=5),
}


def summary(trials: list[Seen]) -> str:
    """The limit that nine trials in ten have kept, the worst trial, and the calls that failed."""
    times = sorted(seen.longest_ms for seen in trials)
    failures = sum(seen.failures for seen in trials)
    failed = f", {failures} failed" if failures else ""
    return f"{times[-1 - len(times) // 10]:,.0f} ({times[-1]:,.0f}){failed}"


def longest(options: Options, _: ExitStack) -> None:
    def trial(event: str) -> dict[Any, Seen]:
        with ExitStack() as stack:
            hosts = Hosts(stack, options)
            callers = {(c, p): partial(hosts.reader, c, p) for c in COLUMNS for p in PATHS}
            others = {"push": hosts.pusher, "sleep": sleeper}
            return observe({**callers, **others}, partial(EVENTS[event], hosts))

    table("longest call, ms: p90 of the trials (worst trial)", *COLUMNS, "push", "sleep of 1 ms")
    for event in options.events:
        trials = [trial(event) for _ in range(options.trials)]
        cells = {name: summary([own[name] for own in trials]) for name in trials[0]}
        for path in PATHS:
            once = (cells.pop(name, "") for name in ("push", "sleep"))
            row(f"{event}, {path}", *(cells[own, path] for own in COLUMNS), *once)


def stalls(options: Options, stack: ExitStack) -> None:
    def stall(number: int) -> None:
        for _ in range(10):
            strike(number, hosts.nodes[1], seconds=0.18)
            strike(signal.SIGCONT, hosts.nodes[1], seconds=0.02)

    hosts, columns = Hosts(stack, options), list(COLUMNS)[:3]
    callers = {(c, p): partial(hosts.reader, c, p) for c in columns for p in PATHS}
    variants = [partial(stall, number) for number in (signal.SIGCONT, signal.SIGSTOP)]
    found = harness.alternate(options.trials, variants, partial(observe, callers))
    table("p99, ms", "healthy", "a node stalls for 180 ms of 200", "ratio", "longest pull")
    for name in callers:
        calm, stalled = ([own[name].p99_ms for own in found[variant]] for variant in variants)
        worst = summary([own[name] for own in found[variants[1]]])
        medians = (float(statistics.median(own)) for own in (calm, stalled))
        row(", ".join(name), *medians, harness.ratio(stalled, calm), worst)


def hedges(options: Options, stack: ExitStack) -> None:
    def added(column: str, rows: int) -> float:
        before = hosts.served_rows()
        callers = {column: partial(hosts.reader, column, "TCP", rows), "push": hosts.pusher}
        asked = observe(callers, partial(time.sleep, 2))[column].calls * rows
        return 100 * ((hosts.served_rows() - before) / asked - 1)

    hosts, columns = Hosts(stack, options), list(COLUMNS)[:3]
    table("rows that hedges add in a healthy cluster, %", *columns)
    for rows in 1, BATCH:
        found = harness.alternate(min(options.trials, 3), columns, added, rows)
        row(f"pulls of {rows}", *map(spread, found.values()))


def valkey(options: Options, _: ExitStack) -> None:
    """Three primaries with a replica each, whose node timeout is as long as a lease of mneme."""
    from valkey.cluster import ValkeyCluster

    def reader(port: int, **settings: Any) -> Call:
        client = ValkeyCluster("127.0.0.1", port, **settings)
        return lambda keys: client.get(str(keys[0]))

    def trial(number: int) -> dict[Any, Seen]:
        with ExitStack() as stack:
            folder = stack.enter_context(tempfile.TemporaryDirectory())
            ports, servers = harness.free_ports(12), []
            for port, bus in zip(ports[:6], ports[6:]):
                line = f"""valkey-server --bind 127.0.0.1 --port {port} --cluster-port {bus}
                    --cluster-enabled yes --cluster-node-timeout 2500 --cluster-config-file {port}
                    --dbfilename {port}.rdb --repl-diskless-sync-delay 0"""
                servers.append(harness.serve(stack, line.split(), port, cwd=folder))
            nodes = " ".join(f"127.0.0.1:{port}" for port in ports[:6])
            line = f"valkey-cli --cluster create {nodes} --cluster-replicas 1 --cluster-yes"
            subprocess.check_output(line.split())
            time.sleep(2)
            ValkeyCluster("127.0.0.1", ports[0]).mset_nonatomic(dict.fromkeys(range(ROWS), value))
            time.sleep(1.5)  # until all nodes list the replicas
            callers = {name: partial(reader, ports[0], **own) for name, own in variants.items()}
            return observe(callers, partial(strike, number, servers[1], seconds=5))

    value = bytes(4 * DIM)
    variants = {
        "primaries, timeout 5 s": {"socket_timeout": 5},
        "any copy, timeout 20 ms": {"socket_timeout": 0.02, "read_from_replicas": True},
    }
    table("Valkey's longest GET, ms", *variants)
    for event, number in ("node killed", signal.SIGKILL), ("node frozen", signal.SIGSTOP):
        trials = [trial(number) for _ in range(options.trials)]
        row(event, *(summary([own[name] for own in trials]) for name in variants))


if __name__ == "__main__":
    parser = harness.parser(__doc__, trials=20)
    parser.add_argument("--events", nargs="+", choices=EVENTS, default=list(EVENTS))
    harness.main(parser, longest, stalls, hedges, valkey)
