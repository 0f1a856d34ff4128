"""Steps whose pushes go on while the program runs. Whatever next reads their tables waits."""

from __future__ import annotations

import concurrent.futures
import contextlib
import os
import threading
from collections.abc import Iterable, Sequence

from mneme import shutdown
from mneme.errors import MnemeError
from mneme.torch.pushes import Push, Pusher, unfinished
from mneme.torch.ranks import Ranks, push_together


def _wait_for_all() -> None:
    for pusher in set(unfinished.values()):
        pusher.wait()


def _finish_all() -> None:
    for pusher in set(unfinished.values()):
        if isinstance(pusher, OverlappingPusher):
            pusher.finish_last()


os.register_at_fork(before=_wait_for_all, after_in_child=unfinished.clear)
shutdown.finishers.append(_finish_all)


class OverlappingPusher(Pusher):
    """It gives up no failed step: each `flush` tries to finish it, until a checkpoint is loaded."""

    def __init__(self, is_synchronous: bool = True) -> None:
        super().__init__(is_synchronous)
        self._background, self._lock = Pusher(False), threading.Lock()
        self._background.fence = self.fence
        #: The identities of the tables of the step that is under way.
        self._tables: list[object] | None = None
        #: Ranks tell each other of its end in a thread, so that each may be the first to read.
        self._ranks: Ranks | None = None
        self._thread = concurrent.futures.ThreadPoolExecutor(1, "mneme-step")
        self._ending: concurrent.futures.Future[None] | None = None
        #: Whether the program has asked for the outcome of the step.
        self._is_asked = True

    def begin(self, ranks: Ranks | None, pushes: Sequence[Push], tables: Iterable[object]) -> None:
        """Begins a step on all ranks. The last one must have been flushed."""
        if ranks is None:  # ranks hear of it together, in `flush`
            self.fence.check()
        with self._lock:
            self._ranks = self._ranks or (ranks and ranks.aside())
            self._background.tells_ranks = self._ranks is not None
            self._tables, self._is_asked = list(tables), False
            unfinished.update(dict.fromkeys(self._tables, self))
            with contextlib.suppress(MnemeError):  # It stays queued, and so `flush` raises.
                self._background.push(pushes)
            if self._ranks is not None:
                self._ending = self._thread.submit(push_together, self._ranks, self._background, [])

    def flush(self) -> None:
        with self._lock:
            self._is_asked = True
            if ending := self._ended():
                ending.result()
            elif self._tables is not None:
                push_together(self._ranks, self._background, [])
            self._forget()

    def finish_last(self) -> None:
        """Finishes this rank's part of a step that nobody has waited for, when the process ends."""
        with self._lock:
            if not self._is_asked:
                self._is_asked = True
                if self._ending is not None:
                    self._ending.exception()
                self._background.finish()

    def abandon(self) -> None:
        with self._lock:
            self._ended()
            self._background.abandon()
            self._forget()

    def wait(self) -> None:
        with self._lock:
            if self._ending is not None:
                self._ending.exception()
            self._background.wait()

    def _ended(self) -> concurrent.futures.Future[None] | None:
        if (ending := self._ending) is not None:
            ending.exception()
        self._ending = None
        return ending

    def _forget(self) -> None:
        for table in self._tables or ():
            unfinished.pop(table, None)
        self._tables = None
