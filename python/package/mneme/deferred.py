"""Background pushes from an event loop to tables that are not open yet.

Their arguments can be checked only once the catalogue has described the table. A thread waits for
that instead of the loop, and then begins the pushes as their caller would have.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import os
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future
from queue import SimpleQueue
from typing import Any

import numpy as np

from mneme import _mneme
from mneme.errors import DeadlineError, MnemeError

#: The memory that is counted for each number or string in a list.
ITEM_BYTES = 32


class DeferredCall:
    """The pushes of one call: each is a table, keys, values, a mode, a step and a rate."""

    def __init__(self, link: _mneme.Link, given: Sequence[Any], deadline: float | None) -> None:
        self.link, self.seconds = link, link.deadline(deadline)
        self.pushes = [(table, *map(_copy, arguments)) for table, *arguments in given]
        self.called_at = time.monotonic()
        self.until = self.called_at + self.seconds
        self.process = os.getpid()
        self.is_cancelled = False
        #: The pushes' jobs, or why none has begun.
        self.begun: Future[list[_mneme.Job] | Exception] = Future()

    def begin(self, asked: dict[str, float]) -> None:
        """`asked` says when earlier calls have asked the catalogue which table a name means."""
        pushes, self.pushes, now = self.pushes, [], time.monotonic()
        if now >= self.until:
            self.begun.cancel()
        if not self.begun.set_running_or_notify_cancel():
            return
        names = [table for table, *_ in pushes if isinstance(table, str)]
        are_current = all(asked.get(own, 0.0) > self.called_at for own in names)
        try:
            jobs = _mneme.begin_pushes(self.link, pushes, self.until - now, are_current)
            asked.update({} if are_current else dict.fromkeys(names, now))
            self.begun.set_result(jobs)
        except Exception as error:
            self.begun.set_result(error)

    def is_settled(self) -> bool:
        """Whether its pushes have begun, or never will."""
        if time.monotonic() >= self.until:
            self.begun.cancel()  # It may be queued behind a call with a longer deadline.
        return self.begun.done()

    def left(self) -> float:
        """For how long to wait before `is_settled` is asked again."""
        left = self.until - time.monotonic()
        return self.seconds if self.begun.running() else max(left, 0.0)

    def wait(self, until: float) -> bool:
        """Waits until it is settled, and returns whether it is."""
        ended = concurrent.futures.CancelledError, TimeoutError
        while not self.is_settled() and (left := until - time.monotonic()) > 0:
            with contextlib.suppress(*ended):
                self.begun.result(min(left, self.left()))
        return self.begun.done()


class DeferredJob:
    """Stands for the job of one push of a deferred call."""

    is_refused = False

    def __init__(self, call: DeferredCall, at: int) -> None:
        self._call, self._at, self._table = call, at, name(call.pushes[at][0])
        self.bytes = _bytes(call.pushes[at][1:3])

    def _job(self) -> _mneme.Job | Exception | None:
        """The job, or why there will be none. `None` while that is not known."""
        call = self._call
        if call.process != os.getpid():
            raise MnemeError("the call belongs to the parent of this forked process")
        if not call.is_settled():
            return None
        if not call.begun.cancelled():
            begun = call.begun.result()
            return begun[self._at] if isinstance(begun, list) else begun
        if call.is_cancelled:
            return MnemeError(f"the push to table '{self._table}' was cancelled")
        return _not_sent(self._table, call.seconds)

    def is_settled(self) -> bool:
        return self._call.is_settled()

    async def begun(self) -> _mneme.Job | None:
        """Waits for the job. `None` if there is none."""
        while (job := self._job()) is None:
            await asyncio.wait([asyncio.wrap_future(self._call.begun)], timeout=self._call.left())
        return None if isinstance(job, Exception) else job

    def done(self) -> bool:
        job = self._job()
        return job is not None and (isinstance(job, Exception) or job.done())

    def failed(self) -> bool:
        job = self._job()
        return job is not None and (isinstance(job, Exception) or job.failed())

    def wait(self, timeout: float | None = None) -> bool:
        until = float("inf") if timeout is None else time.monotonic() + timeout
        if self._job() is None:
            self._call.wait(until)
        if isinstance(job := self._job(), _mneme.Job):
            return job.wait(None if timeout is None else max(0.0, until - time.monotonic()))
        return job is not None

    def cancel(self) -> None:
        def cancel_job(_: object) -> None:
            if isinstance(job := self._job(), _mneme.Job):
                job.cancel()

        if self._call.process == os.getpid():
            self._call.is_cancelled |= not self._call.is_settled()
            self._call.begun.cancel()
            self._call.begun.add_done_callback(cancel_job)

    def take(self) -> Any:
        job = self._job()
        if isinstance(job, _mneme.Job):
            return job.take()
        raise job or MnemeError("the push has not begun")


class Deferred:
    """The calls of one client that wait for its thread, which begins them in their order."""

    def __init__(self) -> None:
        self._queue: SimpleQueue[DeferredCall | None] | None = None
        self._waiting: dict[Future[Any], tuple[DeferredCall, set[str]]] = {}

    def begin(
        self,
        link: _mneme.Link,
        pushes: Sequence[Any],
        deadline: float | None,
        must_begin: Callable[[], bool],
    ) -> Sequence[_mneme.Job | DeferredJob]:
        """Begins a call's pushes now, unless that would hold up an event loop and they may wait."""
        names = [name(push[0]) for push in pushes]
        are_open = all(not isinstance(push[0], str) and push[0]._is_open() for push in pushes)
        is_ready = are_open and not self._before(names)
        is_now = is_ready or asyncio._get_running_loop() is None or must_begin()
        if is_now or not (queue := self._start()):
            return _mneme.begin_pushes(link, list(pushes), self.wait(link, names, deadline))
        call, waiting = DeferredCall(link, pushes, deadline), self._waiting
        jobs = [DeferredJob(call, at) for at in range(len(pushes))]
        waiting[call.begun] = call, without_tenants(names)
        call.begun.add_done_callback(waiting.pop)
        queue.put(call)
        return jobs

    def wait(self, link: _mneme.Link, names: Sequence[str], deadline: float | None) -> float | None:
        """Waits until earlier pushes to these tables have begun. Returns the time that is left."""
        if not self._waiting or not self._before(names):
            return deadline
        seconds = link.deadline(deadline)
        until = time.monotonic() + seconds
        for call in self._before(names):
            call.wait(until)
        if (left := until - time.monotonic()) <= 0:
            raise _not_sent(names[0], seconds)
        return left

    def _before(self, names: Sequence[str]) -> list[DeferredCall]:
        own = without_tenants(names) if self._waiting else set()
        waiting = self._waiting.copy().values()
        return [call for call, tables in waiting if not own.isdisjoint(tables)]

    def _start(self) -> SimpleQueue[DeferredCall | None] | None:
        """The thread's queue. `None` if no thread can be started, as when the interpreter ends."""
        if self._queue is None:
            queue: SimpleQueue[DeferredCall | None] = SimpleQueue()
            with contextlib.suppress(RuntimeError):
                threading.Thread(None, _begin_all, "mneme-open", [queue], daemon=True).start()
                weakref.finalize(self, queue.put, None).atexit = False
                self._queue = self._queue or queue
        return self._queue


def _begin_all(queue: SimpleQueue[DeferredCall | None]) -> None:
    asked: dict[str, float] = {}
    while call := queue.get():
        call.begin(asked)
        del call
        if queue.empty():
            asked.clear()


def _not_sent(table: str, seconds: float) -> DeadlineError:
    why = f"no answer from the catalogue within {seconds:g} s"
    return DeadlineError(f"nothing was sent to table '{table}': {why}")._with(table=table)


def name(table: Any) -> str:
    """The name of a table that is given by a handle or by its name."""
    return table if isinstance(table, str) else str(table.name)


def without_tenants(names: Iterable[str]) -> set[str]:
    """A table may be named with or without its tenant."""
    return {name.rpartition("/")[2] for name in names}


def _copy(given: Any) -> Any:
    """Copies an argument, so that the caller may change the original."""
    if given is None or isinstance(given, (int, float, str, bytes, np.generic)):
        return given
    if hasattr(given, "__array__") or _mneme.is_tensor(given):
        return _mneme.as_array(given).copy()
    if isinstance(given, Mapping):
        return {name: _copy(own) for name, own in given.items()}
    return [_copy(own) for own in given] if isinstance(given, Iterable) else given


def _bytes(copied: Any) -> int:
    if isinstance(copied, (list, tuple, dict)):
        return sum(map(_bytes, copied.values() if isinstance(copied, dict) else copied))
    return copied.nbytes if isinstance(copied, np.ndarray) else ITEM_BYTES
