#!/usr/bin/env python3
"""The hit rate, memory and speed of a table at its limit, beside exact policies and Valkey."""

from __future__ import annotations

import itertools
from collections import OrderedDict, defaultdict
from collections.abc import Iterator
from contextlib import ExitStack

import harness
import mneme
import numpy as np
from harness import Cluster, Options, Valkey, ratio, row, spread, timed

BATCH, DIM, RANKS = 1024, 16, 100_000_000
#: Each rank of popularity passes to a new key once in so many pushes.
DRIFT_EVERY = 20_000_000
GRADIENTS = np.ones((BATCH, DIM), np.float32)

Trace = list[np.ndarray]


def make_trace(pushes: int) -> Iterator[np.ndarray]:
    """The distinct keys of each batch. Ranks follow Zipf's law with the exponent 1."""
    rng = np.random.default_rng(1)
    for first in range(0, pushes, BATCH):
        ranks = (RANKS ** rng.random(BATCH)).astype(np.int64)
        owners = (first + ranks * 2654435761 % DRIFT_EVERY) // DRIFT_EVERY
        yield np.unique(ranks << 16 | owners).astype(np.uint64)


def exact_lru(trace: Trace, rows: int) -> int:
    """Returns the misses, as the other policies do."""
    kept: OrderedDict[int, None] = OrderedDict()
    misses = 0
    for key in itertools.chain.from_iterable(keys.tolist() for keys in trace):
        if key in kept:
            kept.move_to_end(key)
            continue
        if len(kept) == rows:
            kept.popitem(last=False)
        kept[key], misses = None, misses + 1
    return misses


def exact_lfu(trace: Trace, rows: int) -> int:
    counts: dict[int, int] = {}
    by_count: defaultdict[int, OrderedDict[int, None]] = defaultdict(OrderedDict)
    misses = 0
    for key in itertools.chain.from_iterable(keys.tolist() for keys in trace):
        if count := counts.get(key, 0):
            del by_count[count][key]
        else:
            misses += 1
            if len(counts) == rows:
                rarest = next(own for own in map(by_count.get, itertools.count(1)) if own)
                del counts[rarest.popitem(last=False)[0]]
        counts[key], by_count[count + 1][key] = count + 1, None
    return misses


def in_mneme(trace: Trace, options: Options, evict: str) -> tuple[int, str]:
    """The misses, and the node's resident MiB after each tenth of the trace."""
    with ExitStack() as stack:
        cluster, rows = Cluster(stack, options.mneme), options.rows
        client = stack.enter_context(mneme.connect(cluster.config))
        table = client.create_table("t", dim=DIM, durability="memory", max_rows=rows, evict=evict)
        resident = []
        for number, keys in enumerate(trace, 1):
            table.push(keys, GRADIENTS[: len(keys)])
            if number % max(1, len(trace) // 10) == 0:
                resident.append(harness.memory_bytes(cluster.node.pid) >> 20)
        told = table.describe()
        return told["rows"] + told["evicted_rows"], ", ".join(map(str, resident))


def in_valkey(trace: Trace, rows: int, evict: str) -> tuple[int, int]:
    """The misses, and the keys at the end. The limit is the memory that `rows` keys take."""
    pair = np.dtype([("before", "S4"), ("key", "<u8"), ("after", "S9")])
    with ExitStack() as stack:
        valkey, is_limited = Valkey(stack), False
        valkey.ask(f"config set maxmemory-policy allkeys-{evict}")
        link = harness.connect(stack, valkey.port)
        replies = stack.enter_context(link.makefile("rb"))
        for keys in trace:
            pairs = np.full(len(keys), np.array((b"$8\r\n", 0, b"\r\n$1\r\nx\r\n"), pair))
            pairs["key"] = keys
            head = b"*%d\r\n$4\r\nMSET\r\n" % (2 * len(keys) + 1)
            link.sendall(head + pairs.tobytes() + b"DBSIZE\r\n")
            assert replies.readline() == b"+OK\r\n"
            size = int(replies.readline()[1:])
            if size >= rows and not is_limited:
                valkey.ask(f"config set maxmemory {valkey.info('used_memory')}")
                is_limited = True
        return size + valkey.info("evicted_keys"), size


def hits(options: Options, _: ExitStack) -> None:
    trace = list(make_trace(options.pushes))
    pushed = sum(map(len, trace))
    sizes = "Valkey's keys at the end", "mneme's resident MiB after each tenth"
    harness.table("policy", "hit rate, %", "of the exact policy", "of Valkey", *sizes)
    for evict, exact in (("lru", exact_lru), ("lfu", exact_lfu)):
        ours, resident = in_mneme(trace, options, evict)
        theirs, keys = in_valkey(trace, options.rows, evict)
        misses = ours, exact(trace, options.rows), theirs
        row(evict, *(100 - 100 * own / pushed for own in misses), keys, resident)


def speed(options: Options, stack: ExitStack) -> None:
    """All tables get the same pushes, a tenth in each round. The first half is not measured."""
    trace, rows = list(make_trace(options.pushes)), options.rows
    variants = {
        "below the limit": {"max_rows": 100 * rows, "evict": "lru"},
        "no options": {},
        "lru at the limit": {"max_rows": rows, "evict": "lru"},
        "lfu at the limit": {"max_rows": rows, "evict": "lfu"},
    }
    cluster = Cluster(stack, options.mneme, "--memory dram:16GiB")
    client = stack.enter_context(mneme.connect(cluster.config))
    tables = {
        name: client.create_table(f"t{number}", dim=DIM, durability="memory", **limits)
        for number, (name, limits) in enumerate(variants.items())
    }
    left = {name: iter(trace) for name in tables}

    def measure(name: str) -> tuple[float, float]:
        batches = list(itertools.islice(left[name], len(trace) // 10))
        times = [timed(tables[name].push, keys, GRADIENTS[: len(keys)]) for keys in batches]
        return sum(map(len, batches)) / sum(times) / 1e6, np.percentile(times, 99) * 1e3

    rounds = harness.alternate(5, tables, measure, warm=5)
    free_rates, free_tails = zip(*rounds["below the limit"])
    harness.table("table", "M rows/s", "ratio", "p99 of a push, ms", "ratio")
    for name, own in rounds.items():
        rates, tails = zip(*own)
        row(name, spread(rates), ratio(rates, free_rates), spread(tails), ratio(tails, free_tails))


if __name__ == "__main__":
    harness.main(harness.parser(__doc__, pushes=50_000_000, rows=1_000_000), hits, speed)
