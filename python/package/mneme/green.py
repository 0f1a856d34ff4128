"""Lets other greenlets run while a call waits, in a process that gevent has monkey-patched.

The extension's calls that wait for the cluster are then made in a pool of native threads. A pull
becomes a background one, which a `gevent.Timeout` cancels before it writes to `out`. A process
without gevent runs none of this.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import sys
from collections.abc import Callable, Iterator
from typing import Any

from mneme import _mneme
from mneme.table import Table

#: The calls that wait at one time. Further greenlets wait for a thread.
THREADS_MAX = 64

#: For so many seconds a background call is awaited in place, which is cheaper than a thread.
IN_PLACE_S = 0.001

#: The extension's calls that a server makes, and that may wait.
_WAITING = {
    _mneme: "begin_pushes look_up pull_many push_many",
    _mneme.CacheLink: "delete exists get put touch",
    _mneme.FailedPush: "resume",
    _mneme.Link: "describe dropped_tables list_tables status",
    _mneme.Table: "_checked_name pull_raw push",
}

_pool: Any = None

#: Gives the context in which a greenlet waits, or `None` if no other may run now. `mneme.torch`
#: sets it, because torch keeps its modes for each thread.
while_waiting: Callable[[], Any] = contextlib.nullcontext


def is_installed() -> bool:
    """Whether calls that may wait are made in other threads."""
    return _pool is not None


@contextlib.contextmanager
def holding(lock: Any) -> Iterator[None]:
    """Holds a lock whose owner may wait for the cluster. Under gevent, other greenlets run while
    this one waits for it. Where none may run, the block runs without the lock."""
    context = contextlib.nullcontext() if _pool is None else while_waiting()
    with contextlib.ExitStack() as stack:
        if context is not None:
            with context:
                stack.enter_context(lock)
        yield


def watch() -> None:
    """Adapts the calls if gevent has patched this process, or when it does."""
    if "gevent" in sys.modules:
        _watch()


@functools.cache
def _watch() -> None:
    monkey = importlib.import_module("gevent.monkey")

    def look(*_: object) -> None:
        if _pool is None and monkey.is_module_patched("socket"):
            _install()

    importlib.import_module("gevent.events").subscribers.append(look)
    look()


def _install() -> None:
    from mneme.client import Client  # which imports this module

    global _pool
    _pool = importlib.import_module("gevent.threadpool").ThreadPool(THREADS_MAX)
    for owner, names in _WAITING.items():
        for name in names.split():
            setattr(owner, name, _in_thread(getattr(owner, name), must_end=name == "get"))
    wait, wait_in_thread = _mneme.Job.wait, _in_thread(_mneme.Job.wait)

    def wait_for(job: _mneme.Job, timeout: float | None = None) -> bool:
        first = IN_PLACE_S if timeout is None else min(timeout, IN_PLACE_S)
        return bool(wait(job, first) or (first != timeout and wait_in_thread(job, timeout)))

    for owner, name, call in (
        (_mneme.Job, "wait", wait_for),
        (Table, "__new__", staticmethod(_in_thread(Table.__new__))),
        (Table, "pull", _in_background(Table.pull, Table.pull_async)),
        (Client, "pull_many", _in_background(Client.pull_many, Client.pull_many_async)),
    ):
        setattr(owner, name, call)


def _in_thread(call: Callable[..., Any], must_end: bool = False) -> Callable[..., Any]:
    """With `must_end` a timeout is raised only after the call, which writes to its buffers."""
    gevent = sys.modules["gevent"]

    def outcome(arguments: Any, options: Any) -> tuple[Any, Exception | None]:
        try:
            return call(*arguments, **options), None
        except Exception as error:  # the pool would print it
            return None, error

    @functools.wraps(call)
    def wait(*arguments: Any, **options: Any) -> Any:
        if gevent.get_hub() is not _pool.hub or gevent.getcurrent() is _pool.hub:
            return call(*arguments, **options)  # another native thread, or a callback of the hub
        if (context := while_waiting()) is None:
            return call(*arguments, **options)
        with context:
            running = _pool.spawn(outcome, arguments, options)
            try:
                result, error = running.get()
            finally:
                if must_end:
                    running.wait()
        if error is not None:
            raise error
        return result

    return wait


def _in_background(pull: Callable[..., Any], begin: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(pull)
    def wait(*arguments: Any, **options: Any) -> Any:
        if any(getattr(own, "is_cuda", False) for own in (*arguments[2:3], options.get("out"))):
            return pull(*arguments, **options)
        call = begin(*arguments, **options)
        try:
            return call.result()
        except BaseException:
            call.cancel()
            raise

    return wait
