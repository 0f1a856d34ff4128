"""The gradient of a table. It holds only some rows, but looks dense, because `clip_grad_norm_`
refuses sparse tensors. It stays in host memory, whatever device it claims."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Optional, cast

import numpy as np
import torch

from mneme.torch.attached import private
from mneme.torch.attached.attachment import AttachError
from mneme.torch.attached.remote import Remote, type_after
from mneme.torch.attached.stores import Rows, Store
from mneme.torch.gradients import Keys, SparseRows, summed
from mneme.torch.tensors import to_host

#: The norms that ranks tell each other.
NORMS = (1, 2, math.inf)

_SCALING = ("mul", "div", "neg")
_CLAMPING = ("clamp", "clamp_min", "clamp_max", "nan_to_num")
_OF_LISTS = ("norm", "zero_", "mul_", "div_", "clamp_min_", "clamp_max_")


class Sums(Store):
    """The sum of `parts`, and zeros elsewhere."""

    def __init__(self, rows: Rows, parts: list[SparseRows]) -> None:
        self.rows, self.parts = rows, parts
        #: Among ranks the first part is this rank's share of the average, and these are the
        #: `NORMS` of all shares together. So clipping and `GradScaler` need no collective.
        self.norms: Optional[torch.Tensor] = None
        self.are_norms_current = True

    @classmethod
    def of(cls, rows: Rows, gradient: torch.Tensor) -> Sums:
        """The sums of any tensor, which may share its memory."""
        if isinstance(gradient, RowGradient):
            return gradient.store
        dense = gradient.fetch("a gradient") if isinstance(gradient, Remote) else gradient.detach()
        values = to_host(dense.to_dense()).float().contiguous()
        return cls(rows, [SparseRows(np.arange(rows.count), values)])

    def total(self) -> SparseRows:
        """Joins the parts."""
        if not self.parts:
            none = torch.empty(0, self.rows.dim, dtype=torch.float32, device="cpu")
            return SparseRows(np.empty(0, np.int64), none)
        if len(self.parts) > 1:
            self.parts = [cast(SparseRows, summed(self.parts))]
        return self.parts[0]

    def copy(self) -> Sums:
        """One that shares no memory with this."""
        made = Sums(self.rows, [SparseRows(keys, values.clone()) for keys, values in self.parts])
        made.norms = None if self.norms is None else self.norms.clone()
        made.are_norms_current = self.are_norms_current
        return made

    def check_whole(self) -> None:
        """Refuses what needs the shares of other ranks."""
        if self.norms is not None:
            raise AttachError(
                f"each rank has only a part of the gradient of table '{self.rows.name}': it can be "
                "scaled, and clipped by its 1, 2 or inf norm and then by value; for anything else "
                "use weight.register_hook"
            )

    def is_averaged(self) -> bool:
        """Whether nothing was added since the ranks have averaged it."""
        return self.norms is not None and len(self.parts) == 1

    def norm(self, order: float) -> torch.Tensor:
        """The norm of all elements."""
        if (
            self.norms is not None
            and self.is_averaged()
            and self.are_norms_current
            and order in NORMS
        ):
            return self.norms[NORMS.index(order)].clone()
        self.check_whole()
        values = self.total().values
        return torch.linalg.vector_norm(values, order) if len(values) else values.new_zeros(())

    def read(self, keys: Keys) -> torch.Tensor:
        self.check_whole()
        total = self.total()
        _, asked, held = np.intersect1d(keys, total.keys, True, return_indices=True)
        values = total.values.new_zeros(len(keys), self.rows.dim)
        values[torch.from_numpy(asked)] = total.values[torch.from_numpy(held)]
        return values

    def write(self, keys: Keys, values: torch.Tensor) -> None:
        total = self.total()
        total.values[torch.from_numpy(np.isin(total.keys, keys))] = 0
        self.parts.append(SparseRows(keys, values.float()))


class RowGradient(Remote):
    """A whole gradient. Accumulation, scaling and clipping touch only the rows that it holds."""

    store: Sums

    def assign_data(self, new: Any) -> None:
        sums = Sums.of(self.store.rows, new)
        self.store = sums if isinstance(new, RowGradient) else sums.copy()
        self.claim_type_of(new)

    @classmethod
    def run(cls, op: Any, name: str, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        own, found = args[0], None
        if name == "detach" and not torch.is_inference_mode_enabled():  # in each backward pass
            return own._with(own.store)
        if name == private.UNSCALE:
            return _unscale(op, *args)
        if name.startswith(private.FOREACH) and name.removeprefix(private.FOREACH) in _OF_LISTS:
            return _each(name.removeprefix(private.FOREACH), args, kwargs)
        if isinstance(own, RowGradient) and "out" not in kwargs:
            found = own._by_rows(name, args[1:], kwargs)
        return super().run(op, name, args, kwargs) if found is None else found

    def _by_rows(self, name: str, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        """The result of an operator, or `None` if it needs all rows."""
        sums, other = self.store, args[0] if args else None
        if name in ("add", "add_") and not kwargs and getattr(other, "shape", None) == self.shape:
            return self._add(other, is_in_place=name == "add_")
        if name == "linalg_vector_norm" and len(args) <= 1 and (other is None or other > 0):
            return sums.norm(other or 2).to(self.device, kwargs.get("dtype") or self.dtype)
        if name == "zero_" or (name == "copy_" and isinstance(other, RowGradient)):
            vars(sums).update(vars(Sums(sums.rows, []) if other is None else other.store.copy()))
            return self
        # Autograd keeps a gradient that a hook holds by this operator and `copy_`.
        if name == "new_empty_strided" and tuple(args[0]) == self.shape:
            return self._with(Sums(sums.rows, []))
        # Within the limit a clone is a plain tensor, which can do more.
        is_lazy_clone = name == "clone" and (sums.norms is not None or not sums.rows.fits())
        if is_lazy_clone or (name == private.CONVERT and private.is_converting_module()):
            return RowGradient(sums.copy(), *type_after(self, kwargs))
        if name.rstrip("_") in _SCALING + _CLAMPING and not kwargs:
            return self._change(name, args)
        return None

    def _with(self, sums: Sums) -> Any:
        return RowGradient(sums, self.dtype, self.device)

    def _add(self, other: Any, is_in_place: bool) -> Any:
        if not (is_in_place or isinstance(other, RowGradient)):
            return None
        more = Sums.of(self.store.rows, other)
        more.check_whole()
        result = self if is_in_place else self._with(self.store.copy())
        result.store.parts += more.copy().parts
        if result.store.norms is None:
            result.store.total()
        return result

    def _change(self, name: str, args: Sequence[Any]) -> Any:
        """Applies an operator whose arguments are numbers, and which keeps zeros."""
        if any(isinstance(own, torch.Tensor) and own.dim() for own in args):
            return None
        numbers, bare = [None if own is None else float(own) for own in args], name.rstrip("_")
        change = getattr(torch.Tensor, f"{bare}_")
        if bare in _CLAMPING and change(torch.zeros((), device="cpu"), *numbers):
            return None
        result = self._with(self.store.copy()) if name == bare else self
        sums = result.store
        if not sums.is_averaged():
            sums.check_whole()
        change(sums.total().values, *numbers)
        if sums.norms is not None:
            change(sums.norms, *numbers).abs_()
            sums.are_norms_current &= bare in _SCALING
        return result


def _each(method: str, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    """Runs an operator of lists on one tensor after the other."""
    columns = [own if isinstance(own, list) else [own] * len(args[0]) for own in args]
    if method == "norm":
        return [torch.linalg.vector_norm(*row[:2]) for row in zip(*columns)]
    for row in zip(*columns):
        getattr(row[0], method)(*row[1:], **kwargs)
    return None


def _unscale(op: Any, gradients: list[Any], found: torch.Tensor, factor: torch.Tensor) -> None:
    if plain := [own for own in gradients if not isinstance(own, RowGradient)]:
        op(plain, found, factor)
    sums = [own.store for own in gradients if isinstance(own, RowGradient)]
    held = [own.total().values for own in sums] + [
        own.norms for own in sums if own.norms is not None
    ]
    found_here = found.to("cpu", copy=True)
    op(held, found_here, factor.cpu())
    found.copy_(found_here)
