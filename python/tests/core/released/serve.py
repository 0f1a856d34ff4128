"""Answers many small requests at once: an event loop that awaits rows.

usage: python python/examples/serve.py

It uses the cluster that MNEME_CONFIG names, or starts one for itself.
"""

from __future__ import annotations

import asyncio
import os

import mneme
import numpy as np


async def answer(items: mneme.Table, request: int) -> int:
    """The best of ten candidates for one request."""
    candidates = (request * 7 + np.arange(10)) % 100
    rows = await items.pull_async(candidates, deadline=0.5)
    return int(candidates[rows[:, 0].argmax()])


async def serve(items: mneme.Table) -> None:
    """A thousand requests, all of them under way together."""
    answers = await asyncio.gather(*(answer(items, request) for request in range(1000)))
    print(f"{len(answers)} answers, the first of them {answers[:5]}")


if __name__ == "__main__":
    connect = mneme.connect if "MNEME_CONFIG" in os.environ else mneme.dev
    with connect() as client:
        if not any(table["name"] == "example-serve" for table in client.list()):
            client.create_table("example-serve", kind="dense", rows=100, dim=4)
        items = client.table("example-serve")
        items.push(np.arange(100), np.random.default_rng(1).random((100, 4), np.float32), "assign")
        asyncio.run(serve(items))
