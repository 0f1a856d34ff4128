#!/usr/bin/env python3
"""How fast the console answers for a cluster with many nodes and tables.

Starts `mneme dev`, creates the tables, and asks each route of the page ten times while one table
is pulled. A page asks for the overview and up to two other routes in each second.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import tempfile
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

ROUTES = ["overview?", "tables?sort=pulled&", "tables?filter=t29&", "history?by=table&"]
ROUTES += ["tables/1/shards?", "tables/1/settings?", "tables/1/row?key=1&"]


def measure(options: argparse.Namespace, stack: ExitStack) -> None:
    folder = stack.enter_context(tempfile.TemporaryDirectory())
    environment = {"XDG_STATE_HOME": folder, "PATH": os.environ["PATH"]}

    def start(line: str) -> subprocess.Popen[bytes]:
        command = [options.mneme.resolve(), *line.split(), "--json", "--log", "error"]
        return subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.PIPE)

    def keep(line: str) -> subprocess.Popen[bytes]:
        process = stack.enter_context(start(line))
        stack.callback(process.terminate)
        return process

    def create(number: int) -> Any:
        row = "--kind hashed --dtype f32 --dim 4 --shards 2 --durability memory --deadline 60s"
        with start(f"table create t{number} {row}") as process:
            return json.load(process.stdout)

    dev = keep(f"dev --data data --nodes {options.nodes} --threads 1 --listen 127.0.0.1:0")
    origin, token = json.loads(dev.stdout.readline())["console"].split("/?")
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(create, range(options.tables)))
    keep("bench pull t0 --batch 48 --seconds 3600 --path tcp")
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def ask(route: str) -> tuple[float, bytes]:
        began = time.monotonic()
        body = direct.open(f"{origin}/api/{route}{token}").read()
        return time.monotonic() - began, body

    times = [0]
    for _ in range(12):
        overview = json.loads(ask(f"overview?after={times[-1]}&")[1])
        times.append(overview["time_ms"])
    nodes, tables = len(overview["nodes"]), overview["totals"]["tables"]
    apart_ms = max(later - earlier for earlier, later in zip(times[2:], times[3:]))
    print(f"{nodes} nodes, {tables} tables: at most {apart_ms} ms between two samples\n")
    print("| route | median ms | KiB |\n|---|---:|---:|")
    for route in ROUTES:
        answers = [ask(route) for _ in range(10)]
        median_ms = 1000 * statistics.median(seconds for seconds, _ in answers)
        print(f"| `{route[:-1]}` | {median_ms:.1f} | {len(answers[-1][1]) / 1024:.1f} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mneme", type=Path, required=True, help="the binary")
    parser.add_argument("--nodes", type=int, default=32, help="at most 64")
    parser.add_argument("--tables", type=int, default=3000)
    with ExitStack() as stack:
        measure(parser.parse_args(), stack)


if __name__ == "__main__":
    main()
