"""Sends the steps of an optimizer in order, and keeps what fails so that it can be finished."""

from __future__ import annotations

import collections
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy.typing as npt

from mneme import writes
from mneme.calls import Call
from mneme.client import Client
from mneme.errors import FencedError, MnemeError
from mneme.many import Calls
from mneme.table import Table
from mneme.torch.fence import Fence


class Push(NamedTuple):
    """One table's part of a step, as `mneme.many.pushes` gives it. Its mode is the default."""

    table: Table
    keys: npt.NDArray[Any]
    values: npt.NDArray[Any]
    mode: None
    #: The step's number, if the table's optimizer takes it from the caller.
    step: int | None
    lr: float


#: Makes a named tuple of all its fields. Its constructor costs twice as much for each table.
new_tuple = tuple.__new__

#: The pusher of each table, by its `Source.identity`, whose step a reader must wait for.
unfinished: dict[object, Pusher] = {}


class Pusher:
    """The pushes of one optimizer. None is sent before those of earlier steps are applied."""

    def __init__(self, is_synchronous: bool) -> None:
        self.is_synchronous = is_synchronous
        self.fence = Fence()
        #: Whether the last step has failed, here or on another synchronous rank.
        self.has_failed = False
        #: Each entry is one call: the pushes of one step through one client.
        self._queued: collections.deque[list[Push]] = collections.deque()
        self._in_flight: tuple[list[Push], Call[Any]] | None = None
        #: The errors of pushes that may be partly applied.
        self._resumable: list[MnemeError] = []
        #: Whether it keeps the short name and the keys of each push until the ranks have them.
        self.tells_ranks = False
        self.pushed: list[tuple[str, Any]] = []
        #: The mutable tables of each synchronous rank, so that rank 0 can save without the others.
        self.entries: list[list[dict[str, Any]]] = []
        #: The steps that these have taken, by name.
        self.steps: dict[str, int] = {}

    def learn(self, entries: list[list[dict[str, Any]]]) -> None:
        """Takes the steps and padding rows that each rank has told of some of its tables."""
        self.steps.update({entry["name"]: entry["steps"] for own in entries for entry in own})
        for known, told in zip(self.entries, entries):
            rows = {entry["name"]: entry["padding_row"] for entry in told}
            for entry in known:
                entry["padding_row"] = rows.get(entry["name"], entry["padding_row"])

    def push(self, pushes: Sequence[Push]) -> None:
        """Finishes earlier steps, and then makes this one. An asynchronous step is only begun."""
        self.fence.check()
        calls: dict[Client, list[Push]] = {}
        for push in pushes:
            calls.setdefault(push.table._client, []).append(push)
        self._queued.extend(calls.values())
        self._send(last_in_background=not self.is_synchronous and bool(calls))

    def flush(self) -> None:
        """Returns when all steps are applied."""
        self.fence.check()
        self.finish()

    def finish(self) -> None:
        """Sends what is left of all steps, and raises their errors."""
        self._send(last_in_background=False)

    def drop_failed(self) -> None:
        """Gives up what a failed step has left."""
        self._queued.clear()
        self._resumable, self.has_failed = [], False

    def abandon(self) -> None:
        """Waits until no push is in flight, and gives up all that is not applied."""
        self.wait()
        self._in_flight = None
        self.drop_failed()

    def wait(self) -> None:
        """Waits until no push is in flight. The next `flush` raises their errors."""
        if self._in_flight is not None:
            _errors(self._in_flight[1].result)

    def _send(self, last_in_background: bool) -> None:
        is_known = not self.has_failed
        try:
            self._send_in_order(last_in_background)
        except BaseException:
            is_known = False
            raise
        finally:
            if not is_known:  # it is not known which rows have changed, on any rank
                writes.note()

    def _send_in_order(self, last_in_background: bool) -> None:
        if self._in_flight is not None:
            pushes, call = self._in_flight
            errors, self._in_flight = _errors(call.result), None
            self._check(pushes, errors)
        self._check([], [error for failed in self._resumable for error in _errors(failed.resume)])
        while self._queued:
            fenced = [
                (self.fence.handle(table), keys, values, mode, step, lr)
                for table, keys, values, mode, step, lr in self._queued[0]
            ]
            # Ctrl-C may come when a push has begun, and then it must not be queued.
            pushes = self._queued.popleft()
            client, tables = pushes[0].table._client, [push.table for push in pushes]
            if last_in_background and not self._queued:
                try:
                    self._in_flight = pushes, Calls(tables, client._begin_pushes(fenced, None))
                except MnemeError:
                    self._queued.append(pushes)
                    raise
            else:
                self._check(pushes, _errors(client._push_all, tables, fenced, None))
        self.has_failed = False

    def _check(self, pushes: list[Push], errors: list[MnemeError]) -> None:
        """Raises the first error. A push that has changed nothing is queued again."""
        if pushes:
            changed = [(own.table._short_name, own.keys) for own in pushes]
            writes.note_keys(changed)
            self.pushed += changed if self.tells_ranks else ()
        self._resumable = [error for error in errors if error._push is not None]
        if not errors:
            return
        refused = {error._position for error in errors if error._push is None}
        if again := [push for at, push in enumerate(pushes) if at in refused]:
            self._queued.appendleft(again)
        self.has_failed = True
        if len(again) == len(errors) and all(isinstance(error, FencedError) for error in errors):
            self.fence.check_now()
            return  # The reset was that of another rank, so the step follows it.
        errors[0].others = errors[1:]
        raise errors[0]


def _errors(call: Callable[..., object], *arguments: Any) -> list[MnemeError]:
    """Makes a call, and returns the error of each table that failed."""
    try:
        call(*arguments)
    except MnemeError as error:
        return [error, *error.others]
    return []
