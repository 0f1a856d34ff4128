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
from mneme.torch.lookup import Feature, Use, each_id, on_host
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


def _never() -> bool:
    return False


class Rows:
    """Some rows of one table. Their keys are distinct and ascend."""

    def __init__(self, use: Use, keys: Keys, creates: list[Callable[[], bool]]) -> None:
        self.use = Use(use.source, use.table, use.dim, None, None, False, False)
        self.name, self.keys = use.source.short_name, keys
        self.values = np.empty((len(keys), use.dim), np.float32)
        #: Each says whether a lookup is about to create the missing rows of its keys. They are
        #: asked until that is done, so that a row which is erased afterwards does not come back.
        self.creates = creates
        #: The table's count in `writes` that the values have, apart from the `changed` keys.
        self.count: int | None = None
        self.changed: list[list[Keys]] = []
        #: Whether the values are from the background, so that missing rows may exist by now.
        self.is_early = False
        #: The keys that are known to have a row.
        self.exists = np.full(len(keys), not use.source.gets_rows)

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
        if (default := self.use.source.default) is None or not self.use.source.gets_rows:
            return ~self.exists
        return ~self.exists & (self.values[:, 0] == np.float32(default))

    def renew(self, wanted: Any) -> list[tuple[Use, Any]]:
        """The pulls after which the values are current and the `wanted` positions have rows."""
        count, changed, is_early = self.count, self.changed, self.is_early
        self.count, self.changed, self.is_early = writes.counts[self.name], [], False
        again = np.full(len(self.keys), count != self.count)
        for keys in itertools.chain(*changed):
            if keys.dtype == self.keys.dtype:  # or it is a namesake in another cluster
                at, are_there = self.positions(keys)
                again[at[are_there]] = True
        if not self.use.source.gets_rows:
            return [(self.use, again.nonzero()[0])]
        if self.creates and all(own() for own in self.creates):
            wanted, self.creates = slice(None), []
        self.exists &= ~again
        missing, created = again | self.may_be_missing(), np.zeros_like(again)
        if wanted is not None:
            created[wanted], self.exists[wanted] = missing[wanted], True
        read = (missing if is_early else again) & ~created
        inserting = self.use._replace(inserts=True)
        return [(self.use, read.nonzero()[0]), (inserting, created.nonzero()[0])]


class Prefetch:
    """The rows of one batch or request."""

    #: Whether it serves only the lookup that has exactly its keys, once.
    is_for_one_lookup = False
    #: Whether a lookup has found its keys here.
    is_used = False

    def __init__(self) -> None:
        #: By the identity of their table.
        self.tables: dict[object, Rows] = {}
        #: The prefetch that is submitted when this one is first used.
        self.following: Prefetch | None = None
        #: The tables whose pull has failed, by their short names.
        self.failed: set[str] = set()
        #: The lookups that the nodes pool. They have no rows here, but a request joins their pulls.
        self.pooled: list[tuple[list[Use], list[Feature]]] = []
        self._calls: list[tuple[Any, list[Rows]]] = []
        self._is_watching = False
        self._lock = threading.Lock()

    def add(
        self, uses: list[Use], features: list[Feature], creates: Callable[[], bool] = _never
    ) -> None:
        """Adds the keys of a lookup. Nothing is pulled yet."""
        for use, keys in zip(uses, _mneme.keys_to_pull(uses, on_host(features))):
            all_creates = [creates]
            if earlier := self.tables.get(use.source.identity):
                keys, all_creates = np.union1d(earlier.keys, keys), [*earlier.creates, creates]
            elif use.padding and use.padding_row is None:  # its key comes last
                keys = np.unique(keys)
            self.tables[use.source.identity] = Rows(use, keys, all_creates)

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
        self.is_used = True
        return found

    def take(self, uses: list[Use], found: list[tuple[Rows, Any]]) -> list[Keys] | None:
        """The rows that `find` has found, or `None` if the lookup must pull them itself."""
        is_ready, wanted = True, {}
        for use, (rows, at) in zip(uses, found):
            is_ready &= rows.is_current()
            if use.inserts:
                wanted[rows] = at
                is_ready = is_ready and not rows.may_be_missing()[at].any()
        # Another thread may be pulling the rows, and may fail or close this prefetch meanwhile.
        if not is_ready or self._lock.locked():
            has_failed = self.wait(uses, (), wanted) is None
            if has_failed or not all(own.is_current() for own, _ in found):
                return None
        for rows, at in found if writes.initialized else ():
            if rows.name in writes.initialized and rows.may_be_missing()[at].any():
                return None
        taken = [rows.values[at] for rows, at in found]
        if self.is_for_one_lookup:
            self.close()
        return taken

    def wait(
        self, needed: list[Use], lookups: Sequence[Lookup], wanted: Mapping[Rows, Any]
    ) -> list[Any] | None:
        """Makes all rows current with at most one pull, which also makes the outputs of `lookups`
        and creates the missing rows at the `wanted` positions.

        Returns the outputs, or `None` if the pull has failed: a wrong key of another table must not
        fail the caller. It raises only if a `needed` table is unavailable, which took its time.
        """
        with green.holding(self._lock):
            self._wait_for_steps()
            self._join()
            if self._is_watching:
                _hear_ranks()
            tables = list(self.tables.values())
            try:
                outputs = self._pull(tables, lookups, wanted)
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

    def _pull(self, tables: list[Rows], lookups: Sequence[Lookup], wanted: Any) -> list[Any]:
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
        for rows in (own for own in tables if own in wanted or not own.is_current()):
            for use, at in rows.renew(wanted.get(rows)):
                if len(keys := rows.keys[at]):
                    features.append(each_id(len(uses), keys))
                    uses.append(use)
                    outputs.append(staging(len(keys), use.dim, HOST))
                    renewed.append((rows, at, outputs[-1]))
                    created += [(rows.name, keys)] * use.inserts
        if not uses:
            return []
        if was_in_place(_mneme.look_up(uses, features, [], outputs, None, at_nodes)):
            for use in uses:
                use.source.is_in_place = True
        for rows, at, values in renewed:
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
    keys = _mneme.keys_to_pull(uses, features) if writes.watchers else [None] * len(uses)
    writes.note_keys([(use.source.short_name, own) for use, own in zip(uses, keys) if use.inserts])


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
