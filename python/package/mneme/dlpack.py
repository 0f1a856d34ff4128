"""Tensors of other libraries as numpy arrays of the same memory, by DLPack.

`np.from_dlpack` is not used, because it knows neither bfloat16 nor float8.
"""

from __future__ import annotations

import sys
from typing import Any

import numpy as np
import numpy.typing as npt

from mneme import _mneme

#: DLPack's device types whose memory the CPU can address: its own, and pinned memory of CUDA and
#: of ROCm.
_HOST_DEVICES = (1, 3, 11)

#: DLPack's type codes: those that numpy has, by its letters, and those of `ml_dtypes`.
_KINDS = {0: "i", 1: "u", 2: "f", 6: "b"}
_NARROW_FLOATS = {4: "bfloat16", 10: "float8_e4m3fn", 12: "float8_e5m2"}

#: The libraries whose tensors never change. Their capsules do not say so.
_IMMUTABLE = ("jax", "jaxlib", "pyarrow", "tensorflow")


class _Exported:
    """The base of an array. The capsule releases the tensor when this is collected."""

    def __init__(self, capsule: object, interface: dict[str, Any]) -> None:
        self.capsule = capsule
        self.__array_interface__ = interface


def is_tensor(given: object) -> bool:
    """Whether this is a tensor of another library than numpy."""
    return hasattr(given, "__dlpack__") and not isinstance(given, np.ndarray)


def code_of(dtype: np.dtype[Any]) -> int:
    """DLPack's type code of a dtype. Raises `BufferError` if it has none."""
    for codes, word in ((_NARROW_FLOATS, dtype.name), (_KINDS, dtype.kind)):
        for code, known in codes.items():
            if known == word:
                return code
    raise BufferError(f"DLPack has no dtype {dtype}")


def view(tensor: Any) -> npt.NDArray[Any]:
    """The array of a tensor's memory. Raises `TypeError` if there can be none."""
    try:
        if tensor.__dlpack_device__()[0] not in _HOST_DEVICES:
            raise TypeError("the tensor is not in host memory: copy it with .cpu()")
        capsule = tensor.__dlpack__()
    except (BufferError, RuntimeError) as error:
        raise TypeError(f"the tensor cannot be shared: {error}") from None
    layout = _mneme.read_dlpack(capsule)
    code, bits, lanes = layout["dtype"]
    if lanes != 1 or bits % 8 or not (code in _KINDS or code in _NARROW_FLOATS):
        raise TypeError(f"the tensor has dtype {tensor.dtype}, which no table has")
    shape, strides, size = tuple(layout["shape"]), layout["strides"], bits // 8
    typestr = f"={_KINDS.get(code, 'u')}{size}"
    interface = {
        "version": 3,
        "data": (layout["address"], False),
        "shape": shape,
        "strides": strides and tuple(stride * size for stride in strides) or None,
        "typestr": typestr,
    }
    # A tensor without elements may have no address.
    array = np.empty(shape, typestr) if 0 in shape else np.asarray(_Exported(capsule, interface))
    if code in _NARROW_FLOATS:
        import ml_dtypes

        array = array.view(getattr(ml_dtypes, _NARROW_FLOATS[code]))
    return array


def view_to_write(tensor: Any) -> npt.NDArray[Any]:
    """Like `view`, for a pull that overwrites the tensor."""
    library = type(tensor).__module__.partition(".")[0]
    if library in _IMMUTABLE:
        raise TypeError(f"out is a tensor of {library}, which is immutable: pull without out")
    if getattr(tensor, "is_cuda", False):
        raise TypeError(
            "out is on a GPU: only `Table.pull` and `pull_to_device` fill such a tensor"
        )
    array, torch = view(tensor), sys.modules.get("torch")
    if torch is not None and isinstance(tensor, torch.Tensor) and not tensor.is_inference():
        # A backward pass that needs the earlier values must fail, as it does after `copy_`.
        torch.autograd.graph.increment_version(tensor)
    return array


def as_array(given: object) -> npt.NDArray[Any]:
    """Like `np.asarray`, but it takes tensors of every dtype that a table may have."""
    if is_tensor(given):
        try:
            return view(given)
        except TypeError:
            # Arrow's arrays with nulls and JAX's arrays on a device can still be copied.
            if not hasattr(given, "__array__") or type(given).__module__.startswith("torch"):
                raise
    return np.asarray(given)
