#!/usr/bin/env python3
"""The share of prompt tokens that hit in a cache, beside plain LRU. Timing matters only for
the cache with a disk, which loses the values that it cannot write in time.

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
SHARD_BYTES_MIN = 2 << 20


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
        got = cache.get(prompt[:usable], values[:usable])
        usable = [*map(bool, got), False].index(False)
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
    flags = "--nodes 2 --memory dram:512MiB --cache-dir caches"
    config = str(Cluster(stack, options.mneme, flags).config)
    of_mneme = ["mneme, without `touch`", "mneme, by an adapter", "the same, 7/8 on disk"]
    table("prompts", "shards", "plain LRU", *of_mneme)
    with mneme.connect(config) as client:
        for title, workload in workloads.items():
            prompts = list(itertools.islice(workload, options.prompts))
            for shards in SHARDS:
                layout, size = {"revision": "1"}, CACHE_BLOCKS * PIECE_BYTES
                plain = client.create_cache("plain", size, layout, shards=shards)
                client.create_cache("adapted", size, layout, shards=shards)
                store = Store({}, "adapted", layout=layout, config=config, deadline=60)
                shares = [share_of_hits(c, prompts) for c in (PlainLru(shards), plain, store)]
                store.close()
                client.drop("plain")
                client.drop("adapted")
                cells = [f"{share:.3f}" for share in shares] + [""]
                if size // 8 >= shards * SHARD_BYTES_MIN:
                    on_disk = size - size // 8
                    client.create_cache(
                        "cold", size // 8, layout, disk_bytes=on_disk, shards=shards
                    )
                    store = Store({}, "cold", layout=layout, config=config, deadline=60)
                    cells[-1] = f"{share_of_hits(store, prompts):.3f}"
                    store.close()
                    client.drop("cold")
                row(title, shards, *cells)


if __name__ == "__main__":
    harness.main(harness.parser(__doc__, prompts=300), compare)
