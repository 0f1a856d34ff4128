"""The tensors that modules keep in plain attributes, which no `state_dict` has.

A server builds its embeddings without drawing their rows, so a seeded constructor would draw other
constants after them than the trainer's did. A version therefore has these tensors too.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import nn

from mneme.torch.weights import can_store
from mneme.torch.wrappers import plain_name

#: Begins their names in a version.
_PREFIX = "mneme/attribute/"

#: Lists, tuples and dicts are searched so deep, and only if they have at most so many items.
DEPTH_MAX, ITEMS_MAX = 4, 4096

#: The attributes that torch gives each module.
_OF_TORCH = frozenset(vars(nn.Module()))

_Change = Callable[[str, torch.Tensor], torch.Tensor]


def _changed(name: str, value: Any, change: _Change, depth: int = 0) -> Any:
    """A value with its tensors changed. A container is copied, since versions may share it."""
    if type(value) is torch.Tensor:
        return change(name, value)
    if type(value) not in (list, tuple, dict) or depth == DEPTH_MAX or len(value) > ITEMS_MAX:
        return value
    old = value if type(value) is dict else dict(enumerate(value))
    new = {key: _changed(f"{name}[{key!r}]", own, change, depth + 1) for key, own in old.items()}
    if all(new[key] is own for key, own in old.items()):
        return value
    return new if type(value) is dict else type(value)(new.values())


def _change_all(model: nn.Module, change: _Change) -> None:
    for path, module in model.named_modules():
        for name, old in [own for own in vars(module).items() if own[0] not in _OF_TORCH]:
            new = _changed(f"{_PREFIX}{plain_name(model, path)}.{name}", old, change)
            if new is not old:
                vars(module)[name] = new


def of(model: nn.Module, limit: int) -> dict[str, torch.Tensor]:
    """The constants by name: the smallest ones, up to `limit` bytes in all."""
    found: dict[str, torch.Tensor] = {}

    def note(name: str, tensor: torch.Tensor) -> torch.Tensor:
        if can_store(tensor) and tensor.grad_fn is None and not tensor.is_nested:
            found[name] = tensor
        return tensor

    _change_all(model, note)
    for name in sorted(found, key=lambda own: found[own].nbytes):
        if (limit := limit - found[name].nbytes) < 0:
            line = "the attribute '%s' is over weights_limit: each server's build must make it"
            logging.getLogger("mneme").warning(line, name.removeprefix(_PREFIX).lstrip("."))
            del found[name]
    return found


def assign(model: nn.Module, published: Mapping[str, torch.Tensor]) -> None:
    """Gives a new model the published values of those that it has too, with the same shape."""

    def replace(name: str, tensor: torch.Tensor) -> torch.Tensor:
        if name not in published or not can_store(tensor) or published[name].shape != tensor.shape:
            return tensor
        new = published[name].to(tensor.device, tensor.dtype, copy=True)
        return tensor if torch.equal(new, tensor) else new

    _change_all(model, replace)
