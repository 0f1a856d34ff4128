#!/usr/bin/env python3
"""Rows in bulk: the memory and traffic of the commands, and a Spark job beside one to parquet.

Tables have `--rows` and ten times as many rows of 32 f32. Run it by scripts/bulk_python: the bytes
are counted on the loopback device of its namespace.
"""

from __future__ import annotations

import os
import subprocess
import time
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import harness
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from harness import Cluster, Options, alternate, ratio, row, spread, table, timed

DIM = 32
COMMANDS = {
    "import": "import t in.parquet --create --seal",
    "export": "export t out.parquet",
    "publish": "table publish p --from t",
    "publish through a repository": "table publish n --from t --through staging",
}


def prepare(options: Options, stack: ExitStack, rows: int, has_ids: bool) -> tuple[Cluster, int]:
    """Returns a cluster with a repository and in.parquet, and the bytes of its keys and rows."""
    cluster = Cluster(stack, options.mneme, "--memory dram:10GiB")
    (cluster.folder / "staging").mkdir()
    cluster.run(f"repository add staging {cluster.folder}/staging")
    random = np.random.default_rng(1)
    keys = pa.array(random.permutation(rows) + 10**18)
    values = pa.FixedSizeListArray.from_arrays(random.random(rows * DIM, np.float32), DIM)
    frame = pa.table({"id": keys.cast("string") if has_ids else keys, "embedding": values})
    pq.write_table(
        frame, cluster.folder / "in.parquet", row_group_size=100_000, use_dictionary=False
    )
    return cluster, rows * (4 * DIM + 8 + 19 * has_ids)


def loopback_bytes() -> int:
    return int(Path("/proc/net/dev").read_text().split("lo:")[1].split()[0])


def measure(cluster: Cluster, line: str) -> tuple[int, int, float]:
    """A command's peak memory, the bytes on the network meanwhile, and its seconds."""
    before, began, peak = loopback_bytes(), time.monotonic(), 0
    process = cluster.start(line)
    while process.poll() is None:
        with suppress(IndexError):  # it has just ended
            peak = harness.memory_bytes(process.pid, "VmHWM")
        time.sleep(0.01)
    harness.report(process)
    return peak, loopback_bytes() - before, time.monotonic() - began


def commands(options: Options, _: ExitStack) -> None:
    table("command", "keys", "peak MiB", "B per additional key", "network bytes / size", "s")
    for has_ids in (False, True):
        figures: dict[str, list[tuple[float, float, float]]] = {name: [] for name in COMMANDS}
        for rows in (options.rows, 10 * options.rows):
            with ExitStack() as stack:
                cluster, size = prepare(options, stack, rows, has_ids)
                cluster.configure(path="tcp")
                for name, line in COMMANDS.items():
                    peak, moved, seconds = measure(cluster, line)
                    figures[name].append((peak / 2**20, moved / size, seconds))
        for name, (small, large) in figures.items():
            peaks, moved, times = (f"{a:.3g}, {b:.3g}" for a, b in zip(small, large))
            growth = (large[0] - small[0]) * 2**20 / (9 * options.rows)
            row(name, "strings" if has_ids else "integers", peaks, growth, moved, times)


def copy(options: Options, stack: ExitStack) -> None:
    """An import of `--import-mib` beside `cp` and `sync` of the same file."""
    cluster, rows = Cluster(stack, options.mneme, "--memory dram:10GiB"), options.import_mib << 10
    np.save(cluster.folder / "in.npy", np.random.default_rng(1).random((rows, 256), np.float32))

    def seconds(is_import: bool) -> float:
        shell = partial(subprocess.run, shell=True, check=True, cwd=cluster.folder)
        shell("rm -f out.npy; sync; cat in.npy >/dev/null")
        if not is_import:
            return timed(shell, "cp in.npy out.npy && sync out.npy")
        took = timed(cluster.run, "import t in.npy --create --seal")
        cluster.run("table drop t")
        return took

    times = alternate(options.rounds, (False, True), seconds, warm=1)
    table("cp and sync, s", "import, s", "throughput ratio to `cp`")
    row(*map(spread, times.values()), ratio(times[False], times[True]))


def spark(options: Options, stack: ExitStack) -> None:
    import mneme.spark
    from pyspark.sql import SparkSession

    os.sched_setaffinity(0, harness.CORES)
    builder = SparkSession.builder.master("local[2]").config("spark.driver.memory", "4g")
    session = (
        builder.config("spark.ui.enabled", "false")
        .config("spark.ui.showConsoleProgress", "false")
        .getOrCreate()
    )
    stack.callback(session.stop)

    def job(is_publish: bool, cluster: Cluster) -> None:
        frame = session.read.parquet(f"{cluster.folder}/in.parquet")
        if is_publish:
            with mneme.connect(cluster.config) as client:
                mneme.spark.write(frame, client, "t", through="staging", create=True, shards=16)
        else:
            frame.repartition(16, "id").write.parquet(f"{cluster.folder}/out", mode="overwrite")

    table("rows", "to parquet, s", "publish, s", "throughput ratio")
    for rows in (options.rows, 10 * options.rows):
        with ExitStack() as own:
            cluster, _ = prepare(options, own, rows, False)
            times = alternate(options.rounds, (False, True), partial(timed, job), cluster, warm=1)
        row(f"{rows:,}", *map(spread, times.values()), ratio(times[False], times[True]))


if __name__ == "__main__":
    harness.main(
        harness.parser(__doc__, rows=1_000_000, rounds=3, import_mib=2048), commands, copy, spark
    )
