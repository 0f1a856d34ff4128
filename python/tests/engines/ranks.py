"""Runs the `Rank` of a module such as `vllm_rank` in one process for each tensor-parallel rank."""

from __future__ import annotations

import importlib
import multiprocessing
import os
import pathlib
import re
import socket
import tempfile
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from typing import Any

_rank: Any = None


class Ranks:
    """Calls a method on all ranks at once. The processes end with `stack`."""

    def __init__(self, stack: ExitStack, engine: str, size: int = 1, **environment: str) -> None:
        # The engines find their own address by probing one on the internet.
        if [name for _, name in socket.if_nameindex()] != ["lo"]:
            raise OSError("the engines need a network with only loopback: use scripts/at_mtu")
        environment |= {"VLLM_HOST_IP": "127.0.0.1", "SGLANG_HOST_IP": "127.0.0.1"}
        environment |= {"VLLM_TARGET_DEVICE": "cpu", "OMP_NUM_THREADS": "1"}
        meeting = f"file://{stack.enter_context(tempfile.TemporaryDirectory())}/ranks"
        spawn = multiprocessing.get_context("spawn")
        self._pools = [
            stack.enter_context(
                ProcessPoolExecutor(1, spawn, _start, (engine, environment, rank, size, meeting))
            )
            for rank in range(size)
        ]

    def __call__(self, method: str, *arguments: Any, **options: Any) -> list[Any]:
        calls = [pool.submit(_call, method, *arguments, **options) for pool in self._pools]
        return [call.result(600) for call in calls]

    def peak_bytes(self) -> int:
        """The first rank's largest resident memory since the last call."""
        process = pathlib.Path(f"/proc/{self._pools[0].submit(os.getpid).result()}")
        peak = re.search(r"VmHWM:\s*(\d+)", (process / "status").read_text())
        (process / "clear_refs").write_text("5")
        return int(peak[1]) << 10


def _start(engine: str, environment: dict[str, str], *group: Any) -> None:
    global _rank
    os.environ.update(environment)
    os.dup2(2, 1)  # the engines log to the standard output
    _rank = importlib.import_module(f"{engine}_rank").Rank(*group)


def _call(method: str, *arguments: Any, **options: Any) -> Any:
    return getattr(_rank, method)(*arguments, **options)
