"""A whole cluster for a test, a notebook or a first look: a child that ends with its parent.

The child runs the same code as the command `mneme dev`.
"""

from __future__ import annotations

import os
import pathlib
import re
import select
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import weakref
from typing import Any

from mneme import _mneme, files
from mneme.client import Client, _configuration
from mneme.command import main
from mneme.errors import InvalidError, MnemeError

#: How long a cluster may take to serve, in seconds: one over a large directory reads it first.
READY_S = 120.0

#: How long it may take to stop before it is killed. Its own limit is two seconds.
END_S = 10.0


def dev(
    nodes: int = 1,
    memory: str = "dram:2GiB",
    data: str | os.PathLike[str] | None = None,
    **options: Any,
) -> Embedded:
    """Starts a cluster on this machine and connects to it. `close`, or a `with`, stops it.

    `memory` is that of each node, taken as rows come. The directory `data` keeps tables for the
    next start, with their rows. Rows of mutable tables of `durability="memory"` end with the
    cluster, and a table that had some is `lost` then, until it is reset or imported. Without `data`
    all tables end with the cluster. `options` are those of `mneme.connect`.

    Raises `MnemeError` with the cluster's error output if it does not start.
    """
    return Embedded(nodes, memory, data, options)


class Embedded(Client):
    """The client of a cluster that it has started: `mneme.dev` makes one."""

    #: The cluster's `client.toml`, for `mneme.connect` in other processes.
    config: str

    def __init__(
        self,
        nodes: int,
        memory: str,
        data: str | os.PathLike[str] | None,
        options: dict[str, Any],
    ) -> None:
        kept = None if data is None else files.local_path("data", data).absolute()
        self._folder = pathlib.Path(tempfile.mkdtemp(prefix="mneme-"))
        self._data = kept or self._folder
        self._memory = memory
        #: The cluster's process, and then those of `start_node`.
        self._processes: list[subprocess.Popen[bytes]] = []
        self._added: dict[str, subprocess.Popen[bytes]] = {}
        # Stops a cluster that is never closed. At exit `shutdown` does that, after the pushes.
        self._stop = weakref.finalize(self, _stop, self._processes, self._folder, os.getpid())
        self._stop.atexit = False
        try:
            arguments = ["--data", self._data, "--listen", "127.0.0.1:0", "--nodes", nodes]
            self._process = self._start("dev", *arguments, "--memory", memory, "--no-console")
            self.config = self._ready(self._process, "cluster").replace("ready config=", "", 1)
            super().__init__(_mneme.Link(_configuration(self.config, options), True))
            for added in sorted(self._data.glob("added/*/data")):
                self.start_node(added.parent.name)
        except BaseException:
            self._stop()
            raise

    def start_node(self, name: str) -> subprocess.Popen[bytes]:
        """Adds a node in a process of its own, waits until it serves, and returns the process.

        Kill that to see what the loss of a node does. The same name starts it again with its data,
        or returns the process that is running. It ends with the cluster, and starts again with the
        cluster's `data`. Raises `MnemeError` if it does not start.
        """
        if not re.fullmatch(r"[A-Za-z][A-Za-z0-9_-]{0,31}", name):
            raise InvalidError(
                f"name: {name!r} is not a letter and up to 31 letters, digits, - or _"
            )
        if re.fullmatch(r"node-\d+", name):
            raise InvalidError(f"name: {name!r} is reserved for the nodes of `mneme.dev`")
        if name in self._added and self._added[name].poll() is None:
            return self._added[name]
        address = self.status()["members"][0]["address"]
        cert, data = (self._data / "added" / name / part for part in ("cert", "data"))
        # At each start, because a kept certificate would expire.
        authority = ["--authority", self._data / "certs/authority"]
        issue = self._start("cert", "issue", name, *authority, "--role", "node", "--out", cert)
        self._ready(issue, "node")
        issue.wait()
        # A pool's folder has one owner, so the node gets a subfolder, as those of `mneme dev` do.
        memory = re.sub(r"^(file:.*)(,size=)", rf"\1/{name}\2", self._memory)
        arguments = ["--catalogue", address, "--listen", "127.0.0.1:0", "--domain", name]
        arguments += ["--memory", memory, "--cert", cert, "--data", data]
        process = self._start("server", *arguments)
        self._ready(process, "node")
        self._added[name] = process
        return process

    def _start(self, *arguments: object) -> subprocess.Popen[bytes]:
        environment = {k: v for k, v in os.environ.items() if not k.startswith("MNEME_")}
        # The child finds this very package, and does not become the user's last `mneme dev`.
        package = str(pathlib.Path(__file__).parent.parent)
        environment["PYTHONPATH"] = os.pathsep.join([package, *sys.path])
        environment["XDG_STATE_HOME"] = str(self._folder)
        command = [sys.executable, "-c", "from mneme.embedded import run; run()"]
        with open(self._log(len(self._processes)), "wb") as log:
            process = subprocess.Popen(
                [*command, *map(str, arguments)],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env=environment,
                start_new_session=True,  # Ctrl-C in a terminal is for this process alone
            )
        self._processes.append(process)
        return process

    def _log(self, process: int) -> pathlib.Path:
        return self._folder / f"stderr-{process}"

    def _ready(self, process: subprocess.Popen[bytes], what: str) -> str:
        """Waits for the first line of a process."""
        out = process.stdout
        assert out is not None
        until, text = time.monotonic() + READY_S, b""
        while b"\n" not in text:
            left = max(0.0, until - time.monotonic())
            if not select.select([out], [], [], left)[0]:
                raise MnemeError(f"the embedded {what} is not ready after {READY_S:.0f} s")
            piece = os.read(out.fileno(), 4096)
            if not piece:
                log = self._log(self._processes.index(process))
                said = log.read_text(errors="replace").strip() or "it printed no error"
                raise MnemeError(f"the embedded {what} did not start: {said}")
            text += piece
        return text.decode().split("\n")[0]

    def close(self, *, force: bool = False) -> None:
        """`Client.close`, which then ends the cluster too. Calling it again has no effect."""
        try:
            super().close(force=force)
        finally:
            self._abandon()

    def _abandon(self) -> None:
        # The finalizer is detached and called here, because finalizers do not run at exit.
        if found := self._stop.detach():
            _, stop, arguments, _ = found
            stop(*arguments)


def _stop(processes: list[subprocess.Popen[bytes]], folder: pathlib.Path, owner: int) -> None:
    if os.getpid() != owner:
        return  # a forked child leaves its parent's cluster alone
    for process in reversed(processes):
        process.terminate()
        try:
            process.wait(END_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
        for pipe in (process.stdin, process.stdout):
            if pipe is not None:
                pipe.close()
    shutil.rmtree(folder, ignore_errors=True)


def _end_with_parent() -> None:
    """The parent holds the other end of this pipe for as long as it lives."""
    while os.read(0, 4096):
        pass
    os.kill(os.getpid(), signal.SIGTERM)


def run() -> None:
    """The child process's entry point."""
    threading.Thread(target=_end_with_parent, daemon=True).start()
    main()
