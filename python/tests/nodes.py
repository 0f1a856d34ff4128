"""A catalogue and nodes in processes of their own, for tests that kill a node."""

from __future__ import annotations

import json
import pathlib
import subprocess
import sys
from typing import Any

MNEME = [sys.executable, "-m", "mneme"]


class Nodes:
    """The nodes n0, n1 and so on. Use it in a `with`."""

    def __init__(self, folder: pathlib.Path, count: int, memory: str = "dram:256MiB") -> None:
        self.folder, self.memory, self.count = folder, memory, count
        self.config = str(folder / "client.toml")
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> Nodes:
        try:
            self._run("cert init ca")
            names = {"meta": "catalogue", "me": "admin"}
            for name, role in {**names, **{f"n{n}": "node" for n in range(self.count)}}.items():
                self._run(f"cert issue {name} --authority ca --role {role} --out {name}")
            self.catalogue = self._start("meta", "meta --id 1 --init")["listen"]
            text = f'catalogue = ["{self.catalogue}"]\nidentity = "me"\n'
            pathlib.Path(self.config).write_text(text)
            for number in range(self.count):
                self.start(f"n{number}")
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for name in list(self.processes):
            self.kill(name)

    def start(self, name: str) -> None:
        where = f"--catalogue {self.catalogue} --http 127.0.0.1:0"
        self._start(name, f"server {where} --memory {self.memory}")

    def kill(self, name: str) -> None:
        with self.processes.pop(name) as process:
            process.kill()

    def _run(self, line: str) -> None:
        subprocess.run([*MNEME, *line.split()], cwd=self.folder, check=True, capture_output=True)

    def _start(self, name: str, line: str) -> Any:
        line += f" --cert {name} --data {name}.data --listen 127.0.0.1:0 --json --log=error"
        process = subprocess.Popen([*MNEME, *line.split()], cwd=self.folder, stdout=subprocess.PIPE)
        self.processes[name] = process
        assert process.stdout is not None
        return json.loads(process.stdout.readline())
