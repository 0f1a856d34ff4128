"""A catalogue and nodes in processes of their own, for tests that kill a node."""

from __future__ import annotations

import json
import pathlib
import subprocess
import sys
from collections.abc import Sequence
from typing import Any

MNEME = [sys.executable, "-m", "mneme"]


class Nodes:
    """The nodes n0, n1 and so on. Use it in a `with`."""

    def __init__(self, folder: pathlib.Path, count: int, memory: str = "dram:256MiB") -> None:
        self.folder, self.memory, self.count = folder, memory, count
        self.config = str(folder / "client.toml")
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        #: What each node has said when it was ready.
        self.ready: dict[str, Any] = {}

    def __enter__(self) -> Nodes:
        try:
            self._run("cert init ca")
            for name, role in ("meta", "catalogue"), ("me", "admin"):
                self._run(f"cert issue {name} --authority ca --role {role} --out {name}")
            self.catalogue = self._start("meta", "meta --id 1 --init")["listen"]
            text = f'catalogue = ["{self.catalogue}"]\nidentity = "me"\n'
            pathlib.Path(self.config).write_text(text)
            for number in range(self.count):
                self.add(f"n{number}")
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for name in list(self.processes):
            self.kill(name)

    def add(self, name: str, program: Sequence[Any] = MNEME) -> None:
        self._run(f"cert issue {name} --authority ca --role node --out {name}")
        self.start(name, program)

    def start(self, name: str, program: Sequence[Any] = MNEME) -> None:
        where = f"--catalogue {self.catalogue} --http 127.0.0.1:0"
        self.ready[name] = self._start(name, f"server {where} --memory {self.memory}", program)

    def kill(self, name: str) -> None:
        with self.processes.pop(name) as process:
            process.kill()

    def _run(self, line: str) -> None:
        subprocess.run([*MNEME, *line.split()], cwd=self.folder, check=True, capture_output=True)

    def _start(self, name: str, line: str, program: Sequence[Any] = MNEME) -> Any:
        line += f" --cert {name} --data {name}.data --listen 127.0.0.1:0 --json --log=error"
        process = subprocess.Popen(
            [*program, *line.split()], cwd=self.folder, stdout=subprocess.PIPE
        )
        self.processes[name] = process
        assert process.stdout is not None
        return json.loads(process.stdout.readline())
