#!/usr/bin/env python3
"""What grows with the size of a table: each step of its life, at `--mib` and at ten times that.

The table has two copies of rows of 256 B in 16 shards, with durability `disk`. Each node is in a
cgroup that leaves 1 GiB beside its pool. A reader pulls 48 rows every 2 ms throughout.
"""

from __future__ import annotations

import gc
import json
import multiprocessing
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import harness
import mneme
import numpy as np
from harness import Options, row, table
from limits import Limits

DIM = 64
SHARDS = 16
BATCH = 16384


def connect(config: Path) -> mneme.Client:
    return mneme.connect(config, path="tcp", busy_poll_us=0, deadline=60)


class Site(harness.Servers):
    """Two nodes with an empty table that is to have `mib` of rows."""

    def __init__(self, stack: ExitStack, binary: Path, mib: int) -> None:
        self.mib, self.pool_mib = mib, 3 * mib + 128
        self.limits = Limits(stack, self.pool_mib + 1024, "0", "1", "2")
        super().__init__(stack, binary, 0)
        self.add_node(0)
        self.add_node(1)
        self.rows = (mib << 20) // (4 * DIM)
        client = stack.enter_context(connect(self.config))
        self.table = client.create_table("t", dim=DIM, shards=SHARDS, replicas=2, optimizer="sgd")

    def add_node(self, number: int) -> None:
        # No checkpoint is due before the pushes have paused.
        flags = f"--checkpoint-after {3 * self.mib}MiB"
        with self.limits.inside(str(number)):
            self.nodes.append(self.start_node(number, self.pool_mib, flags))
        json.loads(self.nodes[-1].stdout.readline())

    def command(self, line: str) -> None:
        harness.report(self.start(f"{line} --config client.toml", harness.CLIENT_CORES))

    def push(self, share: float, mode: str = "gradient") -> None:
        keys = np.random.default_rng(1).permutation(self.rows)[: int(self.rows * share)]
        values = np.ones((BATCH, DIM), np.float32)
        for at in range(0, len(keys), BATCH):
            batch = keys[at : at + BATCH]
            self.table.push(batch, values[: len(batch)], mode=mode)


def steps(site: Site) -> Iterator[str]:
    """Yields the name of each step after it."""
    site.push(1, "assign")
    yield "load"
    site.push(1)
    yield "train"
    while site.metric(site.nodes, "checkpoints_total") < 2 * SHARDS:
        time.sleep(0.5)
    yield "checkpoint"
    site.push(0.5)
    site.nodes[1].kill()
    site.push(0.01)
    yield "train and kill"
    site.add_node(1)
    yield "restart"
    site.command("cluster wait")
    yield "catch up"
    site.command("table verify t")
    yield "verify"
    site.command("snapshot create t --to ./snapshots")
    yield "snapshot"
    site.command("table publish served --from t")
    yield "publish"
    site.add_node(2)
    site.command("node drain n0")
    site.command("cluster wait")
    yield "move"
    site.command("export t rows.npy")
    yield "export"


def read(config: Path, rows: int, longest_s: Any) -> None:
    own = connect(config).table("t")
    gc.disable()
    while True:
        keys = np.random.randint(rows, size=48)
        began = time.monotonic()
        own.pull(keys, missing="default")
        longest_s.value = max(longest_s.value, time.monotonic() - began)
        time.sleep(0.002)


def live(options: Options, stack: ExitStack, mib: int) -> dict[str, list[float]]:
    site = Site(stack, options.mneme, mib)
    processes = multiprocessing.get_context("spawn")
    longest_s = processes.Value("d")
    reader = processes.Process(target=read, args=(site.config, site.rows, longest_s))
    reader.start()
    stack.callback(reader.kill)
    time.sleep(2 * harness.WARM_UP_S)

    def processor_s() -> float:  # a killed node is not reaped, and so keeps its count
        return sum(harness.processor_s(node.pid) for node in site.nodes)

    figures, ahead, worker = {}, steps(site), ThreadPoolExecutor(1)
    while True:
        began, before_s, peak, longest_s.value = time.monotonic(), processor_s(), 0, 0
        step = worker.submit(next, ahead, None)
        while not step.done():
            for node in site.nodes:
                with suppress(IndexError):  # the pools are shared memory
                    peak = max(peak, harness.memory_bytes(node.pid, "RssAnon"))
            time.sleep(0.01)
        if not reader.is_alive():
            raise OSError("a pull has failed")
        if (name := step.result()) is None:
            return figures
        times = [time.monotonic() - began, processor_s() - before_s]
        figures[name] = [*times, peak >> 20, round(longest_s.value * 1000)]


def life(options: Options, stack: ExitStack) -> None:
    small = live(options, stack, options.mib)
    stack.close()
    large = live(options, stack, 10 * options.mib)
    heads = "seconds", "nodes' CPU-seconds", "MiB per node outside its pool", "longest pull, ms"
    table(f"{options.mib} / {10 * options.mib} MiB", *heads)
    for name in small:
        row(name, *(f"{round(a, 1)} / {round(b, 1)}" for a, b in zip(small[name], large[name])))


def catch_up(options: Options, stack: ExitStack) -> None:
    """A node that has primaries is stopped, and misses a push to 1 % of the rows."""

    def sent() -> int:
        return int(Path("/proc/net/dev").read_text().split("lo:")[1].split()[0])

    table("MiB", "bytes on the network / size", "bytes written / size")
    for mib in (options.mib, 10 * options.mib):
        site = Site(stack, options.mneme, mib)
        site.push(1, "assign")
        site.nodes[1].terminate()
        site.nodes[1].wait()
        site.push(0.01)
        before = sent()
        site.add_node(1)
        site.command("cluster wait")
        written = int(Path(f"/proc/{site.nodes[-1].pid}/io").read_text().split()[3])
        row(mib, *(f"{count / (mib << 20):.3f}" for count in (sent() - before, written)))
        site.command("table verify t")
        stack.close()


def flood(options: Options, stack: ExitStack) -> None:
    """Four writers push 8 MiB at a time to 256 MiB of rows, and one a row to another table."""
    table("sync, ms", "MB/s", "longest pause of the flood, s", "of the small pushes, s")
    for sync_ms in (100, 500):
        site = harness.Servers(stack, options.mneme, 0)
        source, library = harness.ROOT / "tests/large_node.c", site.folder / "large.so"
        subprocess.run(["cc", "-shared", "-fPIC", source, "-o", library], check=True)
        site.environment = {
            "LD_PRELOAD": str(library),
            "SLOW_WHILE": "slow",
            "SYNC_MS": str(sync_ms),
        }
        site.start_node(0, 1024).stdout.readline()
        client = stack.enter_context(connect(site.config))
        client.create_table("small", dim=1024, shards=1, optimizer=None)
        large = client.create_table("large", dim=1024, optimizer=None)
        large.push(np.arange(65536), np.ones((65536, 1024), np.float32), mode="assign")
        (site.folder / "slow").touch()
        began = time.monotonic()
        writers = [("small", 1)] + [("large", 2048)] * 4
        with ThreadPoolExecutor(len(writers)) as pool:
            ends = [
                pool.submit(write, site.config, *own, began + options.seconds) for own in writers
            ]
        small, *others = (own.result() for own in ends)
        pushes = sorted(sum(others, []))
        pauses = (float(np.diff([began, *own]).max()) for own in (pushes, small))
        row(sync_ms, round(len(pushes) * (8 << 20) / 1e6 / (pushes[-1] - began)), *pauses)
        stack.close()


def write(config: Path, name: str, rows: int, until: float) -> list[float]:
    """Returns when each push has ended."""
    ends, values = [], np.ones((rows, 1024), np.float32)
    with connect(config) as client:
        own = client.table(name)
        while time.monotonic() < until:
            own.push(np.arange(rows), values, mode="assign")
            ends.append(time.monotonic())
    return ends


if __name__ == "__main__":
    harness.main(harness.parser(__doc__, mib=256, seconds=60), life, catch_up, flood)
