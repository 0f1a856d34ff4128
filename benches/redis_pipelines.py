#!/usr/bin/env python3
"""The time of 1,000 pipelined commands on distinct keys, as a multiple of that of 1,000 `SET`s.

It fails if a mix takes more than three times as long.
"""

from __future__ import annotations

import itertools
import random
import socket
import statistics
import sys
import time
from contextlib import ExitStack

import harness
from harness import Cluster, Options

KEYS, RATIO_MAX = 1000, 3

#: The commands of each mix. They take turns.
MIXES = ["SET", "GET", "DEL", "SET GET", "SET DEL", "GET DEL", "GET SET DEL"]


def timed(connection: socket.socket, steps: list[tuple[bytes, bytes]]) -> float:
    """Sends commands, checks their replies, and returns the milliseconds."""
    request, wanted = map(b"".join, zip(*steps))
    start = time.perf_counter()
    connection.sendall(request)
    replies = connection.recv(len(wanted), socket.MSG_WAITALL)
    milliseconds = 1000 * (time.perf_counter() - start)
    assert replies == wanted, replies[:200]
    return milliseconds


def measure(mix: str, connection: socket.socket, table: str, value: bytes) -> float:
    def step(command: str, key: int, has_row: bool) -> tuple[bytes, bytes]:
        words = [command.encode(), f"{table}:{key}".encode(), *[value][: command == "SET"]]
        bulks = [b"$%d\r\n%s\r\n" % (len(word), word) for word in [*words, value]]
        row = bulks.pop() if has_row else b"$-1\r\n"
        replies = {"SET": b"+OK\r\n", "GET": row, "DEL": b":%d\r\n" % has_row}
        return b"*%d\r\n" % len(words) + b"".join(bulks[: len(words)]), replies[command]

    absent = set(random.sample(range(KEYS), KEYS // 10))  # these keys have no row
    timed(connection, [step("SET", key, True) for key in range(KEYS)])
    timed(connection, [step("DEL", key, True) for key in absent])
    commands = zip(itertools.cycle(mix.split()), range(KEYS))
    return timed(connection, [step(command, key, key not in absent) for command, key in commands])


def compare(options: Options, stack: ExitStack) -> None:
    cluster = Cluster(stack, options.mneme)
    connection = harness.connect(stack, cluster.start_gateway()[1])
    value, worst = b"x" * options.row_bytes, 0.0
    harness.table("durability", "SET, ms", *MIXES[1:])
    for table in ("memory", "disk"):
        row = f"--kind hashed --dtype u8 --dim {len(value)}"
        cluster.run(f"table create {table} {row} --durability {table}")
        times = harness.alternate(options.rounds, MIXES, measure, connection, table, value)
        sets, *others = map(statistics.median, times.values())
        harness.row(table, harness.spread(times["SET"]), *(own / sets for own in others))
        worst = max(worst, max(others) / sets)
    if worst > RATIO_MAX:
        sys.exit(f"redis_pipelines.py: a mix takes {worst:.1f} times as long as the `SET`s")


if __name__ == "__main__":
    harness.main(harness.parser(__doc__, rounds=30, row_bytes=8), compare)
