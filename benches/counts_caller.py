"""The Python client of counts.py. It takes the lines of counts_caller.c, with `pull` or `await`."""

import asyncio
import functools
import sys

import mneme


async def main() -> None:
    client = mneme.connect()
    open_once = functools.cache(client.table)
    for line in sys.stdin:
        verb, prefix, *numbers = line.split()
        tables, rows, calls = map(int, numbers)
        keys = list(range(rows))
        many = {open_once(f"{prefix}{at}"): keys for at in range(tables)}
        first = next(iter(many))
        for _ in range(calls):
            if verb == "await":
                await (first.pull_async(keys) if tables == 1 else client.pull_many_async(many))
            elif tables == 1:
                first.pull(keys)
            else:
                client.pull_many(many)
        print(end=".", flush=True)


if __name__ == "__main__":
    asyncio.run(main())
