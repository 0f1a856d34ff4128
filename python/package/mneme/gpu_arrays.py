"""Checks the arrays of a lookup on a GPU, and turns them into addresses and strides.

A wrong address or size would corrupt memory or end the CUDA context, so all come from here. torch
is used only if the caller has given a tensor.
"""

from __future__ import annotations

import math
import operator
import sys
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from mneme.arrays import invalid

Shape = tuple[int, ...]
#: The tuples of python/src/gpu.rs.
Ids = tuple[int, int, int, int, int, int, int | None]
Out = tuple[int, int, int, int, int]

#: The forms of rows, by their numbers in python/src/gpu.rs.
_FLOATS = {"float32": 0, "float16": 1, "bfloat16": 2}
_STORED, _FIRST_PLANE, _OTHER_PLANES = 3, 4, 5

#: torch's names for the dtypes of tables, and for those of the CUDA array interface.
_DTYPES = {
    "f32": "float32",
    "f16": "float16",
    "bf16": "bfloat16",
    "f8e4m3": "float8_e4m3fn",
    "f8e5m2": "float8_e5m2",
    "i8": "int8",
    "u8": "uint8",
    "<f4": "float32",
    "<f2": "float16",
    "<V2": "bfloat16",
    "|V2": "bfloat16",
    "|i1": "int8",
    "|u1": "uint8",
    "<i4": "int32",
    "<i8": "int64",
    "<u8": "uint64",
}
_IDS = ("int32", "int64", "uint64")


class _Array(NamedTuple):
    address: int
    dtype: str
    item_bytes: int
    shape: Shape
    #: In bytes.
    strides: Shape


def _is_tensor(array: Any) -> bool:
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(array, torch.Tensor)


def _described(array: Any, name: str, device: int) -> _Array:
    if _is_tensor(array):
        if not array.is_cuda or array.device.index != device:
            raise invalid(f"{name} is on {array.device}, and the lookup is on cuda:{device}")
        if array.is_neg():
            raise invalid(f"{name} is a negated view: give its resolve_neg()")
        size, dtype = array.element_size(), str(array.dtype).removeprefix("torch.")
        strides = tuple([stride * size for stride in array.stride()])
        return _Array(array.data_ptr(), dtype, size, tuple(array.shape), strides)
    found = getattr(array, "__cuda_array_interface__", None)
    if found is None:
        raise TypeError(f"{name} is not on a GPU: give a CUDA array, not {type(array).__name__}")
    (address, is_read_only), shape, size = found["data"], found["shape"], int(found["typestr"][2:])
    if is_read_only and name == "out":
        raise invalid("out is read-only")
    packed = [size * math.prod(shape[axis + 1 :]) for axis in range(len(shape))]
    dtype = _DTYPES.get(found["typestr"]) or np.dtype(found["typestr"]).name
    return _Array(address, dtype, size, tuple(shape), tuple(found.get("strides") or packed))


def _folded(shape: Shape, strides: Shape) -> int | None:
    """The stride of these axes as one, or `None` if they have none that is positive or zero."""
    stride, span = 0, None
    for size, own in zip(reversed(shape), reversed(strides)):
        if size == 1:
            continue
        if own < 0 or span not in (None, own):
            return None
        stride, span = own if span is None else stride, own * size
    return stride


class Format:
    """What the rows of one source can become."""

    def __init__(
        self, name: str, dtypes: Sequence[str], row_bytes: Sequence[int], heads: int | None
    ) -> None:
        self.name, self.row_bytes, self.heads = name, row_bytes, heads
        self.decodes = row_bytes[0] > 0
        self._stored = _DTYPES[dtypes[0]] if len(set(dtypes)) == 1 else "uint8"
        #: The dtype of rows if the caller names none.
        self.dtype = "float32" if self.decodes and len(dtypes) > 1 else self._stored

    def form(self, dtype: str) -> int:
        """The form of rows with this dtype."""
        if self.decodes and dtype in _FLOATS:
            return _FLOATS[dtype]
        if dtype in (self._stored, "uint8"):
            return _STORED
        possible = ", ".join(dict.fromkeys([*_FLOATS] * self.decodes + [self._stored, "uint8"]))
        raise invalid(f"rows of table '{self.name}' cannot be {dtype}: give one of {possible}")


class Call:
    """The arrays of one lookup."""

    def __init__(
        self,
        device: int,
        formats: Sequence[Format],
        ids: Sequence[Any],
        count: Any,
        last: int | None,
        stream: Any,
    ) -> None:
        if last is not None and operator.index(last) < 0:
            raise invalid(f"last: {last} is negative")
        if last is not None and not any(own.heads for own in formats):
            raise invalid("last needs the tokens of an Engram layer")
        self._device, self._formats = device, formats
        self._has_tensors = any(map(_is_tensor, ids))
        #: The stream of the next launch.
        self.stream = 0
        self._choose_stream(stream, next((own for own in ids if own is not None), None))
        self.count = None if count is None else self._count(count)
        #: Copies of ids, which must last until the launch.
        self._copies: list[Any] = []
        described = [self._ids(own, form, last) for own, form in zip(ids, formats)]
        self.ids = [own for own, _ in described]
        self._shapes = [shape for _, shape in described]

    def forget_arrays(self) -> None:
        """Lets the copies go, after the launch."""
        self._copies.clear()

    def outputs(self, given: Sequence[Any], dtype: Any, stream: Any) -> tuple[list[Any], list[Out]]:
        """The rows of each source, which are allocated where none are given, and their places."""
        self._choose_stream(stream, None)
        wanted = None if dtype is None else str(dtype).removeprefix("torch.")
        wanted = _DTYPES.get(wanted or "", wanted)
        rows, outs = [], []
        for index, (out, shape, own) in enumerate(zip(given, self._shapes, self._formats)):
            if shape is not None and isinstance(out, tuple):
                if len(out) != 2 or not own.row_bytes[_OTHER_PLANES] or wanted:
                    raise invalid("a tuple in out is for the stored bytes of two planes")
                outs.append(self._out(index, out[0], _FIRST_PLANE, None))
                outs.append(self._out(index, out[1], _OTHER_PLANES, None))
            elif shape is not None:
                out = self._new(own, shape, wanted or own.dtype) if out is None else out
                outs.append(self._out(index, out, None, wanted))
            rows.append(None if shape is None else out)
        return rows, outs

    def _choose_stream(self, stream: Any, array: Any) -> None:
        if stream is not None:
            handle = getattr(stream, "cuda_stream", getattr(stream, "ptr", stream))
            self.stream = operator.index(handle)
        elif self._has_tensors:
            self.stream = self._current_stream()
        elif array is not None:
            self.stream = getattr(array, "__cuda_array_interface__", {}).get("stream") or 0

    def _current_stream(self) -> int:
        return int(sys.modules["torch"].cuda.current_stream(self._device).cuda_stream)

    def _may_allocate(self) -> bool:
        """torch would reuse its memory without regard to another stream."""
        return self._has_tensors and self.stream == self._current_stream()

    def _count(self, count: Any) -> tuple[int, int]:
        array = _described(count, "count", self._device)
        if array.dtype not in _IDS or math.prod(array.shape) != 1:
            raise invalid(f"count is {array.shape} of {array.dtype}: give one int32 or int64")
        return array.address, array.item_bytes

    def _ids(self, ids: Any, source: Format, last: int | None) -> tuple[Ids, Shape | None]:
        """Their description, and the shape of their rows without its last axis."""
        if ids is None:
            return (0, 8, 0, 0, 0, 1, None), None
        address, dtype, size, shape, strides = _described(ids, "ids", self._device)
        if dtype not in _IDS:
            raise TypeError(f"ids have the dtype {dtype}: give int32 or int64")
        if source.heads is None:
            has_inner, last, lanes = len(shape) > 1, None, shape
        elif len(shape) < (2 if self.count else 1):
            raise invalid(f"tokens have the shape {shape}: give (texts, length)")
        else:
            length = shape[-1] if last is None else min(last, shape[-1])
            has_inner, lanes = True, (*shape[:-1], length, source.heads)
        outer, inner = (shape[:-1], shape[-1]) if has_inner else (shape, 1)
        stride = _folded(outer, strides[: len(outer)])
        is_scattered = stride is None or stride % size or (inner > 1 and strides[-1] != size)
        if is_scattered and 0 not in shape:
            if not (_is_tensor(ids) and self._may_allocate()):
                raise invalid(f"ids have the strides {strides}: make them contiguous")
            self._copies.append(ids.contiguous())
            return self._ids(self._copies[-1], source, last)
        group = math.prod(outer[1:]) if self.count else 1
        return (address, size, math.prod(outer), inner, (stride or 0) // size, group, last), lanes

    def _new(self, source: Format, lanes: Shape, dtype: str) -> Any:
        if not self._may_allocate():
            raise invalid("out is needed, unless the ids are tensors on torch's current stream")
        torch, row_bytes = sys.modules["torch"], source.row_bytes[source.form(dtype)]
        shape = (*lanes, row_bytes // getattr(torch, dtype).itemsize)
        return torch.empty(shape, dtype=getattr(torch, dtype), device=f"cuda:{self._device}")

    def _out(self, index: int, out: Any, form: int | None, wanted: str | None) -> Out:
        source, lanes = self._formats[index], self._shapes[index] or ()
        address, dtype, size, shape, strides = _described(out, "out", self._device)
        if wanted not in (None, dtype):
            raise invalid(f"out has the dtype {dtype}, and dtype is {wanted}: leave one out")
        form = source.form(dtype) if form is None else form
        width, rest = divmod(source.row_bytes[form], size)
        if shape != (*lanes, width) or rest:
            raise invalid(f"out has the shape {shape}, and the rows have {(*lanes, width)}")
        axes = len(lanes) - (len(lanes) > 1)
        outer = _folded(lanes[:axes], strides[:axes])
        inner = _folded(lanes[axes:], strides[axes:-1])
        overlaps = any(count > 1 and not stride for count, stride in zip(shape, strides))
        is_scattered = outer is None or inner is None or (width > 1 and strides[-1] != size)
        if 0 not in shape and (overlaps or is_scattered):
            raise invalid(f"out has the strides {strides}: make it contiguous")
        if _is_tensor(out):
            if out.requires_grad:
                raise TypeError("out requires a gradient: look up into out.detach()")
            if not out.is_inference():
                sys.modules["torch"].autograd.graph.increment_version(out)
        return index, address, form, outer or 0, inner or 0
