#!/usr/bin/env python3
"""Tables on disk against fio, numpy.memmap and RocksDB, and against tables in memory.

Rows have 264 B. Each contender runs in a memory cgroup that allows a quarter of the table, and its
files are evicted from the page cache first. The peers run on the servers' cores, without a network.
It needs root, and room for three times the table in TMPDIR, which must be on the disk to measure.
With cgroup v2, start it by `systemd-run --scope -p Delegate=yes`.
"""

from __future__ import annotations

import math
import mmap
import multiprocessing
import os
import re
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import harness
import numpy as np
import rocksdict
from harness import Cluster, Options, ratio, row, spread, table
from limits import Limits, join

ROW_BYTES = 264
BLOCK_BYTES = 4096
BATCH = 1024
KEYS_DRAWN = 1 << 18  # `mneme bench` repeats its keys after as many
PEERS = ("numpy.memmap", "numpy.memmap, MADV_RANDOM", "RocksDB MultiGet")


def limited_cluster(options: Options, stack: ExitStack) -> tuple[Cluster, Limits]:
    limits = Limits(stack, options.mib // 4, "node", "peer")
    with limits.inside("node"):
        return Cluster(stack, options.mneme, "--no-console"), limits


def evict(folder: Path) -> None:
    for pattern in ("*.npy", "rocks/*.sst", "data/**/sealed/*/*"):
        for path in folder.glob(pattern):
            with path.open("rb") as file:
                os.fsync(file.fileno())
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def io_bytes(pid: int, field: str = "read_bytes") -> int:
    return int(re.findall(rf"^{field}: (\d+)", Path(f"/proc/{pid}/io").read_text(), re.M)[0])


def write_rows(folder: Path, mib: int) -> None:
    rows = (mib << 20) // ROW_BYTES
    harness.write_npy(folder / "rows.npy", "|u1", (rows, ROW_BYTES), b"")
    random = np.random.default_rng()
    with (folder / "rows.npy").open("ab") as file:
        for first in range(0, rows, BATCH):
            file.write(random.bytes(min(BATCH, rows - first) * ROW_BYTES))


def load(cluster: Cluster, name: str, mib: int, tier: str = "disk") -> tuple[float, float]:
    """Imports random rows. Returns the node's peak anonymous MiB, and its writes for each byte."""
    write_rows(cluster.folder, mib)
    pid = cluster.node.pid
    before = io_bytes(pid, "write_bytes")
    peak = 0
    importing = cluster.start(f"import {name} rows.npy --create --seal --tier {tier}")
    while importing.poll() is None:
        peak = max(peak, harness.memory_bytes(pid, "RssAnon"))
        time.sleep(0.01)
    harness.report(importing)
    return peak / 2**20, (io_bytes(pid, "write_bytes") - before) / (mib << 20)


def rocks_options() -> rocksdict.Options:
    options = rocksdict.Options(raw_mode=True)
    options.set_compression_type(rocksdict.DBCompressionType.none())
    return options


def write_rocks(folder: Path) -> None:
    """Makes one sorted run, as after a full compaction."""
    writer = rocksdict.SstFileWriter(rocks_options())
    writer.open(str(folder / "rows.sst"))
    for key, values in enumerate(np.asarray(np.load(folder / "rows.npy", mmap_mode="r"))):
        writer[key.to_bytes(8, "big")] = values.tobytes()
    writer.finish()
    moving = rocksdict.IngestExternalFileOptions()
    moving.set_move_files(True)
    store = rocksdict.Rdict(str(folder / "rocks"), rocks_options())
    store.ingest_external_file([str(folder / "rows.sst")], moving)
    store.close()


def draw(keys: str, rows: int) -> np.ndarray:
    """Batches of new keys, distributed as those of `mneme bench`."""
    random = np.random.default_rng()
    shape = (KEYS_DRAWN // BATCH, BATCH)
    if keys == "uniform":
        return random.integers(rows, size=shape)
    weights = np.arange(1, rows + 1) ** -float(keys.removeprefix("zipf:"))
    factor = int(rows * 0.618033988749895)
    while math.gcd(factor, rows) != 1:
        factor += 1
    return random.choice(rows, size=shape, p=weights / weights.sum()) * factor % rows


def open_peer(name: str, folder: Path) -> Callable[[np.ndarray], object]:
    if name.startswith("RocksDB"):
        only_reads = rocksdict.AccessType.read_only()
        store = rocksdict.Rdict(str(folder / "rocks"), rocks_options(), access_type=only_reads)
        return lambda keys: store[keys.astype(">u8").view("V8").tolist()]
    rows = np.load(folder / "rows.npy", mmap_mode="r")
    if name.endswith("MADV_RANDOM"):
        rows.base.madvise(mmap.MADV_RANDOM)
    return lambda keys: rows[keys]


def run_peer(name: str, keys: str, folder: Path, group: Path, options: Options) -> list[float]:
    """Rows a second, and blocks read for each row. It needs a process of its own."""
    batches = draw(keys, (options.mib << 20) // ROW_BYTES)
    if name == "numpy.memmap":
        # With read-ahead a whole batch can take a minute. Its rows are read one by one anyway.
        batches = batches.reshape(-1, 64)
    os.sched_setaffinity(0, harness.SERVER_CORES)
    join(group)
    pull = open_peer(name, folder)
    before = io_bytes(os.getpid())
    calls = 0
    for seconds in (harness.WARM_UP_S, options.seconds):
        first = calls
        began = time.monotonic()
        while (elapsed := time.monotonic() - began) < seconds:
            pull(batches[calls % len(batches)])
            calls += 1
    blocks = (io_bytes(os.getpid()) - before) / BLOCK_BYTES
    return [(calls - first) * batches.shape[1] / elapsed, blocks / calls / batches.shape[1]]


def fio(folder: Path, limits: Limits, depth: int, seconds: int) -> float:
    """Random reads of one block a second."""
    line = (
        f"fio --name=reads --filename=rows.npy --readonly --rw=randread --bs={BLOCK_BYTES} --thread"
        f" --direct=1 --ioengine=libaio --iodepth={depth} --randrepeat=0 --norandommap --time_based"
        f" --ramp_time={harness.WARM_UP_S} --runtime={seconds} --output-format=json"
    )
    with ExitStack() as stack, limits.inside("peer"):
        popen = {"cwd": folder, "stdout": subprocess.PIPE}
        process = harness.start(stack, line.split(), harness.SERVER_CORES, **popen)
        return harness.report(process)["jobs"][0]["read"]["iops"]


def cold(options: Options, stack: ExitStack) -> None:
    cluster, limits = limited_cluster(options, stack)
    folder = cluster.folder
    load(cluster, "t", options.mib)
    write_rocks(folder)
    evict(folder)
    depth = max((4, 16, 64, 256, 1024), key=lambda depth: fio(folder, limits, depth, 1))

    def measure(name: str, keys: str) -> list[float]:
        evict(folder)
        if name.startswith("fio"):
            return [fio(folder, limits, depth, options.seconds), 1]
        if name in PEERS:
            with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as child:
                return child.submit(
                    run_peer, name, keys, folder, limits.groups["peer"], options
                ).result()
        bytes_before = io_bytes(cluster.node.pid)
        rows_before = sum(cluster.metric("pulled_rows_total"))
        rate = cluster.bench(f"pull t --path tcp --keys {keys}", options.seconds)["rows_per_s"]
        blocks = (io_bytes(cluster.node.pid) - bytes_before) / BLOCK_BYTES
        return [rate, blocks / (sum(cluster.metric("pulled_rows_total")) - rows_before)]

    for keys, more in (("uniform", [f"fio, depth {depth}"]), ("zipf:1.05", [])):
        found = harness.alternate(options.rounds, ["mneme", *PEERS, *more], measure, keys)
        table(f"cold, {options.mib} MiB, {keys}", "rows/s", "blocks per row", "mneme / peer")
        own = [rate for rate, _ in found["mneme"]]
        for name, rounds in found.items():
            rates, blocks = zip(*rounds)
            row(name, spread(rates, 0), spread(blocks), ratio(own, rates))
    beside_cold_pulls(options, cluster)


def beside_cold_pulls(options: Options, cluster: Cluster) -> None:
    load(cluster, "hot", options.mib // 64, "dram")

    def measure(is_beside: bool) -> float:
        evict(cluster.folder)
        with ExitStack() as stack:
            if is_beside:
                pulling = cluster.start(f"bench pull t --path tcp --seconds {options.seconds + 1}")
                stack.callback(harness.report, pulling)
            return cluster.bench("pull hot --path tcp --batch 48", options.seconds)["p99_us"]

    alone, beside = harness.alternate(options.rounds, (False, True), measure).values()
    table("p99 of a table in memory", "alone, us", "beside cold pulls, us", "ratio")
    row("48 rows", spread(alone, 0), spread(beside, 0), ratio(beside, alone))


def cached(options: Options, stack: ExitStack) -> None:
    cluster, _ = limited_cluster(options, stack)
    for tier in ("disk", "dram"):
        load(cluster, tier, options.mib // 16, tier)
    cluster.run("export disk rows.npy")  # fills the page cache

    def measure(name: str, batch: int) -> float:
        return cluster.bench(f"pull {name} --path tcp --batch {batch}", 1)["rows_per_s"]

    table("rows per pull over `tcp`", "hot rows on disk, rows/s", "memory, rows/s", "ratio")
    for batch in (1, 48, BATCH):
        disk, dram = harness.alternate(options.rounds, ("disk", "dram"), measure, batch).values()
        row(batch, spread(disk, 0), spread(dram, 0), ratio(disk, dram))


def restart(options: Options, stack: ExitStack) -> None:
    table("MiB", "load: peak anonymous MiB", "write amplification", "restart: first row, s")
    for mib in (options.mib // 16, options.mib):
        cluster, limits = limited_cluster(options, stack)
        loaded = load(cluster, "t", mib)
        (cluster.folder / "rows.npy").unlink()
        first_row_s = []
        for _ in range(options.rounds):
            evict(cluster.folder)
            with limits.inside("node"):
                first_row_s.append(cluster.time_restart("t")[1])
        row(mib, *loaded, spread(first_row_s))
        stack.close()


if __name__ == "__main__":
    harness.main(harness.parser(__doc__, mib=2048, rounds=3, seconds=2), cold, cached, restart)
