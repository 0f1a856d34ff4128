"""The stand-in driver notices what the manual forbids. The other tests rely on that."""

from __future__ import annotations

import concurrent.futures
import ctypes
import mmap
import os
from ctypes import c_size_t, c_void_p

import driver
import pytest
from driver import LIBC, Array, call
from lookups import run_alone

RELAXED, READ_ONLY = 2, 8


def refused(error):
    return pytest.raises(driver.CudaError, match=error)


def in_thread(work, *arguments):
    with concurrent.futures.ThreadPoolExecutor() as pool:
        return pool.submit(work, *arguments).result()


def allocate(mode):
    driver.use_device()
    call("cuThreadExchangeStreamCaptureMode", ctypes.byref(ctypes.c_int(mode)))
    driver.new("cuMemAlloc_v2", c_size_t(8))


def misuses():
    driver.use_device()
    stream, side, array = driver.Stream(), driver.Stream(), Array([1])
    with refused("INVALID_CONTEXT"):
        in_thread(stream.wait)

    with stream.capture():
        in_thread(allocate, RELAXED)
    with refused("INVALIDATED"), stream.capture(), refused("CAPTURE_UNSUPPORTED"):
        in_thread(allocate, driver.GLOBAL_CAPTURE)
    with refused("INVALIDATED"), stream.capture(), refused("CAPTURE_UNSUPPORTED"):
        stream.wait()
    with refused("UNJOINED"), stream.capture():
        side.follow(stream)
        side.copy(array, array)

    LIBC.mmap.restype = c_void_p
    size, flags = c_size_t(mmap.PAGESIZE), mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS
    page = c_void_p(LIBC.mmap(None, size, mmap.PROT_READ, flags, -1, c_size_t(0)))
    with refused("INVALID_VALUE"):
        call("cuMemHostRegister_v2", page, size, 0)
    call("cuMemHostRegister_v2", page, size, READ_ONLY)
    with refused("ALREADY_REGISTERED"):
        call("cuMemHostRegister_v2", c_void_p(page.value + 8), c_size_t(8), READ_ONLY)
    LIBC.munmap(page, size)
    with refused("INVALID_VALUE"):
        call("cuMemHostUnregister", page)

    if not (child := os.fork()):
        os._exit(driver.library().cuCtxSynchronize())
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 3
    assert driver.count("misuses") == 7


def test_forbidden_calls_fail_and_by_default_abort():
    assert run_alone(misuses, profile="lenient").count("stand-in libcuda: ") == 8
    with pytest.raises(
        AssertionError, match="no context is current\\s+Fatal Python error: Aborted"
    ):
        run_alone(misuses)
