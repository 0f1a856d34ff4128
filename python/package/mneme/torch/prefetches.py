"""Rows that are pulled before their lookups, in one call for all tables.

A lookup takes such rows only if they are the ones that it would pull itself. Rows that this job has
pushed since are pulled again, and after any other change of a table all its rows are.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

from mneme import _mneme, green, writes
from mneme.errors import MnemeError, UnavailableError
from mneme.torch import fence
from mneme.torch.gradients import Keys
from mneme.torch.lookup import Feature, Use
from mneme.torch.pushes import unfinished
from mneme.torch.tensors import HOST, staging

#: The key in the ranks' store that counts their changes outside of steps.
_CHANGES_KEY = "mneme/changes"

#: Rows that no lookup takes follow only so many changes, whose keys they keep in memory.
CHANGES_MAX = 64

#: The prefetch of the present batch of each loop.
current: list[Prefetch] = []

#: That count as this rank has last read it, or `None` if it has never prefetched.
_changes_of_ranks: int | None = None


class Lookup(NamedTuple):
    """All that decides the outputs of a lookup without weights."""

    uses: list[Use]
    features: list[Feature]
    at_nodes: bool
    device: torch.device


def pools_at_nodes(features: Iterable[Feature], at_nodes: bool) -> bool:
    """Whether the nodes may add bags up. Pooling prefetched rows would give other bits."""
    return at_nodes and any(own.mode in ("sum", "mean") and own.weights is None for own in features)


def was_in_place(batch: _mneme.Batch) -> bool:
    """Under gevent each call goes to another thread, so it costs as much as a pull."""
    return batch.is_in_place and not green.is_installed()


class Rows:
    """Some rows of one table. Their keys are distinct and ascend."""

    def __init__(self, use: Use, keys: Keys, creates: Callable[[], bool] | None) -> None:
        self.use = Use(use.source, use.table, use.dim, None, None, False, False)
        self.name, self.keys = use.source.short_name, keys
        self.values = np.empty((len(keys), use.dim), np.float32)
        #: Says whether lookups are about to create the missing rows of all keys. It is dropped once
        #: they are created, so that a row which is erased afterwards does not come back.
        self.creates = creates
        #: The table's count in `writes` that the values have, apart from the `changed` keys.
        self.count: int | None = None
        self.changed: list[list[Keys]] = []
        #: Whether the values are from the background, so that missing rows may exist by now.
        self.is_early = False
        self.has_created = False
        #: The keys of the lookups that create rows, and whether another lookup came before them.
        self.inserted = np.zeros(len(keys), bool)
        self.was_read = False

    def positions(self, keys: Keys) -> tuple[Any, Any]:
        """Where these keys would be among its own, and which of them are there."""
        at = self.keys.searchsorted(keys)
        if not len(self.keys):
            return at, np.zeros(len(keys), bool)
        return at, self.keys.take(at, mode="clip") == keys

    def is_current(self) -> bool:
        """Whether a lookup that creates no rows may take the values."""
        return self.count == writes.counts[self.name] and not (self.changed or self.is_early)

    def may_be_missing(self) -> Any:
        """Which keys may have no row. They read as the default row."""
        source = self.use.source
        if source.rows is not None or source.is_sealed:
            return np.zeros(len(self.keys), bool)
        if source.default is None:
            return np.ones(len(self.keys), bool)
        return self.values[:, 0] == np.float32(source.default)

    def renew(self, inserts: bool) -> Any:
        """The positions that must be pulled for the values to be current."""
        count, changed, is_early = self.count, self.changed, self.is_early
        self.count, self.changed, self.is_early = writes.counts[self.name], [], False
        if inserts:
            self.creates = None
        if count != self.count:
            self.has_created = inserts
            return slice(None)
        lacks_rows = is_early or (inserts and not self.has_created)
        again = self.may_be_missing() if lacks_rows else np.zeros(len(self.keys), bool)
        self.has_created |= inserts
        for keys in itertools.chain(*changed):
            if keys.dtype == self.keys.dtype:  # or it is a namesake in another cluster
                at, are_there = self.positions(keys)
                again[at[are_there]] = True
        return np.flatnonzero(again)


class Prefetch:
    """The rows of one batch or request."""

    #: Whether it serves only the lookup that has exactly its keys, once.
    is_for_one_lookup = False

    def __init__(self) -> None:
        #: By the identity of their table.
        self.tables: dict[object, Rows] = {}
        #: The prefetch that is submitted when this one is first used.
        self.following: Prefetch | None = None
        #: The tables whose pull has failed, by their short names.
        self.failed: set[str] = set()
        self._calls: list[tuple[Any, list[Rows]]] = []
        self._is_watching = False
        self._lock = threading.Lock()

    def add(
        self, uses: list[Use], features: list[Feature], creates: Callable[[], bool] | None = None
    ) -> None:
        """Adds the keys of a lookup. Nothing is pulled yet."""
        for use, keys in zip(uses, _mneme.keys_to_pull(uses, features)):
            source = use.source
            own_creates = None if source.rows is not None or source.is_sealed else creates
            if earlier := self.tables.get(use.source.identity):
                keys = np.union1d(earlier.keys, keys)
                own_creates = _both(own_creates, earlier.creates)
            elif use.padding and use.padding_row is None:  # its key comes last
                keys = np.unique(keys)
            self.tables[use.source.identity] = Rows(use, keys, own_creates)

    def watch(self) -> None:
        """Follows the keys that the steps of this job push, so that the other rows stay valid."""
        global _changes_of_ranks
        if _changes_of_ranks is None:
            _changes_of_ranks = 0
        self._is_watching, writes.watchers[id(self)] = True, self

    def on_changed(self, keys: Mapping[str, list[Keys]]) -> None:
        """`writes` has counted one change of each of these tables."""
        for rows in list(self.tables.values()):
            if rows.count is not None and rows.name in keys:
                rows.changed += [keys[rows.name]] if keys[rows.name] else []
                rows.count += 1
                if len(rows.changed) > CHANGES_MAX:
                    rows.count, rows.changed = None, []

    def submit(self) -> None:
        """Begins to pull all rows in the background. That creates none."""
        self._wait_for_steps()
        by_client: dict[Any, list[Rows]] = {}
        for rows in self.tables.values():
            rows.count, rows.is_early = writes.counts[rows.name], True
            by_client.setdefault(rows.use.table._client, []).append(rows)
        for client, own in by_client.items():
            call = None
            with contextlib.suppress(MnemeError):  # the lookup reports it
                keys = {rows.use.table: rows.keys for rows in own}
                call = client.pull_many_async(keys, out={r.use.table: r.values for r in own})
            self._calls.append((call, own))

    def close(self) -> None:
        """Gives up its rows."""
        calls, self._calls, self.tables = self._calls, [], {}
        writes.watchers.pop(id(self), None)
        for call in (call for call, _ in calls if call is not None):
            call.cancel()

    def find(self, uses: list[Use], keys: list[Keys]) -> list[tuple[Rows, Any]] | None:
        """Where the keys of each table are, or `None` if it lacks one."""
        found = []
        for use, own in zip(uses, keys):
            if (rows := self.tables.get(use.source.identity)) is None:
                return None
            table = rows.use.table
            if table is not use.table and table.max_staleness is not None:
                return None
            if len(own) == len(rows.keys) and (own == rows.keys).all():
                found.append((rows, slice(None)))
                continue
            at, are_there = rows.positions(own)
            is_part = self.is_for_one_lookup and len(own) != len(rows.keys)
            if is_part or not are_there.all():
                return None
            found.append((rows, at))
        return found

    def take(self, uses: list[Use], found: list[tuple[Rows, Any]]) -> list[Keys] | None:
        """The rows that `find` has found, or `None` if the lookup must pull them itself."""
        is_ready = True
        for use, (rows, at) in zip(uses, found):
            if not use.inserts:
                rows.was_read |= not rows.inserted.any()
            elif not rows.inserted.all():
                rows.inserted[at] = True
                if not rows.has_created and rows.inserted.all():
                    rows.creates = _always
                is_ready &= rows.has_created or not (rows.creates and rows.creates())
            is_ready &= rows.is_current()
        # Another thread may be pulling the rows, and may fail or close this prefetch meanwhile.
        must_wait = not is_ready or self._lock.locked()
        if must_wait and (self.wait(uses) is None or not all(own.is_current() for own, _ in found)):
            return None
        for use, (rows, at) in zip(uses, found):
            if use.inserts and not rows.has_created and rows.may_be_missing()[at].any():
                return None
        taken = [rows.values[at] for rows, at in found]
        if self.is_for_one_lookup:
            self.close()
        return taken

    def wait(self, needed: list[Use], lookups: Sequence[Lookup] = ()) -> list[Any] | None:
        """Makes all rows current with at most one pull, which also makes the outputs of `lookups`.

        Returns those, or `None` if the pull has failed: a wrong key of another table must not fail
        the caller. It raises only if a `needed` table is unavailable, which has taken its time.
        """
        with green.holding(self._lock):
            self._wait_for_steps()
            self._join()
            if self._is_watching:
                _hear_ranks()
            tables = list(self.tables.values())
            try:
                outputs = self._pull(tables, lookups)
            except BaseException as error:
                for rows in tables:
                    rows.count = None
                if not isinstance(error, MnemeError):
                    raise
                self._fail(error, needed)
                return None
            following, self.following = self.following, None
        if following is not None:
            following.submit()
        return outputs

    def _wait_for_steps(self) -> None:
        for rows in list(self.tables.values()) if unfinished else ():
            rows.use.source.wait_for_step()

    def _join(self) -> None:
        calls = self._calls  # `close` may replace the list
        while calls:
            call, tables = calls[-1]
            try:
                has_rows = call is not None and bool(call.result())
            except MnemeError:
                has_rows = False
            for rows in () if has_rows else tables:
                rows.count = None
            calls.pop()

    def _pull(self, tables: list[Rows], lookups: Sequence[Lookup]) -> list[Any]:
        uses: list[Use] = []
        features: list[Feature] = []
        outputs, by_lookup, at_nodes = [], [], False
        for own_uses, own_features, are_at_nodes, device in lookups:
            for name, at, mode, ids, bags, offsets, _ in own_features:
                features.append(Feature(name, len(uses) + at, mode, ids, bags, offsets))
                outputs.append(staging(bags, own_uses[at].dim, device))
            uses += own_uses
            by_lookup.append(outputs[-len(own_features) :])
            at_nodes |= are_at_nodes
        renewed, created = [], []
        for rows in tables:
            inserts = bool(rows.creates and rows.creates())
            if len(keys := rows.keys[at := rows.renew(inserts)]):
                features.append(Feature("the input", len(uses), "select", keys, len(keys)))
                uses.append(rows.use._replace(inserts=True) if inserts else rows.use)
                outputs.append(staging(len(keys), rows.use.dim, HOST))
                renewed.append((rows, at, outputs[-1]))
                created += [(rows.name, keys)] * inserts
        if not uses:
            return []
        if was_in_place(_mneme.look_up(uses, features, [], outputs, None, at_nodes)):
            for use in uses:
                use.source.is_in_place = True
        for rows, at, values in renewed:
            if type(at) is slice:
                rows.values = values.numpy()
            else:
                rows.values[at] = values.numpy()
        if created:
            writes.note_keys(created, but=self)
            self.on_changed({name: [] for name, _ in created})
        return by_lookup

    def _fail(self, error: MnemeError, needed: list[Use]) -> None:
        errors = {writes.short_name(own.table): own for own in (error, *error.others)}
        is_known = all(own.table for own in errors.values())
        self.failed |= errors.keys() if is_known else writes.counts.keys()
        self.tables = {key: own for key, own in self.tables.items() if own.name not in self.failed}
        for use in needed:
            if isinstance(own := errors.get(use.source.short_name), UnavailableError):
                raise own


def _always() -> bool:
    return True


def _both(one: Any, other: Any) -> Callable[[], bool] | None:
    return (lambda: one() and other()) if one and other else None


def take(
    candidates: list[Prefetch], uses: list[Use], features: list[Feature], at_nodes: bool
) -> list[Keys] | None:
    """The distinct rows of a lookup from the first prefetch that has them."""
    candidates = [own for own in candidates if uses[0].source.identity in own.tables]
    if candidates and not pools_at_nodes(features, at_nodes):
        keys = _mneme.keys_to_pull(uses, features)
        for prefetch in candidates:
            if found := prefetch.find(uses, keys):
                return prefetch.take(uses, found)
    return None


def note_created(uses: list[Use], features: list[Feature]) -> None:
    """A lookup may have created rows that a prefetch has read as missing."""
    if writes.watchers:
        pairs = zip(uses, _mneme.keys_to_pull(uses, features))
        writes.note_keys([(use.source.short_name, keys) for use, keys in pairs if use.inserts])
    else:
        for use in uses:
            writes.counts[use.source.short_name] += use.inserts


def _tell_ranks() -> None:
    if _changes_of_ranks is not None and (store := fence.job_store()) is not None:
        with contextlib.suppress(RuntimeError):  # the rank that has the store may have ended
            store.add(_CHANGES_KEY, 1)


def _hear_ranks() -> None:
    """Discards all rows if a rank has changed a table outside of a step. It is not collective."""
    global _changes_of_ranks
    if (store := fence.job_store()) is not None:
        count = -1
        with contextlib.suppress(RuntimeError):
            count = store.add(_CHANGES_KEY, 0)
        if count != _changes_of_ranks:
            _changes_of_ranks = count
            writes.discard_all()


def _forget_in_child() -> None:
    """A forked child cannot wait for the calls of its parent, nor share its socket to the store."""
    global _changes_of_ranks
    _changes_of_ranks = None
    for prefetch in list(writes.watchers.values()):
        prefetch._calls = []
        prefetch.close()


writes.listeners.append(_tell_ranks)
os.register_at_fork(after_in_child=_forget_in_child)
