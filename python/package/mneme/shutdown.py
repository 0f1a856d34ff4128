"""Waits for background pushes and snapshots when a process ends, and forgets them in a fork."""

from __future__ import annotations

import atexit
import contextlib
import functools
import os
import sys
from typing import TYPE_CHECKING, NoReturn
from weakref import WeakSet

from mneme import _mneme, green
from mneme.calls import Pushes, drain
from mneme.snapshots import finish_snapshots

if TYPE_CHECKING:
    from mneme.client import Client

#: The clients that are open.
clients: WeakSet[Client] = WeakSet()

#: Background pushes of clients that were garbage-collected.
_left: set[Pushes] = set()

#: The worker process that waits for its pushes when it ends.
_worker: int | None = None


def leave(pushes: Pushes) -> None:
    """Keeps the background pushes of a client that is garbage-collected."""
    _left.add(pushes)
    _left.difference_update([earlier for earlier in _left.copy() if earlier.is_empty()])


def _open_clients() -> list[Client]:
    while True:
        # Another thread may connect or close meanwhile.
        with contextlib.suppress(RuntimeError):
            return [*clients]


def _drain_all() -> bool:
    finish_snapshots(None)
    return drain([client._pushes for client in _open_clients()] + list(_left))


@atexit.register
def _end() -> None:
    """Waits for background work, and closes the clients, when the interpreter exits."""
    answered = _drain_all()
    for client in _open_clients():
        if answered:
            client.close()
        else:
            client._abandon()


class _AfterExitHandlers:
    """Python releases the arguments of exit handlers once it has run them all."""

    is_due = False

    def __del__(self) -> None:
        # Workers of `multiprocessing` release those of their parent when they begin.
        if self.is_due:
            _mneme.end_callbacks()


atexit.register(setattr, _AfterExitHandlers(), "is_due", True)


def watch_worker() -> None:
    """Workers of `multiprocessing` may end without exit handlers, but run finalizers of theirs."""
    global _worker
    if "billiard" in sys.modules or "rq" in sys.modules:
        _wrap_exit()
    workers = sys.modules.get("multiprocessing.process")
    if _worker == os.getpid() or workers is None or workers.parent_process() is None:
        return
    from multiprocessing.util import Finalize

    _worker = os.getpid()
    # After all others: they may push, too.
    Finalize(None, _drain_all, exitpriority=-100)


@functools.cache
def _wrap_exit() -> None:
    """The children of RQ and of Celery's pool, billiard, end by `os._exit`. RQ has no hook."""
    end = os._exit

    def drain_and_end(status: int) -> NoReturn:
        try:
            _drain_all()
        finally:
            end(status)

    os._exit = drain_and_end


def _in_child() -> None:
    _mneme.reseed()
    for client in _open_clients():
        client._pushes.forget()
    _left.clear()
    green.watch()  # a worker of gunicorn patches after the fork


os.register_at_fork(after_in_child=_in_child)
