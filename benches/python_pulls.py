#!/usr/bin/env python3
"""Pulls of 1024 rows of 64 f32 through the Python package, beside numpy and redis-py."""

from __future__ import annotations

from contextlib import ExitStack
from statistics import median
from typing import Any

import harness
import mneme
import numpy as np
import redis
from harness import Cluster, Options, Valkey, row, spread, timed

DIM, BATCH = 64, 1024


def compare(options: Options, stack: ExitStack) -> None:
    config, rows = Cluster(stack, options.mneme).config, options.rows
    peer = redis.Redis("127.0.0.1", Valkey(stack, program="redis-server").port)
    client = stack.enter_context(mneme.connect(config))
    table = client.create_table("w", kind="dense", rows=rows, dim=DIM, optimizer=None)
    rng = np.random.default_rng(1)
    weights = rng.random((rows, DIM), dtype=np.float32)
    for first in range(0, rows, 4096):
        keys = np.arange(first, min(rows, first + 4096), dtype=np.uint64)
        table.push(keys, weights[first : first + 4096], mode="assign")
        peer.mset({key.tobytes(): weights[int(key)].tobytes() for key in keys})
    batches = rng.integers(0, rows, (options.calls, BATCH), np.uint64)

    def mget(keys: Any) -> Any:
        found = peer.mget([key.tobytes() for key in keys])
        return np.frombuffer(b"".join(found), np.float32).reshape(-1, DIM)

    calls = {
        "numpy `weights[keys]`": (weights.__getitem__, batches.astype(np.int64)),
        "redis-py `mget`": (mget, batches),
        "local, one key": (table.pull, batches[:, :1]),
    }
    for path in ("local", "tcp", "quic"):
        calls[path] = stack.enter_context(mneme.connect(config, path=path)).table("w").pull, batches

    def p50_us(name: str) -> float:
        call, inputs = calls[name]
        assert (call(inputs[0]) == weights[inputs[0]]).all()
        return median(timed(call, keys) for keys in inputs) * 1e6

    harness.table("pull", "p50 us")
    for name, own in harness.alternate(options.rounds, calls, p50_us, warm=1).items():
        row(name, spread(own, 1))


if __name__ == "__main__":
    harness.main(harness.parser(__doc__, rows=1_000_000, calls=300, rounds=3), compare)
