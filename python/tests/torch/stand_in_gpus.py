"""Two stand-in CUDA devices, and the backend "strict" with NCCL's rules. Import it before torch.

torch cannot forget a device, so only programs import it, and no test module does.
`stand_in_gpus.cpp` says what the devices imitate. The first import compiles it with g++.
"""

from __future__ import annotations

import contextlib
import ctypes
import hashlib
import importlib.util
import os
import pathlib
import subprocess
import sys
import types

COUNTS = ("waits", "kernels", "bytes_to_device", "bytes_to_host", "bytes_allocated")
CAPTURE_MODES = ("global", "thread_local", "relaxed")


def load_devices():
    """torch asks for CUDA's hooks once, so they are registered before it is imported."""
    package = pathlib.Path(importlib.util.find_spec("torch").origin).parent
    source = pathlib.Path(__file__).resolve().with_suffix(".cpp")
    libraries = (package / "lib/libc10.so").resolve().parent
    digest = hashlib.sha256(source.read_bytes() + bytes(libraries)).hexdigest()[:12]
    cache = pathlib.Path(os.environ.get("XDG_CACHE_HOME") or pathlib.Path.home() / ".cache")
    built = cache / f"mneme/stand-in-gpus-{digest}.so"
    if not built.exists():
        built.parent.mkdir(parents=True, exist_ok=True)
        pending = built.with_suffix(f".{os.getpid()}")
        command = ["g++", "-std=c++20", "-shared", "-fPIC", source, "-o", pending]
        command += ["-isystem", package / "include", "-isystem", f"{sys.base_prefix}/include"]
        command += ["-L", libraries, f"-Wl,-rpath,{libraries}", "-lc10", "-ltorch_cpu"]
        subprocess.run(command, check=True)
        pending.replace(built)
    # mneme asks for the driver by its name, and thus gets this one.
    driver = subprocess.check_output([source.parents[3] / "tests/cuda/build"], text=True)
    ctypes.CDLL(f"{driver.strip()}/libcuda.so.1", ctypes.RTLD_GLOBAL)
    ctypes.CDLL(str((package / "lib/libtorch_global_deps.so").resolve()), ctypes.RTLD_GLOBAL)
    return ctypes.CDLL(str(built))


devices, driver = load_devices(), ctypes.CDLL("libcuda.so.1")

import torch  # noqa: E402
import torch._dynamo  # noqa: E402  (it must not find the functions below replaced)
from torch import distributed  # noqa: E402
from torch.utils._pytree import tree_leaves, tree_map_only  # noqa: E402

counts = (ctypes.c_int64 * len(COUNTS)).in_dll(devices, "counts")


@contextlib.contextmanager
def counting():
    """Afterwards it has each of `COUNTS` for the block."""
    found, before = types.SimpleNamespace(), counts[:]
    yield found
    for name, first, last in zip(COUNTS, before, counts):
        setattr(found, name, last - first)


def choose(index):
    return devices.choose_device(index)


def ignore(*_, **__):
    return None


def check(result):
    if result:
        raise RuntimeError(f"CUDA error: {result}")


class Stream(torch.Stream):
    def __new__(cls, device=None, priority=0, **existing):
        if existing:
            return super().__new__(cls, **existing)
        return super().__new__(cls, torch.device("cuda", index_of(device)))

    @property
    def cuda_stream(self):
        return self.stream_id


class Event(torch.Event):
    def __new__(cls, *_, **__):
        return super().__new__(cls, "cuda")


class CUDAGraph:
    def capture_begin(self, pool=None, capture_error_mode="global", **_):
        self._device, self._executable = choose(-1), ctypes.c_void_p()
        check(devices.begin_capture(CAPTURE_MODES.index(capture_error_mode)))

    def capture_end(self):
        stream, graph = ctypes.c_void_p(current_stream().cuda_stream), ctypes.c_void_p()
        status, found = ctypes.byref(ctypes.c_int()), ctypes.byref(graph)
        driver.cuStreamGetCaptureInfo_v2(stream, status, None, found, None, None)
        check(devices.end_capture(ctypes.byref(self._executable)))
        check(driver.cuGraphDestroy(graph))

    def reset(self):
        check(driver.cuGraphExecDestroy(self._executable))

    def replay(self):
        with torch.cuda.device(self._device):
            check(devices.launch_graph(self._executable))


def index_of(device):
    return torch.cuda._get_device_index(device, optional=True)


def current_stream(device=None, stream_id=None):
    found = torch.accelerator.current_stream(index_of(device))
    known = {"device_index": found.device_index, "device_type": found.device_type}
    return Stream(stream_id=found.stream_id if stream_id is None else stream_id, **known)


# A build without CUDA lacks the bindings behind these.
torch._C._cuda_getDevice = lambda: choose(-1)
torch._C._cuda_setDevice = torch.cuda._exchange_device = choose
torch.cuda._maybe_exchange_device = lambda index: choose(index)  # dynamo tells the two apart
torch._C._scatter = lambda tensor, to, *_: list(map(torch.Tensor.to, tensor.chunk(len(to)), to))
torch._C._gather = lambda tensors, dim, to: torch.cat([own.to(to) for own in tensors], dim)
torch._C._broadcast_coalesced = lambda tensors, to, _: [[t.to(own) for t in tensors] for own in to]
torch.cuda._lazy_init = distributed.Logger.set_runtime_stats_and_log = ignore
torch.cuda.get_rng_state, torch.cuda.set_rng_state = lambda *_: torch.get_rng_state(), ignore
torch.cuda.is_available = lambda: True
torch.cuda.device_count = lambda: 2
torch.cuda.Stream, torch.cuda.Event, torch.cuda.CUDAGraph = Stream, Event, CUDAGraph
torch.cuda.current_stream, torch.cuda.set_stream = current_stream, torch.accelerator.set_stream
torch.cuda.default_stream = lambda device=None: current_stream(device, 0)
torch._C._cuda_getCurrentRawStream = lambda index: current_stream(index).cuda_stream
torch.cuda.is_current_stream_capturing = lambda: current_stream().is_capturing()
torch.cuda.synchronize = lambda device=None: torch.accelerator.synchronize(index_of(device))
torch.cuda.empty_cache = torch._C._host_emptyCache = torch.cuda.graph_pool_handle = ignore
torch.cuda.get_device_properties = lambda _: types.SimpleNamespace(
    total_memory=1, multi_processor_count=1
)


class Strict(distributed.ProcessGroup):
    """It refuses tensors of the host, and two ranks on one device. gloo moves the data."""

    _device_types = (torch.device("cuda"),)

    def __init__(self, store, rank, size, timeout):
        super().__init__(rank, size)
        self._gloo = distributed.ProcessGroupGloo(store, rank, size, timeout)

    def getBackendName(self):
        return "strict"

    def _collective(self, name, *arguments):
        tensors = [own for own in tree_leaves(arguments) if torch.is_tensor(own)]
        assert all(own.is_cuda for own in tensors), f"{name} has got a tensor of the host"
        users = torch.zeros(2, device="cpu")
        users[tensors[0].device.index] = 1
        self._gloo.allreduce([users]).wait()
        assert users.max() == 1, f"two ranks use {tensors[0].device} in {name}"

        before, on_host = counts[:], {id(own): own.detach().cpu() for own in tensors}
        given = tree_map_only(torch.Tensor, lambda own: on_host[id(own)], arguments)
        getattr(self._gloo, name)(*given).wait()
        for own in tensors:
            own.data.copy_(on_host[id(own)])
        counts[:], result = before, torch.futures.Future()
        result.set_result(arguments[0])
        return torch._C._distributed_c10d._create_work_from_future(result)

    def allreduce(self, tensors, options=None):
        return self._collective("allreduce", tensors, options or distributed.AllreduceOptions())

    def allgather(self, outputs, inputs, options=None):
        return self._collective("allgather", outputs, inputs)

    def broadcast(self, tensors, options):
        return self._collective("broadcast", tensors, options)

    def alltoall_base(self, *arguments):
        return self._collective("alltoall_base", *arguments)

    all_to_all_single = alltoall_base


distributed.Backend.register_backend("strict", Strict, devices=["cuda"])
