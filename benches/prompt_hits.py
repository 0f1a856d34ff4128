#!/usr/bin/env python3
"""The share of prompt tokens that hit in a cache, beside plain LRU. Timing has no part in it.

Blocks have equally many tokens, and only a prompt's leading blocks count. An engine looks the
prompt up, gets those blocks, and puts the others in several calls, as a chunked prefill does.
"""

from __future__ import annotations

import hashlib
import itertools
import random
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from typing import Any

import harness
import mneme
import numpy as np
from harness import Cluster, Options, row, table
from mneme.adapters import Store

PIECE_BYTES = 64 << 10
CACHE_BLOCKS = 1024
PUT_BLOCKS = 32
SHARDS = (1, 4, 16)


class PlainLru:
    """Each name is a use of its own. Names have the same shards as in mneme."""

    def __init__(self, shards: int) -> None:
        self._shards: list[OrderedDict[str, None]] = [OrderedDict() for _ in range(shards)]

    def _shard(self, name: str) -> OrderedDict[str, None]:
        return self._shards[hashlib.sha256(name.encode()).digest()[0] % len(self._shards)]

    def exists(self, names: Sequence[str]) -> list[bool]:
        found = [name in self._shard(name) for name in names]
        for name in itertools.compress(names, found):
            self._shard(name).move_to_end(name)
        return found

    def get(self, names: Sequence[str], _: object) -> list[bool]:
        return self.exists(names)

    def put(self, names: Sequence[str], _: object) -> list[bool]:
        for name in names:
            shard = self._shard(name)
            shard[name] = None
            shard.move_to_end(name)
            if len(shard) > CACHE_BLOCKS // len(self._shards):
                shard.popitem(last=False)
        return [True] * len(names)


def documents(count: int, blocks: int) -> Iterator[list[str]]:
    """Each prompt is a random one of some documents."""
    choose = random.Random(1)
    while True:
        document = choose.randrange(count)
        yield [f"{document}/{block}" for block in range(blocks)]


def conversations(count: int, turn_blocks: int) -> Iterator[list[str]]:
    """Each prompt adds a turn to a random conversation. After eight turns a new one begins."""
    choose, new = random.Random(1), map(str, itertools.count())
    histories: list[list[str]] = [[] for _ in range(count)]
    while True:
        history = choose.choice(histories)
        if len(history) == 8 * turn_blocks:
            history.clear()
        history += itertools.islice(new, turn_blocks)
        yield list(history)


def share_of_hits(cache: Any, prompts: list[list[str]]) -> float:
    """The first fifth of the prompts only fills the cache."""
    values = [[value] for value in np.zeros((max(map(len, prompts)), 8), np.uint8)]
    hits = []
    for prompt in prompts:
        usable = [*cache.exists(prompt), False].index(False)
        assert all(cache.get(prompt[:usable], values[:usable]))
        for first in range(usable, len(prompt), PUT_BLOCKS):
            names = prompt[first : first + PUT_BLOCKS]
            assert all(cache.put(names, values[: len(names)]))
        hits.append(usable)
    warm = len(prompts) // 5
    return sum(hits[warm:]) / sum(map(len, prompts[warm:]))


def compare(options: Options, stack: ExitStack) -> None:
    workloads = {
        "8 documents of 224 blocks": documents(8, 224),
        "8 conversations, 48 blocks a turn": conversations(8, 48),
        "32 conversations, 12 blocks a turn": conversations(32, 12),
    }
    config = str(Cluster(stack, options.mneme, "--nodes 2 --memory dram:512MiB").config)
    table("prompts", "shards", "plain LRU", "mneme, without `touch`", "mneme, by an adapter")
    with mneme.connect(config) as client:
        for title, workload in workloads.items():
            prompts = list(itertools.islice(workload, options.prompts))
            for shards in SHARDS:
                layout, size = {"revision": "1"}, CACHE_BLOCKS * PIECE_BYTES
                plain = client.create_cache("plain", size, layout, shards=shards)
                client.create_cache("adapted", size, layout, shards=shards)
                store = Store({}, "adapted", layout=layout, config=config, deadline=60)
                shares = [share_of_hits(c, prompts) for c in (PlainLru(shards), plain, store)]
                row(title, shards, *(f"{share:.3f}" for share in shares))
                store.close()
                client.drop("plain")
                client.drop("adapted")


if __name__ == "__main__":
    harness.main(harness.parser(__doc__, prompts=300), compare)
