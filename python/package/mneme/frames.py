"""Data frames of pandas and polars into tables and back.

Both are used by what they have in common, `columns`, `frame[name].to_numpy()` and a constructor
that takes a dict, so that the package needs neither.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any, Optional

import numpy as np
import numpy.typing as npt

from mneme import _mneme, arrays
from mneme.files import Imported

if TYPE_CHECKING:
    from mneme.table import Table

Array = npt.NDArray[Any]

#: Rows of a data frame go to the cluster in pushes of so many bytes: enough to be fast, and a
#: deadline is for one of them.
PUSH_BYTES = 16 << 20


def import_dataframe(
    table: Table,
    frame: Any,
    keys: Optional[str],
    no_keys: bool,
    values: list[str],
    deadline: Optional[float],
) -> Imported:
    """See `Table.import_dataframe`."""
    if no_keys and keys is not None:
        raise arrays.invalid("keys and no_keys: only one can be given", table.name)
    columns, described = _columns(frame), table.describe()
    planes = {plane["name"]: plane["width"] for plane in described["planes"]}
    strings = table.key_type == "string"
    if not values:
        values = _of_rows(columns, planes, keys, no_keys, table.name, strings)
    elif unknown := [name for name in values if name not in columns]:
        raise arrays.invalid(f"values: the data frame has no column '{unknown[0]}'", table.name)
    rows = _rows(table, [columns[name] for name in values], planes)
    beside = {name: column for name, column in columns.items() if name not in values}
    kinds = [(name, _kind(column)) for name, column in beside.items()]
    at, left_out = _mneme.key_column(kinds, keys, no_keys, strings)
    key_column = None if at is None else list(beside)[at]
    ids: Array
    if key_column is not None and strings:
        ids = np.array(arrays.strings(beside[key_column])[0], dtype=object)
    elif key_column is not None:
        ids = arrays.keys(beside[key_column])
    elif described["kind"] == "dense" and len(rows) != described["rows"]:
        line = f"the data frame has {len(rows)} rows, table '{table.name}' {described['rows']}"
        raise arrays.invalid(f"{line}: name the column with their ids by keys", table.name)
    elif described["kind"] == "dense" or no_keys:
        ids = np.arange(len(rows), dtype=np.uint64)
    else:
        line = "the data frame has no column that is called as keys are: name it by keys"
        raise arrays.invalid(line, table.name)
    _refuse_duplicates(ids, table.name)
    count = max(1, PUSH_BYTES // described["row_bytes"])
    for first in range(0, len(rows), count):
        piece = slice(first, first + count)
        table.push(ids[piece], rows[piece], mode="assign", deadline=deadline)
    size = len(rows) * described["row_bytes"]
    return Imported(table.name, len(rows), size, "mutable", 0, key_column, left_out)


def _columns(frame: Any) -> dict[str, Array]:
    """All columns as arrays: those of vectors have two axes."""
    if not hasattr(frame, "columns") or not hasattr(frame, "__getitem__"):
        raise TypeError(
            f"frame is {type(frame).__name__}: a DataFrame of pandas or polars is wanted"
        )
    if any(name is not None for name in getattr(getattr(frame, "index", None), "names", ())):
        frame = frame.reset_index()  # pandas keeps ids there, once it was told of them
    columns = {str(name): _array(frame[name].to_numpy()) for name in frame.columns}
    index = np.asarray(getattr(frame, "index", ()))
    if _kind(index) == "U":
        columns["__index_level_0__"] = index  # as pandas calls it in files
    return columns


def _array(column: Array) -> Array:
    if column.dtype.kind != "O" or _kind(column) == "U":
        return column
    try:
        return np.asarray(column.tolist())  # vectors of one length, or ints
    except ValueError:
        return column


def _kind(column: Array) -> str:
    if column.dtype.kind == "O" and any(isinstance(item, str) for item in column):
        return "U"
    return column.dtype.kind if column.ndim == 1 else "O"


def _of_rows(
    columns: dict[str, Array],
    planes: dict[str, int],
    keys: Optional[str],
    no_keys: bool,
    table: str,
    strings: bool,
) -> list[str]:
    """The columns that make up the rows, where nobody names them."""
    if len(planes) > 1:
        if missing := [name for name in planes if name not in columns]:
            raise arrays.invalid(f"the data frame has no column for plane '{missing[0]}'", table)
        return list(planes)
    vectors = [name for name, column in columns.items() if column.ndim == 2]
    if len(vectors) > 1:
        raise arrays.invalid(f"choose a column of rows by values: {', '.join(vectors)}", table)
    if vectors:
        return vectors
    at, _ = _mneme.key_column([(n, _kind(c)) for n, c in columns.items()], keys, no_keys, strings)
    numbers = [n for i, (n, c) in enumerate(columns.items()) if i != at and _kind(c) in "iuf"]
    if len(numbers) != sum(planes.values()):
        line = f"the data frame has no column of vectors, and {len(numbers)} of numbers"
        raise arrays.invalid(
            f"{line}; a row has {sum(planes.values())}: name them by values", table
        )
    return numbers


def _rows(table: Table, columns: list[Array], planes: dict[str, int]) -> Array:
    """The rows that these columns make up."""
    parts = [column.reshape(len(column), -1) for column in columns]
    dtype = table.dtype
    if dtype.fields is None:
        whole = parts[0] if len(parts) == 1 else np.concatenate(parts, axis=1)
        return arrays.numbers(whole, dtype, table.name)
    rows = np.zeros(len(parts[0]), dtype)
    for (name, width), part in zip(planes.items(), parts):
        if part.shape[1] != width:
            line = f"column '{name}' has {part.shape[1]} numbers a row, its plane {width}"
            raise arrays.invalid(line, table.name)
        rows[name] = arrays.numbers(part, dtype[name].base, table.name)
    return rows


def _refuse_duplicates(ids: Array, table: str) -> None:
    known, counts = np.unique(ids, return_counts=True)
    if len(known) < len(ids):
        line = f"key {known[counts > 1][0]} occurs several times in the data frame"
        raise arrays.invalid(f"{line}: leave one row of each", table)


def export_dataframe(table: Table, library: str, deadline: Optional[float]) -> Any:
    """See `Table.export_dataframe`."""
    make = importlib.import_module(library).DataFrame
    pieces = list(table.scan(deadline=deadline))
    empty = table.pull(np.empty(0, np.uint64))
    keys = np.concatenate([np.empty(0, np.uint64), *(keys for keys, _ in pieces)])
    rows = np.concatenate([empty, *(rows for _, rows in pieces)])
    # In order; a key that was removed and made again meanwhile may have been seen twice.
    keys, order = np.unique(keys, return_index=True)
    rows, first = rows[order], 0
    columns: dict[str, Any] = {"keys": keys}
    for plane in table.describe()["planes"]:
        name, end = plane["name"], first + plane["width"]
        part: Array = rows[name] if rows.dtype.fields is not None else rows[:, first:end]
        if part.dtype.kind not in "iu":
            part = part.astype(np.float32)  # data frames know no narrower floats
        columns[name], first = part[:, 0] if plane["width"] == 1 else list(part), end
    return make(columns)
