"""Tensors from pulled arrays, and copies between the host and a device."""

from __future__ import annotations

import functools
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch.utils import dlpack

from mneme.torch import private

#: The dtypes of `ml_dtypes`, which `torch.from_numpy` refuses. torch has them by the same names.
_NARROW_FLOATS = ("bfloat16", "float8_e4m3fn", "float8_e5m2")

#: Smaller copies stay on the current stream, which saves the events that join two streams.
COPY_STREAM_BYTES_MIN = 256 << 10

HOST = torch.device("cpu")
_NO_FLOATS = torch.empty(0, dtype=torch.float32, device=HOST)


def as_tensor(rows: npt.NDArray[Any]) -> torch.Tensor | dict[str, torch.Tensor]:
    """Pulled rows as a tensor of the same memory, also those of bf16 and fp8.

    Rows whose planes differ give a tensor for each plane, by name. A plane is copied only if it is
    not aligned to the size of its elements.
    """
    if rows.dtype.names is not None:
        return {name: _shared(rows[name]) for name in rows.dtype.names}
    return _shared(rows)


def _shared(array: npt.NDArray[Any]) -> torch.Tensor:
    if not array.flags.aligned or any(stride % array.itemsize for stride in array.strides):
        array = array.copy()
    if array.dtype.name not in _NARROW_FLOATS:
        return torch.from_numpy(array)
    bits = torch.from_numpy(array.view(np.dtype(f"i{array.itemsize}")))
    return bits.view(getattr(torch, array.dtype.name))


def shared_array(tensor: torch.Tensor) -> Any:
    """An array of a tensor's memory. `Tensor.numpy` would forbid to resize it ever after."""
    return dlpack.from_dlpack(dlpack.to_dlpack(tensor)).numpy()


def in_memory(tensor: torch.Tensor) -> torch.Tensor:
    """A tensor as float32 whose memory is the host's and holds its values, row by row."""
    is_plain = tensor.is_cpu and tensor.dtype is torch.float32 and tensor.stride()[-1] == 1
    if is_plain and not (tensor.is_neg() or private.is_zero_tensor(tensor)):
        return tensor
    return torch.empty(tensor.shape, dtype=torch.float32, device=HOST).copy_(tensor.detach())


def to_host(tensor: torch.Tensor, *, waits: bool = True) -> torch.Tensor:
    """A tensor in host memory. From a CUDA device it is copied into a pinned buffer.

    Unless it `waits`, that buffer has its values only when the device's stream has got this far.
    """
    if not tensor.is_cuda:
        return tensor.cpu()
    pinned = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu", pin_memory=True)
    return pinned.copy_(tensor, non_blocking=not waits)


def staging(rows: int, dim: int, device: torch.device) -> torch.Tensor:
    """A host buffer for rows that go to `device`. torch reuses pinned buffers."""
    if device == HOST:
        return _NO_FLOATS.new_empty(rows, dim)
    is_pinned = device.type == "cuda"
    return torch.empty(rows, dim, dtype=torch.float32, device=HOST, pin_memory=is_pinned)


def to_device(staged: torch.Tensor, device: torch.device, dtype: torch.dtype) -> torch.Tensor:
    """A tensor of the host on a device. The host does not wait for a CUDA device."""
    if device.type != "cuda":
        return staged.to(device, dtype)
    if dtype != staged.dtype or not staged.is_pinned():
        staged = torch.empty(staged.shape, dtype=dtype, device="cpu", pin_memory=True).copy_(staged)
    return staged.to(device, non_blocking=True)


def all_to_device(staged: list[torch.Tensor], device: torch.device, dtype: torch.dtype) -> Any:
    """`to_device` of each. Large copies have a stream of their own, so that they overlap the work
    that is queued on the current one. All later work on that stream waits for them."""
    if device.type != "cuda" or sum(own.nbytes for own in staged) < COPY_STREAM_BYTES_MIN:
        return [to_device(own, device, dtype) for own in staged]
    current, side = torch.cuda.current_stream(device), _copy_stream(device, "from the host")
    with torch.cuda.stream(side):
        copies = [to_device(own, device, dtype) for own in staged]
    current.wait_stream(side)
    for own in copies:
        own.record_stream(current)
    return copies


def all_to_host(tensors: list[Any], device: torch.device) -> tuple[list[Any], torch.cuda.Stream]:
    """Begins `to_host` of each that is not `None`. Returns the buffers, and the stream to wait for.
    Large copies have a stream of their own, so that they overlap later work of the current one."""
    stream = torch.cuda.current_stream(device)
    if sum(own.nbytes for own in tensors if own is not None) >= COPY_STREAM_BYTES_MIN:
        # That work may write to a gradient: autograd adds in place to one that nothing else holds.
        tensors = [None if own is None else own.clone() for own in tensors]
        _copy_stream(device, "to the host").wait_stream(stream)
        stream = _copy_stream(device, "to the host")
        for own in (own for own in tensors if own is not None):
            own.record_stream(stream)
    with torch.cuda.stream(stream):
        return [None if own is None else to_host(own, waits=False) for own in tensors], stream


@functools.cache
def _copy_stream(device: torch.device, direction: str) -> torch.cuda.Stream:
    return torch.cuda.Stream(device)


def refuse_captured_lookup() -> None:
    """A replay of a CUDA graph runs no Python, and so would pull nothing."""
    if torch.cuda.is_current_stream_capturing():
        raise RuntimeError(
            "a CUDA graph would replay the copy of these rows, and not their lookup: give a served "
            "model ids on its GPU, or look the rows up before the graph and pass them in"
        )


def refuse_captured_step() -> None:
    """A replay of a CUDA graph runs no Python, and so would push nothing."""
    if _has_cuda() and torch.cuda.is_current_stream_capturing():
        raise RuntimeError(
            "a CUDA graph would replay this step without its tables: give those an optimizer of "
            "their own, and call its step() outside the graph"
        )


@functools.cache
def _has_cuda() -> bool:
    return bool(torch.cuda.is_available())
