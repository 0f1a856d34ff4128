"""LMCache's second level in a mneme cache. See docs/engines.md."""

from __future__ import annotations

import contextlib
import itertools
import os
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np

from mneme.adapters import Buffers, Store

__all__ = ["Connector"]

#: A batch's id, whether it succeeded, its error, and the result for each key.
Completion = tuple[int, bool, str, list[bool] | None]


class Connector:
    """What LMCache's adapter `native_plugin` calls. It is built with the `adapter_params`.

    LMCache's keys do not name the dtype, so give `layout`: it must equal the cache's, but may add
    a `revision`. A value that is shorter than its buffer is a miss unless `allow_short` is set, as
    a compressing serde needs.
    """

    def __init__(
        self, cache: str, *, allow_short: bool = False, threads: int = 4, **options: Any
    ) -> None:
        self._workers = ThreadPoolExecutor(threads, "mneme-lmcache")
        self._store = Store({}, cache, **options)
        self._allow_short = allow_short
        self._ids = itertools.count(1)
        self._lock = threading.Lock()
        self._done: list[Completion] = []
        self._is_closed = False
        # The pipe holds one byte while there are completions.
        self._readable, self._writeable = os.pipe()
        os.set_blocking(self._readable, False)

    @property
    def failures(self) -> int:
        """The keys whose transfer failed, and became a miss."""
        return self._store.failures

    def event_fd(self) -> int:
        """A descriptor that is readable while `drain_completions` has something."""
        return self._readable

    def submit_batch_set(self, keys: Sequence[str], views: Sequence[memoryview]) -> int:
        """Begins to store values, and returns the batch's id."""
        names, values = list(keys), list(views)
        return self._submit(
            len(names), lambda: self._store.put(names, _buffers(values)), needs_all=True
        )

    def submit_batch_get(self, keys: Sequence[str], views: Sequence[memoryview]) -> int:
        """Begins to read values into `views`."""
        names, into = list(keys), list(views)
        return self._submit(
            len(names), lambda: self._store.get(names, _buffers(into), self._allow_short)
        )

    def submit_batch_exists(self, keys: Sequence[str]) -> int:
        """Begins to look keys up."""
        names = list(keys)
        return self._submit(len(names), lambda: self._store.exists(names))

    def submit_batch_delete(self, keys: Sequence[str]) -> int:
        """Begins to delete values."""
        names = list(keys)
        return self._submit(len(names), lambda: self._store.delete(names))

    def drain_completions(self) -> list[Completion]:
        """The batches that have ended since the last call."""
        with self._lock:
            done, self._done = self._done, []
            if not self._is_closed:
                with contextlib.suppress(BlockingIOError):
                    os.read(self._readable, 1)
        return done

    def close(self) -> None:
        """Waits for the batches under way, and ends the connections."""
        self._workers.shutdown()
        with self._lock:
            if not self._is_closed:
                self._is_closed = True
                os.close(self._readable)
                os.close(self._writeable)
        self._store.close()

    def _submit(self, count: int, work: Callable[[], list[bool]], needs_all: bool = False) -> int:
        batch = next(self._ids)

        def run() -> None:
            try:
                results = work()
                failed = results.count(False) if needs_all else 0
                error = f"{failed} of {count} values were not stored" if failed else ""
            except Exception as raised:  # LMCache waits for every batch
                results, error = self._store.missed(count, raised), repr(raised)
            with self._lock:
                if not self._done:
                    os.write(self._writeable, b"\0")
                self._done.append((batch, not error, error, results))

        self._workers.submit(run)
        return batch


def _buffers(views: Sequence[memoryview]) -> list[Buffers]:
    return [[np.frombuffer(view, np.uint8)] for view in views]
