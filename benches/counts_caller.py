"""The Python client of counts.py. It takes the lines of counts_caller.c, with `pull` or `await`."""

import asyncio
import functools
import itertools
import sys
from typing import Any

import mneme


async def main() -> None:
    client = mneme.connect()
    open_once = functools.cache(client.table)

    @functools.cache
    def arguments(prefix: str, tables: int, rows: int) -> list[tuple[list[int], Any]]:
        """The keys of successive calls, alone and by table."""
        lists = [list(range(first, first + rows)) for first in range(32)]
        opened = [open_once(f"{prefix}{at}") for at in range(tables)]
        return [(keys, dict.fromkeys(opened, keys)) for keys in lists]

    for line in sys.stdin:
        verb, prefix, *numbers = line.split()
        tables, rows, calls, _ = map(int, numbers)
        first = open_once(f"{prefix}0")
        for keys, many in itertools.islice(itertools.cycle(arguments(prefix, tables, rows)), calls):
            if verb == "await":
                await (first.pull_async(keys) if tables == 1 else client.pull_many_async(many))
            elif tables == 1:
                first.pull(keys)
            else:
                client.pull_many(many)
        print(end=".", flush=True)


if __name__ == "__main__":
    asyncio.run(main())
