"""The time of 1,000 pipelined commands on distinct keys, as a multiple of that of 1,000 `SET`s.

usage: python3 python/benches/redis_pipelines.py BINARY [--rounds 30] [--row-bytes 8]

It needs only a release build of mneme. It fails if a mix takes more than three times as long.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import os
import random
import socket
import statistics
import subprocess
import sys
import tempfile
import time

from peers import mneme_command, spread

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


def measure(port: int, table: str, value: bytes, rounds: int) -> dict[str, list[float]]:
    def step(command: str, key: int, has_row: bool) -> tuple[bytes, bytes]:
        words = [command.encode(), f"{table}:{key}".encode(), *[value][: command == "SET"]]
        bulks = [b"$%d\r\n%s\r\n" % (len(word), word) for word in [*words, value]]
        row = bulks.pop() if has_row else b"$-1\r\n"
        replies = {"SET": b"+OK\r\n", "GET": row, "DEL": b":%d\r\n" % has_row}
        return b"*%d\r\n" % len(words) + b"".join(bulks[: len(words)]), replies[command]

    times: dict[str, list[float]] = {mix: [] for mix in MIXES}
    with socket.create_connection(("127.0.0.1", port)) as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for _, mix in itertools.product(range(rounds), MIXES):
            # One key in ten has no row.
            absent = set(random.sample(range(KEYS), KEYS // 10))
            timed(connection, [step("SET", key, True) for key in range(KEYS)])
            timed(connection, [step("DEL", key, True) for key in absent])
            commands = zip(itertools.cycle(mix.split()), range(KEYS))
            steps = [step(command, key, key not in absent) for command, key in commands]
            times[mix].append(timed(connection, steps))
    return times


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary")
    parser.add_argument("--rounds", type=int, default=30)
    parser.add_argument("--row-bytes", type=int, default=8)
    options = parser.parse_args()
    binary, worst = os.path.abspath(options.binary), 0.0
    with contextlib.ExitStack() as stack:
        data = stack.enter_context(tempfile.TemporaryDirectory())
        dev = stack.enter_context(mneme_command("dev", "--data", data, binary=binary))
        config = ["--config", dev["config"]]
        gateway = stack.enter_context(mneme_command("resp", *config, binary=binary))
        port = int(gateway["listen"].split(":")[1])
        for table in ("disk", "memory"):
            create = f"table create {table} --kind hashed --dtype u8 --durability {table}"
            words = [binary, *create.split(), "--dim", str(options.row_bytes), *config]
            subprocess.run(words, check=True, stdout=subprocess.DEVNULL)
            times = measure(port, table, b"x" * options.row_bytes, options.rounds)
            for mix, own in times.items():
                ratio = statistics.median(own) / statistics.median(times["SET"])
                print(f"{table}, {mix}: {spread(own)} ms, ratio {ratio:.2f}")
                worst = max(worst, ratio)
    sys.exit(worst > RATIO_MAX)


if __name__ == "__main__":
    main()
