"""What the tests of torch share. Importing it skips a test module where torch has no GPU.

`scripts/test_torch` gives torch the stand-in devices, with pytest's `-p stand_in_gpus`.
"""

from __future__ import annotations

import contextlib
import ctypes
import sys
import warnings

import driver
import pytest

torch = pytest.importorskip("torch", reason="torch is missing")
if not torch.cuda.is_available():
    pytest.skip("torch has no GPU", allow_module_level=True)
torch.set_num_threads(1)
stand_in = sys.modules.get("stand_in_gpus")


def assert_same(found, wanted):
    """The tensors have the same bits, wherever they are."""
    assert (found.shape, found.dtype) == (wanted.shape, wanted.dtype)
    bits = getattr(torch, f"int{8 * found.itemsize}")
    assert torch.equal(found.cpu().view(bits), wanted.cpu().view(bits))


@contextlib.contextmanager
def no_wait():
    """Fails if this thread waits for a GPU in the block. On a real one it sees only torch."""
    if stand_in:
        before = driver.count("own_waits")
        yield
        assert driver.count("own_waits") == before
        return
    with warnings.catch_warnings(action="ignore"):  # that the mode is a prototype
        torch.cuda.set_sync_debug_mode("error")
        try:
            yield
        finally:
            torch.cuda.set_sync_debug_mode("default")


@contextlib.contextmanager
def launches(most):
    """Fails if mneme and torch launch more kernels in the block. Only the stand-ins count them."""
    if not stand_in:
        yield
        return
    before = driver.count("launches")
    with stand_in.counting() as counts:
        yield
    assert driver.count("launches") - before + counts.kernels <= most


class Stream(driver.Stream):
    """torch's current stream, for `held`. A stand-in's operator would wait for that."""

    def __init__(self):
        driver.use_device(torch.cuda.current_device())
        self.handle = ctypes.c_void_p(torch.cuda.current_stream().cuda_stream)


def captured(step):
    """A function that replays `step`, and returns its result."""
    with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
        result = step()

    def replay():
        graph.replay()
        return result

    return replay
