"""The client of counts.py for the forms of Python's arguments.

It takes the lines of counts_caller.c, with the form in place of the prefix. The first line of a
case makes its tables, and is not counted.
"""

import functools
import itertools
import sys
from collections.abc import Callable
from typing import Any

import mneme
import numpy as np

ROWS, DIM, BAG = 2048, 4, 4
#: Successive calls begin at so many different keys.
STARTS = 32

Call = Callable[[], object]


def keys_in(form: str, rows: int) -> list[Any]:
    """The keys of successive calls. Those of 1,024 rows are hashes, of which half are large."""
    if form == "strings":
        keys: Any = [f"user{at:07}" for at in range(ROWS)]
    elif rows == 1024:
        keys = np.random.default_rng(1).integers(2**64, size=ROWS, dtype=np.uint64)
    else:
        keys = np.arange(ROWS)
    if form == "list":
        keys = keys.tolist()
    elif form == "tensors":
        import torch

        keys = torch.from_numpy(keys)
    return [keys, *(keys[first : first + rows] for first in range(STARTS))]


def prepare(client: mneme.Client, verb: str, form: str, count: int, rows: int) -> list[Call]:
    every, *batches = keys_in(form, rows)
    options: Any = {"dim": DIM, "durability": "memory"}
    if verb != "push":
        options |= {"optimizer": None, "shards": 1}
        if rows == 1024:
            options["key_type"] = "string" if form == "strings" else "u64"
        else:
            options |= {"kind": "dense", "rows": ROWS}
    names = [f"{verb}-{rows}-{form}-{at}" for at in range(count)]
    tables = [client.create_table(name, **options) for name in names]
    for table in tables:
        table.push(every, np.ones((ROWS, DIM), np.float32), mode="assign")
        if verb != "push":
            table.seal()

    def call(keys: Any) -> Call:
        if verb == "push":
            pair = keys, np.ones((rows, DIM), np.float32)
            pushes: Any = dict.fromkeys(names if form == "names" else tables, pair)
            return lambda: client.push_many(pushes)
        if count == 1:
            return lambda: tables[0].pull(keys)
        many = dict.fromkeys(tables, keys)
        offsets = dict.fromkeys(tables, np.arange(0, rows, BAG)) if verb == "sums" else None
        return lambda: client.pull_many(many, offsets=offsets)

    return [call(keys) for keys in batches]


def main() -> None:
    prepare_once = functools.cache(functools.partial(prepare, mneme.connect()))
    for line in sys.stdin:
        verb, form, *numbers = line.split()
        count, rows, times, _ = map(int, numbers)
        for call in itertools.islice(itertools.cycle(prepare_once(verb, form, count, rows)), times):
            call()
        print(end=".", flush=True)


if __name__ == "__main__":
    main()
