"""What all deployment tests use: commands, waiting, and processes that end with their test."""

from __future__ import annotations

import contextlib
import json
import os
import pathlib
import shutil
import signal
import ssl
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

ROOT = pathlib.Path(__file__).parents[2]
MNEME = pathlib.Path(shutil.which("mneme") or "run scripts/test_deploy")

T = TypeVar("T")


def run(*command: Any, **options: Any) -> str:
    """The output of a command that must succeed."""
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, **options)
    assert done.returncode == 0, f"{done.stdout}{done.stderr}from {command}"
    return done.stdout


def succeeds(*command: Any) -> bool:
    return subprocess.run(list(map(str, command)), capture_output=True).returncode == 0


def wait_for(what: str, find: Callable[[], T], within: float = 120) -> T:
    """The first result of `find` that is true."""
    until = time.monotonic() + within
    while not (found := find()):
        assert time.monotonic() < until, f"waited {within} s for {what}"
        time.sleep(0.2)
    return found


def get(url: str, authority: pathlib.Path | None = None) -> tuple[int, str]:
    """The status and the body of an answer; the status is 0 if there is none."""
    context = authority and ssl.create_default_context(cafile=authority)
    secure = urllib.request.HTTPSHandler(context=context)
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), secure)
    try:
        with opener.open(url, timeout=20) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()
    except OSError as error:
        return 0, str(error)


def get_json(url: str) -> Any:
    status, body = get(url)
    assert status == 200, f"{url}: {body}"
    return json.loads(body)


class Process:
    """A process with its children. What it prints goes to `log`."""

    def __init__(self, log: pathlib.Path, command: Sequence[Any], **options: Any) -> None:
        self.log = log
        with log.open("w") as out:
            self.child = subprocess.Popen(
                list(map(str, command)), stdout=out, stderr=out, start_new_session=True, **options
            )

    def line(self, prefix: str) -> str:
        """Waits for a line that begins with `prefix`, and returns the rest of it."""

        def find() -> str | None:
            has_ended = self.child.poll() is not None
            lines = self.log.read_text().splitlines(keepends=True)
            found = next((x for x in lines if x.startswith(prefix) and x.endswith("\n")), None)
            assert found or not has_ended, self.log.read_text()
            return found

        return wait_for(f"'{prefix}' in {self.log}", find).removeprefix(prefix).strip()

    def succeed(self) -> None:
        assert self.child.wait(300) == 0, self.log.read_text()

    def stop(self, how: signal.Signals = signal.SIGKILL) -> None:
        if self.child.poll() is None:
            os.killpg(self.child.pid, how)
            self.child.wait(30)


class Processes(contextlib.ExitStack):
    """Starts processes, and kills them when it is closed."""

    def __init__(self, folder: pathlib.Path) -> None:
        super().__init__()
        self.folder = folder

    def start(self, name: str, *command: Any, **options: Any) -> Process:
        process = Process(self.folder / f"{name}.log", command, **options)
        self.callback(process.stop)
        return process
