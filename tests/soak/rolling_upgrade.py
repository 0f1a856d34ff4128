"""A rolling upgrade from the last release to this build, in which no call may fail.

The clients are commands of both binaries, which connect anew for each call, and one process of
this build's Python package, which keeps its connections and sessions. See README.md.
"""

from __future__ import annotations

import argparse
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from pathlib import Path

import mneme
import numpy as np
from rig import MEMBERS, STUCK_S, Finding, Rig, open_rig, say

#: The highest cluster version of the last release.
OLD_VERSION = 5

MUTABLE = {"on-disk": "--replicas 2", "in-memory": "--replicas 3 --durability memory"}
ROWS = 16


class Counter:
    """Adds 1 to rows that are this client's own, and checks that it then reads its sum."""

    def __init__(self, number: int) -> None:
        self.keys = [100 * number + row for row in range(ROWS)]
        self.rounds = 0

    def round(self) -> None:
        for table in MUTABLE:
            self.push(table)
        self.rounds += 1
        self.check()

    def check(self) -> None:
        wanted = {table: [self.rounds] * ROWS for table in MUTABLE} | {"sealed": self.keys}
        for table, values in wanted.items():
            if (found := self.pull(table)) != values:
                raise Finding(f"wrong read of {table}: {found}, not {values}")

    def push(self, table: str) -> None:
        raise NotImplementedError

    def pull(self, table: str) -> list[float]:
        raise NotImplementedError


class CommandCounter(Counter):
    def __init__(self, number: int, rig: Rig, binary: Path) -> None:
        super().__init__(number)
        self._run = partial(rig.must, binary=binary)
        self._keys = ",".join(map(str, self.keys))

    def push(self, table: str) -> None:
        values = ",".join(["[1]"] * ROWS)
        self._run(f"push {table} --mode add --keys {self._keys} --values [{values}]")

    def pull(self, table: str) -> list[float]:
        return [row["values"][0] for row in self._run(f"pull {table} --keys {self._keys}")["rows"]]


class PackageCounter(Counter):
    def __init__(self, number: int) -> None:
        super().__init__(number)
        client = mneme.connect(io_threads=1)
        self._tables = {name: client.table(name) for name in [*MUTABLE, "sealed"]}

    def push(self, table: str) -> None:
        self._tables[table].push(self.keys, np.ones((ROWS, 1), np.float32), mode="add")

    def pull(self, table: str) -> list[float]:
        return [float(row[0]) for row in np.asarray(self._tables[table].pull(self.keys))]


def count_in_package() -> None:
    """Prints a line for each round, until the process is killed or a call fails."""
    counter = PackageCounter(2)
    while True:
        counter.round()
        print(counter.rounds, flush=True)
        time.sleep(0.02)


class Upgrade:
    """The steps of the upgrade. After each one, every client must complete further rounds."""

    def __init__(self, rig: Rig, old: Path, new: Path) -> None:
        self._rig = rig
        self._old = old
        self._new = new
        self._counters = [CommandCounter(0, rig, old), CommandCounter(1, rig, new)]
        self._stop = threading.Event()
        self._counting: list[Future[None]] = []

    def run(self) -> None:
        rig = self._rig
        self._create_tables()
        rig.spawn("package", "c0", [sys.executable, Path(__file__).resolve(), "--client"])
        with ThreadPoolExecutor() as threads:
            self._counting = [threads.submit(self._count, each) for each in self._counters]
            try:
                self._upgrade()
            finally:
                self._stop.set()
        for counting, counter in zip(self._counting, self._counters):
            counting.result()
            counter.check()
        say(f"no call failed; rounds of the old, the new and the Python client: {self._rounds()}")
        rig.end("package")
        for table in [*MUTABLE, "sealed"]:
            rig.must(f"table verify {table}")
            rig.must(f"table scrub {table}")

    def _upgrade(self) -> None:
        rig, old, new = self._rig, self._old, self._new
        self._until_served()
        for name in [*MEMBERS, "n1"]:
            self._replace(name, new)
        self._copy_between_releases()
        new_version = self._highest_version()
        if rig.run("cluster finalize", new).returncode == 0 and new_version > OLD_VERSION:
            raise Finding("the upgrade was finalized beside nodes of the old release")
        for name in rig.nodes[1:]:
            self._replace(name, new)
        for name in ["n2", f"m{rig.must('status')['leader']}"]:
            self._replace(name, old)
            self._replace(name, new)
        rig.binary = new
        self._check_version(OLD_VERSION)
        rig.until("the finalization", partial(rig.succeeds, "cluster finalize"))
        self._check_version(new_version)
        self._until_served()
        if new_version > OLD_VERSION:
            self._check_old_node_is_refused("n3")
        else:
            say("this build has no new cluster version, so the old release may still be a node")
            self._replace("n3", old)
            self._replace("n3", new)

    def _highest_version(self) -> int:
        """The highest cluster version that a running process supports."""
        return int(
            max(own["max"] for own in self._rig.must("cluster show", self._new)["processes"])
        )

    def _create_tables(self) -> None:
        for table, options in MUTABLE.items():
            row = "--kind hashed --dtype f32 --dim 1"
            self._rig.must(f"table create {table} {row} --shards 8 {options}")
        keys = np.arange(1000, dtype=np.uint64)
        np.savez(self._rig.folder / "rows.npz", keys=keys, values=keys[:, None].astype("f4"))
        self._rig.must("import sealed rows.npz --create --seal --shards 8 --replicas 2")

    def _copy_between_releases(self) -> None:
        """With one new node and two old ones, each release is a source and a joiner."""
        for node in ["n1", "n2"]:
            say(f"the copies of {node} move")
            self._rig.must("table set in-memory --replicas 2 --wait")
            self._rig.must(f"node drain {node} --wait")
            self._rig.must(f"node undrain {node}")
        self._rig.must("table set in-memory --replicas 3 --wait")
        self._rig.must("node rebalance --wait")

    def _stop_process(self, name: str) -> None:
        rig = self._rig
        if name not in MEMBERS:
            line = f"node stoppable {name}"
            rig.until(line, lambda: rig.run(line).returncode == 0)
        rig.end(name, signal.SIGTERM)

    def _start_process(self, name: str, binary: Path) -> None:
        rig = self._rig
        before = len(rig.log(name))
        rig.start(name, binary)
        rig.until(f"{name} to be ready", lambda: "ready listen=" in rig.log(name)[before:])
        rig.until("all copies", rig.is_whole)
        self._until_served()

    def _replace(self, name: str, binary: Path) -> None:
        say(f"{name} goes to the {'old' if binary == self._old else 'new'} release")
        self._stop_process(name)
        self._start_process(name, binary)

    def _check_version(self, wanted: int) -> None:
        found = self._rig.must("cluster show")["cluster_version"]
        if found != wanted:
            raise Finding(f"the cluster version is {found}, not {wanted}")
        say(f"the cluster version is {found}")

    def _check_old_node_is_refused(self, node: str) -> None:
        rig = self._rig
        self._stop_process(node)
        before = len(rig.log(node))
        rig.start(node, self._old)
        try:
            code = rig.processes[node].wait(STUCK_S)
        except subprocess.TimeoutExpired:
            raise Finding("a node of the old release runs in the finalized cluster") from None
        output = rig.log(node)[before:].strip()
        if code == 0 or "ready listen=" in output:
            raise Finding(f"the old release was not refused: {output}")
        say(f"the old release is refused: {output.splitlines()[-1]}")
        self._start_process(node, self._new)

    def _count(self, counter: Counter) -> None:
        while not self._stop.wait(0.05):
            counter.round()

    def _rounds(self) -> list[int]:
        for counting in self._counting:
            if counting.done():
                counting.result()
        in_package = self._rig.log("package").count("\n")
        return [*(counter.rounds for counter in self._counters), in_package]

    def _until_served(self) -> None:
        before = np.array(self._rounds())
        self._rig.until("two more rounds", lambda: (self._rounds() >= before + 2).all())


def main() -> None:
    if sys.argv[1:] == ["--client"]:
        count_in_package()
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--old", type=Path, required=True, help="the last release's binary")
    parser.add_argument("--mneme", type=Path, required=True, help="this build's binary")
    options = parser.parse_args()
    old, new = options.old.resolve(), options.mneme.resolve()
    with open_rig(old, nodes=3) as rig:
        rig.start_cluster()
        Upgrade(rig, old, new).run()
    say("the upgrade is complete")


if __name__ == "__main__":
    main()
