"""Attached tables in `state_dict` and `load_state_dict`."""

from __future__ import annotations

import contextlib
from typing import Any

import torch

from mneme.torch import fence, modules, private
from mneme.torch.attached.lookups import is_table
from mneme.torch.attached.remote import LeftOut, OptimizerState, Remote
from mneme.torch.attached.stores import LastSteps, Rows, State
from mneme.torch.attached.weight import attached

HOW_TO_SAVE = (
    "call mneme.torch.save, use a trainer's adapter (mneme.lightning, mneme.accelerate or "
    "mneme.transformers), or leave the rows out with attach(save_rows=False)"
)

#: Where an optimizer's `state_dict` has each row's last step. It is a dict of one entry "step",
#: because `load_state_dict` would round a tensor of any other name to the weight's dtype.
LAST_STEPS = "rows"

_PLAIN = (torch.Tensor, torch.nn.Parameter)
_KEEP_VALUES = ("requires_grad_", "detach_", "share_memory_")


class _Copy:
    """The rows of a weight, or their optimizer state, in real memory.

    That is host memory if all tables together are over the limit: they may not fit a GPU.
    """

    def __init__(self, weight: Remote) -> None:
        attachment = weight.store.rows.attachment
        size = sum(rows.count * rows.dim * 4 for rows in attachment.tables)
        self.is_moved = size > weight.store.rows.limit and not weight.is_cpu
        self.weight = weight.on_host() if self.is_moved else weight
        self.values = self.weight.fetch("a state_dict").contiguous()
        self._check()
        self._seen: object = self._version()

    def __deepcopy__(self, memo: Any) -> None:
        """`async_save` copies a tensor's attributes with it. That copy follows no table."""

    def _version(self) -> object:
        return self.weight.store, self.weight.store.version

    def _check(self) -> None:
        """A job must not save the rows that another has put in the place of its own."""
        if isinstance(store := self.weight.store, Rows) and store.optimizer:
            fence.check([store.source])

    def refresh(self) -> None:
        if self._seen != self._version():
            self.values.data.copy_(self.weight)
            self._check()
            self._seen = self._version()

    def before_change(self) -> torch.Tensor:
        """The present rows, with the steps of other processes."""
        self._seen = None
        self.refresh()
        return self.values.clone()

    def write_back(self, before: torch.Tensor) -> None:
        changed = (self.values != before).view(len(self.values), -1)
        self._seen, ids = None, changed.any(1).nonzero()[:, 0]
        with self.weight.store.rows.loading():
            self.weight[ids] = self.values[ids]


class Mirror(torch.Tensor):
    """Rows in a `state_dict`. They have memory, which safetensors needs. As in torch, they follow
    later steps, and a change in place reaches the weight, which `distributed.checkpoint` needs."""

    origin: _Copy

    @classmethod
    def of(cls, values: torch.Tensor, origin: _Copy) -> Any:
        """Wraps the copy's values, or a view of them."""
        mirror = values.as_subclass(cls)
        mirror.origin = origin
        return mirror

    def __deepcopy__(self, memo: Any) -> Any:
        return self.clone()

    def __reduce_ex__(self, protocol: Any) -> Any:
        with private.no_torch_function():
            if isinstance(state := self.origin.weight, OptimizerState) and not state.is_saved():
                return state.__reduce_ex__(protocol)
            self.origin.refresh()
            return self.detach().__reduce_ex__(protocol)

    @classmethod
    def __torch_function__(
        cls, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        def keep_link(found: torch.Tensor) -> Any:
            for own in (
                mirrors if type(found) is torch.Tensor and found.layout == torch.strided else ()
            ):
                if private.is_alias(found, own):
                    return cls.of(found, own.origin)
            return found

        with private.no_torch_function():
            mirrors = [own for own in private.leaves((args, kwargs)) if isinstance(own, cls)]
            for own in mirrors:
                own.origin.refresh()
            changed = private.leaves(
                _changed(getattr(function, "__name__", ""), args, kwargs or {})
            )
            origins = dict.fromkeys(own.origin for own in changed if isinstance(own, cls))
            before = {origin: origin.before_change() for origin in origins}
            versions = list(map(private.version, mirrors))
            result = function(*args, **(kwargs or {}))
            for own, version in zip(mirrors, versions):
                if private.version(own) != version:
                    before.setdefault(own.origin, own.origin.weight)
            for origin, values in before.items():
                origin.write_back(values)
            if result is mirrors[0] and result.origin.is_moved and _moves(function, args, kwargs):
                return result.clone()  # in torch these rows would have left the GPU
            if function in (torch.Tensor.numpy, torch.Tensor.__array__):
                result.flags.writeable = False  # a write would not reach the table
            if type(result) in (torch.Tensor, tuple):
                return private.map_leaves(torch.Tensor, keep_link, result)
            return result


def _moves(function: Any, args: Any, kwargs: Any) -> bool:
    """Whether a call names a device for its result."""
    if function is not torch.Tensor.to:
        return function is torch.Tensor.cpu
    return any(isinstance(own, (str, torch.device)) for own in private.leaves((args, kwargs)))


def _changed(name: str, args: Any, kwargs: dict[str, Any]) -> Any:
    """The arguments that a function changes, as far as its name tells."""
    is_in_place = name == "__setitem__" or (name.endswith("_") and not name.endswith("__"))
    return args[:1] if is_in_place and name not in _KEEP_VALUES else kwargs.get("out")


def _is_left_out(rows: Rows) -> bool:
    return (
        modules.is_dense_only()
        or not rows.attachment.save_rows
        or (rows.is_served and not rows.fits())
    )


def after_state_dict(module: torch.nn.Module, state: Any, prefix: str, metadata: Any) -> None:
    """Puts the rows into a `state_dict`. Tied weights share their memory there too."""
    mirrors = {own.origin.weight.store: own for own in state.values() if isinstance(own, Mirror)}
    for name, weight in [(name, own) for name, own in state.items() if is_table(own)]:
        rows = weight.store
        if _is_left_out(rows):
            del state[name]
        elif weight is not rows.weight:  # unless `keep_vars` is set
            rows.check_limit(rows.count, "a state_dict", HOW_TO_SAVE)
            rows.check_finished()
            if rows not in mirrors:
                mirrors[rows] = _mirror(weight)
            state[name] = mirrors[rows]


def _mirror(weight: Remote) -> Any:
    with torch.inference_mode(False):
        copy = _Copy(weight)
        return Mirror.of(copy.values, copy)


def after_optimizer_state_dict(optimizer: Any, saved: Any) -> None:
    """Gives the tables' state memory or leaves it out, and adds each row's last step."""

    def entry(own: Any) -> Any:
        if type(own) is not OptimizerState or not isinstance(own.store, State):
            return own
        if own.is_saved():
            return _mirror(own)
        is_wanted = own.store.rows.attachment.save_rows and not modules.is_dense_only()
        return own if is_wanted else LeftOut(own)

    for key, state in saved["state"].items():
        stores = [getattr(own, "store", None) for own in getattr(state, "values", list)()]
        for rows in {own.rows for own in stores if isinstance(own, State)}:
            state = saved["state"][key] = {name: entry(own) for name, own in state.items()}
            if rows.rule.catches_up:
                last = LastSteps(rows, len(rows.rule.planes))
                column = OptimizerState(last, torch.float32, "cpu", rows.layout[:, 0])
                state[LAST_STEPS] = {"step": entry(column)}


@torch.no_grad()
def before_load(module: torch.nn.Module, state: Any, prefix: str, metadata: Any, *_: Any) -> None:
    """Writes the rows before any parameter changes. torch then finds each weight itself in the
    `state_dict`, so it copies nothing, and `assign=True` replaces no table."""
    given, devices = {}, {own.device for own in state.values() if type(own) in _PLAIN}
    for name, rows in attached(module):
        if rows.is_from_meta and private.is_assigning(metadata) and len(devices) == 1:
            like = torch.empty(0, dtype=rows.weight.dtype, device=min(devices))
            rows.weight.claim_type_of(like if rows.weight.is_cpu else rows.weight)
        values = state.get(prefix + name)
        if values is rows.weight or modules.is_dense_only() or (values is None and rows.is_served):
            pass
        elif rows.is_served or (values is None and _is_left_out(rows)):
            rows.attachment.say_once("attach: load_state_dict leaves the tables' rows as they are")
        elif getattr(values, "shape", None) == rows.layout.shape:
            given[rows] = values
        else:
            continue  # torch reports it
        state[prefix + name] = rows.weight

    for attachment in dict.fromkeys(rows.attachment for rows in given):
        for rows in (rows for rows in attachment.tables if rows not in given):
            rows.check_finished()
    with contextlib.ExitStack() as stack:
        for rows in given:
            stack.enter_context(rows.loading())
        # Tables that may refuse come first.
        for rows in sorted(given, key=lambda own: own.is_writable and not own.attachment.ranks()):
            if rows.is_writable or rows.attachment.ranks():
                rows.note_loaded("state_dict")
                own = given[rows]
                follows = isinstance(own, Mirror) and own.origin.weight.store is rows
                if not (follows or rows.attachment.awaits_rank_zero()):  # which writes the rows
                    fence.accept(rows.source)
            if private.is_assigning(metadata):
                rows.weight.data = given[rows]
            else:
                rows.weight.copy_(given[rows])
