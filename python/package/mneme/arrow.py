"""A table's rows as Arrow batches, and Arrow columns as arrays. pyarrow is imported on demand."""

from __future__ import annotations

import importlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Optional

import numpy as np
import numpy.typing as npt

from mneme import arrays

if TYPE_CHECKING:
    from mneme.table import Table

Array = npt.NDArray[Any]

#: The most rows in a batch. A node sends fewer if they are large.
BATCH_ROWS = 65536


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

    def batches(self, *, deadline: Optional[float] = None) -> Iterator[Any]:
        """The rows as `pyarrow.RecordBatch`es, in no particular order.

        `deadline` is that of each batch, in seconds. Raises `MnemeError` if the partition's
        version is no longer kept, or if a mutable shard moves meanwhile.
        """
        scan = self._table.begin_scan(deadline, False, self._token)
        return batches(self.schema, self._table._pieces(scan, BATCH_ROWS))


def schema_of(table: Table) -> Any:
    """The columns `keys`, and one for each plane."""
    pa = library()
    fields = [("keys", pa.string() if table.key_type == "string" else pa.uint64())]
    for plane in arrays.pulled_planes(table.describe()):
        if plane["name"] == "keys":
            raise arrays.invalid("a plane named 'keys' cannot stand beside the keys", table.name)
        element = {"i8": pa.int8(), "u8": pa.uint8()}.get(plane["dtype"], pa.float32())
        width = plane["width"]
        fields.append((plane["name"], element if width == 1 else pa.list_(element, width)))
    return pa.schema(fields)


def batches(schema: Any, pieces: Iterable[tuple[Array, Array]]) -> Iterator[Any]:
    """The pieces of a scan as batches."""
    pa = library()
    for keys, rows in pieces:
        columns, first = [pa.array(keys, schema[0].type)], 0
        for plane in list(schema)[1:]:
            width = getattr(plane.type, "list_size", 1)
            part: Array = rows[plane.name] if rows.dtype.fields else rows[:, first : first + width]
            dtype = part.dtype if part.dtype.kind in "iu" else np.float32
            flat = pa.array(part.astype(dtype, copy=False).ravel())
            columns.append(flat if width == 1 else pa.FixedSizeListArray.from_arrays(flat, width))
            first += width
        yield pa.record_batch(columns, schema=schema)


def cells_of(column: Any) -> tuple[Array, Array, Any]:
    """Which cells are null, and the others twice: as an array, and with any nulls inside them."""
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
