"""A table's rows as Arrow batches, and Arrow columns as arrays. pyarrow is imported on demand."""

from __future__ import annotations

import contextlib
import importlib
import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np

from mneme import _mneme, arrays
from mneme.arrays import Array

if TYPE_CHECKING:
    from mneme.table import Table


#: The most rows in a batch. A node sends fewer if they are large.
BATCH_ROWS = 65536

#: The key under which metadata describe a table, as in an export.
NOTE = "mneme.table"


def library() -> Any:
    """The module `pyarrow`."""
    try:
        return importlib.import_module("pyarrow")
    except ImportError as error:
        raise ImportError("this needs pyarrow: pip install 'mneme-store[arrow]'") from error


@dataclass(frozen=True, eq=False)
class Partition:
    """One shard of a table, which can be pickled and read anywhere: see `Table.partitions`."""

    #: The shard's number.
    shard: int
    #: The `pyarrow.Schema` of its batches.
    schema: Any = field(repr=False)
    _table: Table = field(repr=False)
    _token: str = field(repr=False)

    def batches(self, *, deadline: float | None = None) -> Iterator[Any]:
        """The rows as `pyarrow.RecordBatch`es, in no particular order.

        `deadline` is that of each batch, in seconds. Raises `MnemeError` if the partition's
        version is no longer kept, or if a mutable shard moves meanwhile.
        """
        scan = self._table.begin_scan(deadline, False, self._token)
        return batches(self.schema, self._table._pieces(scan, BATCH_ROWS))


def schema_of(table: Table) -> Any:
    """The columns `keys`, and one for each plane. The metadata describe the table."""
    pa, described = library(), table.describe()
    integers = pa.int64() if described.get("signed_keys") else pa.uint64()
    fields = [("keys", pa.string() if table.key_type == "string" else integers)]
    for plane in arrays.pulled_planes(described):
        if plane["name"] == "keys":
            line = "a plane named 'keys' would collide with the key column"
            raise arrays.invalid(line, table.name)
        element = {"i8": pa.int8(), "u8": pa.uint8()}.get(plane["dtype"], pa.float32())
        width = plane["width"]
        fields.append((plane["name"], element if width == 1 else pa.list_(element, width)))
    return pa.schema(fields, {NOTE: _mneme.definition(table._client._link, table.name)})


def definition_of(frame: Any) -> str | None:
    """The definition of the source table in an Arrow frame's metadata, if it has one."""
    metadata = getattr(getattr(frame, "schema", None), "metadata", None)
    note = metadata.get(NOTE.encode()) if isinstance(metadata, dict) else None
    return None if note is None else str(note.decode(errors="replace"))


def check_columns(name: str, definition: str | None, wanted: dict[str, Any]) -> None:
    """Refuses vectors whose source table orders the same columns differently than `name`."""
    given: list[str] = []
    with contextlib.suppress(ValueError, TypeError, KeyError):
        given = json.loads(definition or "")["meaning"]["columns"]
    own = wanted["columns"]
    if not wanted["values"] and given != own and sorted(given) == sorted(own):
        line = f"table '{name}' has the columns {own}, but these rows have {given}"
        raise arrays.invalid(f"{line}: give values= to accept their order", name)


def batches(schema: Any, pieces: Iterable[tuple[Array, Array]]) -> Iterator[Any]:
    """The pieces of a scan as batches."""
    pa = library()
    for keys, rows in pieces:
        ids = keys.view(np.int64) if schema[0].type == pa.int64() else keys
        columns, first = [pa.array(ids, schema[0].type)], 0
        for plane in list(schema)[1:]:
            width = getattr(plane.type, "list_size", 1)
            part: Array = rows[plane.name] if rows.dtype.fields else rows[:, first : first + width]
            dtype = part.dtype if part.dtype.kind in "iu" else np.float32
            flat = pa.array(part.astype(dtype, copy=False).ravel())
            columns.append(flat if width == 1 else pa.FixedSizeListArray.from_arrays(flat, width))
            first += width
        yield pa.record_batch(columns, schema=schema)


def cells_of(column: Any) -> tuple[Array, Array, Any]:
    """Returns the null mask, the other cells as an array, and those with inner nulls kept."""
    pa = library()
    if isinstance(column, pa.ChunkedArray):
        column = column.chunk(0) if column.num_chunks == 1 else column.combine_chunks()
    if isinstance(column, pa.DictionaryArray):
        column = column.dictionary_decode()
    is_null = column.is_null().to_numpy(zero_copy_only=False)
    if column.null_count:
        column = column.drop_null()
    if isinstance(column, pa.ExtensionArray):
        # The storage of a tensor type is flat.
        if shape := getattr(column.type, "shape", None):
            _, flat, inner = cells_of(column.storage)
            return is_null, flat.reshape(-1, *shape) if flat.ndim == 2 else flat, inner
        cells = np.fromiter(column.to_pylist(), object)
        return is_null, cells, cells
    if hasattr(column, "value_lengths") and len(column) and not pa.types.is_map(column.type):
        items, lengths = column.flatten(), column.value_lengths().to_numpy()
        if items.null_count:
            return is_null, column.to_numpy(zero_copy_only=False), column.to_pylist()
        has_numbers = pa.types.is_floating(items.type) or pa.types.is_integer(items.type)
        if has_numbers and lengths.min() == lengths.max() > 0:
            cells = items.to_numpy().reshape(len(column), -1)
            return is_null, cells, cells
    cells = column.to_numpy(zero_copy_only=False)
    return is_null, cells, cells
