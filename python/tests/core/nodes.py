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

    def __init__(
        self,
        folder: pathlib.Path,
        count: int,
        memory: str = "dram:256MiB",
        program: Sequence[Any] = MNEME,
    ) -> None:
        self.folder, self.memory, self.count, self.program = folder, memory, count, program
        self.config = str(folder / "client.toml")
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        #: What each node has said when it was ready.
        self.ready: dict[str, Any] = {}

    def __enter__(self) -> Nodes:
        try:
            self._run("cert init ca")
            for name, role in ("meta", "catalogue"), ("me", "admin"):
                self._run(f"cert issue {name} --authority ca --role {role} --out {name}")
            self.found()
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

    def found(self, listen: str = "127.0.0.1:0") -> None:
        """Starts a new catalogue."""
        self.catalogue = self._start("meta", f"meta --id 1 --init --listen {listen}")["listen"]

    def add(self, name: str, program: Sequence[Any] = ()) -> None:
        self._run(f"cert issue {name} --authority ca --role node --out {name}")
        self.start(name, program)

    def start(self, name: str, program: Sequence[Any] = ()) -> None:
        where = f"--catalogue {self.catalogue} --listen 127.0.0.1:0 --http 127.0.0.1:0"
        self.ready[name] = self._start(name, f"server {where} --memory {self.memory}", program)

    def kill(self, name: str) -> None:
        with self.processes.pop(name) as process:
            process.kill()

    def _run(self, line: str) -> None:
        command = [*self.program, *line.split()]
        subprocess.run(command, cwd=self.folder, check=True, capture_output=True)

    def _start(self, name: str, line: str, program: Sequence[Any] = ()) -> Any:
        line += f" --cert {name} --data {name}.data --json --log=error"
        process = subprocess.Popen(
            [*(program or self.program), *line.split()], cwd=self.folder, stdout=subprocess.PIPE
        )
        self.processes[name] = process
        assert process.stdout is not None
        return json.loads(process.stdout.readline())
