"""A whole cluster for a test, a notebook or a first look: a child that ends with its parent.

The child runs the same code as the command `mneme dev`.
"""

from __future__ import annotations

import os
import pathlib
import select
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import weakref
from typing import Any, Union

from mneme import _mneme, paths
from mneme.client import Client, _configuration
from mneme.command import main
from mneme.errors import MnemeError

#: How long a cluster may take to serve, in seconds: one over a large directory reads it first.
READY_S = 120.0

#: How long it may take to end; it promises two seconds.
END_S = 10.0


def dev(
    nodes: int = 1,
    memory: str = "dram:2GiB",
    data: Union[str, os.PathLike[str], None] = None,
    **options: Any,
) -> Embedded:
    """Starts a cluster on this machine and connects to it. `close`, or a `with`, stops it.

    `memory` is that of each node, taken as rows come. The directory `data` keeps tables for the
    next start, with their rows. Rows of mutable tables of `durability="memory"` end with the
    cluster, and a table that had some is `lost` then, until it is reset or imported. Without `data`
    all tables end with the cluster. `options` are those of `mneme.connect`.

    Raises `MnemeError` with what the cluster said, if it does not start.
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
        data: Union[str, os.PathLike[str], None],
        options: dict[str, Any],
    ) -> None:
        kept = None if data is None else paths.local("data", data).absolute()
        self._folder = pathlib.Path(tempfile.mkdtemp(prefix="mneme-"))
        self._data = kept or self._folder
        self._process = self._start(nodes, memory)
        # Also for one that nobody closes. When the interpreter ends `Client` sees to it, in order.
        self._stop = weakref.finalize(self, _stop, self._process, self._folder, os.getpid())
        self._stop.atexit = False
        try:
            self.config = self._ready()
            super().__init__(_mneme.Link(_configuration(self.config, options), True))
        except BaseException:
            self._stop()
            raise

    def _start(self, nodes: int, memory: str) -> subprocess.Popen[bytes]:
        arguments = ["dev", "--data", str(self._data), "--listen", "127.0.0.1:0"]
        arguments += ["--nodes", str(nodes), "--memory", memory, "--no-console"]
        environment = {k: v for k, v in os.environ.items() if not k.startswith("MNEME_")}
        # The child finds this very package, and does not become the user's last `mneme dev`.
        package = str(pathlib.Path(__file__).parent.parent)
        environment["PYTHONPATH"] = os.pathsep.join([package, *sys.path])
        environment["XDG_STATE_HOME"] = str(self._folder)
        with open(self._log, "wb") as log:
            return subprocess.Popen(
                [sys.executable, "-c", "from mneme.embedded import run; run()", *arguments],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env=environment,
                start_new_session=True,  # Ctrl-C in a terminal is for this process alone
            )

    @property
    def _log(self) -> pathlib.Path:
        return self._folder / "stderr"

    def _ready(self) -> str:
        """Waits for the line that names the configuration."""
        out = self._process.stdout
        assert out is not None
        until, text = time.monotonic() + READY_S, b""
        while b"\n" not in text:
            left = max(0.0, until - time.monotonic())
            if not select.select([out], [], [], left)[0]:
                raise MnemeError(f"the embedded cluster is not ready after {READY_S:.0f} s")
            piece = os.read(out.fileno(), 4096)
            if not piece:
                said = self._log.read_text(errors="replace").strip() or "it said nothing"
                raise MnemeError(f"the embedded cluster did not start: {said}")
            text += piece
        return text.decode().split("\n")[0].replace("ready config=", "", 1)

    def close(self) -> None:
        """Ends all connections, then the cluster. Calling it again has no effect."""
        super().close()
        self._abandon()

    def _abandon(self) -> None:
        # Taken out and called here: when the interpreter ends, finalizers no longer run.
        if found := self._stop.detach():
            _, stop, arguments, _ = found
            stop(*arguments)


def _stop(process: subprocess.Popen[bytes], folder: pathlib.Path, owner: int) -> None:
    if os.getpid() != owner:
        return  # a forked child leaves its parent's cluster alone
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
    """What the child does."""
    threading.Thread(target=_end_with_parent, daemon=True).start()
    main()
