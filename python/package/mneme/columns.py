"""The columns of a pandas, polars or Arrow frame: what each holds, and its keys or values."""

from __future__ import annotations

import collections
import decimal
import numbers
import re
import uuid
from typing import Any

import numpy as np

from mneme import _mneme, arrays, arrow
from mneme.arrays import Array

#: The cells that are sampled to infer what a column of objects holds.
SAMPLE_ROWS = 64

#: The most numbers in a row.
ROW_NUMBERS_MAX = 65536


class Faults:
    """The rows with a null or an unreadable cell. The first is refused, unless they are skipped."""

    other_keys = "name another column with keys=, or give no_keys=True"

    def __init__(self, rows: int, skip: bool, table: str) -> None:
        self.is_bad = np.zeros(rows, dtype=bool)
        self.first: str | None = None
        self.table = table
        self._skip = skip

    def note(self, column: str, rows: Any, why: str) -> None:
        """Notes that the cells of a column in these rows are bad."""
        if len(rows) == 0:
            return
        line = f"row {rows[0]} (column '{column}') {why}"
        if not self._skip:
            line = f"the data frame: {line}; skip_bad_rows leaves such rows out"
            raise arrays.invalid(line, self.table)
        self.is_bad[rows] = True
        self.first = self.first or line


class Column:
    """A series with its name, and its kind in the words of `_mneme.choose_columns`."""

    def __init__(self, name: str, series: Any, is_index: bool = False) -> None:
        self.name, self.is_index = name, is_index
        read = arrow.cells_of if type(series).__module__.startswith("pyarrow") else _cells_of
        self._is_null, self._cells, self._series = read(series)
        self.kind = _kind(self._cells) if len(self._cells) or not len(self._is_null) else "empty"

    def _spread(self, present: Array, faults: Faults) -> Array:
        """Puts the cells that are not null in their rows, and notes the others."""
        faults.note(self.name, np.flatnonzero(self._is_null), "has a null")
        if not self._is_null.any():
            return present
        whole = np.zeros((len(self._is_null), *present.shape[1:]), present.dtype)
        whole[~self._is_null] = present
        return whole

    def keys(self, strings: bool, faults: Faults) -> Array:
        """The cells as string ids, or as integers with their sign."""
        cells = self._cells
        if cells.dtype.kind not in "iu" or strings:
            bits = np.finfo(cells.dtype).nmant + 1 if cells.dtype.kind == "f" else 53
            try:
                cells = np.array([_key(cell, strings, bits) for cell in cells.tolist()], object)
            except ValueError as error:
                line = f"the data frame: column '{self.name}' {error}: {faults.other_keys}"
                raise arrays.invalid(line, faults.table) from None
        return self._spread(cells, faults)

    def matrix(self, faults: Faults, width: int | None = None) -> Array:
        """The cells as rows of `width` numbers, or as many as most have. A bad row holds zeros."""
        cells, rows = self._cells, np.flatnonzero(~self._is_null)
        if cells.dtype.kind in "iuf" and cells.ndim < 3:
            found = cells[:, None] if cells.ndim == 1 else cells
        else:
            found = self._stack(rows, faults, width)
        if found.dtype.kind == "f" and self.kind in ("vector", "list"):
            # NumPy has no null, so one inside a list arrives as NaN.
            for at in np.flatnonzero(np.isnan(found).any(axis=1)).tolist():
                cell = self._series[at]
                if hasattr(cell, "__iter__") and any(item is None for item in cell):
                    faults.note(self.name, [rows[at]], "has a null")
        return self._spread(found, faults)

    def _stack(self, rows: Array, faults: Faults, width: int | None) -> Array:
        vectors, bad = {}, []
        for at, cell in enumerate(self._cells):
            try:
                vectors[at] = _vector(cell)
            except ValueError as error:
                bad.append((at, str(error)))
        if not (vectors or width) and len(self._is_null):
            why = bad[0][1] if bad else "holds nothing but nulls"
            line = (
                f"the data frame: column '{self.name}' {why}; name the value columns with values="
            )
            raise arrays.invalid(line, faults.table)
        lengths = collections.Counter(len(vector) for vector in vectors.values())
        width = width or (lengths.most_common(1)[0][0] if lengths else 1)
        others = [(at, len(vector)) for at, vector in vectors.items() if len(vector) != width]
        bad += [(at, f"has {length} numbers, the other rows {width}") for at, length in others]
        dtype = np.result_type(np.uint8, *{vector.dtype for vector in vectors.values()})
        for at, why in sorted(bad):
            faults.note(self.name, [rows[at]], why)
            vectors[at] = np.zeros(width, dtype)
        return np.array([vectors[at] for at in range(len(rows))], dtype).reshape(-1, width)


def _cells_of(series: Any) -> tuple[Array, Array, Any]:
    """As `arrow.cells_of`, for a series of pandas or polars."""
    is_pandas = hasattr(series, "isna")
    is_null = np.asarray(series.isna() if is_pandas else series.is_null(), dtype=bool)
    # Without its nulls, a column of integers does not turn into floats.
    if is_null.any():
        series = series.dropna() if is_pandas else series.drop_nulls()
    is_struct = not is_pandas and hasattr(series.dtype, "fields")
    cells = np.fromiter(series, object) if is_struct else series.to_numpy()
    return is_null, cells, series.array if is_pandas else series


def columns_of(frame: Any) -> list[Column]:
    """All columns, and the index of pandas unless it only numbers the rows."""
    if hasattr(frame, "get_columns"):
        return [Column(series.name, series) for series in frame.get_columns()]
    if type(frame).__module__.startswith("pyarrow") and hasattr(frame, "num_columns"):
        frame = arrow.library().table(frame)
        return [Column(*named) for named in zip(frame.column_names, frame.columns)]
    if not hasattr(frame, "columns") or not hasattr(frame, "iloc"):
        wanted = "give a DataFrame of pandas or polars, or an Arrow table"
        raise TypeError(f"frame has type {type(frame).__name__}: {wanted}")
    columns = [Column(str(name), series) for name, series in frame.items()]
    index = frame.index
    for level, name in enumerate(index.names):
        series = index.get_level_values(level).to_series()
        if name is None and series.dtype.kind in "iu" and np.array_equal(series, range(len(index))):
            continue
        # pandas gives an index without a name this one in files.
        name = f"__index_level_{level}__" if name is None else str(name)
        if all(column.name != name for column in columns):
            columns.append(Column(name, series, is_index=index.nlevels == 1))
    return columns


def _kind(cells: Array) -> str:
    if cells.dtype.kind == "U":
        cells = cells[:SAMPLE_ROWS].astype(object)
    if cells.dtype.kind != "O":
        return _kind_of_array(cells.dtype, cells.ndim - 1)
    sample = cells[:SAMPLE_ROWS].tolist()
    if any(isinstance(cell, str) for cell in sample):
        return _mneme.kind_of_strings([cell for cell in sample if isinstance(cell, str)])
    kinds = {_kind_of_object(cell) for cell in sample}
    order = ("vector", "nested", "list", "double", "integer", "text", "binary", "unrelated")
    return next((kind for kind in order if kind in kinds), "other")


def _kind_of_array(dtype: np.dtype[Any], axes: int) -> str:
    """The kind of cells that have this dtype and so many axes."""
    if dtype.kind not in "iuf":
        return "unrelated" if axes or dtype.kind == "b" else "other"
    if axes == 0:
        return "integer" if dtype.kind != "f" else "double" if dtype.itemsize > 4 else "float"
    if axes == 1:
        return "vector" if dtype.kind == "f" or dtype.itemsize == 1 else "list"
    return "nested"


def _kind_of_object(cell: Any) -> str:
    if isinstance(cell, (bytes, uuid.UUID)):
        return "binary" if isinstance(cell, bytes) else "text"
    if isinstance(cell, decimal.Decimal):
        return "integer" if cell == cell.to_integral_value() else "double"
    if isinstance(cell, (bool, np.bool_)):
        return "unrelated"
    if isinstance(cell, numbers.Real):
        return "integer" if isinstance(cell, numbers.Integral) else "double"
    try:
        vector = _vector(cell)
    except ValueError:
        items = list(cell.values() if isinstance(cell, dict) else cell) if _is_many(cell) else []
        inner = {_kind_of_object(item) for item in items[:SAMPLE_ROWS] if item is not None}
        if inner & {"vector", "nested"}:
            return "nested"
        is_list = _is_many(cell) and not isinstance(cell, dict)
        return "other" if not is_list else "vector" if inner == {"double"} else "unrelated"
    if isinstance(cell, dict) and not _is_spark(cell):
        return "list" if _is_numbered(cell) or len(vector) != len(cell) else "other"
    return _kind_of_array(vector.dtype, 1)


def _is_many(cell: Any) -> bool:
    return isinstance(cell, (dict, list, tuple)) or getattr(cell, "ndim", 0) > 0


def _is_spark(cell: dict[Any, Any]) -> bool:
    return set(cell) == {"type", "size", "indices", "values"}


def _is_numbered(cell: dict[Any, Any]) -> bool:
    """Whether the fields of a struct are `field_0`, `field_1` and so on."""
    stems = {re.sub(r"\d+$", "#", str(name)) for name in cell}
    return len(stems) == 1 and stems.pop().endswith("#")


def _vector(cell: Any) -> Array:
    """The numbers of a cell. Raises `ValueError` with what is wrong with it."""
    if isinstance(cell, str):
        return np.array(_mneme.parse_vector(cell), np.float32)
    if isinstance(cell, dict):
        return _vector_of_struct(cell)
    try:
        vector: Array = np.asarray(cell.toArray() if hasattr(cell, "toArray") else cell)
    except (TypeError, ValueError):
        raise ValueError("has lists inside a list; a row is one list") from None
    if vector.dtype.kind == "O" and any(item is None for item in vector.flat):
        raise ValueError("has a null")
    if vector.dtype.kind == "O" and all(isinstance(x, numbers.Number) for x in vector.flat):
        vector = vector.astype(np.float64)
    if vector.ndim > 1:
        raise ValueError(f"has the shape {vector.shape}, which is not a list of numbers")
    if vector.dtype.kind not in "iuf" or vector.size == 0:
        raise ValueError(f"has {cell!r:.40}, which is not a list of numbers")
    return vector.reshape(-1)


def _vector_of_struct(cell: dict[Any, Any]) -> Array:
    """Spark ML's vector, a struct around one list, or a struct of elements."""
    if _is_spark(cell) and cell["type"] == 0:
        size, indices = int(cell["size"] or 0), np.asarray(cell["indices"], np.int64)
        if not 0 < size <= ROW_NUMBERS_MAX or ((indices < 0) | (indices >= size)).any():
            raise ValueError("has a sparse vector whose size and indices do not agree")
        dense = np.zeros(size)
        dense[indices] = cell["values"]
        return dense
    lists = [item for item in cell.values() if _is_many(item)]
    if _is_spark(cell) or len(lists) == 1:
        return _vector(cell["values"] if _is_spark(cell) else lists[0])
    names = sorted(cell, key=lambda name: (len(str(name)), name)) if _is_numbered(cell) else cell
    return _vector([cell[name] for name in names])


def _key(cell: Any, strings: bool, mantissa_bits: int) -> Any:
    """A cell as a string id or an integer. Raises `ValueError` if it is neither for certain."""
    if isinstance(cell, bytes) and cell.decode(errors="surrogateescape").isprintable():
        cell = cell.decode()
    if isinstance(cell, (str, uuid.UUID)):
        if strings:
            return str(cell)
        if re.fullmatch(r"-?[0-9]+", str(cell)):
            return int(str(cell))
    elif isinstance(cell, (numbers.Real, decimal.Decimal)) and np.isfinite(float(cell)):
        is_exact = not isinstance(cell, (float, np.floating)) or abs(cell) < 2**mantissa_bits
        whole = int(cell)  # type: ignore[arg-type]
        if is_exact and cell == whole:
            return str(whole) if strings else whole
    wanted = "strings or integers" if strings else "integers"
    raise ValueError(f"has {cell!r:.40}, and the table's keys are {wanted}")
