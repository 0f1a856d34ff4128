"""The rows of Engram layers as tensors."""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from mneme import arrays, engram, qwen4
from mneme.arrays import Array
from mneme.table import Table
from mneme.torch import engram_gpu
from mneme.torch.modules import Embedding, eager, is_traced
from mneme.torch.tensors import as_tensor

#: A scale of one byte is a power of two, and this is its exponent's bias (E8M0).
_SCALE_BIAS = 127

#: What the kernel of `mneme.gpu` writes, and the layers that one of its lookups can have.
_KERNEL_DTYPES = (torch.float32, torch.float16, torch.bfloat16)
_KERNEL_LAYERS_MAX = 64


@dataclass
class _Step:
    """The rows of all layers for one step's tokens. Each layer takes them once."""

    tokens: Array
    last: int | None
    rows: engram.Ticket | Array
    left: set[int]


class Engram(torch.nn.Module):
    """Token ids `(batch, length)` to rows `(batch, length, heads, width)`, on the ids' device.

    The module has no parameters. Tokens, `layer`, `last`, `vocabulary` and `compressed` are those
    of `mneme.engram.Engram`.

    With `freeze=False` the rows are trained and saved as those of an `Embedding` are, and lookups
    in training have the client's deadline. Otherwise they are read-only; `Optimizer` then warns of
    a mutable table, unless `freeze=True` says that this is meant.

    Rows with the planes `weight` and `scale` are dequantised on the device. Each scale counts for
    an equal run of the weights, and a scale of dtype u8 is the exponent of a power of two (E8M0).
    16 weights of dtype u8 for each such scale are MXFP4.
    The result has `dtype`. With `eos`, n-grams do not reach back to or over that token. A table
    of Qwen4-Exp needs that only if release 0.3.0 has created it.

    Tokens on a CUDA device are looked up on its current stream, unless their rows are trained. The
    host does not wait, and a CUDA graph can capture the call. If such a lookup fails, its rows are
    NaN, and `check` or the next call raises the error.
    """

    #: Whether `Optimizer` has yet to say that the rows are not trained.
    _warns = True

    #: Whether the calls that follow a prefetch are known to have its tokens.
    _is_trusted = False

    def __init__(
        self,
        table: Table,
        layer: int | None = None,
        *,
        vocabulary: npt.ArrayLike | None = None,
        compressed: bool = False,
        dtype: torch.dtype = torch.float32,
        eos: int | None = None,
        deadline: float | None = None,
        freeze: bool | None = None,
    ) -> None:
        super().__init__()
        self._engram = engram.Engram(table, vocabulary, compressed)
        self._lookups = engram_gpu.Lookups(self._engram)
        self._step: _Step | engram_gpu.Step | None = None
        planes = arrays.pulled_planes(table.describe())
        self._widths = {plane["name"]: plane["width"] for plane in planes}
        self._is_fp4 = qwen4.is_nvfp4(planes) or _is_mxfp4(planes)
        widths = self._widths
        is_scaled = set(widths) == {"weight", "scale"} and widths["weight"] % widths["scale"] == 0
        if len(widths) > 1 and not is_scaled:
            why = "expected one plane, or 'weight' and a 'scale' for equal blocks of it"
            raise arrays.invalid(f"table '{table.name}' has the planes {widths}: {why}")
        #: The model's layers that have rows.
        self.layers: list[int] = [found["layer"] for found in self._engram.numbers["layers"]]
        self.layer, self.dtype, self.eos, self.deadline = layer, dtype, eos, deadline
        self._position(layer)
        self._warns = not freeze
        if freeze is not None and not freeze:
            if len(widths) > 1:
                why = "codes with scales have no gradients, so leave freeze=False out"
                raise arrays.invalid(f"table '{table.name}' has the planes {widths}: {why}")
            self.rows = Embedding(table, device="cpu", dtype=torch.float32).requires_grad_(True)

    def requires_grad_(self, requires_grad: bool = True) -> Any:
        """Freezes or unfreezes a module of `freeze=False`, also one that a parent has frozen."""
        if "rows" in self._modules:
            self.rows.requires_grad_(requires_grad)
        self._warns = requires_grad
        return self

    def _is_trained(self) -> bool:
        return "rows" in self._modules and self.rows._is_training() and not self.rows._is_sealed()

    def _wait_for_step(self) -> None:
        if "rows" in self._modules:
            self.rows.sources[0].wait_for_step()

    def _warn_if_untrained(self) -> None:
        """An optimizer calls this for the modules of its model."""
        if not self._warns:
            return
        table = self._engram.table
        if "rows" in self._modules:
            is_untrained = self.rows._is_sealed()
            why = "it is sealed: train a mutable table, and publish that"
        else:
            is_untrained = table.describe()["state"] == "mutable"
            why = "its Engram is read-only: give that freeze=False, or confirm with freeze=True"
        if is_untrained:
            self._warns = False
            warnings.warn(f"table '{table.name}' is not trained, because {why}", stacklevel=3)

    def __getstate__(self) -> dict[str, Any]:
        return {**self.__dict__, "_step": None, "_lookups": None}

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__({**state, "_lookups": engram_gpu.Lookups(state["_engram"])})

    def extra_repr(self) -> str:
        """The table and its layers."""
        return f"'{self._engram.table.name}', layers={self.layers}"

    @eager
    def check(self) -> None:
        """Raises the error of a lookup that has failed on a GPU, once. It waits for nothing.

        Call it when a step's results have reached the host, and before they leave the program.
        """
        self._lookups.check()

    @eager
    def prefetch(self, tokens: torch.Tensor, last: int | None = None) -> None:
        """Begins to fetch the rows of a step's layers, and returns at once.

        Each layer's next call with the same tokens and `last` takes its rows from here. Any other
        call fetches its own. A second prefetch replaces the first.
        """
        self._lookups.check()
        self._forget_step()
        if self._suits_kernel(tokens, last) and self._begin_on_gpu(tokens, last):
            return
        ids = _host(tokens).copy()
        if self._is_trained():
            self.rows._prefetched = ()
            for row_ids in self._row_ids(ids, self.layer, last):
                self.rows.prefetch(row_ids)
            return
        self._wait_for_step()
        texts, wanted = self._texts(ids, last)
        ticket = self._engram.prefetch(texts, self.layer, wanted)
        self._step = _Step(ids, last, ticket, set(self._chosen(self.layer)))

    def forward(
        self, tokens: torch.Tensor, layer: int | None = None, last: int | None = None
    ) -> torch.Tensor:
        """The rows of `layer`, or of the module's. Without either, a table's several layers are the
        first axis. With `last`, only each text's last tokens have rows."""
        if is_traced(tokens):
            name = self._engram.table.name
            raise RuntimeError(f"the Engram table '{name}' cannot be traced: look it up eagerly")
        return self._rows(tokens, self.layer if layer is None else layer, last)

    @eager
    def _rows(self, tokens: torch.Tensor, layer: int | None, last: int | None) -> torch.Tensor:
        self._lookups.check()
        rows = self._read_on_gpu(tokens, layer, last) if self._suits_kernel(tokens, last) else None
        if rows is not None:
            return rows
        ids, device = _host(tokens), tokens.device if torch.is_tensor(tokens) else "cpu"
        if self._is_trained():
            by_layer = [self.rows(own) for own in self._row_ids(ids, layer, last)]
            values = torch.stack(by_layer).to(device, self.dtype)
        else:
            values = self._values(self._read(ids, layer, last), device)
        length = ids.shape[-1] if last is None else min(last, ids.shape[-1])
        layers = [len(self.layers)] if len(self._chosen(layer)) > 1 else []
        return values.reshape(*layers, *ids.shape[:-1], length, *values.shape[-2:])

    def _suits_kernel(self, tokens: Any, last: Any) -> bool:
        """Whether the GPU may look the rows up. The host's code also raises for bad arguments."""
        if not (torch.is_tensor(tokens) and tokens.is_cuda):
            return False
        is_integer = not (tokens.is_floating_point() or tokens.is_complex())
        are_ids = is_integer and tokens.dtype is not torch.bool and tokens.dim() in (1, 2)
        is_count = last is None or (isinstance(last, (int, np.integer)) and last >= 0)
        fits = self.dtype in _KERNEL_DTYPES and len(self.layers) <= _KERNEL_LAYERS_MAX
        return bool(are_ids and is_count and fits) and not self._is_trained()

    def _request(
        self, tokens: torch.Tensor, layer: int | None, last: int | None
    ) -> engram_gpu.Request:
        self._position(layer)
        self._wait_for_step()
        layers = self._chosen(layer)
        served = self.layers if self.layer is None else layers
        settings = engram_gpu.Settings(tokens.device, tuple(served), self.eos, self.deadline)
        length = tokens.shape[-1] if last is None else min(int(last), tokens.shape[-1])
        width = max(self._widths.values()) * (2 if self._is_fp4 else 1)
        shape = (*tokens.shape[:-1], length, self._engram._heads, width)
        return engram_gpu.Request(tokens, layers, shape, self.dtype, settings)

    def _begin_on_gpu(self, tokens: torch.Tensor, last: int | None) -> bool:
        request = self._request(tokens, self.layer, last)
        if 0 in request.shape:
            return True
        self._step = step = self._lookups.begin(request, is_trusted=self._is_trusted)
        return step is not None

    def _read_on_gpu(
        self, tokens: torch.Tensor, layer: int | None, last: int | None
    ) -> torch.Tensor | None:
        """The rows, or `None` if the host has to read them."""
        request, step = self._request(tokens, layer, last), self._step
        if 0 in request.shape:
            return request.empty(*[len(request.layers)] * (len(request.layers) > 1))
        if isinstance(step, _Step):
            # Tokens of the host were prefetched, and only the host can compare these with them.
            is_alike = self._may_take(step, layer, last) and step.tokens.shape == tokens.shape
            if is_alike and not torch.cuda.is_current_stream_capturing():
                if np.array_equal(step.tokens, _host(tokens)):
                    return None
                self._step = None  # so that no further call waits
            step = None
        rows = self._lookups.rows(request, step, is_trusted=self._is_trusted)
        if step is not None and not step.left and self._step is step:
            self._step = None
        return rows

    def _forget_step(self) -> None:
        step, self._step = self._step, None
        if isinstance(step, engram_gpu.Step):
            self._lookups.abandon(step)

    def _may_take(self, step: _Step, layer: int | None, last: int | None) -> bool:
        return step.last == last and step.left.issuperset(self._chosen(layer))

    def _row_ids(self, ids: Array, layer: int | None, last: int | None) -> list[Array]:
        texts, wanted = self._texts(ids, last)
        return [self._engram.row_ids(texts, own, wanted) for own in self._chosen(layer)]

    def _read(self, ids: Array, layer: int | None, last: int | None) -> Array:
        self._wait_for_step()
        rows = self._prefetched(ids, layer, last)
        if rows is not None:
            return rows
        texts, wanted = self._texts(ids, last)
        return self._engram.lookup(texts, None, layer, wanted, self.deadline)

    def _chosen(self, layer: int | None) -> list[int]:
        return self.layers if layer is None else [layer]

    def _position(self, layer: int | None) -> int:
        if layer is not None and layer not in self.layers:
            raise arrays.invalid(f"layer {layer} has no rows: the table has {self.layers}")
        return 0 if layer is None else self.layers.index(layer)

    def _prefetched(self, ids: Array, layer: int | None, last: int | None) -> Array | None:
        step = self._step
        if not isinstance(step, _Step) or not self._may_take(step, layer, last):
            return None
        if not np.array_equal(step.tokens, ids):
            return None
        self._step = None  # also if the wait fails
        if isinstance(step.rows, engram.Ticket):
            step.rows = step.rows.wait(timeout=self.deadline)
        step.left.difference_update(self._chosen(layer))
        self._step = step if step.left else None
        has_axis = len(self._chosen(self.layer)) > 1 and layer is not None
        return step.rows[self._position(layer)] if has_axis else step.rows

    def _texts(self, ids: Array, last: int | None) -> tuple[Array, int | None]:
        """The texts to look up. With `eos` each token is the end of a short text of its own."""
        if self.eos is None or ids.ndim > 2 or not ids.size:
            return ids, last
        order = max(self._engram.numbers["orders"])
        padded = np.pad(np.atleast_2d(ids), ((0, 0), (order - 1, 0)), constant_values=-1)
        windows = np.lib.stride_tricks.sliding_window_view(padded, order, axis=1)
        first = 0 if last is None else max(0, ids.shape[-1] - last)
        texts = np.array(windows[:, first:]).reshape(-1, order)
        texts[:, :-1][texts[:, :-1] == self.eos] = -1
        return texts, 1

    def _values(self, rows: Array, device: Any) -> torch.Tensor:
        # The codes travel to the device, since they are smaller than the values.
        found = as_tensor(rows)
        if not isinstance(found, dict):
            if len(self._widths) == 1:
                return found.to(device).to(self.dtype)
            found = dict(zip(self._widths, found.split(list(self._widths.values()), -1)))
        weight, scale = found["weight"].to(device), found["scale"].to(device)
        weight = _from_e2m1(weight) if self._is_fp4 else weight.float()
        is_exponent = scale.dtype == torch.uint8
        scale = torch.exp2(scale.float() - _SCALE_BIAS) if is_exponent else scale.float()
        runs = weight.unflatten(-1, (scale.shape[-1], weight.shape[-1] // scale.shape[-1]))
        return (runs * scale.unsqueeze(-1)).flatten(-2).to(self.dtype)


def _is_mxfp4(planes: Sequence[Mapping[str, Any]]) -> bool:
    """Whether rows have two 4-bit codes per byte, and an exponent for every 32 codes."""
    dtypes = [plane["dtype"] for plane in planes]
    return dtypes == ["u8", "u8"] and planes[0]["width"] == 16 * planes[1]["width"]


def _from_e2m1(packed: torch.Tensor) -> torch.Tensor:
    """Decodes two 4-bit floats from each byte, the low half first."""
    sizes = torch.tensor([0, 0.5, 1, 1.5, 2, 3, 4, 6], dtype=torch.float32, device=packed.device)
    codes = torch.stack([packed & 15, packed >> 4], -1).flatten(-2)
    return torch.cat([sizes, -sizes])[codes.long()]


def _host(tokens: Any) -> Array:
    return arrays.keys(tokens.cpu() if torch.is_tensor(tokens) else tokens).view(np.int64)
