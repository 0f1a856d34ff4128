#!/usr/bin/env python3
"""Snapshots and restores of a large table, beside `cp` with `sync` of the same files.

Starts `mneme dev` with one node, and a dense table with rows of 64 f32 and adagrad's state.
Restores and `cp` both read from the page cache. It needs twice the table's size on disk, and three
times that size in free memory.
"""

from __future__ import annotations

import argparse
import array
import json
import os
import random
import re
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

DIM = 64
RECORD_BYTES = 2 * 4 * DIM
PULL_S = 3
PLACES = {"repository": "shared", "directory": "./shared"}


class Cluster:
    """A node with a repository, until `stack` is closed."""

    def __init__(self, options: argparse.Namespace, stack: ExitStack, tables: int = 1) -> None:
        self.mneme = options.mneme.resolve()
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=options.folder)))
        self.environment = {**os.environ, "XDG_STATE_HOME": str(self.folder)}
        self.environment.pop("MNEME_CONFIG", None)
        memory = tables * options.rows * (RECORD_BYTES + 64) + (1 << 30)
        line = f"dev --data data --memory dram:{memory} --listen 127.0.0.1:0 --http 127.0.0.1:0"
        self.node = stack.enter_context(self.start(line))
        stack.callback(self.node.terminate)
        if not self.node.stdout.readline():
            raise subprocess.CalledProcessError(self.node.wait(), line)
        (self.folder / "shared").mkdir()
        self.run(f"repository add shared {self.folder / 'shared'}")

    def start(self, line: str) -> subprocess.Popen[bytes]:
        command = [self.mneme, *line.split(), "--json"]
        return subprocess.Popen(
            command, cwd=self.folder, env=self.environment, stdout=subprocess.PIPE
        )

    def run(self, line: str) -> Any:
        """A command's report. An object also gets its `seconds`, and the command's `peak_bytes`."""
        began, process = time.monotonic(), self.start(line)
        printed = process.stdout.read()
        _, status, usage = os.wait4(process.pid, 0)
        if status:
            raise subprocess.CalledProcessError(status, line)
        costs = {"seconds": time.monotonic() - began, "peak_bytes": usage.ru_maxrss << 10}
        report = json.loads(printed)
        return {**report, **costs} if isinstance(report, dict) else report

    def node_bytes(self, field: str) -> int:
        status = Path(f"/proc/{self.node.pid}/status").read_text()
        return int(re.search(rf"^{field}:\s*(\d+) kB", status, re.M)[1]) << 10

    def snapshot(self, place: str, options: str) -> dict[str, Any]:
        """Takes a snapshot. The report also says by how much the node's memory grew meanwhile."""
        Path(f"/proc/{self.node.pid}/clear_refs").write_text("5")
        before = self.node_bytes("VmRSS")
        report = self.run(f"snapshot create t --to {place} {options}")
        return {**report, "node_bytes": max(0, self.node_bytes("VmHWM") - before)}

    def copy_s(self) -> float:
        began = time.monotonic()
        subprocess.check_call(["cp", "-r", "--reflink=never", "shared", "copy"], cwd=self.folder)
        subprocess.check_call(["sync", "--file-system", "copy"], cwd=self.folder)
        seconds = time.monotonic() - began
        shutil.rmtree(self.folder / "copy")
        return seconds

    def pull_rate(self, place: str | None) -> float:
        """Rows a second of one client over TCP, while snapshots to `place` are taken."""
        with self.start(f"bench pull t --path tcp --seconds {PULL_S}") as pulls:
            while place and pulls.poll() is None:
                with self.start(f"snapshot create t --to {place} --name beside") as snapshot:
                    while pulls.poll() is None and snapshot.poll() is None:
                        time.sleep(0.01)
                    snapshot.terminate()
                if any(found["name"] == "beside" for found in self.run("snapshot list shared")):
                    self.run("snapshot delete shared@beside")
            return json.load(pulls.stdout)["rows_per_s"]


def npy(path: Path, descr: str, shape: tuple[int, ...], data: bytes) -> None:
    header = repr({"descr": descr, "fortran_order": False, "shape": shape}).ljust(117) + "\n"
    path.write_bytes(b"\x93NUMPY\x01\x00\x76\x00" + header.encode() + data)


def change_one_percent(cluster: Cluster, rows: int) -> None:
    keys = random.Random(1).sample(range(rows), rows // 100)
    npy(cluster.folder / "keys.npy", "<u8", (len(keys),), array.array("Q", keys).tobytes())
    ones = array.array("f", [1.0] * DIM).tobytes() * len(keys)
    npy(cluster.folder / "rows.npy", "<f4", (len(keys), DIM), ones)
    cluster.run("import t rows.npy --keys keys.npy")


def spread(values: list[float], digits: int = 2) -> str:
    middle, least, most = (f"{f(values):.{digits}f}" for f in (statistics.median, min, max))
    return middle if len(values) == 1 else f"{middle} ({least} to {most})"


def measure_place(cluster: Cluster, place: str, figures: dict[str, list[float]]) -> None:
    """One round: a snapshot, the copy of its files, pulls beside a snapshot, and a restore."""
    taken = cluster.snapshot(place, "--name full")
    copy_s = cluster.copy_s()
    rates = cluster.pull_rate(None), cluster.pull_rate(place)
    cluster.run("table drop t")
    restored = cluster.run(f"snapshot restore {place}@full")
    cluster.run(f"snapshot delete {place}@full")
    for name, value in {
        "`cp` with `sync`, s": copy_s,
        "snapshot, s": taken["seconds"],
        "snapshot, ratio to `cp`": copy_s / taken["seconds"],
        "restore, s": restored["seconds"],
        "restore, ratio to `cp`": copy_s / restored["seconds"],
        "`begin`, ms": taken["begin_ms"],
        "pulls meanwhile, share of their rate": rates[1] / rates[0],
        "peak memory above the table's at the node, MiB": taken["node_bytes"] / 2**20,
        "peak memory of the command, MiB": taken["peak_bytes"] / 2**20,
    }.items():
        figures.setdefault(name, []).append(value)


def measure_changes(cluster: Cluster, rows: int) -> None:
    def rows_bytes() -> int:
        return sum(path.stat().st_size for path in cluster.folder.glob("shared/data/*.rows"))

    full = cluster.snapshot("shared", "--name a")
    full_bytes = rows_bytes()
    change_one_percent(cluster, rows)
    later = cluster.snapshot("shared", "--name b --since a")
    changed_bytes = rows_bytes() - full_bytes
    delta = cluster.run("export t d.safetensors --since shared@a --until shared@b --state")
    print("\n| after 1 % of the rows changed | % of the full snapshot's rows | s |")
    print("|---|---:|---:|")
    for what, size, seconds in [
        ("full snapshot", full_bytes, full["seconds"]),
        ("incremental snapshot", changed_bytes, later["seconds"]),
        ("the same with its list of hashes", later["written_bytes"], later["seconds"]),
        ("delta with optimizer state", delta["bytes"], delta["seconds"]),
    ]:
        print(f"| {what} | {100 * size / full_bytes:.2f} | {seconds:.1f} |")
    print(f"\nThe incremental snapshot took {later['node_bytes'] >> 20} MiB at the node.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    target = Path(os.environ.get("CARGO_TARGET_DIR", "target"))
    parser.add_argument("--mneme", type=Path, default=target / "release/mneme", help="the binary")
    parser.add_argument("--folder", type=Path, help="on the disk to be measured")
    parser.add_argument("--rows", type=int, default=8 << 20, help=f"of {RECORD_BYTES} B")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that the node and the files go
    sys.stdout.reconfigure(line_buffering=True)
    figures: dict[str, dict[str, list[float]]] = {kind: {} for kind in PLACES}
    with ExitStack() as stack:
        cluster = Cluster(options, stack)
        cluster.run(
            f"table create t --kind dense --rows {options.rows} --dtype f32 --dim {DIM} "
            "--optimizer adagrad --init uniform:-1:1 --shards 16 --durability memory"
        )
        for _ in range(options.rounds):
            for kind, place in PLACES.items():
                measure_place(cluster, place, figures[kind])
        print(f"| {options.rows * RECORD_BYTES / 2**30:.1f} GiB | {' | '.join(PLACES)} |")
        print("|---|---|---|")
        for name in figures["repository"]:
            cells = (spread(of[name], 0 if "MiB" in name else 2) for of in figures.values())
            print(f"| {name} | {' | '.join(cells)} |")
        measure_changes(cluster, options.rows)


if __name__ == "__main__":
    try:
        main()
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"snapshots.py: {error} (it needs `make build`)")
