#!/usr/bin/env python3
"""Requests to a bundle of 12 tables, while its label moves forth and is rolled back.

One thread pulls 40 rows of 64 f32 from each table. A switch lasts from the call that moves the
label until 50 ms after the reader's first answer from the other version.
"""

from __future__ import annotations

import functools
import math
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

import harness
import mneme
import numpy as np
from harness import Cluster, Options, row, spread

TABLES = [f"t{at}" for at in range(12)]
DIM, BATCH = 64, 40
STEADY_S, AFTER_S = 0.3, 0.05


class Reader:
    def __init__(self, client: mneme.Client, rows: int) -> None:
        self.client, self.live = client, client.bundle("ranker@live")
        self.batches = np.random.default_rng(1).integers(0, rows, (1 << 14, BATCH), np.uint64)
        self.requests = 0

    def request(self, times_us: list[float]) -> int:
        """Adds its time, and returns its version."""
        self.requests += 1
        keys, begun = self.batches[self.requests % len(self.batches)], time.perf_counter()
        version = self.live.current()
        self.client.pull_many({version[name]: keys for name in TABLES}, missing="error")
        times_us.append((time.perf_counter() - begun) * 1e6)
        return version.number

    def read_for(self, seconds: float, times_us: list[float]) -> None:
        until = time.perf_counter() + seconds
        while time.perf_counter() < until:
            self.request(times_us)

    def follow(self, move: Callable[[], Any], number: int, times_us: list[float]) -> float:
        """The milliseconds from the call `move` to the first answer of the version."""
        with ThreadPoolExecutor(1) as thread:
            begun, moving = time.perf_counter(), thread.submit(move)
            while self.request(times_us) != number:
                if moving.done():
                    moving.result()
            taken_ms = (time.perf_counter() - begun) * 1e3
            self.read_for(AFTER_S, times_us)
        return taken_ms


def switches(options: Options, stack: ExitStack) -> None:
    mib = 256 + math.ceil(2.5 * len(TABLES) * options.rows * DIM * 4 / 2**20)
    cluster = Cluster(stack, options.mneme, f"--memory dram:{mib}MiB")
    admin = stack.enter_context(mneme.connect(cluster.config, deadline=60))
    path = cluster.folder / "rows.npy"
    np.save(path, np.ones((options.rows, DIM), np.float32))
    for number in (2, 3):
        with admin.begin_bundle("ranker", number=number) as new:
            for name in TABLES:
                admin.import_file(f"{new.prefix}.{name}", path, create=True, seal=True)
    label = functools.partial(admin.label_bundle, "ranker", "live")
    label(2)

    heads = "steady p99, us", "switch p99, us", "ratio", "slowest, us", "rollback followed, ms"
    harness.table("path", "rows of a table", *heads)
    for way in ("tcp", "local"):
        with mneme.connect(cluster.config, path=way) as client:
            reader, rollbacks = Reader(client, options.rows), []
            steady: list[float] = []
            switching: list[float] = []
            reader.read_for(1, [])
            for _ in range(options.rounds):
                reader.read_for(STEADY_S, steady)
                reader.follow(functools.partial(label, 3), 3, switching)
                reader.read_for(STEADY_S, steady)
                rollback = functools.partial(admin.rollback_bundle, "ranker")
                rollbacks.append(reader.follow(rollback, 2, switching))
        calm, moved = (float(np.percentile(own, 99)) for own in (steady, switching))
        figures = f"{calm:.0f}", f"{moved:.0f}", moved / calm, f"{max(switching):.0f}"
        row(way, f"{options.rows:,}", *figures, spread(rollbacks, 0))


if __name__ == "__main__":
    harness.main(harness.parser(__doc__, rows=250_000, rounds=20), switches)
