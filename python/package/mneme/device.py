"""Pulls into CUDA tensors: by RDMA READ where that works, and else through pinned memory.

torch is imported only by the calls, whose caller has a tensor of it already.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import logging
import mmap
import operator
import os
import time
import weakref
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import numpy as np

from mneme import _mneme, arrays
from mneme.errors import UnavailableError
from mneme.status import Status

if TYPE_CHECKING:
    from mneme.table import Table


class DevicePull(NamedTuple):
    """How the rows of `Table.pull_to_device` have reached the GPU."""

    #: "rdma" if the network card has written them, and "pinned" if they were copied from the host.
    way: Literal["rdma", "pinned"]
    #: Why they were copied; `None` if they were not.
    why: str | None


class _Range(NamedTuple):
    """A registered tensor's memory."""

    #: The registration keeps the storage until it is closed.
    storage: weakref.ref[Any]
    #: Where the storage began. `resize_` moves it, and another tensor may then get its addresses.
    storage_address: int
    address: int
    end: int

    def contains(self, tensor: Any) -> bool:
        storage = self.storage()
        is_in_place = storage is not None and storage.data_ptr() == self.storage_address
        return bool(is_in_place and self.address <= tensor.data_ptr() <= self.end - tensor.nbytes)


class Registrations:
    """The CUDA tensors that one client has registered."""

    def __init__(self) -> None:
        self._ranges: weakref.WeakKeyDictionary[_mneme.Registration, _Range]
        self._ranges = weakref.WeakKeyDictionary()

    def add(
        self, link: _mneme.Link, tensor: Any, dma_buf: tuple[int, int] | None
    ) -> _mneme.Registration:
        if not tensor.is_contiguous() or not tensor.numel():
            raise arrays.invalid("a tensor to be registered must be contiguous and not empty")
        if dma_buf is not None:
            _check_dma_buf(dma_buf)
        storage, address = tensor.untyped_storage(), tensor.data_ptr()
        span = (address, tensor.nbytes)
        with _exported(tensor) if dma_buf is None else contextlib.nullcontext() as exported:
            made = link.register_device(storage, span, dma_buf or exported)
        if exported is not None and made.fault is not None:
            made = link.register_device(storage, span, None)
        gpu = _pci_address(tensor.device.index)
        if gpu is not None and (why := made._set_gpu(gpu)) is not None:
            logging.getLogger("mneme").info("pulls into the GPU may use any card: %s", why)
        self._ranges[made] = _Range(
            weakref.ref(storage), storage.data_ptr(), address, address + tensor.nbytes
        )
        return made

    def find(self, tensor: Any) -> tuple[_mneme.Registration, int] | None:
        """The best registration that contains a tensor, and the tensor's offset in it."""
        found = [
            (registration, tensor.data_ptr() - own.address)
            for registration in (reference() for reference in self._ranges.keyrefs())
            if registration is not None and (own := self._ranges[registration]).contains(tensor)
        ]
        return max(found, key=lambda pair: pair[0]._is_on_device(), default=None)


def pull(
    table: Table, keys: Any, out: Any, missing: Any, deadline: float | None, **defaults: Any
) -> tuple[DevicePull, Any]:
    """Fills `out`. Returns which way the rows took, and their statuses."""
    if not getattr(out, "is_cuda", False):
        raise TypeError("out is not on a GPU: give a CUDA tensor, or use pull(keys, out)")
    import torch

    if out.requires_grad:
        raise TypeError("out requires a gradient: pull into out.detach()")
    if torch.cuda.is_current_stream_capturing():
        raise arrays.invalid("a CUDA graph would not replay a pull: pull before the graph")
    keys, deadline = _on_host(keys), table._client._link.deadline(deadline)
    until = time.monotonic() + deadline
    if isinstance(keys, Iterator):
        keys = list(keys)
    try:
        # Half of the deadline is left for an ordinary pull, in case RDMA fails.
        why = _read(table, keys, out, missing, deadline / 2)
    except UnavailableError as error:
        why = str(error)
    if why is None:
        # A sealed dense table has all its rows.
        return DevicePull("rdma", None), np.full(out.shape[:-1], Status.FOUND, np.uint8)
    deadline = max(until - time.monotonic(), 1e-6)
    staged = torch.empty(out.shape, dtype=out.dtype, device="cpu", pin_memory=True)
    defaults = {name: _on_host(own) for name, own in defaults.items()}
    _, status = table.pull(keys, staged, missing, deadline, True, **defaults)
    out.copy_(staged, non_blocking=True)
    return DevicePull("pinned", why), status


def pull_with_options(table: Table, keys: Any, out: Any, options: tuple[Any, ...]) -> Any:
    """`Table.pull` into a CUDA tensor. `options` are its further arguments."""
    missing, deadline, return_status, default, rows = options
    _, status = pull(table, keys, out, missing, deadline, default=default, default_rows=rows)
    return (out, status) if return_status else out


@functools.cache
def _driver() -> Any:
    """CUDA's driver library, or `None` on a host without it."""
    try:
        return ctypes.CDLL("libcuda.so.1")
    except OSError:
        return None


def _succeeds(function: str, *arguments: Any) -> bool:
    """Calls a function of the driver, which an old driver may lack."""
    found = getattr(_driver(), function, None)
    return found is not None and found(*arguments) == 0


def _pci_address(index: int) -> str | None:
    device, text = ctypes.c_int(), ctypes.create_string_buffer(32)
    is_found = _succeeds("cuDeviceGet", ctypes.byref(device), index) and _succeeds(
        "cuDeviceGetPCIBusId", text, len(text), device
    )
    return text.value.decode() if is_found else None


@contextlib.contextmanager
def _exported(tensor: Any) -> Iterator[tuple[int, int] | None]:
    """A dma-buf of a tensor's pages and its offset in them, or `None` if the driver gives none."""
    import torch

    offset, file, dma_buf_type = tensor.data_ptr() % mmap.PAGESIZE, ctypes.c_int(), 1
    first = ctypes.c_uint64(tensor.data_ptr() - offset)
    size = ctypes.c_size_t(-(-(offset + tensor.nbytes) // mmap.PAGESIZE) * mmap.PAGESIZE)
    with torch.cuda.device(tensor.device):
        # This makes the GPU's context current in the calling thread.
        torch.cuda.current_stream().synchronize()
        arguments = ctypes.byref(file), first, size, dma_buf_type, ctypes.c_uint64(0)
        is_exported = _succeeds("cuMemGetHandleForAddressRange", *arguments)
    try:
        yield (file.value, offset) if is_exported else None
    finally:
        if is_exported:
            os.close(file.value)


def _check_dma_buf(given: Any) -> None:
    try:
        file, offset = map(operator.index, given)
        os.fstat(file)
    except (TypeError, ValueError, OverflowError, OSError):
        offset = -1
    if offset < 0 or not isinstance(given, tuple):
        raise arrays.invalid(
            f"dma_buf: {given!r:.60} is not a tuple of an open descriptor and an offset"
        )


def _on_host(given: Any) -> Any:
    return given.cpu() if getattr(given, "is_cuda", False) else given


def _read(table: Table, keys: Any, out: Any, missing: Any, deadline: float | None) -> str | None:
    """Has the network card write the rows. Returns why not, if it cannot."""
    import torch

    found = table._client._on_device.find(out) if out.is_contiguous() else None
    if found is None:
        return "the tensor is not a contiguous part of one that `Client.register` has registered"
    registration, offset = found
    if registration.fault is not None:
        return registration.fault
    if table.key_type != "u64" or table._decoder() is not None:
        return "the table has string ids or quantized rows"
    keys, dtype = arrays.keys(keys), table.dtype
    name, width = (dtype.name, table.dim) if dtype.fields is None else ("uint8", dtype.itemsize)
    if (str(out.dtype), tuple(out.shape)) != (f"torch.{name}", (*keys.shape, width)):
        return f"the rows are stored as {name}, and would have to be converted"
    # The card does not wait for kernels that still use the memory.
    torch.cuda.current_stream(out.device).synchronize()
    if not out.is_inference():
        torch.autograd.graph.increment_version(out)
    return table._read_to_device(keys, registration, offset, missing, deadline)
