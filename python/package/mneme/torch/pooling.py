"""Pools rows with torch's own operators, for a compiler, a GPU, or weights that need a gradient."""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch.nn import functional

from mneme.torch import private
from mneme.torch.lookup import Feature

#: In the order in which torch numbers them.
_MODES = ("sum", "mean", "max")


class Pulled(NamedTuple):
    """The rows of a batch. `rows[index]` has one for each id."""

    rows: torch.Tensor
    index: torch.Tensor
    #: The position of the padding row, if the module has one.
    padding_idx: int | None


def checked_mode(mode: str) -> str:
    """Returns a valid mode of pooling, and raises `ValueError` for any other."""
    if mode not in _MODES:
        raise ValueError(f"mode: {mode!r} is none of sum, mean, max")
    return mode


def pool(
    pulled: Pulled, offsets: Any, weights: Any, mode: str, include_last_offset: bool
) -> torch.Tensor:
    """Reduces each bag of pulled rows to one row, as `torch.nn.functional.embedding_bag` does."""
    if include_last_offset and offsets is not None:
        # Some of torch's kernels give the last bag the ids after its end. Here they get their own.
        return pool(pulled, offsets, weights, mode, False)[:-1]
    rows, index, padding_idx = pulled
    offsets, weights = _like(offsets, index), _like(weights, rows)
    if padding_idx is not None and torch.compiler.is_compiling():
        # With a padding_idx, `embedding_bag` would fix the number of rows, and so the batch size.
        if offsets is None:
            offsets = torch.arange(index.shape[0], device=index.device) * index.shape[1]
            index = index.flatten()
        weights = None if weights is None else weights.flatten()
        more = False, _MODES.index(mode), False, weights, False, padding_idx
        return private.embedding_bag(rows, index, offsets, *more)[0]
    options = {"mode": mode, "padding_idx": padding_idx}
    return functional.embedding_bag(index, rows, offsets, per_sample_weights=weights, **options)


def pool_feature(pulled: Pulled, feature: Feature) -> torch.Tensor:
    """`pool` for the bags of a feature. The index has one dimension."""
    _, _, mode, _, bags, offsets, weights = feature
    if offsets is None:
        length = len(pulled.index) // max(bags, 1)
        offsets = torch.arange(bags, device=pulled.index.device) * length
    weights = None if weights is None else torch.as_tensor(weights).flatten()
    return pool(pulled, offsets, weights, mode, len(offsets) > bags)


def _like(given: Any, other: torch.Tensor) -> torch.Tensor | None:
    if given is None:
        return None
    # An array is copied, because autograd would not notice a later change of it.
    return (given if isinstance(given, torch.Tensor) else torch.tensor(given)).to(other)
