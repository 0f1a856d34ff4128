"""Waits for background pushes and snapshots when a process ends, and forgets them in a fork.

If one has failed and the program never got its error, the process ends with `FAILED`.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import os
import signal
import sys
import warnings
from collections.abc import Callable
from types import ModuleType
from typing import TYPE_CHECKING, Any, NoReturn
from weakref import WeakSet

from mneme import _mneme, green
from mneme.calls import Pushes, not_confirmed
from mneme.errors import MnemeError
from mneme.snapshots import finish_snapshots

if TYPE_CHECKING:
    from mneme.client import Client

#: The clients that are open.
clients: WeakSet[Client] = WeakSet()

#: Background pushes of clients that were garbage-collected.
_left: set[Pushes] = set()

#: Functions that finish other background work, and raise if it has failed.
finishers: list[Callable[[], None]] = []

#: The exit status that Python itself gives if it cannot flush its output.
FAILED = 120

_has_failed = False
_is_forked = False
#: Whether this process is a worker that finishes its pushes at SIGTERM.
_is_watched = False


def leave(pushes: Pushes) -> None:
    """Keeps the background pushes of a client that is garbage-collected."""
    _left.add(pushes)
    _left.difference_update([earlier for earlier in _left.copy() if earlier.is_empty()])


def _open_clients() -> list[Client]:
    while True:
        # Another thread may connect or close meanwhile.
        with contextlib.suppress(RuntimeError):
            return [*clients]


def fail(why: object) -> None:
    """Reports a failure that cannot be raised, and remembers it for the exit status."""
    global _has_failed
    _has_failed = True
    line = f"{why}; the exit status is {FAILED}: call flush to get errors, or close(force=True)"
    with contextlib.suppress(RuntimeWarning):  # the program may have made it an error
        warnings.warn(line, RuntimeWarning, stacklevel=2)


def _finish() -> bool:
    """Waits for all background work, until its deadlines or Ctrl-C. Returns whether it is done."""
    every = [client._pushes for client in _open_clients()] + list(_left)
    errors: list[object] = []
    has_waited = False
    try:
        for finish in finishers:
            try:
                finish()
            except MnemeError as error:
                errors.append(error)
        for pushes in every:
            pushes.wait()
        has_waited = True
        errors += finish_snapshots(None)
    except BaseException as error:  # from the handler of a signal
        errors.append(f"the wait for background work was ended by {error!r}")
    calls = [call for pushes in every for call in pushes.take_unconfirmed()]
    # Daemon threads may have begun more pushes, which end with them.
    if calls := [call for call in calls if call._job.failed() or not has_waited]:
        errors.append(not_confirmed(calls))
    for why in errors:
        fail(why)
    return not errors


@atexit.register
def _end() -> None:
    """Waits for background work, and closes the clients, when the interpreter exits."""
    is_done = _finish()
    for client in _open_clients():
        if is_done:
            client.close(force=True)  # a daemon thread may still be pushing
        else:
            client._abandon()
    clients.clear()
    _left.clear()


class _FailingFlush:
    """A stream whose last flush fails. An exit handler has no other way to set the status."""

    def __init__(self, stream: Any) -> None:
        self._stream, self._has_raised = stream, False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def flush(self, is_finalizing: Any = sys.is_finalizing) -> None:
        if self._stream is not None:
            self._stream.flush()
        if is_finalizing() and not self._has_raised:
            self._has_raised = True
            raise OSError("background work has failed")


class _AfterExitHandlers:
    """Python releases the arguments of exit handlers once it has run them all."""

    is_due = False

    def __del__(self) -> None:
        # Workers of `multiprocessing` release those of their parent when they begin.
        if self.is_due:
            _finish()  # a later handler may have connected
            if _has_failed:
                sys.stderr = _FailingFlush(sys.stderr)
            _mneme.end_callbacks()


atexit.register(setattr, _AfterExitHandlers(), "is_due", True)


def watch() -> None:
    """Prepares the ways in which a process with background work may end without exit handlers."""
    global _is_watched
    if _is_watched:
        return
    _wrap_exit()
    workers = sys.modules.get("multiprocessing.process")
    if _is_forked or "billiard" in sys.modules or (workers and workers.parent_process()):
        _is_watched = True
        _mneme.finish_pushes_at_sigterm()


def handles_sigterm() -> bool:
    """Whether SIGTERM ends this process once the pushes that have begun are done."""
    return _is_watched and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL


@functools.cache
def _wrap_exit() -> None:
    """Wraps `os._exit` and `os.exec*`, which run no exit handlers.

    Forked children end by `os._exit`, among them those of `multiprocessing`, Celery and RQ.
    """
    end = os._exit

    def finish_and_end(status: int) -> NoReturn:
        try:
            _finish()
        finally:
            end(status or FAILED * _has_failed)

    def finishing(execute: Callable[..., NoReturn]) -> Callable[..., NoReturn]:
        def finish_and_execute(*arguments: Any, **options: Any) -> NoReturn:
            if not _finish():
                finish_and_end(FAILED)
            execute(*arguments, **options)

        return finish_and_execute

    # The other forms of `exec` call these two.
    wrapped: dict[str, tuple[object, object]] = {
        "_exit": (end, finish_and_end),
        "execv": (os.execv, finishing(os.execv)),
        "execve": (os.execve, finishing(os.execve)),
    }
    # A module may have bound them already, as by `from os import _exit`.
    for module in list(sys.modules.values()):
        names = vars(module) if type(module) is ModuleType else {}
        for name, (plain, wrapper) in wrapped.items():
            if names.get(name) is plain:
                names[name] = wrapper


def _in_child() -> None:
    global _has_failed, _is_forked, _is_watched
    _has_failed, _is_forked, _is_watched = False, True, False
    _mneme.reseed()
    for client in _open_clients():
        client._pushes.forget()
    _left.clear()
    green.watch()  # a worker of gunicorn patches after the fork


os.register_at_fork(after_in_child=_in_child)
