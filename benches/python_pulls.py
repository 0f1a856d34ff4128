#!/usr/bin/env python3
"""Pulls through the Python package, beside numpy and redis-py: of 1024 rows, and of 26 tables."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import ExitStack
from statistics import median
from typing import Any

import harness
import mneme
import numpy as np
import redis
import redis.asyncio
from harness import Cluster, Options, Valkey, ratio, row, spread, timed

DIM, BATCH, TABLES, TASKS = 64, 1024, 26, 32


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


def many_tables(options: Options, stack: ExitStack) -> None:
    """One row from each of 26 tables, by the client's processor time. Nobody polls."""
    cluster = Cluster(stack, options.mneme, "--no-local --busy-poll-us 0")
    cluster.configure(busy_poll_us=0)
    client = stack.enter_context(mneme.connect(cluster.config))
    port = Valkey(stack, program="redis-server").port
    peer, awaited_peer = (
        redis.Redis("127.0.0.1", port),
        redis.asyncio.Redis(host="127.0.0.1", port=port),
    )
    rows = options.rows // TABLES
    names = [f"t{n}" for n in range(TABLES)]
    for name in names:
        cluster.create(name, rows, DIM)
        cluster.run(f"table seal {name}")
        peer.mset({f"{name}:{key}": bytes(4 * DIM) for key in range(rows)})
    handles = [client.table(name) for name in names]
    requests = np.random.default_rng(1).integers(
        0, rows, (10 * options.calls, TABLES, 1), np.uint64
    )
    loop = asyncio.new_event_loop()
    stack.callback(loop.close)
    stack.callback(lambda: loop.run_until_complete(awaited_peer.aclose()))

    def named(keys: Any) -> list[str]:
        return [f"{name}:{key}" for name, key in zip(names, keys[:, 0].tolist())]

    def joined(found: Any) -> Any:
        return np.frombuffer(b"".join(found), np.float32).reshape(-1, DIM)

    async def awaited_mget(keys: Any) -> Any:
        return joined(await awaited_peer.mget(named(keys)))

    def in_turn(call: Callable[[Any], Any]) -> None:
        for keys in requests:
            call(keys)

    def in_tasks(call: Callable[[Any], Any]) -> None:
        async def task(first: int) -> None:
            for keys in requests[first::TASKS]:
                await call(keys)

        loop.run_until_complete(asyncio.gather(*(loop.create_task(task(n)) for n in range(TASKS))))

    def by(tables: list[Any], pull: Callable[[Any], Any]) -> Callable[[Any], Any]:
        return lambda keys: pull(dict(zip(tables, keys)))

    def client_us(call: Callable[[Any], Any], run: Callable[[Any], None]) -> float:
        began = time.process_time()
        run(call)
        return (time.process_time() - began) * 1e6 / len(requests)

    harness.table("the client's us per call", "callers", "mneme", "redis-py", "x redis-py")
    for callers, run, pull, mget in (
        ("blocking", in_turn, client.pull_many, lambda keys: joined(peer.mget(named(keys)))),
        (f"{TASKS} tasks", in_tasks, client.pull_many_async, awaited_mget),
    ):
        calls = [by(handles, pull), by(names, pull), mget]
        *own, theirs = harness.alternate(options.rounds, calls, client_us, run, warm=1).values()
        for how, figures in zip(("by handle", "by name"), own):
            cells = spread(figures, 0), spread(theirs, 0), ratio(theirs, figures)
            row(f"{TABLES} x 1 {how}", callers, *cells)


if __name__ == "__main__":
    parser = harness.parser(__doc__, rows=1_000_000, calls=300, rounds=3)
    harness.main(parser, compare, many_tables)
