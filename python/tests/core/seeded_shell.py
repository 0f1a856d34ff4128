"""Runs, stops and kills the commands of one seed, and keeps their list for a failure's report."""

from __future__ import annotations

import contextlib
import json
import random
import signal
import subprocess
from collections.abc import Callable
from typing import Any

from nodes import Nodes
from programs import until


class SeededShell:
    def __init__(self, nodes: Nodes, seed: int) -> None:
        self.nodes, self.random, self.log = nodes, random.Random(seed), list[str]()
        #: How long a command usually takes, in seconds.
        self.command_s = 0.0
        self.last_error = ""

    def start(self, line: str) -> subprocess.Popen[str]:
        self.log.append(f"mneme {line}")
        return subprocess.Popen(
            [*self.nodes.program, *line.split(), "--json", "--config", self.nodes.config],
            cwd=self.nodes.folder,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def end(self, job: subprocess.Popen[str], succeeds: bool | None = True) -> Any:
        """The report of a command, or `None` if it has failed."""
        out, err = job.communicate(timeout=120)
        self.last_error = err
        assert succeeds in (None, job.returncode == 0), f"it ended with {job.returncode}: {err}"
        return json.loads(out) if job.returncode == 0 else None

    def run(self, line: str, succeeds: bool | None = True) -> Any:
        return self.end(self.start(line), succeeds)

    def planned(self, line: str, part: Callable[[Any], Any]) -> Any:
        """Runs a command after its dry run. That `part` of both reports must be the same."""
        planned, done = self.run(f"{line} --dry-run"), self.run(line)
        assert part(planned) == part(done), f"the dry run said {planned}, not {done}"
        return done

    def repeat(self, line: str, is_done: Callable[[Any], bool] = bool) -> None:
        lines = len(self.log) + 1
        try:
            until(lambda: (report := self.run(line, None)) is not None and is_done(report))
        finally:
            del self.log[lines:]

    def signalled(self, line: str, number: signal.Signals) -> subprocess.Popen[str]:
        """Starts a command, and signals it at some time within its usual duration."""
        job, after_s = self.start(line), self.random.uniform(0, self.command_s)
        self.log.append(f"  {number.name} after {after_s:.3f} s")
        with contextlib.suppress(subprocess.TimeoutExpired):
            job.wait(after_s)
        job.send_signal(number)
        return job

    def kill(self, line: str) -> None:
        number = self.random.choice([signal.SIGKILL, signal.SIGTERM])
        self.end(self.signalled(line, number), None)

    def step_through(self, line: str, kills: Callable[[], bool]) -> None:
        """Stops a command every few milliseconds, to call `kills`. That sees what a kill leaves."""
        job = self.start(line)
        try:
            while job.poll() is None:
                job.send_signal(signal.SIGSTOP)
                if kills():
                    self.log.append("  SIGKILL")
                    break
                job.send_signal(signal.SIGCONT)
                with contextlib.suppress(subprocess.TimeoutExpired):
                    job.wait(0.002)
        finally:
            job.kill()
            self.end(job, None)

    def write(self, name: str, header: str, cells: dict[str, Any]) -> str:
        lines = "".join(f"{key},{cell}\n" for key, cell in cells.items())
        (self.nodes.folder / name).write_text(f"{header}\n{lines}")
        self.log.append(f"  {name} has {cells}")
        return name
