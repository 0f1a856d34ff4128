"""A model's dense weights as a table of a bundle's version.

It is a sealed table of u8. Row 0 has `_HEAD`, and the other rows have a safetensors file, padded
with zeros. Nothing in it is unpickled.
"""

from __future__ import annotations

import hashlib
import json
import struct
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from mneme import _mneme
from mneme.client import Client
from mneme.errors import InvalidError, MnemeError
from mneme.table import Table

#: The short name of the table. The cluster knows it too, and neither casts nor checks its rows.
TABLE = "weights.safetensors"

#: The mark of the layout, the file's length and its SHA-256.
_HEAD = struct.Struct("<16sQ32s")
_MARK = b"mneme weights 1\n"
_ROW_BYTES = 4096

#: One pull takes so many rows, so that requests of the same client pass between two.
_ROWS_AT_ONCE = 256

#: The deadline of such a pull, in seconds. That of a server's client is too short for it.
_DEADLINE_S = 30.0

_DTYPES = {
    "BOOL": torch.bool,
    "U8": torch.uint8,
    "I8": torch.int8,
    "I16": torch.int16,
    "I32": torch.int32,
    "I64": torch.int64,
    "U16": torch.uint16,
    "U32": torch.uint32,
    "U64": torch.uint64,
    "F8_E4M3": torch.float8_e4m3fn,
    "F8_E5M2": torch.float8_e5m2,
    "F16": torch.float16,
    "BF16": torch.bfloat16,
    "F32": torch.float32,
    "F64": torch.float64,
    "C64": torch.complex64,
}
_WORDS = {dtype: word for word, dtype in _DTYPES.items()}

Tensors = Mapping[str, torch.Tensor]
Bytes = npt.NDArray[np.uint8]


def can_store(value: Any) -> bool:
    """Whether it is a tensor that a safetensors file can hold."""
    is_plain = type(value) in (torch.Tensor, torch.nn.Parameter) and not value.is_meta
    return is_plain and value.layout == torch.strided and value.dtype in _WORDS


def check(tensors: Mapping[str, Any]) -> None:
    """Raises `InvalidError` for what a safetensors file cannot hold."""
    for name, own in tensors.items():
        if not can_store(own):
            raise InvalidError(
                f"'{name}' is not a plain tensor with values: give weights={{name: tensor}}, with "
                "whole tensors in place of sharded ones, and without other state"
            )


def _pieces(tensors: Tensors, metadata: Mapping[str, str]) -> tuple[int, Iterator[Bytes]]:
    """The length of the file, and its pieces. Wide elements come first, so that all are aligned."""
    names = sorted(tensors, key=lambda name: (-tensors[name].element_size(), name))
    entries: dict[str, Any] = {"__metadata__": {"format": "pt", **metadata}}
    end = 0
    for name, own in ((name, tensors[name]) for name in names):
        start, end = end, end + own.nbytes
        entry = {"dtype": _WORDS[own.dtype], "shape": [*own.shape]}
        entries[name] = entry | {"data_offsets": [start, end]}
    header = json.dumps(entries, separators=(",", ":")).encode()
    header += b" " * (-len(header) % 8)

    def pieces() -> Iterator[Bytes]:
        yield np.frombuffer(struct.pack("<Q", len(header)) + header, np.uint8)
        for own in (tensors[name].detach().cpu().resolve_conj() for name in names):
            if own.numel():
                flat = own.contiguous().as_strided([own.numel()], [1])
                yield flat.view(torch.uint8).numpy()

    return 8 + len(header) + end, pieces()


def digest(tensors: Tensors) -> str:
    """The SHA-256 of the file that would have these tensors."""
    found = hashlib.sha256()
    for piece in _pieces(tensors, {})[1]:
        found.update(piece.data)
    return found.hexdigest()


def to_rows(tensors: Tensors, metadata: Mapping[str, str]) -> Bytes:
    """The rows of the table."""
    length, pieces = _pieces(tensors, metadata)
    rows = np.zeros((1 - (-length // _ROW_BYTES), _ROW_BYTES), np.uint8)
    file, end = rows[1:].reshape(-1)[:length], 0
    for piece in pieces:
        start, end = end, end + len(piece)
        file[start:end] = piece
    rows[0, : _HEAD.size] = [*_HEAD.pack(_MARK, length, hashlib.sha256(file.data).digest())]
    return rows


def store(client: Client, name: str, rows: Bytes, replicas: int) -> None:
    """Creates the table."""
    _mneme.create_to_load(client._link, name, len(rows), _ROW_BYTES, replicas)
    _mneme.load_sealed(client._link, name, rows)


def fetch(table: Table) -> tuple[dict[str, torch.Tensor], dict[str, str]]:
    """The tensors, which share one buffer, and the metadata. Raises `InvalidError` for damage."""
    shape = table._shape()
    try:
        if (shape["kind"], table.dtype, table.dim) != ("dense", np.dtype("u1"), _ROW_BYTES):
            raise ValueError("its rows have another kind, dtype or width")
        rows = np.empty((shape["rows"], _ROW_BYTES), np.uint8)
        for start in range(0, len(rows), _ROWS_AT_ONCE):
            out = rows[start : start + _ROWS_AT_ONCE]
            table.pull(np.arange(start, start + len(out)), out, "error", _DEADLINE_S)
        return from_rows(rows)
    except (ValueError, TypeError, KeyError, AttributeError, RuntimeError, struct.error) as error:
        if isinstance(error, MnemeError):
            raise
        line = f"table '{table.name}' has no dense weights that this release can read"
        raise InvalidError(f"{line} ({error}): publish the model again") from None


def from_rows(rows: Bytes) -> tuple[dict[str, torch.Tensor], dict[str, str]]:
    """The reverse of `to_rows`."""
    mark, length, checksum = _HEAD.unpack_from(rows[0].data)
    file = rows[1:].reshape(-1)[:length]
    if mark != _MARK:
        raise ValueError("its first row has an unknown header")
    if len(file) != length or hashlib.sha256(file.data).digest() != checksum:
        raise ValueError("its checksum is wrong")
    start = 8 + struct.unpack_from("<Q", file.data)[0]
    entries = json.loads(file[8:start].tobytes())
    metadata, tensors = dict(entries.pop("__metadata__", {})), {}
    for name, entry in entries.items():
        first, end = entry["data_offsets"]
        own, dtype = torch.from_numpy(file[start:][first:end]), _DTYPES[entry["dtype"]]
        own = own.view(dtype) if len(own) else torch.empty(0, dtype=dtype, device="cpu")
        tensors[name] = own.reshape(entry["shape"])
    return tensors, metadata
