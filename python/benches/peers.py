"""Starts mneme and Valkey for a benchmark, each as a process whose memory can be read."""

from __future__ import annotations

import contextlib
import json
import os
import re
import socket
import statistics
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any


def resident_bytes(pid: int) -> int:
    status = Path(f"/proc/{pid}/status").read_text()
    return int(re.findall(r"^VmRSS:\s*(\d+) kB", status, re.M)[0]) << 10


def spread(figures: Sequence[float], digits: int = 2) -> str:
    """The median, and the range."""
    low, middle, high = min(figures), statistics.median(figures), max(figures)
    return f"{middle:.{digits}f} ({low:.{digits}f} to {high:.{digits}f})"


@contextlib.contextmanager
def mneme_command(*arguments: str, binary: str = "mneme") -> Iterator[dict[str, Any]]:
    """Runs `mneme dev` or `mneme resp`. Yields what it prints when it is ready, and its `pid`."""
    with tempfile.TemporaryDirectory() as folder:
        command = [binary, *arguments, "--listen=127.0.0.1:0", "--json"]
        environment = {**os.environ, "XDG_STATE_HOME": folder, "XDG_DATA_HOME": folder}
        with subprocess.Popen(command, stdout=subprocess.PIPE, env=environment) as process:
            try:
                yield {**json.loads(process.stdout.readline()), "pid": process.pid}
            finally:
                process.terminate()


class Valkey:
    """An empty Valkey that stores nothing on disk, until `stack` is closed."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.port: int = free.getsockname()[1]
        command = ["valkey-server", "--bind", "127.0.0.1", "--port", str(self.port), "--save", ""]
        process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        stack.callback(process.terminate)
        next(line for line in process.stdout if "Ready to accept" in line)
        self.pid = process.pid

    def ask(self, *words: str) -> str:
        return subprocess.check_output(["valkey-cli", "-p", str(self.port), *words], text=True)

    def info(self, field: str) -> int:
        return int(re.findall(rf"^{field}:(\d+)", self.ask("info"), re.M)[0])
