"""The gradient of a table. It holds only some rows, but looks dense, because `clip_grad_norm_`
refuses sparse tensors. It stays in host memory, whatever device it claims."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch

from mneme.torch import private
from mneme.torch.attached.attachment import AttachError
from mneme.torch.attached.remote import Remote, type_after
from mneme.torch.attached.stores import Rows, Store
from mneme.torch.gradients import Accumulator, Keys, Part, SparseRows
from mneme.torch.tensors import to_device, to_host

#: The orders of the norms that ranks exchange.
NORMS = (1, 2, math.inf)

_DETACH = torch.ops.aten.detach.default
_SCALING = ("mul", "div", "neg")
_CLAMPING = ("clamp", "clamp_min", "clamp_max", "nan_to_num")
_OF_LISTS = ("norm", "zero_", "mul_", "div_", "clamp_min_", "clamp_max_")

#: The result of each of these tests for a finite gradient.
_TESTS = {
    getattr(owner, name): name == "isfinite"
    for owner in (torch, torch.Tensor)
    for name in ("isfinite", "isnan", "isinf")
}


class Sums(Accumulator, Store):
    """The sum of its parts, and zeros elsewhere."""

    def __init__(self, rows: Rows, parts: Sequence[Part]) -> None:
        self.rows, self._parts = rows, list(parts)
        #: Among ranks the first part is this rank's share of the average, and these are the
        #: `NORMS` of all shares together. So clipping and `GradScaler` need no collective.
        self.norms: torch.Tensor | None = None
        self.are_norms_current = True

    @classmethod
    def of(cls, rows: Rows, gradient: torch.Tensor) -> Sums:
        """Converts any gradient tensor to its sums by row."""
        if isinstance(gradient, RowGradient):
            return gradient.store
        dense = gradient.fetch("a gradient") if isinstance(gradient, Remote) else gradient.detach()
        values = to_host(dense.to_dense()).to(torch.float32, copy=True).contiguous()
        return cls(rows, [SparseRows(np.arange(rows.count), values)])

    def total(self) -> SparseRows:
        """Joins the parts."""
        if (total := self.join()) is not None:
            return total
        none = torch.empty(0, self.rows.dim, dtype=torch.float32, device="cpu")
        return SparseRows(np.empty(0, np.int64), none)

    def change(self, change: Callable[[torch.Tensor], torch.Tensor]) -> None:
        """Gives its rows other values."""
        if self._parts:
            total = self.total()
            self._parts = [SparseRows(total.keys, change(total.values))]

    def copy(self) -> Sums:
        """A copy that can be changed independently."""
        made = Sums(self.rows, self._parts)
        made.norms, made.are_norms_current = self.norms, self.are_norms_current
        return made

    def is_finite(self) -> bool:
        """Whether all values are finite, among ranks in all shares."""
        return self.total().is_finite() if self.norms is None else bool(self.norms[-1].isfinite())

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
        return self.norms is not None and len(self._parts) == 1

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
        replaced = torch.from_numpy(np.isin(self.total().keys, keys))[:, None]
        self.change(lambda held: held.masked_fill(replaced, 0))
        self._parts.append(SparseRows(keys, values.to(torch.float32, copy=True)))


class RowGradient(Remote):
    """A whole gradient. Accumulation, scaling and clipping touch only the rows that it holds."""

    store: Sums

    @classmethod
    def __torch_function__(
        cls, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        if any(own not in (cls, torch.Tensor) for own in types):
            return NotImplemented
        with private.no_torch_function():
            rows = args[0].store.rows if function in _TESTS and args else None
            if rows and not (rows.fits() or rows.is_hashed) and args[0].store.is_finite():
                return torch.full((), _TESTS[function], device=args[0].device).expand(args[0].shape)
            return function(*args, **(kwargs or {}))

    @classmethod
    def __torch_dispatch__(cls, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if op is _DETACH and not torch.is_inference_mode_enabled():  # in each backward pass
            with private.no_torch_function():
                return args[0]._with(args[0].store)
        return super().__torch_dispatch__(op, types, args, kwargs)

    def assign_data(self, new: Any) -> None:
        self.store = Sums.of(self.store.rows, new)
        self.claim_type_of(new)

    @classmethod
    def run(cls, op: Any, name: str, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        own, found = args[0], None
        if name == private.UNSCALE:
            return _unscale(op, *args)
        if name.startswith(private.FOREACH) and name.removeprefix(private.FOREACH) in _OF_LISTS:
            return _each(op, name.removeprefix(private.FOREACH), args, kwargs)
        if isinstance(own, RowGradient) and "out" not in kwargs:
            found = own._by_rows(name, args[1:], kwargs)
        return super().run(op, name, args, kwargs) if found is None else found

    def _by_rows(self, name: str, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        """The result of an operator, or `None` if it needs all rows."""
        sums, other = self.store, args[0] if args else None
        if name in ("add", "add_") and not kwargs and getattr(other, "shape", None) == self.shape:
            return self._add(other, is_in_place=name == "add_")
        if name == "linalg_vector_norm" and len(args) <= 1 and (other is None or other > 0):
            return to_device(sums.norm(other or 2), self.device, kwargs.get("dtype") or self.dtype)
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
        result.store.add(more._parts, may_join=result.store.norms is None)
        return result

    def _change(self, name: str, args: Sequence[Any]) -> Any:
        """Applies an operator whose arguments are numbers, and which keeps zeros."""
        if any(isinstance(own, torch.Tensor) and own.dim() for own in args):
            return None
        numbers, bare = [None if own is None else float(own) for own in args], name.rstrip("_")
        change = getattr(torch.Tensor, bare)
        if bare in _CLAMPING and change(torch.zeros((), device="cpu"), *numbers):
            return None
        result = self._with(self.store.copy()) if name == bare else self
        sums = result.store
        if not sums.is_averaged():
            sums.check_whole()
        sums.change(lambda values: change(values, *numbers))
        if sums.norms is not None:
            sums.norms = change(sums.norms, *numbers).abs()
            sums.are_norms_current &= bare in _SCALING
        return result


def _each(op: Any, method: str, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    """Runs an operator of lists. Plain tensors stay a list, and the host waits at most once."""
    is_table = [isinstance(own, RowGradient) for own in args[0]]
    if not any(is_table):
        return _each_pair(method, args, kwargs)

    def chosen(of_tables: bool) -> list[Any]:
        def of(column: list[Any]) -> list[Any]:
            return [own for own, found in zip(column, is_table) if found == of_tables]

        return [of(own) if isinstance(own, list) else own for own in args]

    plain, tables = chosen(False), chosen(True)
    found = op(*plain, **kwargs) if plain[0] else []
    if method != "norm":
        numbers = (float(own) if getattr(own, "shape", None) == () else own for own in tables[1:])
        return _each_pair(method, [tables[0], *numbers], kwargs)
    first, order = tables[0][0], args[1] if args[1:] else 2
    if order > 0 and len({(own.device, own.dtype) for own in tables[0]}) == 1:
        norms = torch.stack([own.store.norm(order) for own in tables[0]])
        norms = to_device(norms, first.device, first.dtype).unbind()
    else:
        norms = [torch.linalg.vector_norm(own, order) for own in tables[0]]
    sources = iter(found), iter(norms)
    return [next(sources[own]) for own in is_table]


def _each_pair(method: str, args: Sequence[Any], kwargs: dict[str, Any]) -> None:
    for row in zip(*[own if isinstance(own, list) else [own] * len(args[0]) for own in args]):
        getattr(row[0], method)(*row[1:], **kwargs)


def _unscale(op: Any, gradients: list[Any], found: torch.Tensor, factor: torch.Tensor) -> None:
    if plain := [own for own in gradients if not isinstance(own, RowGradient)]:
        op(plain, found, factor)
    unscale = functools.partial(
        _unscaled, op, found_here := found.to("cpu", copy=True), factor.cpu()
    )
    for sums in (own.store for own in gradients if isinstance(own, RowGradient)):
        sums.change(unscale)
        sums.norms = None if sums.norms is None else unscale(sums.norms)
    found.copy_(found_here)


def _unscaled(op: Any, found: torch.Tensor, factor: torch.Tensor, values: Any) -> Any:
    op([values := values.clone()], found, factor)
    return values
