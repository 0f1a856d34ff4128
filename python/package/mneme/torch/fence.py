"""Stops a job whose tables another job has restored or reset.

A job is one client, or the ranks of one `torch.distributed`. Its client notices a reset in the maps
that it follows anyway, so a step sends no request for this. Each `Source` keeps the last reset
that its model's rows are known to follow. Its pushes carry that reset, so the nodes refuse those of
a job that has not heard of a later one yet.
"""

from __future__ import annotations

import contextlib
import time
import weakref
from collections.abc import Callable, Iterable
from typing import Any

from torch import distributed

from mneme import _mneme, table
from mneme.errors import FencedError, MnemeError
from mneme.torch import private

#: The seconds for which a rank waits for another to claim a reset as its own, and between its
#: polls. That rank claims it after a reset or a restore, and otherwise at its next step.
_RANKS_WAIT_S, _RANKS_POLL_S = 3.0, 0.01

_trained: weakref.WeakSet[Any] = weakref.WeakSet()


class Fence:
    """`check` for each step of an optimizer, which reads one number for each client."""

    def __init__(self) -> None:
        self._sources: list[Any] = []
        #: The resets that each client had heard of at the last check.
        self._checked: dict[_mneme.Link, int] = {}
        #: The fenced handle for each handle that has pushed since the last reset.
        self._handles: dict[table.Table, table.Table] = {}

    def add(self, source: Any) -> None:
        """Checks this table, which the optimizer trains, from now on."""
        if source not in self._sources:
            self._sources.append(source)
            _trained.add(source)
            self._checked[source.table._client._link] = -1

    def discard(self, source: Any) -> None:
        """Stops checking a table that the optimizer does not train any more."""
        self._sources = [own for own in self._sources if own is not source]
        self._checked = {own.table._client._link: -1 for own in self._sources}
        self._handles = {}

    def check(self) -> None:
        """Raises if the client has heard of another job's reset."""
        for link, checked in self._checked.items():
            if (heard := link.resets_heard()) != checked:
                check(self._sources)
                self._checked[link], self._handles = heard, {}

    def check_now(self) -> None:
        """`check`, with all that the catalogue knows."""
        check_now(self._sources)
        self._handles = {}

    def handle(self, plain: table.Table) -> table.Table:
        """The handle through which a step pushes to one of the tables."""
        if (fenced := self._handles.get(plain)) is None:
            fenced = _fenced(plain, self._sources)
            self._handles[plain], fenced._is_of_step = fenced, True
        return fenced


def _fenced(plain: table.Table, sources: Iterable[Any]) -> table.Table:
    """A handle that is fenced at a reset which `sources`, among them its own, are checked for."""
    reset = plain._last_reset()  # first, so that the check sees this reset too
    check(own for own in sources if own.name == plain.name)
    return plain._fenced_at(reset)


def write(source: Any, plain: table.Table, push: Callable[[table.Table], object]) -> None:
    """Makes a push outside of a step, unless another job has reset the table."""
    try:
        push(_fenced(plain, [source]))
    except FencedError:
        push(_fenced(plain, [_refreshed(source)]))  # the reset may be that of another rank


def check(sources: Iterable[Any]) -> None:
    """Raises if the client has heard of another job's reset."""
    resets = [(source, *source.table._resets()) for source in sources]
    # A rank tells of its own resets before it waits for those of others.
    for source, last, own in sorted(resets, key=lambda found: found[1] != found[2]):
        if last not in (0, source.reset) and not _is_of_job(last, last == own):
            raise FencedError(
                f"another job has restored or reset table '{source.name}', so its rows are no "
                "longer this model's: let this job end if it was started twice, or take the table "
                "back with mneme.torch.load"
            )._with(table=source.name)
        source.reset = last


def check_now(sources: Iterable[Any]) -> None:
    """`check`, with all that the catalogue knows. It also raises for a table that was dropped."""
    check([_refreshed(source) for source in sources])


def accept(source: Any) -> None:
    """This job has just replaced all rows of the table, perhaps through another client."""
    source.reset = _refreshed(source).table._resets()[0]


def _refreshed(source: Any) -> Any:
    source.table._client.table(source.table._checked_name())  # its handles share one map
    return source


def job_store() -> Any:
    """The key-value store that all ranks share, or `None` without `torch.distributed`."""
    is_distributed = distributed.is_available() and distributed.is_initialized()
    return private.store_of(distributed.group.WORLD) if is_distributed else None


def _is_of_job(reset: int, is_own: bool) -> bool:
    """Whether this client or another rank has asked for the reset. It is not collective."""
    if (store := job_store()) is not None:
        key, until = f"mneme/reset/{reset}", time.monotonic() + _RANKS_WAIT_S
        with contextlib.suppress(RuntimeError):  # the rank that has the store may have ended
            if is_own:
                store.set(key, "1")
            while not store.check([key]):
                if time.monotonic() > until or distributed.get_world_size() == 1:
                    return False
                time.sleep(_RANKS_POLL_S)
            return True
    return is_own


def _tell_ranks() -> None:
    for source in [*_trained]:
        with contextlib.suppress(MnemeError):  # its client was closed
            if own := source.table._resets()[1]:
                _is_of_job(own, True)


table.after_reset.append(_tell_ranks)
