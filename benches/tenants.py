#!/usr/bin/env python3
"""What tenants cost each other on one node, and how well weights and rates hold.

Starts a catalogue and nodes of one serving thread on loopback, and runs `mneme bench` over QUIC.
Nodes run on the first core and the flood's clients on the last. The small tenant's client has the
second core. Where that is the last one too, the flood runs at the lowest priority.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import signal
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from typing import Any

CORES = sorted(os.sched_getaffinity(0))
NODE = ["taskset", "-c", str(CORES[0])]
SMALL = ["taskset", "-c", str(CORES[min(1, len(CORES) - 1)])]
FLOOD = ["taskset", "-c", str(CORES[-1]), "nice", "-n", "19"]
ROW_BYTES = 264
ROWS = 200_000


class Cluster:
    """A catalogue and nodes, and a client with a table for each tenant, until `stack` is closed."""

    def __init__(
        self, mneme: Path, stack: ExitStack, tenants: list[str], nodes: int = 1, more: str = ""
    ) -> None:
        self.mneme, self.stack = mneme.resolve(), stack
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.run("cert init ca")
        for role in ("catalogue", "admin"):
            self.run(f"cert issue {role} --authority ca --role {role} --out {role}")
        self.catalogue = self.serve("meta --id 1 --data m --cert catalogue --init")["listen"]
        self.http = []
        for node in (f"node{number}" for number in range(nodes)):
            self.run(f"cert issue {node} --authority ca --role node --out {node}")
            ready = self.serve(
                f"server --catalogue {self.catalogue} --data {node}.data --cert {node} "
                f"--memory dram:6GiB --threads 1 --http 127.0.0.1:0 {more}"
            )
            self.http.append(ready["http"])
        self.configure("admin")
        for tenant in tenants:
            self.run(f"tenant create {tenant} --config admin.toml")
            self.run(f"cert issue {tenant} --authority ca --tenant {tenant} --out {tenant}")
            self.configure(tenant)
        for owner in tenants or ["admin"]:
            self.run(
                f"table create t --kind dense --rows {ROWS} --dtype f32 --dim {ROW_BYTES // 4} "
                f"--optimizer sgd --shards 16 --durability memory --config {owner}.toml"
            )

    def configure(self, name: str) -> None:
        (self.folder / f"{name}.toml").write_text(
            f'catalogue = ["{self.catalogue}"]\nidentity = "{name}"\npath = "quic"\n'
            'busy_poll_us = 0\ndeadline = "30s"\n'
        )

    def run(self, words: str) -> None:
        subprocess.check_output([self.mneme, *words.split()], cwd=self.folder)

    def start(self, where: list[str], words: str) -> subprocess.Popen[bytes]:
        command = [*where, self.mneme, *words.split(), "--json", "--log=error"]
        process = subprocess.Popen(command, cwd=self.folder, stdout=subprocess.PIPE)
        self.stack.enter_context(process)
        self.stack.callback(process.terminate)
        return process

    def serve(self, words: str) -> dict[str, str]:
        process = self.start(NODE, f"{words} --listen 127.0.0.1:0")
        ready = process.stdout.readline()
        if not ready:
            raise subprocess.CalledProcessError(process.wait(), process.args)
        return json.loads(ready)

    def rows_served(self) -> Counter[str]:
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        rows: Counter[str] = Counter()
        for address in self.http:
            with direct.open(f"http://{address}/metrics") as page:
                text = page.read().decode()
            for name, count in re.findall(r'\nmneme_tenant_rows_total{tenant="(.*)"} (.*)', text):
                rows[name] += int(count)
        return rows

    def rates(self, tenants: list[str], work: str, batch: int, seconds: int) -> list[float]:
        """Rows a second as the nodes count them, while 8 clients of each tenant are all calling."""
        benches = [self.bench(FLOOD, tenant, work, batch, 8, seconds + 1) for tenant in tenants]
        time.sleep(1.5)
        before, began = self.rows_served(), time.monotonic()
        time.sleep(seconds)
        rows, took = self.rows_served() - before, time.monotonic() - began
        for bench in benches:
            result(bench)
        return [rows[tenant] / took for tenant in tenants]

    def bench(
        self, where: list[str], who: str, work: str, batch: int, clients: int, seconds: int
    ) -> subprocess.Popen[bytes]:
        return self.start(
            where,
            f"bench {work} t --batch {batch} --threads {clients} --seconds {seconds} "
            f"--path quic --config {who}.toml",
        )


def result(process: subprocess.Popen[bytes]) -> dict[str, Any]:
    printed, _ = process.communicate()
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, process.args)
    figures = json.loads(printed)
    if figures.get("errors"):
        sys.exit(f"tenants.py: {figures['errors']} calls failed in {process.args}")
    return figures


def write_zeros(path: Path, rows: int) -> None:
    """A sparse npy file."""
    header = f"{{'descr': '<f4', 'fortran_order': False, 'shape': ({rows}, {ROW_BYTES // 4})}}"
    with path.open("wb") as file:
        file.write(b"\x93NUMPY\x01\x00\x76\x00" + header.ljust(117).encode() + b"\n")
        file.truncate(128 + rows * ROW_BYTES)


def isolation(options: argparse.Namespace) -> None:
    print("| flood | gate | p50 of 48 rows, µs | p99, µs | p99 / idle p99 | flood, MB/s |")
    print("|---|---|---:|---:|---:|---:|")
    for gate, flag in (("on", ""), ("off", "--no-fair-service")):
        with ExitStack() as stack:
            cluster = Cluster(options.mneme, stack, ["red", "blue"], more=flag)
            idle = result(cluster.bench(SMALL, "blue", "pull", 48, 1, options.seconds))
            lines = [("none", idle, 0.0)]
            for work in ("pull", "push"):
                flood = cluster.bench(FLOOD, "red", work, 16384, 8, options.seconds + 1)
                small = result(cluster.bench(SMALL, "blue", "pull", 48, 1, options.seconds))
                lines.append((work, small, result(flood)["bytes_per_s"]))
            lines.append(("import", *beside_import(cluster, options)))
        for work, small, rate in lines:
            p50, p99 = small["p50_us"], small["p99_us"]
            times = p99 / idle["p99_us"]
            print(f"| {work} | {gate} | {p50:.0f} | {p99:.0f} | {times:.1f} | {rate / 1e6:.0f} |")


def beside_import(cluster: Cluster, options: argparse.Namespace) -> tuple[dict[str, Any], float]:
    """The small tenant's worst second during one import, and the import's bytes in a second."""
    rows = (options.import_mib << 20) // ROW_BYTES
    write_zeros(cluster.folder / "rows.npy", rows)
    began = time.monotonic()
    flood = cluster.start(FLOOD, "import big rows.npy --create --seal --config red.toml")
    seconds, took = [], 0.0
    while not took:
        small = cluster.bench(SMALL, "blue", "pull", 48, 1, 1)
        while small.poll() is None:
            if not took and flood.poll() is not None:
                took = time.monotonic() - began
            time.sleep(0.02)
        seconds.append(result(small))
    result(flood)
    return max(seconds, key=lambda figures: figures["p99_us"]), rows * ROW_BYTES / took


def weights(options: argparse.Namespace) -> None:
    print("| work | rows a call | M rows/s at weight 1 | at weight 3 | ratio |")
    print("|---|---:|---:|---:|---:|")
    with ExitStack() as stack:
        cluster = Cluster(options.mneme, stack, ["red", "blue"])
        cluster.run("tenant set blue --weight 3 --config admin.toml")
        for work, batch in (("pull", 16384), ("pull", 1024), ("push", 16384)):
            rates = cluster.rates(["red", "blue"], work, batch, options.seconds)
            one, three = (rows / 1e6 for rows in rates)
            print(f"| {work} | {batch} | {one:.3f} | {three:.3f} | {three / one:.2f} |")


def rate(options: argparse.Namespace) -> None:
    print("| work | limit over two nodes, rows/s | measured | measured / limit |")
    print("|---|---:|---:|---:|")
    with ExitStack() as stack:
        cluster = Cluster(options.mneme, stack, ["red"], nodes=2)
        cluster.run(f"tenant set red --rows-per-s {options.limit} --config admin.toml")
        for work in ("pull", "push"):
            (rows,) = cluster.rates(["red"], work, 1024, options.seconds)
            print(f"| {work} | {options.limit} | {rows:.0f} | {rows / options.limit:.3f} |")


def alone(options: argparse.Namespace) -> None:
    """One tenant without limits, in rounds that alternate with those of another binary."""
    if not options.before:
        print("One tenant alone is not measured: give --before PATH.")
        return
    print("| work | rows a call | M rows/s before | with tenants | ratio |")
    print("|---|---:|---:|---:|---:|")
    with ExitStack() as stack:
        both = [Cluster(mneme, stack, []) for mneme in (options.before, options.mneme)]
        for work, batch in (("pull", 48), ("pull", 16384), ("push", 1024)):
            rounds = [
                [result(one.bench(SMALL, "admin", work, batch, 1, 1))["rows_per_s"] for one in both]
                for _ in range(options.rounds)
            ]
            then, now = (statistics.median(rates) / 1e6 for rates in zip(*rounds))
            print(f"| {work} | {batch} | {then:.3f} | {now:.3f} | {now / then:.2f} |")


def main() -> None:
    parts = {part.__name__: part for part in (isolation, weights, rate, alone)}
    parser = argparse.ArgumentParser(description=__doc__)
    target = Path(os.environ.get("CARGO_TARGET_DIR", "target"))
    parser.add_argument("--mneme", type=Path, default=target / "release/mneme", help="the binary")
    parser.add_argument("--before", type=Path, help="a binary without tenants, to compare with")
    parser.add_argument("--only", nargs="+", choices=parts, default=list(parts))
    parser.add_argument("--seconds", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=5, help="of one tenant alone")
    parser.add_argument("--import-mib", type=int, default=2048)
    parser.add_argument("--limit", type=int, default=100_000, help="rows in a second")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that the processes go
    for part in options.only:
        parts[part](options)
        print(flush=True)


if __name__ == "__main__":
    try:
        main()
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"tenants.py: {error} (it needs `make build`, taskset and nice)")
