"""A tensor without storage. Its views stay lazy. Any other operator runs on a copy of the rows that
the view spans, and what it changes is written back."""

from __future__ import annotations

import collections
import warnings
from collections.abc import Sequence
from typing import Any, NoReturn

import numpy as np
import torch

from mneme.torch import modules, private
from mneme.torch.attached import pieces
from mneme.torch.attached.attachment import AttachError
from mneme.torch.attached.stores import Local, Rows, State, Store
from mneme.torch.gradients import Keys

DETACH = "call mneme.torch.detach(model) first"

#: The key of the dict that stands for optimizer state in a checkpoint without it.
LEFT_OUT = "in a table of mneme"


class Fetched:
    """Some rows of a tensor's store, in the tensor's dtype and on its device."""

    def __init__(self, tensor: Remote, keys: Keys) -> None:
        self._store, self._keys, self._stored = tensor.store, keys, tensor.store.read(keys)
        self.values = self._stored.to(tensor.device, tensor.dtype.to_real())

    def for_change(self) -> Fetched:
        """Keeps the rows as they were read."""
        if self.values is self._stored:
            self.values = self._stored.clone()
        return self

    def write_back(self) -> None:
        """Writes what has changed. The rest keeps its precision, and the pushes of others."""
        values = self.values.cpu()
        changed = values != self._stored.to(values.dtype)
        rows = changed.any(1)
        merged = torch.where(changed[rows], values[rows], self._stored[rows])
        self._store.write(self._keys[rows.numpy()], merged)


class Remote(torch.Tensor):
    """A view of a store. `view_layout` is the same view of a tensor on the meta device."""

    store: Store
    view_layout: torch.Tensor

    __torch_function__ = private.NO_TORCH_FUNCTION

    @staticmethod
    def __new__(cls, store: Store, dtype: Any, device: Any, layout: Any = None) -> Any:
        if layout is None:
            layout, geometry = store.rows.layout, store.rows.geometry
        else:
            geometry = _geometry(layout)[:3]
        tensor = private.without_storage(cls, geometry, dtype, device)
        tensor.store, tensor.view_layout = store, layout
        if isinstance(store, (Rows, Local)):
            store.views[id(tensor)] = tensor
        return tensor

    def viewed(self, layout: torch.Tensor) -> Any:
        """Another view of its store. Subclasses are only for the view of all of it."""
        whole = self.store.rows.layout
        is_whole = layout is whole or _geometry(layout) == _geometry(whole)
        dtype = self.dtype.to_complex() if layout.is_complex() else self.dtype.to_real()
        with torch.inference_mode(self.is_inference()):
            return (type(self) if is_whole else Remote)(self.store, dtype, self.device, layout)

    def fetch(self, what: object) -> torch.Tensor:
        """A plain copy."""
        with private.no_torch_function():
            span = self._span()
            return self._within(_fetch(self, span, what).values, span.start)

    def for_reading(self, what: object) -> torch.Tensor:
        """Its values, which must be neither changed nor passed on."""
        if isinstance(self.store, Rows):
            kept = self.store.all_if_kept(len(self._span()), self.dtype.to_real(), self.device)
            if kept is not None:
                return self._within(kept, 0)
        return self.fetch(what)

    def is_within_limit(self) -> bool:
        """Whether it may be fetched."""
        return self.store.rows.fits(len(self._span()))

    def on_host(self) -> Any:
        """The same view, which is fetched into host memory."""
        return type(self)(self.store, self.dtype, "cpu", self.view_layout)

    def _real_layout(self) -> torch.Tensor:
        layout = self.view_layout
        layout = layout.conj() if layout.is_conj() else layout
        return torch.view_as_real(layout) if layout.is_complex() else layout

    def _span(self) -> range:
        """The rows from its first element to its last."""
        layout, dim = self._real_layout(), self.store.rows.dim
        first = layout.storage_offset()
        last = first + sum((size - 1) * step for size, step in zip(layout.shape, layout.stride()))
        return range(first // dim, last // dim + 1) if layout.numel() else range(0)

    def _within(self, rows: torch.Tensor, first_row: int) -> torch.Tensor:
        layout = self._real_layout()
        offset = layout.storage_offset() - first_row * self.store.rows.dim
        values = rows.as_strided(layout.shape, layout.stride(), offset if layout.numel() else 0)
        values = torch.view_as_complex(values) if self.view_layout.is_complex() else values
        return values.conj() if self.view_layout.is_conj() else values

    def refuse(self, what: object, remedy: str = DETACH) -> NoReturn:
        """Raises `AttachError`."""
        raise AttachError(f"{what} does not work on table '{self.store.rows.name}': {remedy}")

    @classmethod
    @torch.compiler.disable
    def __torch_dispatch__(cls, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name, kwargs = op.overloadpacket.__name__, kwargs or {}
        with private.no_torch_function():
            # In inference mode and within another operator, `reshape` and the like arrive whole.
            found = NotImplemented
            if torch.is_inference_mode_enabled() or (op.is_view and name != "detach"):
                found = op.decompose(*args, **kwargs)
            return cls.run(op, name, args, kwargs) if found is NotImplemented else found

    @classmethod
    def run(cls, op: Any, name: str, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        """Runs an operator below autograd."""
        own = _first((args, kwargs))
        if "c10d" in op.namespace:
            own.refuse("a collective", "leave it out, since the ranks share its rows and gradients")
        if name == "detach_":
            return own
        if torch.Tag.inplace_view in op.tags or name == "set_" or op is torch.ops.aten.view.dtype:
            own.refuse(name, "use a clone()")
        if args and own is args[0]:
            if op.is_view:
                layouts = op(own.view_layout, *args[1:], **kwargs)
                return private.map_leaves(torch.Tensor, own.viewed, layouts)
            if name.startswith("new_"):
                return op(torch.empty(0, dtype=own.dtype, device=own.device), *args[1:], **kwargs)
        large = [
            given for given in args if isinstance(given, Remote) and not given.is_within_limit()
        ]
        found = pieces.run(op, name, args, kwargs, large) if large else None
        return _with_values(op, name, args, kwargs) if found is None else found

    # The methods below bypass the dispatcher, and would touch memory that does not exist.

    @property
    def data(self) -> Any:
        return self.viewed(self.view_layout)

    @data.setter
    def data(self, new: torch.Tensor) -> None:
        with private.no_torch_function():
            if new.shape != self.shape or not new.is_floating_point():
                self.refuse("`data` of another shape or of integers")
            self.assign_data(new)

    def assign_data(self, new: Any) -> None:
        """Does `self.data = new`."""
        self.refuse("assigning the `data` of a view", "call copy_")

    def claim_type_of(self, other: torch.Tensor) -> None:
        """Changes its dtype and device, and no stored value."""
        if (self.dtype, self.device) != (other.dtype, other.device):
            torch.Tensor.data.__set__(self, type(self)(self.store, other.dtype, other.device))

    def copied(self) -> torch.Tensor:
        """What a pickle or a deep copy holds."""
        rows = self.store.rows
        rows.check_limit(len(self._span()), "a copy", "call mneme.torch.save")
        if rows.is_served and private.is_within("torch.export"):
            warnings.warn(
                f"this export holds a copy of table '{rows.name}', and misses later versions: to "
                "look rows up, export a model with mneme.torch.Embedding",
                stacklevel=1,
            )
        if isinstance(self, torch.nn.Parameter):
            return torch.nn.Parameter(self.fetch("a copy"), self.requires_grad)
        return self.fetch("a copy").requires_grad_(self.requires_grad)

    def __copy__(self) -> Any:
        return self.data.requires_grad_(self.requires_grad)

    def __deepcopy__(self, memo: Any) -> Any:
        return self.copied()

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self.copied().__reduce_ex__(protocol)

    def numpy(self, *, force: bool = False) -> Any:
        values = self.fetch("numpy").numpy(force=force)
        values.flags.writeable = False  # a write would not reach the table
        return values

    def tolist(self) -> Any:
        return self.fetch("tolist").tolist()

    def share_memory_(self) -> Any:
        return self

    def _refuse_memory(self, *_: Any, **__: Any) -> NoReturn:
        self.refuse("access to memory", "use a clone()")

    data_ptr = __dlpack__ = apply_ = map_ = map2_ = _refuse_memory

    def __format__(self, spec: str) -> str:
        return repr(self) if self.dim() else format(self.item(), spec)

    def __repr__(self, **_: Any) -> str:
        return f"<{type(self).__name__} of table '{self.store.rows.name}', {tuple(self.shape)}>"


class OptimizerState(Remote):
    """An entry of `optimizer.state`.

    A checkpoint that lacks the rows has a dict in its place, which no kernel takes for a tensor.
    """

    #: The table's version, if this stands for a copy in host memory that was too large to make.
    _copied_at: int | None = None

    def is_saved(self) -> bool:
        """Whether a checkpoint that is written now holds its values."""
        rows = self.store.rows
        is_wanted = rows.attachment.save_rows and not modules.is_dense_only()
        return rows.fits() and (is_wanted or isinstance(self.store, Local))

    def copied(self) -> Any:
        return super().copied() if self.is_saved() else collections.OrderedDict({LEFT_OUT: True})

    @classmethod
    def run(cls, op: Any, name: str, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        own = _first((args, kwargs))
        if getattr(own, "_copied_at", None) not in (None, own.store.version):
            own._check_in_use()
        # Trainers move the state between devices.
        if name == private.CONVERT and type_after(own, kwargs)[1] != own.device:
            moved = cls(own.store, *type_after(own, kwargs), own.view_layout)
            if not (moved.is_cpu and isinstance(own.store, State)):
                return moved
            if own.store.rows.fits():
                return moved.fetch(name)
            moved._copied_at = own.store.version
            return moved
        return super().run(op, name, args, kwargs)

    def _check_in_use(self) -> None:
        rows = self.store.rows
        optimizer = rows.optimizer and rows.optimizer()
        state = optimizer.state.get(rows.weight, {}) if optimizer else {}
        if not any(own is self for own in state.values()):
            self.refuse("keeping a copy of the optimizer's state", "call mneme.torch.save")


class LeftOut:
    """State that a `state_dict` leaves out. It keeps the state until it is copied or saved.

    It is no dict, because `torch.distributed.checkpoint` would save that under another key.
    """

    def __init__(self, state: OptimizerState | None) -> None:
        self.state = state

    def __deepcopy__(self, memo: Any) -> LeftOut:
        return LeftOut(None)

    def __reduce__(self) -> Any:
        return collections.OrderedDict({LEFT_OUT: True}).__reduce__()


def is_left_out(state: Any) -> bool:
    """Whether an entry of `optimizer.state` was loaded from a checkpoint without it."""
    return type(state) is LeftOut or (isinstance(state, dict) and LEFT_OUT in state)


def may_assign_data(old: Any, new: Any) -> bool:
    """Refuses `plain.data = weight.data`, after which torch would follow a null pointer."""
    if isinstance(new, Remote) and not isinstance(old, Remote):
        new.refuse("sharing `data` with a plain tensor", "assign a clone(), or tie the parameters")
    return isinstance(new, Remote)


def type_after(tensor: torch.Tensor, options: dict[str, Any]) -> tuple[Any, Any]:
    """The dtype and the device of a conversion's result. The device gets its index."""
    device: torch.device | None = options.get("device")
    device = tensor.device if device is None else torch.empty(0, device=device).device
    return options.get("dtype") or tensor.dtype, device


def _geometry(layout: torch.Tensor) -> tuple[Any, ...]:
    return layout.shape, layout.stride(), layout.storage_offset(), layout.dtype


def _first(arguments: Any) -> Remote:
    return next(own for own in private.leaves(arguments) if isinstance(own, Remote))


def _fetch(tensor: Remote, span: range, what: object) -> Fetched:
    tensor.store.rows.check_limit(len(span), what)
    return Fetched(tensor, np.arange(span.start, span.stop))


def _with_values(op: Any, name: str, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    changed = [own for own in private.written(op, args, kwargs) if isinstance(own, Remote)]
    for own in changed:
        if isinstance(own.store, Rows) and own.store.attachment.awaits_rank_zero():
            line = f"this rank leaves the writes to table '{own.store.name}' to rank 0"
            own.store.attachment.say_once(line)
            return None if name.startswith(private.FOREACH) else own

    # The changed views of a store share one copy, since they may overlap.
    copies, values = [], {}
    kept: list[torch.Tensor] = []
    for store in dict.fromkeys(own.store for own in changed):
        views = [own for own in changed if own.store is store]
        spans = [own._span() for own in views]
        span = range(min(own.start for own in spans), max(own.stop for own in spans))
        copies.append(_fetch(views[0], span, name).for_change())
        values.update({id(own): own._within(copies[-1].values, span.start) for own in views})

    def plain(own: Remote) -> torch.Tensor:
        if id(own) not in values:
            values[id(own)] = own.for_reading(name).resolve_conj()
            if own.store.rows.kept:
                kept.append(values[id(own)])
        return values[id(own)]

    given, named = private.map_leaves(Remote, plain, (args, kwargs))
    result = op(*given, **named)
    for own in changed:
        if values[id(own)].shape != own.shape:
            own.refuse(f"an `out` of another shape in {name}")
    for copy in copies:
        copy.write_back()
    remote = {id(values[id(own)]): own for own in changed}

    def given_out(own: torch.Tensor) -> torch.Tensor:
        # Some operators return a view without saying so.
        is_view = own.layout == torch.strided and any(private.is_alias(own, one) for one in kept)
        return remote[id(own)] if id(own) in remote else own.clone() if is_view else own

    return private.map_leaves(torch.Tensor, given_out, result)
