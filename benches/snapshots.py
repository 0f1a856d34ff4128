#!/usr/bin/env python3
"""Snapshots and restores of a large table, beside `cp` with `sync` of the same files.

The table has rows of 64 f32 with adagrad's state. Restores and `cp` both read from the page cache.
It needs twice the table's size on the disk of TMPDIR, and three times that size in free memory.
"""

from __future__ import annotations

import array
import os
import random
import shutil
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import harness
from harness import Cluster, Options, alternate, memory_bytes, ratio, row, spread, table, timed

DIM = 64
ROWS_IN_MIB = (1 << 20) // (2 * 4 * DIM)
#: The node writes to a repository, and the command to a directory.
PLACES = {"repository": "shared", "directory": "./shared"}


def with_table(options: Options, stack: ExitStack, copies: int = 1) -> Cluster:
    """A node with the table `t`, room for so many copies of it, and the repository `shared`."""
    memory_mib = copies * options.mib * 9 // 8 + 1024
    cluster = Cluster(stack, options.mneme, f"--memory dram:{memory_mib}MiB")
    (cluster.folder / "shared").mkdir()
    cluster.run(f"repository add shared {cluster.folder / 'shared'}")
    flags = "--optimizer adagrad --init uniform:-1:1 --shards 16"
    cluster.create("t", options.mib * ROWS_IN_MIB, DIM, flags)
    return cluster


def snapshot(cluster: Cluster, place: str, flags: str) -> dict[str, Any]:
    """A snapshot's report, with its time, the node's growth and the command's peak memory."""
    Path(f"/proc/{cluster.node.pid}/clear_refs").write_text("5")
    before, began = memory_bytes(cluster.node.pid), time.monotonic()
    command = cluster.start(f"snapshot create t --to {place} {flags}")
    _, status, usage = os.wait4(command.pid, 0)  # the report fits into the pipe
    command.returncode = os.waitstatus_to_exitcode(status)
    return {
        **harness.report(command),
        "seconds": time.monotonic() - began,
        "node_mib": max(0, memory_bytes(cluster.node.pid, "VmHWM") - before) >> 20,
        "command_mib": usage.ru_maxrss >> 10,
    }


def change_one_percent(cluster: Cluster, rows: int) -> None:
    keys = array.array("Q", random.Random(1).sample(range(rows), rows // 100))
    harness.write_npy(cluster.folder / "keys.npy", "<u8", (len(keys),), keys.tobytes())
    ones = array.array("f", [1.0] * DIM).tobytes() * len(keys)
    harness.write_npy(cluster.folder / "rows.npy", "<f4", (len(keys), DIM), ones)
    cluster.run("import t rows.npy --keys keys.npy")


def speed(options: Options, stack: ExitStack) -> None:
    cluster = with_table(options, stack)

    def measure(kind: str) -> dict[str, float]:
        taken = snapshot(cluster, PLACES[kind], "--name full")
        copy = "cp -r --reflink=never shared copy && sync --file-system copy"
        copy_s = timed(lambda: subprocess.check_call(copy, shell=True, cwd=cluster.folder))
        shutil.rmtree(cluster.folder / "copy")
        cluster.run("table drop t")
        restore_s = timed(cluster.run, f"snapshot restore {PLACES[kind]}@full")
        cluster.run("snapshot delete shared@full")
        return {
            "`cp` with `sync`, s": copy_s,
            "snapshot, s": taken["seconds"],
            "snapshot, ratio to `cp`": copy_s / taken["seconds"],
            "restore, s": restore_s,
            "restore, ratio to `cp`": copy_s / restore_s,
            "`begin`, ms": taken["begin_ms"],
            "growth of the node's peak memory, MiB": taken["node_mib"],
            "peak memory of the command, MiB": taken["command_mib"],
        }

    places = list(alternate(options.rounds, options.place, measure).values())
    table(f"{options.mib} MiB", *options.place)
    for name in places[0][0]:
        digits = 0 if "MiB" in name else 2
        row(name, *(spread((own[name] for own in rounds), digits) for rounds in places))


def pulls(options: Options, stack: ExitStack) -> None:
    """One client pulls by TCP throughout. The node counts its rows during each whole snapshot."""
    cluster = with_table(options, stack)
    client = cluster.start(f"bench pull t --path tcp --batch {options.batch} --seconds 3600")
    time.sleep(harness.WARM_UP_S)

    def rate_during(call: Callable[..., object], argument: Any) -> tuple[float, float]:
        before, began = sum(cluster.metric("pulled_rows_total")), time.monotonic()
        call(argument)
        rows, took_s = sum(cluster.metric("pulled_rows_total")) - before, time.monotonic() - began
        if client.poll() is not None:
            raise OSError("the pulls have ended early")
        return rows / took_s / 1e6, took_s

    def measure(kind: str) -> tuple[float, float, float]:
        without, _ = rate_during(time.sleep, options.seconds)
        during = rate_during(cluster.run, f"snapshot create t --to {PLACES[kind]} --name beside")
        cluster.run("snapshot delete shared@beside")
        return without, *during

    heads = "M rows/s without", "during a snapshot", "share", f"snapshot of {options.mib} MiB, s"
    table(f"pulls of {options.batch} rows", *heads)
    for kind, rounds in alternate(options.rounds, options.place, measure).items():
        without, during, seconds = zip(*rounds)
        row(kind, spread(without), spread(during), ratio(during, without), spread(seconds))


def changes(options: Options, stack: ExitStack) -> None:
    cluster = with_table(options, stack)

    def rows_bytes() -> int:
        return sum(path.stat().st_size for path in cluster.folder.glob("shared/data/*.rows"))

    full = snapshot(cluster, "shared", "--name a")
    full_bytes = rows_bytes()
    change_one_percent(cluster, options.mib * ROWS_IN_MIB)
    later = snapshot(cluster, "shared", "--name b --since a")
    began = time.monotonic()
    delta = cluster.run("export t d.safetensors --since shared@a --until shared@b --state")
    delta_s = time.monotonic() - began
    table("after 1 % of the rows changed", "% of the full snapshot's rows", "s")
    row("full snapshot", 100.0, full["seconds"])
    row("incremental snapshot", 100 * (rows_bytes() / full_bytes - 1), later["seconds"])
    row("the same with its list of hashes", 100 * later["written_bytes"] / full_bytes, "")
    row("delta with optimizer state", 100 * delta["bytes"] / full_bytes, delta_s)
    print(f"\nThe incremental snapshot took {later['node_mib']} MiB at the node.")


if __name__ == "__main__":
    parser = harness.parser(__doc__, mib=4096, rounds=3, seconds=1, batch=1024)
    parser.add_argument("--place", nargs="+", choices=PLACES, default=list(PLACES))
    harness.main(parser, speed, pulls, changes)
