"""What the ranks on torch's stand-in CUDA device have in common. Import it before torch."""

from __future__ import annotations

import ctypes
import os
import pathlib
import sys
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest import mock

import numpy as np

# The stand-in imports Triton, through torch.
os.environ["TRITON_INTERPRET"] = "1"
sys.path.append(str(pathlib.Path(__file__).resolve().parents[1] / "torch"))

import stand_in_gpus  # noqa: E402
import torch  # noqa: E402

# The engines would load their kernels.
torch.cuda.is_available = lambda: False


class Graph:
    """A forward pass from the row ids of all layers to their rows.

    The engines hash in Triton, which the stand-in cannot capture. So they hash on the CPU.
    """

    def capture(self, ids: torch.Tensor, forward: Callable[[torch.Tensor], Any]) -> Any:
        """Returns the host's waits and mneme's launches. A step without any is not captured."""
        driver = ctypes.CDLL("libcuda.so.1")
        self.ids, self.graph = torch.zeros_like(ids, device="cuda"), torch.cuda.CUDAGraph()
        forward(self.ids)
        torch.cuda.synchronize()
        launches = driver.standin_count(b"launches")
        with stand_in_gpus.counting() as counted:
            forward(self.ids)
        launches = driver.standin_count(b"launches") - launches
        if not launches:
            self.graph = SimpleNamespace(replay=lambda: setattr(self, "rows", forward(self.ids)))
        else:
            with mock.patch("torch.cuda.is_available"), torch.cuda.graph(self.graph):
                self.rows = forward(self.ids)
        return counted.waits, launches

    def replay(self, ids: torch.Tensor) -> np.ndarray:
        self.ids.copy_(ids)
        self.graph.replay()
        return torch.stack(self.rows).float().cpu().numpy()
