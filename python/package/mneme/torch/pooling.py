"""Makes a module's output from pulled rows.

On a CPU, torch's backward passes of `embedding_bag` and `index_select` take ten times as long as
the forward passes. But a row's gradient is itself a bag: the sum of the gradients of the outputs
that have used the row. So the backward passes here call the forward kernel.
"""

from __future__ import annotations

from typing import Any, NamedTuple, Optional

import numpy as np
import torch
from torch.nn import functional

from mneme.torch.gradients import Keys

#: In the order in which torch numbers them.
_MODES = ("sum", "mean", "max")


class Pulled(NamedTuple):
    """The rows of a batch. `rows[index]` has one for each id."""

    rows: torch.Tensor
    index: torch.Tensor
    #: The position of the padding row, if the module has one.
    padding_idx: Optional[int]


def checked_mode(mode: str) -> str:
    """A mode of pooling."""
    if mode not in _MODES:
        raise ValueError(f"mode: {mode!r} is none of sum, mean, max")
    return mode


def select(pulled: Pulled) -> torch.Tensor:
    """The row of each id."""
    if pulled.rows.is_cpu and pulled.rows.requires_grad:
        return _Select.apply(pulled.rows, pulled.index)
    return pulled.rows.index_select(0, pulled.index)


def pool(
    pulled: Pulled, offsets: Any, weights: Any, mode: str, include_last_offset: bool
) -> torch.Tensor:
    """Reduces each bag of pulled rows to one row, as `torch.nn.functional.embedding_bag` does."""
    rows, index, padding_idx = pulled
    offsets, weights = _like(offsets, index), _like(weights, rows)
    if padding_idx is not None and torch.compiler.is_compiling():
        # With a padding_idx, `embedding_bag` would fix the number of rows, and so the batch size.
        if offsets is None:
            offsets = torch.arange(index.shape[0], device=index.device) * index.shape[1]
            index, include_last_offset = index.flatten(), False
        weights = None if weights is None else weights.flatten()
        more = False, _MODES.index(mode), False, weights, include_last_offset, padding_idx
        return torch.ops.aten._embedding_bag(rows, index, offsets, *more)[0]
    options = {"mode": mode, "include_last_offset": include_last_offset, "padding_idx": padding_idx}
    trains_only_rows = rows.requires_grad and (weights is None or not weights.requires_grad)
    if rows.is_cpu and trains_only_rows and mode != "max":
        uses_all_ids = offsets is None or not include_last_offset or offsets[-1] == len(index)
        if uses_all_ids:
            return _Pool.apply(rows, index, offsets, weights, options)
    return functional.embedding_bag(index, rows, offsets, per_sample_weights=weights, **options)


def _like(given: Any, other: torch.Tensor) -> Optional[torch.Tensor]:
    if given is None:
        return None
    return (given if isinstance(given, torch.Tensor) else torch.as_tensor(given)).to(other)


class _Select(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, rows: torch.Tensor, index: torch.Tensor) -> torch.Tensor:
        ctx.save_for_backward(index)
        ctx.rows = len(rows)
        return rows.index_select(0, index)

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> tuple[Optional[torch.Tensor], ...]:
        index = ctx.saved_tensors[0].numpy()
        return _of_rows(ctx.rows, index, np.arange(len(index)), gradient, None), None


class _Pool(torch.autograd.Function):
    """The modes "sum" and "mean", with constant weights."""

    @staticmethod
    def forward(
        ctx: Any,
        rows: torch.Tensor,
        index: torch.Tensor,
        offsets: Optional[torch.Tensor],
        weights: Optional[torch.Tensor],
        options: dict[str, Any],
    ) -> torch.Tensor:
        ctx.save_for_backward(index, offsets, weights)
        ctx.rows, ctx.options = len(rows), options
        rows = rows.detach()
        return functional.embedding_bag(index, rows, offsets, per_sample_weights=weights, **options)

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> tuple[Optional[torch.Tensor], ...]:
        index, offsets, weights = ctx.saved_tensors
        bags, ids = len(gradient), index.numpy().ravel()
        lengths = index.shape[1] if offsets is None else np.diff(offsets[:bags], append=len(ids))
        bag_of = np.arange(bags).repeat(lengths)
        if ctx.options["mode"] == "mean":
            padding_idx = ctx.options["padding_idx"]
            counted = bag_of if padding_idx is None else bag_of[ids != padding_idx]
            counts = np.bincount(counted, minlength=bags).clip(min=1)
            gradient = gradient / torch.from_numpy(counts)[:, None]
        return _of_rows(ctx.rows, ids, bag_of, gradient, weights), None, None, None, None


def _of_rows(
    rows: int, index: Keys, output_of: Keys, gradient: torch.Tensor, weights: Optional[torch.Tensor]
) -> torch.Tensor:
    """The gradient of each row. Id `i` has added row `index[i]` to output `output_of[i]`."""
    # This is a stable argsort, and several times faster than numpy's.
    order = np.sort(index << 32 | np.arange(len(index))) & 0xFFFF_FFFF
    counts = np.bincount(index, minlength=rows)
    return functional.embedding_bag(
        torch.from_numpy(output_of[order]),
        gradient.contiguous(),
        torch.from_numpy(counts.cumsum() - counts),
        mode="sum",
        per_sample_weights=None if weights is None else weights.flatten()[order],
    )
