"""A sealed version that many processes write, and that one commit publishes."""

from __future__ import annotations

import contextlib
import itertools
import json
from collections.abc import Iterable, Iterator, Sequence, Sized
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import numpy.typing as npt

from mneme import _mneme, arrays, arrow, files, frames, words, writes
from mneme.arrays import Array
from mneme.columns import Column, Faults, columns_of
from mneme.errors import InvalidError, MnemeError, NoTableError, NotFiniteError, NotPermittedError

if TYPE_CHECKING:
    from mneme.client import Client


#: A client with few rights is not told whether a table exists.
MISSING = (NoTableError, NotPermittedError)


class Choice(NamedTuple):
    """The columns that were taken from a frame."""

    key: str
    values: tuple[str, ...]
    left_out: tuple[str, ...]
    warnings: tuple[str, ...]
    #: The names for the table to record.
    names: tuple[str, ...] = ()
    has_negative_keys: bool = False


class Rows(NamedTuple):
    """The keys of some frames, as uint64 or as strings, and their values as float32."""

    keys: Array
    values: Array
    choices: frozenset[Choice]


@dataclass(frozen=True)
class Receipt:
    """What one attempt of a task has written. It can be pickled."""

    #: The number of rows.
    rows: int
    _token: str = field(repr=False)
    _choices: frozenset[Choice] = field(repr=False)


class _Refusing(Faults):
    """Refuses the first bad row, and names its key: its position in a batch would not help."""

    other_keys = "name another column with keys="

    def __init__(self, table: str, keys: Array | None = None) -> None:
        super().__init__(0, False, table)
        self._keys = keys

    def note(self, column: str, rows: Any, why: str) -> None:
        if len(rows):
            row = "a row" if self._keys is None else f"key {self._keys.item(rows[0])!r}"
            raise arrays.invalid(f"{row} (column '{column}') {why}", self.table)


def _is_empty(frame: object) -> bool:
    return isinstance(frame, Sized) and len(frame) == 0


def _choose(name: str, frame: Any, wanted: dict[str, Any]) -> tuple[Column, list[Column], Choice]:
    columns = columns_of(frame)
    kinds = [(column.name, column.kind, column.is_index) for column in columns]
    key, values, left_out, warnings, elements = _mneme.choose_columns(kinds, wanted)
    if key is None:
        line = "the data frame has no key column (id, key, *_id, sku): name one with keys="
        raise arrays.invalid(line, name)
    chosen = [columns[at] for at in values]
    names = tuple(column.name for column in chosen)
    choice = Choice(columns[key].name, names, (*left_out,), (*warnings,), (*elements,))
    return columns[key], chosen, choice


def begin(
    client: Client,
    name: str,
    like: Any,
    keys: str | None,
    values: str | Sequence[str] | None,
    options: dict[str, Any],
) -> VersionJob:
    """See `Client.begin_version`."""
    wanted: dict[str, Any] = {"keys": keys, "no_keys": False, "values": files.names(values)}
    wanted.update(columns=[], has_names=False, is_first=True)
    # A job's values are numbers of any type, so `cast` only names the dtype of the table.
    cast, options["version"]["cast"] = options["version"]["cast"], None
    options["definition"] = None
    try:
        table = client.table(name)
    except MISSING as error:
        if like is None:
            raise type(error)(f"{error}; with like=FRAME the job creates a table") from None
        _describe_new(name, like, cast, wanted, options)
    else:
        described = table.describe()
        planes = arrays.pulled_planes(described)
        wanted["columns"] = described.get("columns", [])
        wanted["has_names"] = "columns" in described
        wanted["is_first"] = not (described["generation"] or described["rows"])
        # A merge says nothing about the order of the rows that it leaves.
        wanted["has_names"] |= options["merge"] and not wanted["is_first"]
        wanted["planes"] = [(plane["name"], plane["width"]) for plane in planes]
        wanted["strings"] = table.key_type == "string"
        options["create"] = cast and (cast, table.dim)
    return VersionJob(client, name, _mneme.begin_version(client._link, name, options), wanted)


def _describe_new(
    name: str, like: Any, cast: str | None, wanted: dict[str, Any], options: dict[str, Any]
) -> None:
    """Adds the keys and rows of a new table to `wanted` and `options`."""
    if _is_empty(like):
        raise arrays.invalid("the data frame has no rows", name)
    key_type = options["key_type"]
    definition, planes = _definition(like, wanted)
    wanted.update(planes=planes, strings=key_type and key_type == "string")
    key, columns, choice = _choose(name, like, wanted)
    key_type = key_type or ("string" if key.kind in ("text", "binary") else "u64")
    faults = _Refusing(name, key.keys(key_type == "string", _Refusing(name)))
    parts = [column.matrix(faults) for column in columns]
    rows = np.hstack(parts)
    if planes == [(column.name, part.shape[1]) for column, part in zip(columns, parts)]:
        definition["planes"] = [
            {**own, "dtype": cast or _dtype(part)} for own, part in zip(definition["planes"], parts)
        ]
        options["definition"] = json.dumps(definition)
        wanted["meaning"] = definition.get("meaning", {})
    else:
        planes = [("values", rows.shape[1])]
    options.update(key_type=key_type, create=(cast or _dtype(rows), rows.shape[1]))
    wanted.update(strings=key_type == "string", planes=planes, columns=[*choice.names])


def _dtype(rows: Array) -> str:
    return words.dtype(rows.dtype) if rows.dtype in (np.float16, np.int8, np.uint8) else "f32"


def _definition(like: Any, wanted: dict[str, Any]) -> tuple[dict[str, Any], list[tuple[str, int]]]:
    """The table definition in a frame, and its planes, unless the user chose other columns."""
    with contextlib.suppress(ValueError, TypeError, KeyError):
        definition = json.loads(arrow.definition_of(like) or "")
        planes = [(plane["name"], plane["width"]) for plane in definition["planes"]]
        if not wanted["values"] and dict(planes).keys() <= {own.name for own in columns_of(like)}:
            return definition, planes
    return {}, []


class VersionJob:
    """A version that is being written: `Client.begin_version` begins one.

    It can be pickled for other processes, and holds no secret. At the end of a `with` it is
    aborted, unless it was committed, or its commit was refused for what `force` accepts.
    """

    def __init__(self, client: Client, name: str, token: str, wanted: dict[str, Any]) -> None:
        self._client, self._name, self._token, self._wanted = client, name, token, wanted
        self._job = _mneme.VersionJob(name, token)
        self._committed: tuple[frozenset[Receipt], files.Imported] | None = None
        self._needs_force = False

    def __reduce__(self) -> tuple[Any, ...]:
        return VersionJob, (self._client, self._name, self._token, self._wanted)

    def __repr__(self) -> str:
        return f"<mneme.VersionJob of '{self._name}', {self.shards} shards>"

    def __enter__(self) -> VersionJob:
        return self

    def __exit__(self, *error: object) -> None:
        if not self._needs_force:
            with contextlib.suppress(MnemeError):  # `prune` removes what is left
                self.abort()

    @property
    def shards(self) -> int:
        """The number of shards. All rows of a shard must go to one task."""
        return self._job.shards()

    def shard_of(self, keys: npt.ArrayLike) -> npt.NDArray[np.int32]:
        """The shard of each key. A column of a frame is read as `write` reads it."""
        is_text = self._wanted["strings"]
        if hasattr(keys, "is_null") or hasattr(keys, "dropna") and hasattr(keys, "iloc"):
            keys = Column("keys", keys).keys(is_text, _Refusing(self._name))
        return self._job.shard_of(arrays.strings(keys)[0] if is_text else arrays.keys(keys).ravel())

    def write(self, batches: Any, *, shards: Iterable[int] = ()) -> Receipt:
        """Makes one attempt of a task. It needs the repository's storage, and not the cluster.

        `batches` is a frame of Arrow, pandas or polars, or any number of them. The task has the
        shards of its rows, and `shards`: name those for which it may get no row.

        Raises `InvalidError` with the key of a bad row or of a duplicate, and `SnapshotError` if
        the repository cannot be written.
        """
        is_one = hasattr(type(batches), "columns") or isinstance(batches, dict)
        return self._write(self._rows([batches] if is_one else batches), shards)

    def _rows(self, batches: Iterable[Any]) -> Iterator[Rows]:
        name, is_text, planes = self._name, self._wanted["strings"], dict(self._wanted["planes"])
        for frame in itertools.filterfalse(_is_empty, batches):
            key, columns, choice = _choose(name, frame, self._wanted)
            arrow.check_columns(name, arrow.definition_of(frame), self._wanted)
            ids = key.keys(is_text, _Refusing(name))
            width = sum(planes.values()) if len(columns) == 1 else None
            parts = [column.matrix(_Refusing(name, ids), width) for column in columns]
            try:
                values = frames.rows_of(name, np.dtype(np.float32), columns, parts, planes)
            except InvalidError as error:
                where = f"the rows from key {ids.item(0)!r} on"
                if isinstance(error, NotFiniteError):
                    where = f"key {ids.item(error.index or 0)!r}"
                raise arrays.invalid(f"{where}: {error}", name) from None
            choice = choice._replace(has_negative_keys=not is_text and frames.has_negative(ids))
            yield Rows(ids if is_text else arrays.keys(ids), values, frozenset([choice]))

    def _write(self, pieces: Iterable[Rows], shards: Iterable[int] = ()) -> Receipt:
        writer = self._job.writer(list(shards))
        count = 0
        choices: frozenset[Choice] = frozenset()
        for keys, values, own in pieces:
            writer.put(keys.tolist() if self._wanted["strings"] else keys, values.ravel())
            count += len(keys)
            choices |= own
        return Receipt(count, writer.finish(), choices)

    def commit(
        self, receipts: Iterable[Receipt], *, delete_keys: Any = None, force: bool = False
    ) -> files.Imported:
        """Publishes the rows of these receipts, all or nothing, and removes the job's files.

        A job with `merge=True` also deletes the keys `delete_keys`, or those that an earlier
        attempt was given. `force` accepts a version that fails the checks of `Client.publish`.

        Raises `InvalidError` for such a version, if a shard is in no receipt or in two that differ,
        or if a dense table would lack a row; `LimitError`; `SnapshotError`. The job then stays
        open, and the commit can be repeated. No repeat publishes the rows a second time.
        """
        given = frozenset(receipts)
        if not all(isinstance(receipt, Receipt) for receipt in given):
            raise TypeError("receipts: each must be what `write` has returned")
        if self._committed is None or self._committed[0] != given:
            if delete_keys is not None:
                self._wanted["deleted"] = delete_keys
            deleted = files.keys_to_delete(self._wanted.get("deleted"))
            self._needs_force = False
            try:
                self._committed = given, self._commit(given, deleted, bool(force))
            except InvalidError as error:
                self._needs_force = "give force=True" in str(error)
                raise
        return self._committed[1]

    def _commit(self, receipts: frozenset[Receipt], deleted: Any, force: bool) -> files.Imported:
        choices = sorted({choice for receipt in receipts for choice in receipt._choices})
        if len({choice[:2] for choice in choices}) > 1:
            one, last = ([own.key, *own.values] for own in (choices[0], choices[-1]))
            line = f"some rows are from the columns {one}, and others from {last}"
            raise arrays.invalid(f"{line}: name them with keys= and values=", self._name)
        self._client._pushes.wait([self._name])
        link, wanted = self._client._link, self._wanted
        first = choices[0] if choices else Choice("", (), (), ())
        defined = wanted.get("meaning", {})
        is_signed = wanted["is_first"] and any(choice.has_negative_keys for choice in choices)
        names = [] if wanted["has_names"] else [*first.names] or defined.get("columns", [])
        # Spark shows unsigned keys as negative too, so the source table's definition decides.
        meaning = (bool(defined.get("signed_keys", is_signed)), names)
        tokens = [receipt._token for receipt in receipts]
        with writes.changing([self._name]):
            report = json.loads(self._job.commit(link, tokens, deleted, meaning, force))
        lines = {line for choice in choices for line in choice.warnings}
        merged = report.get("merged")
        rows = merged["replaced_rows"] + merged["added_rows"] if merged else report["rows"]
        return files.Imported(
            table=self._name,
            rows=rows,
            bytes=report["bytes"] // max(report["rows"], 1) * rows,
            state="waiting" if report.get("staged") else "sealed",
            generation=report["generation"],
            key_column=first.key or None,
            left_out=[*first.left_out],
            value_columns=[*first.values],
            merged=merged,
            deleted_rows=merged["deleted_rows"] if merged else 0,
            replaced_rows=report.get("replaced_rows"),
            replaced_incomplete=report.get("replaced_incomplete", False),
            dim=sum(width for _, width in self._wanted["planes"]),
            warnings=files.warn([*sorted(lines), *report.get("warnings", ())]),
            quantized=report.get("quantized"),
        )

    def abort(self) -> None:
        """Ends the job and removes its files. It does nothing if the job has ended."""
        self._job.abort(self._client._link)
