#!/usr/bin/env python3
"""Snapshots, restores, exports and imports against SeaweedFS, beside `rclone copy` of their files.

With `--away SECONDS` it measures nothing. It kills the server in the middle of a snapshot, an
incremental snapshot, a prune and a restore, starts it again after that time, and fails unless the
rows come back. It installs `weed` and `rclone` from conda-forge if they are missing.
"""

from __future__ import annotations

import filecmp
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import harness
import needs
from harness import SERVER_CORES, Cluster, Options, ratio, row, spread, table, timed
from snapshots import ROWS_IN_MIB, change_one_percent, snapshot, with_table

KEY = {"AWS_ACCESS_KEY_ID": "key", "AWS_SECRET_ACCESS_KEY": "secret"}
PORTS = [f"{part}.port{of}" for part in ("master", "volume", "filer", "s3") for of in ("", ".grpc")]


class Server:
    """SeaweedFS on loopback, with the bucket `bucket`. The environment names it and no other."""

    def __init__(self, stack: ExitStack) -> None:
        self.stack = stack
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.log = stack.enter_context((self.folder / "log").open("ab"))
        self.ports = dict(zip(PORTS, harness.free_ports(len(PORTS))))
        for name in [name for name in os.environ if name.startswith(("AWS_", "RCLONE_"))]:
            del os.environ[name]
        url = f"http://127.0.0.1:{self.ports['s3.port']}"
        os.environ.update(KEY, AWS_ENDPOINT_URL=url, NO_PROXY="127.0.0.1")
        os.environ.update(RCLONE_S3_ENDPOINT=url, RCLONE_S3_PROVIDER="SeaweedFS")
        os.environ.update(RCLONE_S3_ENV_AUTH="true", RCLONE_CONFIG=os.devnull)
        self.start()
        until = time.monotonic() + harness.READY_S
        while subprocess.call(["rclone", "touch", ":s3:bucket/ready"], stderr=self.log):
            if time.monotonic() > until:
                raise TimeoutError("SeaweedFS does not answer")

    def start(self) -> None:
        line = (
            f"weed server -s3 -dir={self.folder} -ip=127.0.0.1 -volume.max=100 -s3.port.iceberg=0 "
            f"-filer.localSocket={self.folder}/filer -s3.localSocket={self.folder}/s3 "
            "-master.volumeSizeLimitMB=4096 -master.telemetry=false"
        )
        ports = [f"-{name}={port}" for name, port in self.ports.items()]
        popen = {"cwd": self.folder, "stdout": self.log, "stderr": self.log}
        self.process = harness.start(self.stack, line.split() + ports, SERVER_CORES, **popen)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def rclone_s(self, cores: Sequence[int], *words: Any) -> float:
        with ExitStack() as stack:
            command = ["rclone", *words]
            rclone = harness.start(stack, command, cores, stderr=self.log)
            seconds = timed(rclone.wait)
            if rclone.returncode:
                raise subprocess.CalledProcessError(rclone.returncode, command)
            return seconds


def measure(cluster: Cluster, server: Server, rounds: int) -> None:
    copy, file = cluster.folder / "copy", "s3://bucket/files/t.safetensors"
    rates: dict[str, list[tuple[float, float]]] = {}
    peaks = []

    def beside_rclone(prefix: str, cores: Sequence[int], **up_and_down_s: float) -> None:
        """`cores` are those of the process of mneme that moves the same bytes."""
        down_s = server.rclone_s(cores, "copy", f":s3:bucket/{prefix}", copy)
        up_s = server.rclone_s(cores, "copy", copy, ":s3:bucket/copy")
        mb = sum(path.stat().st_size for path in copy.rglob("*") if path.is_file()) / 1e6
        for (name, own_s), peer_s in zip(up_and_down_s.items(), (up_s, down_s)):
            rates.setdefault(name, []).append((mb / own_s, mb / peer_s))
        shutil.rmtree(copy)
        server.rclone_s(cores, "delete", ":s3:bucket/copy")

    for _ in range(rounds):
        taken = snapshot(cluster, "cloud", "--name full")
        peaks.append(taken["node_mib"])
        cluster.run("table drop t")
        restore_s = timed(cluster.run, "snapshot restore cloud@full")
        beside_rclone("cloud", SERVER_CORES, snapshot=taken["seconds"], restore=restore_s)
        cluster.run("snapshot delete cloud@full")
        verbs = "export", "import"
        took_s = {verb: timed(cluster.run, f"{verb} t {file}") for verb in verbs}
        beside_rclone("files", harness.CLIENT_CORES, **took_s)
    table("MB/s", "mneme", "`rclone copy`", "ratio")
    for name, pairs in rates.items():
        own, peer = zip(*pairs)
        row(name, spread(own, 0), spread(peer, 0), ratio(own, peer))
    print(f"\nA snapshot took {spread(peaks, 0)} MiB at the node.")


def outlast(cluster: Cluster, server: Server, rows: int, away_s: float) -> None:
    def interrupted(line: str, calm_s: float) -> Any:
        began = time.monotonic()
        command = cluster.start(line)
        time.sleep(calm_s / 2)
        if command.poll() is not None:
            sys.exit(f"`{line}` ended before the server was killed: give more --mib")
        server.kill()
        time.sleep(away_s)
        server.start()
        report = harness.report(command)
        print(f"`{line}` took {time.monotonic() - began:.0f} s", *report.get("warnings", []))
        return report

    def calm_s(line: str) -> float:
        return timed(cluster.run, line)

    create = "snapshot create t --to cloud --name"
    interrupted(f"{create} b", calm_s(f"{create} a"))
    change_one_percent(cluster, rows)
    later = interrupted(f"{create} d --since b", calm_s(f"{create} c --since a"))
    prune = "snapshot prune cloud --keep 1"
    pruned = interrupted(prune, calm_s(f"{prune} --dry-run"))
    restore = "snapshot restore cloud --as"
    interrupted(f"{restore} back", calm_s(f"{restore} calm"))
    for name in ("t", "back"):
        cluster.run(f"export {name} {name}.safetensors --state")
    files = [cluster.folder / f"{name}.safetensors" for name in ("t", "back")]
    found = later["written_rows"], pruned["removed"], filecmp.cmp(*files, shallow=False)
    if found != (rows // 100, ["a", "b", "c"], True):
        sys.exit(f"the written rows, the pruned snapshots and the equality of the rows are {found}")
    print("the restored rows and their optimizer state are equal")


def run(options: Options, stack: ExitStack) -> None:
    needs.seaweedfs()
    server = Server(stack)
    cluster = with_table(options, stack, copies=3)
    cluster.run("repository add cloud s3://bucket/cloud")
    if options.away is None:
        measure(cluster, server, options.rounds)
    else:
        cluster.configure(deadline="5s")  # commands must outlast it with the default
        outlast(cluster, server, options.mib * ROWS_IN_MIB, options.away)


if __name__ == "__main__":
    parser = harness.parser(__doc__, mib=1024, rounds=3)
    parser.add_argument("--away", type=float, metavar="SECONDS")
    harness.main(parser, run)
