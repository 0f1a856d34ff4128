#!/usr/bin/env python3
"""How fast the console answers for a cluster with many nodes and tables.

Starts `mneme dev`, creates the tables, and asks each route of the page ten times while one table
is pulled. A page asks for the overview and up to two other routes in each second.
"""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import harness
from harness import Cluster, Options, fetch, row, spread, table, timed

ROUTES = ["overview?", "tables?sort=pulled&", "tables?filter=t29&", "history?by=table&"]
ROUTES += ["tables/ID/shards?", "tables/ID/settings?", "tables/ID/row?key=1&"]


def measure(options: Options, stack: ExitStack) -> None:
    cluster = Cluster(stack, options.mneme, f"--nodes {options.nodes} --threads 1")
    origin, token = cluster.ready["console"].split("/?")
    create = "table create --kind hashed --dtype f32 --dim 4 --shards 2 --durability memory"
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(cluster.run, (f"{create} t{number}" for number in range(options.tables))))
    cluster.start("bench pull t0 --batch 48 --seconds 3600 --path tcp")

    def ask(route: str) -> bytes:
        return fetch(f"{origin}/api/{route}{token}")

    times = [0]
    for _ in range(12):
        overview = json.loads(ask(f"overview?after={times[-1]}&"))
        times.append(overview["time_ms"])
    nodes, tables = len(overview["nodes"]), overview["totals"]["tables"]
    apart_ms = max(later - earlier for earlier, later in zip(times[2:], times[3:]))
    print(f"{nodes} nodes, {tables} tables: at most {apart_ms} ms between two samples")
    table("route", "ms", "KiB")
    first = json.loads(ask("tables?"))["tables"][0]["id"]
    for route in ROUTES:
        path = route.replace("ID", str(first))
        took_ms = spread((1000 * timed(ask, path) for _ in range(10)), 1)
        row(f"`{route[:-1]}`", took_ms, len(ask(path)) / 1024)


if __name__ == "__main__":
    harness.main(harness.parser(__doc__, nodes=32, tables=3000), measure)
