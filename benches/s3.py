#!/usr/bin/env python3
"""Snapshots, restores, exports and imports against SeaweedFS, beside `rclone copy` of their files.

With `--away SECONDS` it measures nothing. It kills the server in the middle of a snapshot, an
incremental snapshot, a prune and a restore, starts it again after that time, and fails unless the
rows come back. It installs `weed` and `rclone` from conda-forge if they are missing.
"""

from __future__ import annotations

import argparse
import filecmp
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from snapshots import DIM, RECORD_BYTES, Cluster, change_one_percent, spread

KEY = {"AWS_ACCESS_KEY_ID": "key", "AWS_SECRET_ACCESS_KEY": "secret"}
PORTS = [f"{part}.port{of}" for part in ("master", "volume", "filer", "s3") for of in ("", ".grpc")]
READY_S = 120


def install() -> None:
    home = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "mneme/s3"
    os.environ["PATH"] += f"{os.pathsep}{home / 'bin'}"
    if not (shutil.which("weed") and shutil.which("rclone")):
        print(f"installing seaweedfs and rclone into {home}", file=sys.stderr)
        line = "micromamba create --yes --quiet --override-channels --channel conda-forge"
        subprocess.check_call([*line.split(), "--prefix", home, "seaweedfs=4", "rclone"])


class Server:
    """SeaweedFS on loopback, with the bucket `bucket`. The environment names it and no other."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        with ExitStack() as sockets:
            free = [sockets.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in PORTS]
            self.ports = {name: own.getsockname()[1] for name, own in zip(PORTS, free)}
        for name in [name for name in os.environ if name.startswith(("AWS_", "RCLONE_"))]:
            del os.environ[name]
        url = f"http://127.0.0.1:{self.ports['s3.port']}"
        os.environ.update(KEY, AWS_ENDPOINT_URL=url, NO_PROXY="127.0.0.1")
        os.environ.update(RCLONE_S3_ENDPOINT=url, RCLONE_S3_PROVIDER="SeaweedFS")
        os.environ.update(RCLONE_S3_ENV_AUTH="true", RCLONE_CONFIG=os.devnull)
        self.folder, self.log = folder, stack.enter_context((folder / "log").open("ab"))
        self.start()
        stack.callback(self.kill)
        until = time.monotonic() + READY_S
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
        self.process = subprocess.Popen(
            [*line.split(), *ports], cwd=self.folder, stdout=self.log, stderr=self.log
        )

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def rclone_s(self, *words: Any) -> float:
        began = time.monotonic()
        subprocess.check_call(["rclone", *words], stderr=self.log)
        return time.monotonic() - began


def measure(cluster: Cluster, server: Server, rounds: int) -> None:
    copy, file = cluster.folder / "copy", "s3://bucket/files/t.safetensors"
    rates: dict[str, list[tuple[float, float]]] = {}
    peaks = []

    def beside_rclone(prefix: str, names: tuple[str, str], seconds: tuple[float, float]) -> None:
        down_s = server.rclone_s("copy", f":s3:bucket/{prefix}", copy)
        up_s = server.rclone_s("copy", copy, ":s3:bucket/copy")
        mb = sum(path.stat().st_size for path in copy.rglob("*") if path.is_file()) / 1e6
        for name, own_s, peer_s in zip(names, seconds, (up_s, down_s)):
            rates.setdefault(name, []).append((mb / own_s, mb / peer_s))
        shutil.rmtree(copy)
        server.rclone_s("delete", ":s3:bucket/copy")

    for _ in range(rounds):
        taken = cluster.snapshot("cloud", "--name full")
        peaks.append(taken["node_bytes"] / 2**20)
        cluster.run("table drop t")
        restored = cluster.run("snapshot restore cloud@full")
        beside_rclone("cloud", ("snapshot", "restore"), (taken["seconds"], restored["seconds"]))
        cluster.run("snapshot delete cloud@full")
        exported, imported = (cluster.run(f"{verb} t {file}") for verb in ("export", "import"))
        beside_rclone("files", ("export", "import"), (exported["seconds"], imported["seconds"]))
    print("| MB/s | mneme | `rclone copy` | ratio |\n|---|---:|---:|---:|")
    for name, pairs in rates.items():
        own, peer = (spread([pair[at] for pair in pairs], 0) for at in (0, 1))
        print(f"| {name} | {own} | {peer} | {spread([own / peer for own, peer in pairs])} |")
    print(f"\nA snapshot took {spread(peaks, 0)} MiB at the node.")


def outlast(cluster: Cluster, server: Server, rows: int, away_s: float) -> None:
    def interrupted(line: str, calm_s: float) -> Any:
        began = time.monotonic()
        with cluster.start(line) as command:
            time.sleep(calm_s / 2)
            if command.poll() is not None:
                sys.exit(f"`{line}` ended before the server was killed: give more --rows")
            server.kill()
            time.sleep(away_s)
            server.start()
            printed = command.communicate()[0]
        if command.returncode:
            sys.exit(f"`{line}` has failed")
        report = json.loads(printed)
        print(f"`{line}` took {time.monotonic() - began:.0f} s", *report.get("warnings", []))
        return report

    def calm_s(line: str) -> float:
        return float(cluster.run(line)["seconds"])

    create = "snapshot create t --to cloud --name"
    interrupted(f"{create} b", calm_s(f"{create} a"))
    change_one_percent(cluster, rows)
    later = interrupted(f"{create} d --since b", calm_s(f"{create} c --since a"))
    prune = "snapshot prune cloud --keep 1"
    pruned = interrupted(prune, calm_s(f"{prune} --dry-run"))
    restore = "snapshot restore cloud --as"
    interrupted(f"{restore} back", calm_s(f"{restore} calm"))
    for table in ("t", "back"):
        cluster.run(f"export {table} {table}.safetensors --state")
    files = [cluster.folder / f"{table}.safetensors" for table in ("t", "back")]
    found = later["written_rows"], pruned["removed"], filecmp.cmp(*files, shallow=False)
    if found != (rows // 100, ["a", "b", "c"], True):
        sys.exit(f"the written rows, the pruned snapshots and the equality of the rows are {found}")
    print("the restored rows and their optimizer state are equal")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    target = Path(os.environ.get("CARGO_TARGET_DIR", "target"))
    parser.add_argument("--mneme", type=Path, default=target / "release/mneme", help="the binary")
    parser.add_argument("--folder", type=Path, help="for the server's files and the copies")
    parser.add_argument("--rows", type=int, default=2 << 20, help=f"of {RECORD_BYTES} B")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--away", type=float, metavar="SECONDS")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that the servers and the files go
    install()
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(dir=options.folder))
        server = Server(Path(folder), stack)
        cluster = Cluster(options, stack, tables=3)
        cluster.run("repository add cloud s3://bucket/cloud")
        cluster.run(
            f"table create t --kind dense --rows {options.rows} --dtype f32 --dim {DIM} "
            "--optimizer adagrad --init uniform:-1:1 --shards 16 --durability memory"
        )
        if options.away is None:
            measure(cluster, server, options.rounds)
        else:
            outlast(cluster, server, options.rows, options.away)


if __name__ == "__main__":
    try:
        main()
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"s3.py: {error} (it needs `make build` and micromamba)")
