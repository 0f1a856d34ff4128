"""A cluster of processes with the tables of a small shop, for the tests of the console.

Run as a program with the path of a `client.toml`, it pulls and pushes these tables for ever.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import math
import shlex
import sys
import threading
import time
from typing import Any

import mneme
import numpy as np
from support import MNEME, Processes, run

HOSTILE_ID = "<script>window.hacked=1</script><img src=x onerror=window.hacked=1>"
TABLES = {
    "items": "--kind hashed --dim 64 --shards 16 --replicas 2 --optimizer adagrad",
    "users": "--kind hashed --dim 32 --shards 8 --replicas 2 --optimizer adam",
    "ngrams": "--kind dense --rows 100000 --dim 32 --shards 8 --replicas 2",
    "search/queries": "--kind hashed --dim 16 --shards 4 --key-type string",
}


class Shop:
    """Three members and four nodes on loopback, under load, with a console."""

    def __init__(self, processes: Processes) -> None:
        self.processes, self.folder = processes, processes.folder
        self.config = self.folder / "admin.toml"
        self.catalogue = [f"127.0.0.1:{7410 + number}" for number in (1, 2, 3)]
        run(MNEME, "cert", "init", "ca", cwd=self.folder)
        self.principal("admin")
        joined = ",".join(self.catalogue)
        self.members = [
            self.serve(
                f"meta{n}",
                f"meta --id {n} --listen {at} --advertise {at} --bootstrap --join {joined}",
            )
            for n, at in enumerate(self.catalogue, 1)
        ]
        self.nodes = {f"node-{number}": self.start_node(number) for number in (1, 2, 3, 4)}
        for process in self.nodes.values():
            process.line("ready")
        self.fill()
        self.load = processes.start("load", sys.executable, __file__, self.config)
        self.url = self.console("admin")

    def principal(self, name: str) -> None:
        run(MNEME, "cert", "issue", name, "--authority", "ca", "--out", name, cwd=self.folder)
        settings = f'catalogue = {json.dumps(self.catalogue)}\nidentity = "{name}"\n'
        (self.folder / f"{name}.toml").write_text(settings)

    def serve(self, name: str, line: str) -> Any:
        self.principal(name)
        words = [*line.split(), "--cert", name, "--data", f"{name}-data"]
        return self.processes.start(name, MNEME, *words, cwd=self.folder)

    def start_node(self, number: int) -> Any:
        line = f"server --catalogue {','.join(self.catalogue)} --listen 127.0.0.1:{7420 + number}"
        line += f" --memory dram:256MiB --threads 1 --busy-poll-us 0 --domain rack-{number}"
        return self.serve(f"node-{number}", line)

    def console(self, principal: str) -> str:
        line = ["console", "--listen", "127.0.0.1:0", "--config", self.folder / f"{principal}.toml"]
        return self.processes.start(f"console-{principal}", MNEME, *line).line("ready url=")

    def mneme(self, line: str) -> Any:
        return json.loads(run(MNEME, *shlex.split(line), "--json", "--config", self.config))

    def fill(self) -> None:
        self.mneme("tenant create search --max-bytes 1MiB --max-tables 4 --rows-per-s 500000")
        for name, options in TABLES.items():
            self.mneme(f"table create {name} --dtype f32 {options}")
        random = np.random.default_rng(1)
        ids = [HOSTILE_ID, "red shoes", "\u202egnp.exe", *(f"query {n}" for n in range(5000))]
        with mneme.connect(self.config, deadline="60s") as client:
            for name, keys in (
                ("items", range(30000)),
                ("users", range(10000)),
                ("search/queries", ids),
            ):
                table = client.table(name)
                table.push(
                    list(keys),
                    random.normal(size=(len(keys), table.dim)).astype("f4"),
                    mode="assign",
                )
        self.mneme("table seal ngrams")
        self.mneme("grant items trainer write")
        self.mneme("grant items serving read")
        (self.folder / "backups").mkdir()
        self.mneme(f"repository add backups {self.folder / 'backups'}")
        self.mneme("snapshot create items --to backups --name step-1000")


def keep_busy(config: str, name: str, path: str, rows: int, batch: int, pushes: bool) -> None:
    """The load rises and falls, and a few keys are much hotter than the others."""
    random, table = (
        np.random.default_rng(),
        mneme.connect(config, path=path, busy_poll_us=0).table(name),
    )
    for step in itertools.count():
        size = int(batch * (1 + 0.35 * math.sin(time.time() / 7 + rows)))
        keys = np.unique(random.zipf(1.1, size) % rows) if pushes else random.zipf(1.3, size) % rows
        with contextlib.suppress(mneme.MnemeError):
            table.pull([f"query {key}" for key in keys] if "queries" in name else keys)
            if pushes and step % 2 == 0:
                table.push(keys, np.full((len(keys), table.dim), 1e-3, "f4"))
        time.sleep(0.05)


if __name__ == "__main__":
    for job in (
        ("items", "tcp", 30000, 1000, True),
        ("users", "quic", 10000, 400, True),
        ("items", "local", 30000, 2000, False),
        ("ngrams", "local", 100000, 3500, False),
        ("search/queries", "tcp", 5000, 200, False),
    ):
        threading.Thread(target=keep_busy, args=(sys.argv[1], *job)).start()
