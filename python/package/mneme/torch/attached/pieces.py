"""Operators on a view that is over the limit, which can run on one range of its rows at a time."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import torch

#: These treat each element by itself, although torch does not tag them as pointwise.
FILLS = ("normal_", "uniform_", "zero_", "fill_")

WITHOUT_GRADIENT = "use weight[ids], or score all rows under torch.no_grad()"


def changes_each_element(op: Any, name: str) -> bool:
    """Whether an operator changes its first argument, each element by itself."""
    return name in (*FILLS, "copy_") or (name.endswith("_") and torch.Tag.pointwise in op.tags)


def run(op: Any, name: str, args: Sequence[Any], kwargs: dict[str, Any], large: list[Any]) -> Any:
    """The operator's result, or `None` if it needs the arguments `large` as a whole."""
    own = large[0]
    axis = _row_axis(own)
    if axis is None or "out" in kwargs:
        return None
    if changes_each_element(op, name):
        return _change(op, args, kwargs, large) if own is args[0] and axis == 0 else None
    if len(large) > 1:
        return None
    if name == "linalg_vector_norm":
        return _norm(op, args, kwargs, axis)
    if name in ("mm", "mv", "bmm", "addmm") and own.requires_grad and torch.is_grad_enabled():
        rows = own.store.rows
        rows.check_limit(rows.count, "the gradient of this product", WITHOUT_GRADIENT)
    if name in ("mm", "mv", "bmm"):
        return _product(op, args, own, axis)
    if name == "addmm" and own is not args[0]:
        product = _product(torch.mm, args[1:], own, axis)
        return product.mul_(kwargs.get("alpha", 1)).add_(args[0], alpha=kwargs.get("beta", 1))
    return None


def _row_axis(view: Any) -> int | None:
    """The dimension along which a view goes from one row of the table to the next."""
    layout = view.view_layout
    steps = [step if size > 1 else 0 for size, step in zip(layout.shape, layout.stride())]
    is_by_rows = not layout.is_complex() and steps.count(view.store.rows.dim) == 1
    return steps.index(max(steps)) if is_by_rows and max(steps) == view.store.rows.dim else None


def _ranges(view: Any, axis: int) -> Iterator[tuple[int, int]]:
    return ((own.start, own.stop - own.start) for own in view.store.rows.pieces(view.shape[axis]))


def _change(op: Any, args: Sequence[Any], kwargs: dict[str, Any], large: list[Any]) -> Any:
    """Changes each element, as `nn.init`, `load_state_dict` and `new[:n] = old` do."""
    own = args[0]
    for other in large[1:]:
        is_shifted = other.store is own.store and other.storage_offset() != own.storage_offset()
        if other.shape != own.shape or _row_axis(other) != 0 or is_shifted:
            return None
    for start, length in _ranges(own, 0):
        given = (
            one.expand(own.shape).narrow(0, start, length) if np.ndim(one) else one for one in args
        )
        op(*given, **kwargs)
    return own


def _product(op: Any, pair: Sequence[Any], own: Any, axis: int) -> Any:
    """Scores all rows, as `users @ weight.T` does, or sums over them."""
    is_left = own is pair[0]
    other, axis = pair[is_left], axis - own.dim()
    if axis < -2:
        return None
    is_summed = axis == (-1 if is_left else -2)

    def part(start: int, length: int) -> torch.Tensor:
        rows, rest = own.narrow(axis, start, length), other
        if is_summed:
            rest = other.narrow(-min(2, other.dim()) if is_left else -1, start, length)
        return op(rows, rest) if is_left else op(rest, rows)

    parts = (part(*piece) for piece in _ranges(own, axis))
    return sum(parts) if is_summed else torch.cat(list(parts), max(axis, -other.dim()))


def _norm(op: Any, args: Sequence[Any], kwargs: dict[str, Any], axis: int) -> Any:
    given: list[Any] = [*args, *(2, None)[len(args) - 1 :]]
    own, order, dims = given[:3]
    parts = [op(own.narrow(axis, *piece), *args[1:], **kwargs) for piece in _ranges(own, axis)]
    dims = [dim % own.dim() for dim in dims or range(own.dim())]
    if axis in dims:
        return torch.linalg.vector_norm(torch.stack(parts), order or 1, 0)
    is_kept = parts[0].dim() == own.dim()
    return torch.cat(parts, axis if is_kept else axis - sum(dim < axis for dim in dims))
