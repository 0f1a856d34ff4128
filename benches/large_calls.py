#!/usr/bin/env python3
"""Large calls on all cores, and large pulls in the background.

The client and the node share all cores here, because a call's own threads are what is measured.
"""

from __future__ import annotations

import multiprocessing
import os
import resource
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from typing import Any

import harness
import mneme
import numpy as np
from harness import Cluster, Options, alternate, ratio, row, spread, table

DIM, KEYS, TABLES, BAG = 66, 393_216, 24, 24
Work = Callable[[], Any]
CALLS: dict[str, Callable[[slice], Any]] = {}
BY_HAND = ThreadPoolExecutor(2)


def connect(options: Options, stack: ExitStack) -> dict[str, mneme.Client]:
    harness.SERVER_CORES[:] = harness.CORES
    os.sched_setaffinity(0, harness.CORES)
    flags = f"--memory dram:{options.mib * 5 + 1024}MiB --busy-poll-us 0"
    config = Cluster(stack, options.mneme, flags).config
    paths = {"in place": "local", "TCP": "tcp"}
    return {
        name: stack.enter_context(mneme.connect(config, path=path, busy_poll_us=0))
        for name, path in paths.items()
    }


def compare(options: Options, works: Mapping[str, Work], clock: Work) -> dict[str, list[float]]:
    """The milliseconds of each round."""

    def ms(name: str) -> float:
        began = clock()
        works[name]()
        return float(clock() - began) * 1e3

    return alternate(options.rounds, works, ms, warm=2)


def calls(options: Options, stack: ExitStack) -> dict[str, Callable[[slice], Any]]:
    """Calls for a range of the same keys."""
    clients, count = connect(options, stack), (options.mib << 20) // (4 * DIM)
    shape = {"dim": DIM, "shards": 16, "init": "uniform:0:1", "durability": "memory"}
    local, remote = clients.values()
    trained = local.create_table("trained", "dense", rows=count, optimizer="sgd", **shape)
    sealed = local.create_table("sealed", "dense", rows=count, optimizer=None, **shape)
    sealed.seal()
    far = remote.table("sealed")
    keys = np.random.default_rng(1).integers(count, size=KEYS)
    out, offsets = np.zeros((KEYS, DIM), np.float32), np.arange(0, KEYS, BAG)
    handles = [local.table("sealed") for _ in range(TABLES)]

    def many(own: slice) -> Any:
        by_table = dict(zip(handles, np.array_split(keys[own], TABLES)))
        return local.pull_many(by_table, out=dict(zip(handles, np.array_split(out[own], TABLES))))

    def sums(own: slice) -> Any:
        bags = offsets[: len(keys[own]) // BAG]
        return local.pull_many({sealed: keys[own]}, offsets={sealed: bags})

    return {
        "pull in place": lambda own: sealed.pull(keys[own], out=out[own]),
        f"the same as {TABLES} tables": many,
        f"sums of bags of {BAG}, in place": sums,
        "pull over TCP": lambda own: far.pull(keys[own], out=out[own]),
        "push on the node's host": lambda own: trained.push(keys[own], out[own]),
    }


def call_ms(name: str, threads: int) -> float:
    """The time of a call whose keys are cut by hand for so many threads."""
    if threads == 1:
        return 1e3 * harness.timed(CALLS[name], slice(None))
    halves = slice(KEYS // 2), slice(KEYS // 2, None)
    return 1e3 * harness.timed(lambda: list(BY_HAND.map(CALLS[name], halves)))


def cores(options: Options, stack: ExitStack) -> None:
    """The figures without helpers come from a forked process."""
    CALLS.update(calls(options, stack))
    forks = multiprocessing.get_context("fork")
    alone = stack.enter_context(forks.Pool(1, os.putenv, ("MNEME_CALL_THREADS", "1")))

    def ms(threads: int, name: str) -> float:
        return alone.apply(call_ms, (name, threads)) if threads else call_ms(name, 1)

    heads = "one call", "without helpers", "two threads by hand", "one call / by hand"
    table(f"ms for {KEYS:,} rows of {4 * DIM} B, from {options.mib} MiB", *heads)
    for name in CALLS:
        found = alternate(options.rounds, (0, 1, 2), ms, name, warm=3)
        row(name, *(spread(own, 1) for own in found.values()), ratio(found[0], found[2]))


def background(options: Options, stack: ExitStack) -> None:
    def faults() -> float:
        return resource.getrusage(resource.RUSAGE_SELF).ru_minflt / 1e3

    def report(name: str, blocking: Work, begin: Work, finish: Callable[[Any], Any]) -> None:
        works: dict[str, Work] = {"blocking": blocking, "behind": lambda: finish(begin())}
        wall = compare(options, works, time.perf_counter)
        work = compare(options, works, time.process_time)
        begun = []
        for _ in range(options.rounds):
            began, pending = time.perf_counter(), begin()
            begun.append((time.perf_counter() - began) * 1e3)
            finish(pending)
        ratios = (ratio(own["behind"], own["blocking"]) for own in (wall, work))
        page_faults = spread(compare(options, works, faults)["behind"], 0)
        row(name, spread(wall["blocking"], 1), *ratios, spread(begun), page_faults)

    def measure(path: str, client: mneme.Client) -> None:
        rows, random = client.table("engram"), np.random.default_rng(1)
        engram = mneme.engram.Engram(rows)
        for length in 256, 2048:
            tokens = random.integers(32000, size=(1, length))
            lookup = partial(engram.lookup, tokens, engram.lookup(tokens))
            name = f"prefetch of {length:,} tokens, {path}"
            report(name, lookup, partial(engram.prefetch, tokens), lambda own: own.wait())
        for count in 10_000, 100_000:
            keys = random.integers(150_000, size=count)
            pull = partial(rows.pull, keys, out=rows.pull(keys))
            name = f"`pull_async` of {count:,} rows, {path}"
            report(name, pull, partial(rows.pull_async, keys), lambda own: own.result())

    clients = connect(options, stack)
    geometry = mneme.engram.Geometry(vocab=32000, sizes=[4000] * 3, heads=8, layers=[1, 14], pad=0)
    shape = {"dim": 256, "dtype": "bf16", "optimizer": None, "init": "uniform:-1:1"}
    mneme.engram.create_table(clients["TCP"], "engram", geometry, **shape).seal()
    heads = "blocking into `out`, ms", "time / blocking", "processor time / blocking"
    table("rows of 512 B", *heads, "ms until it returns", "page faults")
    for path, client in clients.items():
        measure(path, client)


if __name__ == "__main__":
    parser = harness.parser(__doc__, mib=1024, rounds=15)
    harness.main(parser, cores, background)
