"""Arrays, streams and graphs through ctypes, on a real libcuda or on the stand-in of tests/cuda."""

from __future__ import annotations

import contextlib
import copy
import ctypes
import functools
import threading
from ctypes import byref, c_size_t, c_void_p

import numpy as np
import pytest

LIBC = ctypes.CDLL(None)
NON_BLOCKING, GLOBAL_CAPTURE = 1, 0
HOLD_S = 20


class CudaError(Exception):
    pass


@functools.cache
def library():
    return ctypes.CDLL("libcuda.so.1")


def is_stand_in():
    return hasattr(library(), "standin_count")


def count(name):
    """A counter of the stand-in. On a real driver the rest of the test is skipped."""
    if not is_stand_in():
        pytest.skip("it needs the stand-in driver")
    library().standin_count.restype = ctypes.c_longlong
    return library().standin_count(name.encode())


def call(name, *arguments):
    if code := getattr(library(), name)(*arguments):
        text = ctypes.c_char_p()
        library().cuGetErrorName(code, byref(text))
        raise CudaError(f"{name}: {text.value}")


def new(name, *arguments):
    """Calls a function whose first argument is its result."""
    handle = c_void_p()
    call(name, byref(handle), *arguments)
    return handle


def use_device(ordinal=0):
    call("cuInit", 0)
    call("cuCtxSetCurrent", new("cuDevicePrimaryCtxRetain", ordinal))


def attribute(number):
    value = ctypes.c_int()
    call("cuDeviceGetAttribute", byref(value), number, 0)
    return value.value


class Array:
    """A copy of a NumPy array on the GPU. Its slices share its memory, which is never freed."""

    def __init__(self, values, dtype=None):
        self._whole = self._part = np.array(values, dtype, order="C")
        self._base = new("cuMemAlloc_v2", c_size_t(self._whole.nbytes or 1))
        self.write(self._whole)

    @classmethod
    def garbage(cls, shape, dtype=np.float32):
        """Its bytes are all 0x55, which is neither zero nor NaN."""
        values = np.empty(shape, dtype)
        values.reshape(-1).view(np.uint8).fill(0x55)
        return cls(values)

    def __getitem__(self, index):
        part = copy.copy(self)
        part._part = self._part[index]
        return part

    @property
    def address(self):
        return c_void_p(self._base.value + self._part.ctypes.data - self._whole.ctypes.data)

    @property
    def __cuda_array_interface__(self):
        # The interface has no name for fp8.
        part = self._part.view(np.uint8) if "float8" in self._part.dtype.name else self._part
        return part.__array_interface__ | {"data": (self.address.value, False)}

    def write(self, values):
        self._part[...] = values
        call("cuMemcpyHtoD_v2", self.address, self._part.ctypes, c_size_t(self._part.nbytes))
        # The copy may return before the bytes have arrived.
        call("cuStreamSynchronize", None)

    def read(self):
        """Waits for no stream but the default one."""
        call("cuMemcpyDtoH_v2", self._whole.ctypes, self._base, c_size_t(self._whole.nbytes))
        return self._part.copy()


class Stream:
    def __init__(self):
        self.handle = new("cuStreamCreate", NON_BLOCKING)
        self.cuda_stream = self.handle.value
        self._graphs = []

    def close(self):
        """Also destroys the graphs that it has captured, since those keep their lookups."""
        for graph in self._graphs:
            graph.destroy()
        call("cuStreamDestroy_v2", self.handle)

    def wait(self):
        call("cuStreamSynchronize", self.handle)

    def follow(self, other):
        """Later work waits for all that `other` has now."""
        event = new("cuEventCreate", 0)
        call("cuEventRecord", event, other.handle)
        call("cuStreamWaitEvent", self.handle, event, 0)
        call("cuEventDestroy_v2", event)

    def copy(self, source, target):
        size = c_size_t(source._part.nbytes)
        call("cuMemcpyDtoDAsync_v2", target.address, source.address, size, self.handle)

    @contextlib.contextmanager
    def held(self):
        """What the stream gets in this block begins after it. A wait for that fails the block."""
        semaphore = (ctypes.c_long * 8)()
        _semaphores.append(semaphore)
        LIBC.sem_init(semaphore, 0, 0)
        call("cuLaunchHostFunc", self.handle, LIBC.sem_wait, semaphore)
        timer = threading.Timer(HOLD_S, LIBC.sem_post, [semaphore])
        timer.start()
        try:
            yield
            assert not timer.finished.is_set(), "the host has waited for the stream"
        finally:
            timer.cancel()
            LIBC.sem_post(semaphore)

    @contextlib.contextmanager
    def capture(self):
        """Gives a graph, which can be replayed after the block."""
        graph, captured = Graph(self), c_void_p()
        call("cuStreamBeginCapture_v2", self.handle, GLOBAL_CAPTURE)
        try:
            yield graph
        finally:
            call("cuStreamEndCapture", self.handle, byref(captured))
        graph.handle = new("cuGraphInstantiateWithFlags", captured, ctypes.c_ulonglong(0))
        call("cuGraphDestroy", captured)
        self._graphs.append(graph)


#: A stream may read one after its block has ended.
_semaphores = []


class Graph:
    def __init__(self, stream):
        self.stream, self.handle = stream, None

    def launch(self):
        call("cuGraphLaunch", self.handle, self.stream.handle)

    def run(self):
        self.launch()
        self.stream.wait()

    def destroy(self):
        if self.handle:
            call("cuGraphExecDestroy", self.handle)
        self.handle = None
