#!/usr/bin/env python3
"""The Python callers of ranking.py, with the arguments and the figures of ranking.c.

usage: ranking_caller.py WAY THREADS TABLES ROWS MILLISECONDS DEADLINE_US RATE SUMS [PORT]

The way `threads` makes blocking calls. `asyncio` makes a task for each request, as a web server
does. With SUMS, the rows of each table are one bag. `gateway` sends an MGET to PORT. It cannot tell
the gateway how long a request has waited, so every answer with rows counts as timely.
"""

from __future__ import annotations

import asyncio
import functools
import itertools
import socket
import sys
import threading
import time
from collections.abc import Iterable

import mneme
import numpy as np

KEYS, ROW_BYTES, WARM_UP_S = 520_000, 264, 0.5


class Callers:
    """One round of requests, and what has become of them."""

    def __init__(
        self, tables: int, rows: int, length_ms: int, deadline_us: int, rate: int, sums: int
    ) -> None:
        self.client = mneme.connect()
        opened = [self.client.table(f"t{n}" if tables > 1 else "all") for n in range(tables)]
        keys = np.random.default_rng(1).integers(0, KEYS // tables, (500, tables, rows), np.uint64)
        self.requests = itertools.cycle([dict(zip(opened, own)) for own in keys])
        self.keys = keys.reshape(len(keys), -1)
        self.offsets = dict.fromkeys(opened, np.zeros(1, np.uint64)) if sums else None
        self.length_s, self.deadline_s, self.rate = length_ms / 1e3, deadline_us / 1e6, rate
        self.times_s: list[float] = []
        self.late = 0
        self.client.pull_many(next(self.requests))
        self.begun = time.monotonic() + WARM_UP_S
        self.end = self.begun + self.length_s
        first = self.begun - WARM_UP_S
        self.schedule = itertools.count(first, 1 / rate) if rate else iter(time.monotonic, None)

    def note(self, due: float, error: Exception | None) -> None:
        took_s = time.monotonic() - due
        if due < self.begun:
            return
        if took_s <= self.deadline_s and not error:
            self.times_s.append(took_s)
        elif not (error and "not sent" in error.args[0]):
            self.late += 1

    def keep_calling(self) -> None:
        while (due := next(self.schedule)) < self.end:
            if (early_s := due - time.monotonic()) > 0:
                time.sleep(early_s)
            if (left_s := due + self.deadline_s - time.monotonic()) > 1e-6:
                try:
                    keys = next(self.requests)
                    self.client.pull_many(keys, deadline=left_s, offsets=self.offsets)
                    self.note(due, None)
                except mneme.DeadlineError as error:
                    self.note(due, error)

    def keep_asking(self, port: int, commands: list[bytes]) -> None:
        count = self.keys.shape[1]
        reply = bytearray(len(f"*{count}\r\n") + count * (ROW_BYTES + len("$264\r\n\r\n")))
        with socket.create_connection(("127.0.0.1", port)) as link, link.makefile("rb") as answers:
            link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            for command, due in zip(itertools.cycle(commands), self.schedule):
                if due >= self.end:
                    return
                time.sleep(max(0.0, due - time.monotonic()))
                if time.monotonic() < due + self.deadline_s:
                    link.sendall(command)
                    if answers.peek(1).startswith(b"-"):
                        self.note(due, OSError(answers.readline().decode()))
                    elif answers.readinto(reply) and due >= self.begun:
                        self.times_s.append(time.monotonic() - due)

    def commands(self) -> list[bytes]:
        def mget(keys: Iterable[int]) -> bytes:
            words = [b"MGET", *(b"all:%d" % key for key in keys)]
            return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(w), w) for w in words)

        return [mget(own.tolist()) for own in self.keys[:20]]

    async def serve(self, due: float) -> None:
        if (left_s := due + self.deadline_s - time.monotonic()) > 1e-6:
            try:
                keys = next(self.requests)
                await self.client.pull_many_async(keys, deadline=left_s, offsets=self.offsets)
                self.note(due, None)
            except mneme.DeadlineError as error:
                self.note(due, error)

    async def accept(self, count: int) -> None:
        """Without a rate, `count` requests are under way at a time."""
        loop = asyncio.get_running_loop()

        async def in_turn() -> None:
            while (due := next(self.schedule)) < self.end:
                await loop.create_task(self.serve(due))

        if not self.rate:
            await asyncio.gather(*(in_turn() for _ in range(count)))
        now = 0.0
        while self.rate and (due := next(self.schedule)) < self.end:
            while due > now:
                await asyncio.sleep(due - time.monotonic())
                now = time.monotonic()
            loop.create_task(self.serve(due))
        await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})


def main(way: str, count: int, *numbers: int) -> None:
    callers = Callers(*numbers[:6])
    marks: list[float] = []
    threading.Timer(WARM_UP_S, lambda: marks.append(time.process_time())).start()
    if way == "asyncio":
        asyncio.run(callers.accept(count))
    else:
        work = callers.keep_calling
        if way == "gateway":
            work = functools.partial(callers.keep_asking, numbers[6], callers.commands())
        threads = [threading.Thread(target=work) for _ in range(count)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    timely, processor_us = len(callers.times_s), (time.process_time() - marks[0]) * 1e6
    tail_us = np.percentile(callers.times_s or [0], [50, 99]) * 1e6
    late_share = callers.late / max(1, timely + callers.late)
    print(timely / callers.length_s, *tail_us, timely, late_share, processor_us / max(1, timely))


if __name__ == "__main__":
    main(sys.argv[1], *map(int, sys.argv[2:]))
