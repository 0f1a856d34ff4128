"""Calls that go on in the background: awaited by an event loop, or waited for by a thread."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import os
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Coroutine, Generator, Iterable
from typing import Any, Generic, TypeVar

from mneme import _mneme, writes
from mneme.deferred import Deferred, DeferredJob, without_tenants
from mneme.errors import DeadlineError

T = TypeVar("T")
Job = _mneme.Job | DeferredJob

#: Calls whose result was not read are kept for `flush`. The successful ones are dropped when there
#: are this many calls, and then whenever their number has doubled.
KEPT = 256

#: A background push waits while those to its table that have not ended take this many bytes.
#: Each thread can exceed that by one push.
QUEUED_BYTES_MAX = 64 << 20

#: What a background push takes besides its arrays.
PUSH_BYTES = 4096

#: Stands for the value of a call whose job still has it.
_UNTAKEN = object()

#: `threading.RLock` is a Python function around this class.
_RLock = type(threading.RLock())


class Call(Coroutine[Any, Any, T], Generic[T]):
    """A call under way. It has begun when you get it, whether it is awaited or not.

    `await` it (`asyncio.gather`, `create_task` and `wait_for` take it too), or call `result()` from
    a thread without an event loop. Cancelling what awaits it disturbs no other call. A pull
    then brings nothing. A push goes on, and `flush` reports its error.
    """

    _asked = False
    _is_cancelled = False
    _is_push = False
    #: The table of a push, until `writes` has counted its end.
    _changes: str | None = None
    _value: Any = _UNTAKEN
    _error: Exception | None = None
    _steps: Generator[Any, Any, T] | None = None

    def __init__(self, job: Job, finish: Callable[[Any], T] | None = None) -> None:
        self._job = job
        self._finish = finish
        self._taking = _RLock()

    def __repr__(self) -> str:
        return f"<mneme.Call {'done' if self.done() else 'under way'}>"

    def done(self) -> bool:
        """Whether the call has ended."""
        is_done = self._job.done()
        if is_done and self._changes is not None:
            self._note_end()
        return is_done

    def _note_end(self) -> None:
        writes.note([self._changes])
        self._changes = None

    def result(self, timeout: float | None = None) -> T:
        """Waits for the call, at most `timeout` seconds, and returns its result.

        Raises the call's own error, or `DeadlineError` after `timeout`; the call keeps running.
        """
        if not self._job.wait(timeout):
            raise DeadlineError(f"the call has not ended within {timeout} s")
        return self._end()

    def cancel(self) -> None:
        """Cancels the call. Each part of a push is applied once or not at all."""
        self._is_cancelled = True
        self._job.cancel()

    def _end(self) -> T:
        self._asked = True
        if self._changes is not None:
            self._note_end()
        with self._taking:
            if self._value is _UNTAKEN:
                try:
                    taken = self._job.take()
                    self._value = taken if self._finish is None else self._finish(taken)
                except Exception as error:
                    self._error, self._value = error, None
        if self._error is not None:
            raise self._error
        value: T = self._value
        return value

    def _give_up(self) -> None:
        """Cancels a pull whose task ends. A push goes on: `asyncio.run` cancels all tasks."""
        if not self._is_push:
            self._job.cancel()

    def __await__(self) -> Generator[Any, Any, T]:
        job: Any = self._job
        if job.is_refused:
            # A turn of the loop costs more than a refusal, but a loop of retries must not block it.
            if _is_refused_again():
                yield
            job.take()
        try:
            if type(job) is DeferredJob:
                job = yield from job.begun().__await__()
            if job is not None:
                loop = asyncio.get_running_loop()
                known = _loops.get(id(loop))
                own = (known and known()) or _Loop(loop)
                while job.notify(own.notifier, token := next(_tokens)):
                    future = own.waiting[token] = asyncio.Future()
                    try:
                        if (yield from future):
                            break
                    finally:
                        del own.waiting[token]
                else:
                    yield  # Other tasks run even if every call ends at once.
        except GeneratorExit:
            raise  # The task is freed after its loop was closed. The call goes on.
        except BaseException:
            self._give_up()
            raise
        return self._end()

    def send(self, value: Any) -> Any:
        """For event loops."""
        steps = self._steps
        if steps is None:
            steps = self._steps = self.__await__()
        try:
            return steps.send(value)
        except BaseException:
            self._steps = None  # A generator that has ended would give the next task `None`.
            raise

    def throw(self, *error: Any) -> Any:
        """For event loops."""
        steps = self._steps
        if steps is None:
            # A generator that has not started runs none of its handlers.
            self._give_up()
            steps = self.__await__()
        try:
            return steps.throw(*error)
        except BaseException:
            self._steps = None
            raise

    def close(self) -> None:
        """For event loops."""
        if self._steps is not None:
            self._steps.close()
            self._give_up()


def _is_refused_again() -> bool:
    """Whether the running task also got the previous refusal."""
    global _refused_task
    before, _refused_task = _refused_task, id(asyncio.current_task())
    return before == _refused_task


def outcome(call: Call[Any]) -> Any:
    """Waits for a call, and returns its result or its exception."""
    try:
        return call.result()
    except Exception as error:
        return error


def raise_first(errors: list[Any]) -> None:
    """Raises the first error, with the rest in its `others`. A shared one is listed once."""
    if errors:
        errors[0].others = list(dict.fromkeys(errors))[1:]
        raise errors[0]


class Pushes:
    """The background pushes of a client that `flush` waits for.

    Threads share it. It changes only by single operations on its containers, because a lock could
    be held at a fork, or when a signal handler or a finalizer runs.
    """

    def __init__(self) -> None:
        self._calls: dict[Call[_mneme.Pushed], str] = {}
        self._queued: dict[str, deque[tuple[Job, int]]] = {}
        """Each table's latest pushes, each with the bytes of all up to it."""
        self._full = KEPT
        self.deferred = Deferred()

    def wait_for_room(self, table: str) -> None:
        """Waits, without the GIL, until another push to the table may begin."""
        queued = self._queued.get(table)
        while queued:
            # Another thread may remove the oldest push first.
            with contextlib.suppress(IndexError, ValueError):
                job, total = queued[0]
                if not job.done() and queued[-1][1] - total + job.bytes < QUEUED_BYTES_MAX:
                    return
                job.wait()
                queued.remove((job, total))

    def add(self, table: str, call: Call[_mneme.Pushed]) -> None:
        """Records a push that has begun."""
        if len(self._calls) >= self._full:
            self.is_empty()
            self._full = max(KEPT, 2 * len(self._calls))
        self._calls[call], call._is_push = table, True
        queued, total = self._queued.setdefault(table, deque()), call._job.bytes + PUSH_BYTES
        with contextlib.suppress(IndexError):
            total += queued[-1][1]
        queued.append((call._job, total))

    @staticmethod
    def _needs_no_report(call: Call[_mneme.Pushed]) -> bool:
        return not call._job.failed() or call._asked

    def flush(self, table: str | None, timeout: float | None) -> None:
        """Waits for all (of a table), then raises the first unreported error."""
        until = None if timeout is None else time.monotonic() + timeout
        mine = [call for call, name in self._calls.copy().items() if _is_named(name, table)]
        # They stay on the list: after a timeout or Ctrl-C the next flush must wait for them too.
        for call in mine:
            call._job.wait(None if until is None else max(0.0, until - time.monotonic()))
        running = sum(not call.done() for call in mine)
        outcomes = (
            outcome(call) for call in mine if call.done() and not self._needs_no_report(call)
        )
        errors = [own for own in outcomes if isinstance(own, Exception)]
        self.is_empty()
        raise_first(errors)
        if running:
            raise DeadlineError(f"{running} of the pushes have not ended within {timeout} s")

    def wait(self, tables: Iterable[str] | None = None) -> None:
        """Waits for all, or for those to some tables. Their errors stay for `flush`."""
        names = None if tables is None else without_tenants(tables)
        for call, name in self._calls.copy().items():
            if not call.done() and (names is None or without_tenants([name]) <= names):
                call._job.wait()
                call.done()  # counts its end

    def flush_version(self, prefix: str) -> None:
        """`flush` for the tables of a bundle's version, which must be whole at its commit."""
        start = prefix.rpartition("/")[2] + "."
        for name in set(self._calls.copy().values()):
            if name.rpartition("/")[2].startswith(start):
                self.flush(name, None)

    def take_unconfirmed(self) -> list[Call[_mneme.Pushed]]:
        """Drops all. Returns those that run, or whose error the program neither got nor caused."""
        mine = [call for call in self._calls.copy() if self._calls.pop(call, None)]
        mine = [call for call in mine if not (call._asked or call._is_cancelled)]
        return [call for call in mine if not call.done() or call._job.failed()]

    def forget(self) -> None:
        """Drops all pushes in a forked child, since they belong to its parent."""
        self._calls, self._queued, self.deferred = {}, {}, Deferred()

    def is_empty(self) -> bool:
        """Drops the successful pushes, and returns whether none is left to await or report."""
        for call in self._calls.copy():
            if call.done() and self._needs_no_report(call):
                self._calls.pop(call, None)
        return not self._calls


def _is_named(name: str, wanted: str | None) -> bool:
    """Either name may lack its tenant. `None` stands for all tables."""
    return wanted is None or f"/{name}".endswith(f"/{wanted}") or wanted.endswith(f"/{name}")


def not_confirmed(calls: list[Call[_mneme.Pushed]]) -> str:
    """The line about the pushes of `Pushes.take_unconfirmed`."""
    what = "a background push was" if len(calls) == 1 else f"{len(calls)} background pushes were"
    return f"{what} not confirmed: {_why(max(calls, key=Call.done))}"


def _why(call: Call[Any]) -> str:
    if isinstance(call._job, DeferredJob) and not call._job.is_settled():
        return "the catalogue does not answer, so its table is not open yet"
    if not call.done():
        return "its node does not answer"
    error = outcome(call)
    return str(error) if isinstance(error, Exception) else "it ended in time after all"


class _Loop:
    """How one event loop polls pulls and hears of calls. The loop keeps it until it is closed."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        #: Kept, so that no other object gets its `id`.
        self.loop = loop
        self.notifier = _mneme.Notifier(id(loop))
        #: A result is true if the call has ended, and false if its task must ask again.
        self.waiting: dict[int, asyncio.Future[bool]] = {}
        notifications, sockets = self.notifier.descriptors()
        loop.add_reader(notifications, self.on_readable, True)
        loop.add_reader(sockets, self.on_readable, False)
        _loops[id(loop)] = weakref.ref(self, functools.partial(_loops.pop, id(loop)))

    def on_readable(self, is_notified: bool) -> None:
        first = resume = None
        try:
            for token in self.notifier.take(is_notified):
                future = self.waiting.get(token)
                if future is None or future.done():
                    continue
                if first is None:
                    first = future
                else:
                    future.set_result(True)
            if first is None:
                return
            # `set_result` would leave the task to the next turn of the loop, which costs as much as
            # the pull. The task runs last: it passes `KeyboardInterrupt` and `SystemExit` on.
            callbacks: Any = getattr(first, "_callbacks", None)
            if not callbacks or len(callbacks) != 1:
                first.set_result(True)
                return
            resume, context = callbacks[0]
            first.remove_done_callback(resume)
            first.set_result(True)
        except BaseException:
            # A signal's handler has raised. The tokens are lost, but the loop may run again.
            if first is not None and resume is not None:
                first.remove_done_callback(resume)
                first.add_done_callback(resume, context=context)
            for future in list(self.waiting.values()):
                if not future.done():
                    future.set_result(False)
            raise
        context.run(resume, first)


_tokens = itertools.count()
_refused_task = 0
#: By the `id` of their event loops.
_loops: dict[int, weakref.ref[_Loop]] = {}
# A forked child has event loops of its own.
os.register_at_fork(after_in_child=_loops.clear)
