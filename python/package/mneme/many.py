"""Pulls and pushes of several tables in one call: see `Client.pull_many` and `push_many`."""

from __future__ import annotations

from collections.abc import Generator, Iterable, Mapping, Sequence
from typing import Any, TypeAlias, TypeVar

from mneme import writes
from mneme.calls import Call, outcome, raise_first
from mneme.deferred import name
from mneme.errors import InvalidError
from mneme.table import Table

T = TypeVar("T")

#: A table or its name.
Target = TypeVar("Target", bound=Table | str)

#: An option for all tables of a call, or for each of them.
PerTable: TypeAlias = T | Mapping[Any, T]


def pulls(
    keys: Mapping[Target, Any], out: Mapping[Target, Any] | None, missing: Any
) -> tuple[dict[Target, Any], list[Any] | None, Any]:
    """The keys by table, each table's `out` if any has one, and one `missing` or each table's."""
    if type(keys) is not dict:
        keys = dict(_mapping(keys))
    if not (out is None or isinstance(out, Mapping)):
        raise TypeError(
            f"out has type {type(out).__name__}: give a dict with an array for each table"
        )
    outs = None if out is None else _each("out", out, keys, None)
    if isinstance(missing, str) and missing == "default":
        return keys, outs, None
    policies = _each("missing", missing, keys, "default")
    writes.note_policies(keys, policies)
    return keys, outs, missing if isinstance(missing, str) else policies


def offsets(given: Mapping[Target, Any], keys: Mapping[Target, Any]) -> list[Any]:
    """Where the bags of each table begin, if its sums are wanted."""
    if not isinstance(given, Mapping):
        raise TypeError(
            f"offsets has type {type(given).__name__}: give a dict with those of each table"
        )
    return _each("offsets", given, keys, None)


def pushes(
    given: Mapping[Target, tuple[Any, Any]], mode: Any, step: Any, lr: Any
) -> list[tuple[Any, ...]]:
    """The arguments of each table's push."""
    for table, pair in _mapping(given).items():
        if not isinstance(table, (str, Table)):
            raise TypeError(f"the dict's key {table!r} is not a table: give a Table or its name")
        if not isinstance(pair, tuple) or len(pair) != 2:
            raise TypeError(f"the push to table '{name(table)}' is not a tuple of keys and values")
    modes = _each("mode", mode, given, "gradient")
    options = zip(modes, _each("step", step, given, None), _each("lr", lr, given, None))
    return [(table, *pair, *own) for (table, pair), own in zip(given.items(), options)]


def _mapping(given: Mapping[Target, Any]) -> Mapping[Target, Any]:
    if not isinstance(given, Mapping):
        raise TypeError(f"{type(given).__name__} is not a dict with an entry for each table")
    return given


def _each(name: str, option: Any, tables: Mapping[Any, Any], default: Any) -> list[Any]:
    if not isinstance(option, Mapping):
        return [option] * len(tables)
    for table in option:
        if table not in tables:
            raise InvalidError(f"{name}: {table!r} is not among the tables of the call")
    return [option.get(table, default) for table in tables]


def collect(tables: Iterable[Target], outcomes: Sequence[Any]) -> dict[Target, Any]:
    """The results by table. Raises the first error, with the rest in its `others`."""
    if errors := [own for own in outcomes if isinstance(own, Exception)]:
        for error in errors:
            vars(error)["_position"] = outcomes.index(error)
        raise_first(errors)
    return dict(zip(tables, outcomes))


class _NoJob:
    """The job of a call without tables, which has ended."""

    def done(self) -> bool:
        return True

    def wait(self, timeout: float | None = None) -> bool:
        return True

    def cancel(self) -> None:
        pass


class Calls(Call[dict[Target, Any]]):
    """Pushes to several tables as one call. Their jobs end in order, and are cancelled together."""

    def __init__(self, tables: Iterable[Target], calls: Sequence[Call[Any]]) -> None:
        ended: Any = _NoJob()
        super().__init__(calls[-1]._job if calls else ended)
        self._tables, self._calls = list(tables), calls

    def done(self) -> bool:
        return all(call.done() for call in self._calls)

    def _end(self) -> dict[Target, Any]:
        return collect(self._tables, [outcome(call) for call in self._calls])

    def cancel(self) -> None:
        for call in self._calls:
            call.cancel()

    def _give_up(self) -> None:
        for call in self._calls:
            call._give_up()

    def __await__(self) -> Generator[Any, Any, dict[Target, Any]]:
        return (yield from super().__await__()) if self._calls else {}
