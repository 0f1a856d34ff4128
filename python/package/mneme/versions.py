"""A sealed version that many processes write, and that one commit publishes."""

from __future__ import annotations

import contextlib
import itertools
import json
from collections.abc import Iterable, Iterator, Sequence, Sized
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple, Optional, Union

import numpy as np
import numpy.typing as npt

from mneme import _mneme, arrays, files, frames, notices, words
from mneme.columns import Column, Faults, columns_of
from mneme.errors import InvalidError, MnemeError, NoTableError, NotFiniteError, NotPermittedError

if TYPE_CHECKING:
    from mneme.client import Client

Array = npt.NDArray[Any]


#: A client with few rights is not told whether a table exists.
MISSING = (NoTableError, NotPermittedError)


class Choice(NamedTuple):
    """The columns that were taken from a frame."""

    key: str
    values: tuple[str, ...]
    left_out: tuple[str, ...]
    warnings: tuple[str, ...]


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
    """Refuses the first bad row by its key. Its position in a batch would tell nobody anything."""

    other_keys = "name another column by keys"

    def __init__(self, table: str, keys: Optional[Array] = None) -> None:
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
    key, values, left_out, warnings = _mneme.choose_columns(kinds, wanted)
    if key is None:
        line = "the data frame has no key column (id, key, *_id, sku): name it by keys"
        raise arrays.invalid(line, name)
    chosen = [columns[at] for at in values]
    names = tuple(column.name for column in chosen)
    return columns[key], chosen, Choice(columns[key].name, names, (*left_out,), (*warnings,))


def begin(
    client: Client,
    name: str,
    like: Any,
    keys: Optional[str],
    values: Union[str, Sequence[str], None],
    options: dict[str, Any],
) -> VersionJob:
    """See `Client.begin_version`."""
    wanted: dict[str, Any] = {"keys": keys, "no_keys": False, "values": files.names(values)}
    try:
        table = client.table(name)
    except MISSING as error:
        if like is None:
            raise type(error)(f"{error}; with like=FRAME the job creates a table") from None
        _describe_new(name, like, wanted, options)
    else:
        planes = arrays.pulled_planes(table.describe())
        wanted["planes"] = [(plane["name"], plane["width"]) for plane in planes]
        wanted["strings"] = table.key_type == "string"
        options["create"] = options["cast"] and (options["cast"], table.dim)
    return VersionJob(client, name, _mneme.begin_version(client._link, name, options), wanted)


def _describe_new(name: str, like: Any, wanted: dict[str, Any], options: dict[str, Any]) -> None:
    """Adds the keys and rows of a new table to `wanted` and `options`."""
    if _is_empty(like):
        raise arrays.invalid("the data frame has no rows", name)
    key_type = options["key_type"]
    wanted.update(planes=[], strings=key_type and key_type == "string")
    key, columns, _ = _choose(name, like, wanted)
    key_type = key_type or ("string" if key.kind in ("text", "binary") else "u64")
    faults = _Refusing(name, key.keys(key_type == "string", _Refusing(name)))
    rows = np.hstack([column.matrix(faults) for column in columns])
    dtype = words.dtype(rows.dtype) if rows.dtype in (np.float16, np.int8, np.uint8) else "f32"
    options.update(key_type=key_type, create=(options["cast"] or dtype, rows.shape[1]))
    wanted.update(strings=key_type == "string", planes=[("values", rows.shape[1])])


class VersionJob:
    """A version that is being written: `Client.begin_version` begins one.

    It can be pickled for other processes, and holds no secret. At the end of a `with` it is
    aborted, unless it was committed.
    """

    def __init__(self, client: Client, name: str, token: str, wanted: dict[str, Any]) -> None:
        self._client, self._name, self._token, self._wanted = client, name, token, wanted
        self._job = _mneme.VersionJob(name, token)
        self._committed: Optional[tuple[frozenset[Receipt], files.Imported]] = None

    def __reduce__(self) -> tuple[Any, ...]:
        return VersionJob, (self._client, self._name, self._token, self._wanted)

    def __repr__(self) -> str:
        return f"<mneme.VersionJob of '{self._name}', {self.shards} shards>"

    def __enter__(self) -> VersionJob:
        return self

    def __exit__(self, *error: object) -> None:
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

    def commit(self, receipts: Iterable[Receipt]) -> files.Imported:
        """Publishes the rows of these receipts, all or nothing, and removes the job's files.

        Raises `InvalidError` if a shard is in no receipt or in two that differ, or if a dense table
        would lack a row; `LimitError`; `SnapshotError`. The job then stays open, and the commit can
        be repeated. No repeat publishes the rows a second time.
        """
        given = frozenset(receipts)
        if not all(isinstance(receipt, Receipt) for receipt in given):
            raise TypeError("receipts: each must be what `write` has returned")
        if self._committed is None or self._committed[0] != given:
            self._committed = given, self._commit(given)
        return self._committed[1]

    def _commit(self, receipts: frozenset[Receipt]) -> files.Imported:
        choices = sorted({choice for receipt in receipts for choice in receipt._choices})
        if len({choice[:2] for choice in choices}) > 1:
            first, last = ([own.key, *own.values] for own in (choices[0], choices[-1]))
            line = f"some rows are from the columns {first}, and others from {last}"
            raise arrays.invalid(f"{line}: name them by keys and values", self._name)
        link = self._client._link
        report = json.loads(self._job.commit(link, [receipt._token for receipt in receipts]))
        notices.of_new_tenants(link)
        lines = {line for choice in choices for line in choice.warnings}
        return files.Imported(
            table=self._name,
            rows=report["rows"],
            bytes=report["bytes"],
            state="sealed",
            generation=report["generation"],
            key_column=choices[0].key,
            left_out=[*choices[0].left_out],
            value_columns=[*choices[0].values],
            dim=sum(width for _, width in self._wanted["planes"]),
            warnings=files.warn([*sorted(lines), *report.get("warnings", ())]),
            quantized=report.get("quantized"),
        )

    def abort(self) -> None:
        """Ends the job and removes its files. It does nothing if the job has ended."""
        self._job.abort(self._client._link)
