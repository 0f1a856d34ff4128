"""Runs Python programs in subprocesses, and reports their exit code and output."""

from __future__ import annotations

import os
import pathlib
import signal
import subprocess
import sys
import textwrap
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import mneme

#: Python finds the same package in a child process.
PACKAGE = str(pathlib.Path(mneme.__file__).parent.parent)


class Ended(NamedTuple):
    """The result of a finished program."""

    code: int
    out: str
    err: str


def environment(client: mneme.Embedded) -> dict[str, str]:
    """The environment for programs that connect to the same cluster."""
    return {**os.environ, "MNEME_CONFIG": client.config, "PYTHONPATH": PACKAGE}


def start(client: mneme.Embedded, program: str) -> subprocess.Popen[str]:
    """Starts a program."""
    return subprocess.Popen(
        [sys.executable, "-c", textwrap.dedent(program)],
        env=environment(client),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def run(client: mneme.Embedded, program: str, within_s: float = 60) -> Ended:
    """Runs a program that prints `ends` when it has nothing left to do."""
    process = start(client, program)
    assert process.stdout is not None
    lines: list[str] = []
    for line in process.stdout:
        lines.append(line)
        if line == "ends\n":
            break
    out, err = process.communicate(timeout=within_s)
    return Ended(process.returncode, "".join(lines) + out, err)


def freeze(process: subprocess.Popen[Any]) -> None:
    """Sends SIGSTOP, and waits until it has worked. Before that, some threads may still answer."""
    process.send_signal(signal.SIGSTOP)
    os.waitpid(process.pid, os.WUNTRACED)


def until(condition: Callable[[], Any], seconds: float = 60) -> None:
    end = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < end, "the condition never held"
        time.sleep(0.02)
