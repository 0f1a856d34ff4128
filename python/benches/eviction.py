"""The hit rate, memory and speed of a table at its limit, beside exact policies and Valkey.

usage: python python/benches/eviction.py hits|speed [--pushes 50000000] [--rows 1000000]

It needs a release build of mneme, and for `hits` Valkey.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import socket
import time
from collections import OrderedDict, defaultdict
from collections.abc import Iterator

import mneme
import numpy as np
from peers import Valkey, mneme_command, resident_bytes, spread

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


def in_mneme(trace: Trace, rows: int, evict: str) -> int:
    with mneme_command("dev") as dev, mneme.connect(dev["config"]) as client:
        table = client.create_table("t", dim=DIM, durability="memory", max_rows=rows, evict=evict)
        resident = []
        for number, keys in enumerate(trace, 1):
            table.push(keys, GRADIENTS[: len(keys)])
            if number % (len(trace) // 10) == 0:
                resident.append(resident_bytes(dev["pid"]) >> 20)
        print(f"mneme {evict}: MiB resident after each tenth: {resident}")
        told = table.describe()
        return told["rows"] + told["evicted_rows"]


def in_valkey(trace: Trace, rows: int, evict: str) -> int:
    """Valkey has no limit on keys, so its limit is the memory that it has at `rows` keys."""
    pair = np.dtype([("before", "S4"), ("key", "<u8"), ("after", "S9")])
    with contextlib.ExitStack() as stack:
        valkey, is_limited = Valkey(stack), False
        valkey.ask("config", "set", "maxmemory-policy", f"allkeys-{evict}")
        link = stack.enter_context(socket.create_connection(("127.0.0.1", valkey.port)))
        replies = stack.enter_context(link.makefile("rb"))
        for keys in trace:
            pairs = np.full(len(keys), np.array((b"$8\r\n", 0, b"\r\n$1\r\nx\r\n"), pair))
            pairs["key"] = keys
            head = b"*%d\r\n$4\r\nMSET\r\n" % (2 * len(keys) + 1)
            link.sendall(head + pairs.tobytes() + b"DBSIZE\r\n")
            assert replies.readline() == b"+OK\r\n"
            size = int(replies.readline()[1:])
            if size >= rows and not is_limited:
                valkey.ask("config", "set", "maxmemory", str(valkey.info("used_memory")))
                is_limited = True
        print(f"valkey {evict}: {size} keys at the end")
        return size + valkey.info("evicted_keys")


def hits(trace: Trace, rows: int) -> None:
    pushed = sum(map(len, trace))
    for evict, exact in (("lru", exact_lru), ("lfu", exact_lfu)):
        misses = {
            "mneme": in_mneme(trace, rows, evict),
            "exact": exact(trace, rows),
            "valkey": in_valkey(trace, rows, evict),
        }
        print(evict, {name: f"{100 - 100 * own / pushed:.2f} %" for name, own in misses.items()})


def speed(trace: Trace, rows: int) -> None:
    """All tables get the same pushes, in turns. The first half of the trace is not measured."""
    variants = {
        "below the limit": {"max_rows": 100 * rows, "evict": "lru"},
        "no options": {},
        "lru at the limit": {"max_rows": rows, "evict": "lru"},
        "lfu at the limit": {"max_rows": rows, "evict": "lfu"},
    }
    rates, tails = defaultdict(list), defaultdict(list)
    with mneme_command("dev", "--memory=dram:16GiB") as dev, mneme.connect(dev["config"]) as client:
        tables = {
            name: client.create_table(f"t{number}", dim=DIM, durability="memory", **options)
            for number, (name, options) in enumerate(variants.items())
        }
        tenth = len(trace) // 10
        for part, (name, table) in itertools.product(range(10), tables.items()):
            batches, times = trace[part * tenth :][:tenth], [time.perf_counter()]
            for keys in batches:
                table.push(keys, GRADIENTS[: len(keys)])
                times.append(time.perf_counter())
            if part >= 5:
                rates[name].append(sum(map(len, batches)) / (times[-1] - times[0]) / 1e6)
                tails[name].append(np.percentile(np.diff(times), 99) * 1e3)
    for name in variants:
        rate, tail = (np.divide(own[name], own["below the limit"]) for own in (rates, tails))
        print(
            f"{name}: {spread(rates[name])} M rows/s, ratio {spread(rate)};",
            f"p99 {spread(tails[name])} ms, ratio {spread(tail)}",
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("measure", choices=["hits", "speed"])
    parser.add_argument("--pushes", type=int, default=50_000_000)
    parser.add_argument("--rows", type=int, default=1_000_000)
    options = parser.parse_args()
    measure = hits if options.measure == "hits" else speed
    measure(list(make_trace(options.pushes)), options.rows)


if __name__ == "__main__":
    main()
