"""Compiles programs against the installed library, and runs them at a cluster of real processes."""

from __future__ import annotations

import contextlib
import json
import os
import pathlib
import socket
import subprocess
from collections.abc import Callable
from typing import Any

import numpy as np

ROOT = pathlib.Path(__file__).resolve().parents[2]
BUILT = pathlib.Path(os.environ["MNEME_BUILT"])
WARNINGS = "-Wall -Wextra -Wpedantic -Werror"
TIMEOUT_S = 300
# As in scenarios.h.
ROWS, DIM = 5000, 10
KEYS = np.arange(1024, dtype="u8") ** 2 % ROWS
ENGRAM = "--vocab 1000 --heads 2 --sizes 100,100 --layers 1,14 --pad 2"


def shell(line: str, folder: pathlib.Path) -> str:
    command = ["bash", "-eo", "pipefail", "-c", line]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"
    return done.stdout


def free_address() -> str:
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{probe.getsockname()[1]}"


class Cluster:
    """A catalogue member and two nodes. `stack` ends them."""

    def __init__(self, folder: pathlib.Path, stack: contextlib.ExitStack) -> None:
        self.folder = folder
        self.stack = stack
        address = free_address()
        (folder / "client.toml").write_text(
            f'catalogue = ["{address}"]\nidentity = "admin"\ndeadline = "60s"\nbusy_poll_us = 0\n'
        )
        self.mneme("cert init ca")
        for name, role in {"admin": "admin", "m": "catalogue", "a": "node", "b": "node"}.items():
            self.mneme(f"cert issue {name} --authority ca --role {role} --out {name}")
        self.member = self.start("m", f"meta --id 1 --init --listen {address}")
        node = f"server --catalogue {address} --memory dram:512MiB --threads 1 --busy-poll-us 0"
        self.node_line = f"{node} --listen 127.0.0.1:0"
        self.nodes = [self.start(name, self.node_line) for name in "ab"]

    def spawn(self, *command: object, **streams: Any) -> subprocess.Popen[str]:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        process = subprocess.Popen(list(map(str, command)), cwd=self.folder, **pipes, **streams)
        self.stack.enter_context(process)
        self.stack.callback(process.kill)
        return process

    def start(self, name: str, line: str) -> subprocess.Popen[str]:
        process = self.spawn("mneme", *line.split(), "--cert", name, "--data", f"{name}.data")
        assert any(said.startswith("ready") for said in process.stdout)
        return process

    def mneme(self, line: str) -> Any:
        return json.loads(shell(f"MNEME_CONFIG=client.toml mneme {line} --json", self.folder))

    def pull(self, table: str, keys: np.ndarray) -> np.ndarray:
        """The rows as the Rust client pulls them."""
        np.save(self.folder / "keys.npy", keys.ravel())
        self.mneme(f"pull {table} --keys-file keys.npy --out pulled.npy")
        rows = np.load(self.folder / "pulled.npy")
        (self.folder / "pulled.npy").unlink()
        return rows

    def publish(self, table: str, seed: int, options: str = "") -> None:
        """Publishes random f16 rows. TABLE.raw and TABLE.f32 get what Rust then pulls for KEYS."""
        rows = np.random.default_rng(seed).normal(size=(ROWS, DIM)).astype("f2")
        np.save(self.folder / f"{table}.npy", rows)
        self.mneme(f"import {table} {table}.npy --seal {options}")
        pulled = self.pull(table, KEYS)
        assert pulled.tobytes() == rows[KEYS].tobytes()
        pulled.tofile(self.folder / f"{table}.raw")
        pulled.astype("f4").tofile(self.folder / f"{table}.f32")

    def play(self, *commands: list[object], **actions: Callable[[], object]) -> None:
        """Runs programs side by side. When all have printed an action's name, it is done."""
        log = self.folder / "stderr"
        with log.open("w") as stderr:
            start = ["env", "MNEME_CONFIG=client.toml"]
            programs = [self.spawn(*start, *command, stderr=stderr) for command in commands]
        for lines in zip(*(program.stdout for program in programs)):
            actions[lines[0].strip()]()
            for program in programs:
                print(file=program.stdin, flush=True)
        for program in programs:
            program.stdin.close()
            assert program.wait(TIMEOUT_S) == 0, log.read_text()
        # A panic in a close, or on a thread of the library, shows only here.
        assert not log.read_text(), log.read_text()
