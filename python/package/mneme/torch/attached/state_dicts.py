"""Attached tables in `state_dict` and `load_state_dict`."""

from __future__ import annotations

from typing import Any

import torch

from mneme.torch import modules
from mneme.torch.attached import private
from mneme.torch.attached.lookups import is_table
from mneme.torch.attached.stores import Rows
from mneme.torch.attached.weight import Weight, attached

HOW_TO_SAVE = (
    "call mneme.torch.save, use a trainer's adapter (mneme.lightning, mneme.accelerate or "
    "mneme.transformers), or leave the rows out with attach(save_rows=False)"
)


_KEEP_VALUES = ("requires_grad_", "detach_", "share_memory_")


class _Copy:
    """The rows of a weight in real memory."""

    def __init__(self, weight: Weight) -> None:
        self.weight, self.values = weight, weight.fetch("a state_dict")
        self._seen: object = self._version()

    def _version(self) -> object:
        return self.weight.store, self.weight.store.version

    def refresh(self) -> None:
        if self._seen != self._version():
            self.values.data.copy_(self.weight)
            self._seen = self._version()

    def before_change(self) -> torch.Tensor:
        """The present rows, with the steps of other processes."""
        self._seen = None
        self.refresh()
        return self.values.clone()

    def write_back(self, before: torch.Tensor) -> None:
        self._seen, ids = None, (self.values != before).any(1).nonzero()[:, 0]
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
            if function in (torch.Tensor.numpy, torch.Tensor.__array__):
                result.flags.writeable = False  # a write would not reach the table
            if type(result) in (torch.Tensor, tuple):
                return private.map_leaves(torch.Tensor, keep_link, result)
            return result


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
                with torch.inference_mode(False):
                    copy = _Copy(weight)
                    mirrors[rows] = Mirror.of(copy.values, copy)
            state[name] = mirrors[rows]


@torch.no_grad()
def before_load(module: torch.nn.Module, state: Any, prefix: str, metadata: Any, *_: Any) -> None:
    """Writes the rows before any parameter changes. torch then finds each weight itself in the
    `state_dict`, so it copies nothing, and `assign=True` replaces no table."""
    given = {}
    for name, rows in attached(module):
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
    # Tables that may refuse come first.
    for rows in sorted(given, key=lambda rows: rows.is_writable and not rows.attachment.ranks()):
        if rows.is_writable or rows.attachment.ranks():
            rows.note_loaded("state_dict")
        if private.is_assigning(metadata):
            rows.weight.data = given[rows]
        else:
            rows.weight.copy_(given[rows])
