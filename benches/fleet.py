#!/usr/bin/env python3
"""What many clients and many tables cost a catalogue of three members.

The clients are real ones, all in one process. Each has one table open and is idle. Members that
are limited to a tenth of a core stand for a fleet of ten times the size.
"""

from __future__ import annotations

import multiprocessing
import os
import resource
import signal
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from multiprocessing.connection import Connection

import harness
import mneme
import numpy as np
from faults import Call, Seen, observe
from harness import Options, Process, Servers, row, table

SHAPE = "--kind hashed --dtype f32 --dim 4"
WAIT_S = 90
#: Every idle client renews its watch in this time.
IDLE_S = 30
MAPS = 'catalogue_requests_total.*"(?:get_map|node_tables)"'


def fork(stack: ExitStack, work: Callable[[], None]) -> None:
    process = multiprocessing.get_context("fork").Process(target=work, daemon=True)
    process.start()
    stack.callback(process.kill)


def throttle(members: list[Process]) -> None:
    """Gives each process a tenth of a core, by stopping it when it has used more."""

    def used_s(pid: int) -> float:
        return time.clock_gettime(~pid << 3 | 2)  # clock_getcpuclockid(3)

    os.sched_setaffinity(0, harness.SERVER_CORES)
    allowed = {own.pid: used_s(own.pid) for own in members}
    then = time.monotonic()
    while True:
        time.sleep(0.004)
        passed, then = time.monotonic() - then, time.monotonic()
        for pid in allowed:
            with suppress(OSError):
                allowed[pid] = min(allowed[pid] + passed / 10, used_s(pid) + 0.02)
                os.kill(pid, signal.SIGSTOP if used_s(pid) > allowed[pid] else signal.SIGCONT)


class Fleet(Servers):
    """A cluster of one node, and a process of clients that calls the methods it is told to."""

    def __init__(self, stack: ExitStack, options: Options) -> None:
        super().__init__(stack, options.mneme, nodes=1)
        self.run(f"table create t {SHAPE} --shards 1")
        self.config.write_text(self.config.read_text() + f"connect_timeout = '{WAIT_S}s'\n")
        self.pipe, theirs = multiprocessing.Pipe()
        self.size = options.clients
        fork(stack, partial(self.obey, theirs))

    def obey(self, pipe: Connection) -> None:
        os.nice(10)  # so that the reader beside these threads is not delayed
        while True:
            pipe.send(harness.timed(getattr(self, pipe.recv())))

    def tell(self, method: str) -> float:
        """Returns the seconds that the clients have taken."""
        self.pipe.send(method)
        return self.pipe.recv() if self.pipe.poll(WAIT_S) else float("inf")

    def open(self, _: int = 0) -> mneme.Table:
        return mneme.connect(self.config, path="tcp", busy_poll_us=0, deadline=WAIT_S).table("t")

    def connect(self) -> None:
        self.tables = list(ThreadPoolExecutor(self.size).map(self.open, range(self.size)))

    def pull(self) -> None:
        list(ThreadPoolExecutor(self.size).map(lambda own: own.pull([1]), self.tables))

    def hear_of_a_change(self) -> None:
        before = self.tables[0].where(1)["region"]
        self.run(f"table compact t --deadline {WAIT_S}s")
        while any(own.where(1)["region"] == before for own in self.tables):
            time.sleep(0.2)

    def reader(self) -> Call:
        """A call that fails while the node has no lease."""
        return partial(self.open().pull, deadline=0.25)


def idle(options: Options, stack: ExitStack) -> None:
    def requests_of_other_tables() -> float:
        watches = partial(fleet.metric, [leader], 'catalogue_requests_total.*"(?:watch|get_map)"')
        before = watches()
        fleet.run(f"table create other {SHAPE} --shards 1")
        fleet.run("table drop other")
        time.sleep(1)
        return watches() - before

    def cost() -> tuple[float, float, float]:
        requests, before = requests_of_other_tables(), harness.processor_s(leader.pid)
        time.sleep(IDLE_S)
        share = (harness.processor_s(leader.pid) - before) / IDLE_S
        return 100 * share, harness.memory_bytes(leader.pid) / 2**20, requests

    fleet = Fleet(stack, options)
    leader = fleet.members[0]
    table("idle clients", "leader, % of a core", "MiB", "requests for another table")
    row(0, *cost())
    fleet.tell("connect")
    time.sleep(2)
    row(options.clients, *cost())


def storms(options: Options, stack: ExitStack) -> None:
    def measure(what: str, method: str, first: Callable[[], None] = lambda: None) -> None:
        if float("inf") in took:  # the clients are still busy with the last event
            return
        seen = observe({"pull": fleet.reader}, lambda: (first(), took.append(fleet.tell(method))))
        row(what, took[-1], seen["pull"].longest_ms, seen["pull"].failures)

    def kill_leader() -> None:
        next(own for own in fleet.members if fleet.metric([own], "catalogue_leads")).kill()

    took: list[float] = []
    fleet = Fleet(stack, options)
    time.sleep(2)
    fork(stack, partial(throttle, fleet.members))
    table("members at a tenth of a core", "all clients are done, s", "longest pull, ms", "failed")
    measure("all clients start at once", "connect")
    measure("their table changes", "hear_of_a_change")
    measure("the leader is killed, and their table changes", "hear_of_a_change", kill_leader)


def restart(options: Options, stack: ExitStack) -> None:
    fleet = Fleet(stack, options)
    fleet.tell("connect")
    fleet.tell("pull")
    fleet.nodes[0].kill()
    fleet.nodes[0].wait()
    node = fleet.start_node(0)
    node.stdout.readline()
    fork(stack, partial(throttle, [node]))
    revision = partial(fleet.metric, fleet.members[:1], "catalogue_revision")
    before = revision()
    table("a node at a tenth of a core", "all clients have a row, s", "changes of the catalogue")
    row("has restarted", fleet.tell("pull"), int(revision() - before))


def tables(options: Options, stack: ExitStack) -> None:
    def pusher() -> Call:
        opened = mneme.connect(servers.config, path="tcp", busy_poll_us=0).table(names[-1])
        return lambda keys: opened.push(keys, np.ones((len(keys), 4), np.float32))

    def create() -> None:
        make = partial(mneme.connect(servers.config).create_table, dim=4, shards=4, replicas=2)
        list(ThreadPoolExecutor(4).map(lambda name: make(name).name, names))

    def lose_and_restart() -> None:
        servers.nodes[0].kill()
        time.sleep(10)
        servers.start_node(0).stdout.readline()
        servers.run("cluster wait")

    servers = Servers(stack, options.mneme, nodes=4)
    names = [f"t{number}" for number in range(options.tables)]
    create()
    before = servers.metric(servers.members, MAPS)
    seen: Seen = observe({"push": pusher}, lose_and_restart)["push"]
    table("tables, while one of four nodes is killed", "map requests", "longest push, ms", "failed")
    asked = int(servers.metric(servers.members, MAPS) - before)
    row(options.tables, asked, seen.longest_ms, seen.failures)


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    harness.main(harness.parser(__doc__, clients=1000, tables=3000), idle, storms, restart, tables)
