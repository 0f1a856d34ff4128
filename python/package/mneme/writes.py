"""Counts the changes that this process makes to tables, so that prefetched rows can be discarded.

A change is counted when it has ended or failed, before the program learns of that. Rows that were
read before are then known to be old, and later reads see the change.
"""

from __future__ import annotations

import collections
import contextlib
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import Any

#: The changes of each table that `mneme.torch` reads, by its `short_name`.
counts: dict[str, int] = collections.defaultdict(int)

#: The number of readers of each of those tables.
_readers: dict[str, int] = collections.defaultdict(int)

#: Those in which this process has created rows by a pull with `missing="init"`. Its end is not
#: known, so a row that was read as missing is never used again.
initialized: set[str] = set()

#: Each is called after a change of one of those tables.
listeners: list[Callable[[], None]] = []

#: The `on_changed` of each is told the keys of `note_keys`.
watchers: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()


def short_name(table: Any) -> str:
    """The name of a table or handle without its tenant."""
    return str(getattr(table, "name", table)).rpartition("/")[2]


def follow(name: str, reader: object) -> None:
    """Counts the changes of a table for as long as `reader` exists."""
    _readers[name] += 1
    counts.setdefault(name, 0)
    weakref.finalize(reader, _forget, name).atexit = False


def _forget(name: str) -> None:
    _readers[name] -= 1
    if not _readers[name]:
        del _readers[name], counts[name]
        initialized.discard(name)


def note_policies(tables: Iterable[Any], policies: Iterable[object]) -> None:
    """A pull of these tables is about to begin, each with its argument `missing`."""
    for table, policy in zip(tables, policies):
        if isinstance(policy, str) and policy == "init":
            note_initialized(table)


def note_initialized(table: Any) -> None:
    """A pull that may create rows of this table is about to begin."""
    if counts and (name := short_name(table)) in counts:
        initialized.add(name)


def note(tables: Iterable[Any] | None = None) -> None:
    """Counts a change of these tables, or of all."""
    names = list(counts) if tables is None else [*counts.keys() & map(short_name, tables)]
    for name in names:
        counts[name] += 1
    for listener in listeners if names else ():
        listener()


def note_keys(changed: Iterable[tuple[str, Any]], but: object = None) -> None:
    """Counts a change of only some keys of each table, which is given by its `short_name`."""
    if not watchers:
        for name, _ in changed:
            if name in counts:
                counts[name] += 1
        return
    by_name: dict[str, list[Any]] = {}
    for name, keys in changed:
        if name in by_name:
            by_name[name].append(keys)
        elif name in counts:
            by_name[name] = [keys]
            counts[name] += 1
    for watcher in [own() for own in watchers.valuerefs()]:
        if watcher is not None and watcher is not but:
            watcher.on_changed(by_name)


def discard_all() -> None:
    """Counts a change of all tables that another process has made."""
    for name in list(counts):
        counts[name] += 1


@contextlib.contextmanager
def changing(tables: Iterable[Any] | None = None) -> Iterator[None]:
    """The block may change these tables, or any."""
    try:
        yield
    finally:
        note(tables)
