#!/usr/bin/env python3
"""Pulls by RDMA READ beside perftest's `ib_read_bw`, and what they cost the node beside QUIC.

Starts a catalogue and one node on this host, which needs an RDMA device and perftest. Both readers
use one queue pair, 128 READs in flight, chains of 32 and one completion for each chain. They take
turns. The node's processor time is that of its process: a device's work is not in it.
"""

from __future__ import annotations

import argparse
import json
import os
import socket
import subprocess
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median

ROW_BYTES = 264
WARM_UP_S = 1  # of `mneme bench`


class Cluster:
    """A catalogue and a node with one sealed table, until `stack` is closed."""

    def __init__(self, options: argparse.Namespace, stack: ExitStack) -> None:
        self.options, self.mneme, self.stack = options, options.mneme.resolve(), stack
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.run("cert init ca")
        for role in ("catalogue", "node", "admin"):
            self.run(f"cert issue {role} --authority ca --role {role} --out {role}")
        _, member = self.start("meta --id 1 --data m --cert catalogue --init")
        self.node, _ = self.start(
            f"server --catalogue {member} --data n --cert node --memory dram:1GiB --no-local "
            f"--threads 1 --busy-poll-us 0 --rdma {options.device}"
        )
        (self.folder / "client.toml").write_text(
            f'catalogue = ["{member}"]\nidentity = "admin"\ndeadline = "60s"\n'
            f'rdma = "{options.device}"\n'
        )
        self.run(
            f"table create t --kind dense --rows {options.rows} --dtype u8 --dim {ROW_BYTES} "
            "--durability memory --config client.toml"
        )
        self.run("table seal t --config client.toml")

    def run(self, words: str) -> bytes:
        return subprocess.check_output([self.mneme, *words.split()], cwd=self.folder)

    def start(self, words: str) -> tuple[int, str]:
        words += " --listen 127.0.0.1:0 --json --log warn"
        process = subprocess.Popen(
            [self.mneme, *words.split()], cwd=self.folder, stdout=subprocess.PIPE
        )
        self.stack.enter_context(process)
        self.stack.callback(process.terminate)
        assert process.stdout
        return process.pid, json.loads(process.stdout.readline())["listen"]

    def processor_s(self) -> float:
        fields = Path(f"/proc/{self.node}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def idle(self) -> float:
        """The share of a core that the node takes without a client."""
        before_s = self.processor_s()
        time.sleep(self.options.seconds)
        return (self.processor_s() - before_s) / self.options.seconds

    def pull(self, path: str, batch: int) -> tuple[float, float]:
        """Rows a second, and the node's microseconds for each."""
        seconds, before_s = self.options.seconds, self.processor_s()
        words = f"bench pull t --path {path} --batch {batch} --seconds {seconds}"
        figures = json.loads(self.run(words + " --json --config client.toml"))
        assert figures["path"] == path, figures
        rows = figures["rows_per_s"] * (seconds + WARM_UP_S)
        return figures["rows_per_s"], (self.processor_s() - before_s) * 1e6 / rows


def perftest(options: argparse.Namespace) -> float:
    """READs a second."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    words = (
        f"ib_read_bw -d {options.device} -p {port} -s {ROW_BYTES} -q 1 -t 128 -l 32 -Q 32 -F "
        f"-D {options.seconds + 2} -f 1 --output message_rate"
    ).split()
    with subprocess.Popen(words, stdout=subprocess.DEVNULL) as server:
        try:
            listens = f":{port:04X} 00000000:0000 0A"
            while server.poll() is None and listens not in Path("/proc/net/tcp").read_text():
                time.sleep(0.1)
            return float(subprocess.check_output([*words, "127.0.0.1"]).split()[-1]) * 1e6
        finally:
            server.terminate()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mneme", type=Path, required=True, help="the binary")
    parser.add_argument("--device", default="rxe0")
    parser.add_argument("--rows", type=int, default=200_000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=5)
    parser.add_argument("--batch", type=int, nargs="+", default=[1024, 48])
    options = parser.parse_args()
    bare: list[float] = []
    idle: list[float] = []
    pulled: dict[tuple[str, int], list[tuple[float, float]]] = {
        (path, batch): [] for batch in options.batch for path in ("rdma", "quic")
    }
    with ExitStack() as stack:
        cluster = Cluster(options, stack)
        for _ in range(options.rounds):
            bare.append(perftest(options))
            idle.append(cluster.idle())
            for (path, batch), rounds in pulled.items():
                rounds.append(cluster.pull(path, batch))

    def line(name: str, rates: list[float], node: str) -> None:
        spread = f"{median(rates):,.0f} ({min(rates):,.0f} to {max(rates):,.0f})"
        print(f"| {name} | {spread} | {median(rates) / median(bare):.2f} | {node} |")

    print("| | rows/s | of `ib_read_bw` | node's µs per row |\n|---|---|---|---|")
    line("`ib_read_bw`", bare, "")
    for (path, batch), rounds in pulled.items():
        node_us = median(us for _, us in rounds)
        line(f"{path}, {batch} rows", [rate for rate, _ in rounds], f"{node_us:.2f}")
    print(f"Included: the {median(idle):.1%} of a core that the node takes without a client.")


if __name__ == "__main__":
    main()
