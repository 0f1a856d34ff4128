"""Views: the rows of a sealed dense table, where they lie on this host or on a shared device."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

from mneme import _mneme, arrays
from mneme.arrays import Array
from mneme.errors import InvalidError, OutOfRangeError, TableStateError


class _Rows(np.ndarray):
    """An array whose DLPack export takes read-only memory, and every dtype of a table."""

    def __dlpack__(
        self,
        *,
        stream: Any = None,
        max_version: Any = None,
        dl_device: Any = None,
        copy: Any = None,
    ) -> Any:
        if stream is not None or (dl_device is not None and tuple(dl_device) != (1, 0)):
            raise BufferError("a view is in host memory, and cannot be exported to another device")
        array: Any = self.copy() if copy else self
        if array.dtype.fields is not None:
            array = array.view(np.dtype((np.uint8, (array.dtype.itemsize,))))
        is_versioned = max_version is not None and max_version[0] >= 1
        return _mneme.export_dlpack(array, is_versioned)

    def __dlpack_device__(self) -> Any:
        return (1, 0)


class _Shard:
    """The base of a shard's array, which keeps the mapping."""

    def __init__(self, mapping: _mneme.Mapping, address: int, shape: tuple[int, int]) -> None:
        self.mapping = mapping
        self.__array_interface__ = {
            "version": 3,
            "data": (address, True),
            "shape": shape,
            "typestr": "|u1",
        }


class View:
    """One version of a sealed dense table, without a copy: `Table.view` makes one.

    Its arrays are read-only, and have the dtype and row shape of a pull. `torch.from_dlpack` takes
    them, or one plane of them, as they are. torch has no read-only tensors: a write to one ends the
    process. The nodes keep the version until the view and its last array are freed. The rows of
    a quantized table are not decoded: they have the planes of its codes, scale and bias.

    Row `r` is `shards[s][i]`, at `addresses[s] + i * stride_bytes`, where

        b = r // block_rows
        s = b % len(shards)
        i = b // len(shards) * block_rows + r % block_rows

    An operator can take the memory away by force. It then reads as zeros, so rows count only if
    `valid` is still True after they were read.

    A view of a `dax:` pool also ends with its lease, which a thread renews: if the process or a
    node is silent for 4 s, or a node restarts. The memory may then hold other rows, so check
    `valid` after every gather.
    """

    def __init__(self, mapping: _mneme.Mapping) -> None:
        generation, rows, block_rows, stride_bytes = mapping.layout()
        self._mapping: _mneme.Mapping | None = mapping
        #: The number of the version.
        self.generation = generation
        #: The table's rows.
        self.rows = rows
        #: How many consecutive rows lie in one shard.
        self.block_rows = block_rows
        #: The bytes from one row to the next.
        self.stride_bytes = stride_bytes
        #: Name, dtype and width of each plane, in their order within a row.
        self.planes = mapping.planes()
        #: The address of each shard's first row. None if it is out of reach, or has no rows.
        self.addresses = [address for _, address in mapping.shards()]
        #: The rows of each shard. None if it is out of reach.
        self.shards = [self._array(mapping, *shard) for shard in mapping.shards()]

    def _array(self, mapping: _mneme.Mapping, rows: int, address: int | None) -> Array | None:
        if address is None and rows:
            return None
        dtype, stride = arrays.row_dtype(self.planes), self.stride_bytes
        whole: Any = b""
        if address is not None:
            whole = np.asarray(_Shard(mapping, address, (rows, stride)))
        if dtype.fields is not None:
            return _Rows((rows,), dtype, whole, 0, (stride,))
        width = sum(width for _, _, width in self.planes)
        return _Rows((rows, width), dtype, whole, 0, (stride, dtype.itemsize))

    def __enter__(self) -> View:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        state = "" if self.valid else ", invalid"
        return f"<mneme.View of version {self.generation}, {self.rows} rows{state}>"

    def __dlpack__(self, **options: Any) -> Any:
        return self.array.__dlpack__(**options)

    def __dlpack_device__(self) -> tuple[int, int]:
        return (1, 0)

    @property
    def valid(self) -> bool:
        """Whether the memory still holds the version's rows, and this client may still read them.

        It is False within 2 s of the end of the client's grant or certificate, and after `close`.
        """
        return self._mapping is not None and self._mapping.is_valid()

    @property
    def array(self) -> Array:
        """All rows in their order. Raises `InvalidError` unless the table has one shard."""
        if self._mapping is None:
            raise InvalidError("the view is closed")
        first, count = self.shards[0], len(self.shards)
        if first is None or len(first) != self.rows:
            raise InvalidError(f"the rows lie in {count} shards: use `shards` and `locate`")
        return first

    def locate(self, rows: npt.ArrayLike) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.int64]]:
        """The shard of each row, and its index there. Raises `OutOfRangeError`."""
        ids, count = arrays.keys(rows), len(self.shards)
        if ids.size and (key := int(ids.max())) >= self.rows:
            error = OutOfRangeError(f"row {key} is beyond the view's {self.rows} rows")
            raise error._with(key=key, limit=self.rows)
        block, within = np.divmod(ids.view(np.int64), self.block_rows)
        return block % count, block // count * self.block_rows + within

    def close(self) -> None:
        """Lets go of the memory. Arrays and tensors that were taken from the view still hold it."""
        self._mapping = None
        self.shards, self.addresses = [None] * len(self.shards), [None] * len(self.shards)


def drop(link: _mneme.Link, name: str, force: bool, timeout: float | None) -> None:
    """Drops a table once its views are closed. With `force` they are ended afterwards."""
    table, is_protected = _mneme.viewable(link, name) or (None, False)
    # The drop of a protected table is refused, so there is nothing to wait for.
    if table is not None and not force and not is_protected:
        _mneme.wait_for_views(link, (table, False), False, timeout)
        if (_mneme.viewable(link, name) or [None])[0] != table:
            raise TableStateError(
                f"table '{name}' was dropped and created again: the new one stays"
            )
    link.drop_table(name)
    if table is not None and force:
        _mneme.wait_for_views(link, (table, False), True, timeout)


def wait_for_old_regions(link: _mneme.Link, name: str, force: bool) -> None:
    """Waits until no view keeps a region that the table has left."""
    if found := _mneme.viewable(link, name):
        _mneme.wait_for_views(link, (found[0], True), force, None)
