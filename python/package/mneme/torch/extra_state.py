"""The extra state of modules, such as a vocabulary, as tensors that a version can store.

It is JSON, in which an object names a type that JSON lacks. Reading it runs no code.
"""

from __future__ import annotations

import collections
import json
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

from mneme.errors import InvalidError

#: The name of the JSON's bytes. The tensors within the states have it before their numbers.
NAME = "mneme/extra_state"

_SEQUENCES = {own.__name__: own for own in (tuple, set, frozenset, bytes)}
_MAPPINGS = {own.__name__: own for own in (dict, collections.OrderedDict, collections.Counter)}


def is_extra(name: str) -> bool:
    """Whether an entry of a `state_dict` is from `get_extra_state`."""
    return name.rpartition(".")[2] == "_extra_state"


def take(state: dict[str, Any]) -> dict[str, Any]:
    """Removes the extra states that are no tensors from a `state_dict`, and returns them."""
    names = [name for name in state if is_extra(name) and not torch.is_tensor(state[name])]
    return {name: state.pop(name) for name in names}


def to_tensors(states: Mapping[str, Any]) -> dict[str, torch.Tensor]:
    """Raises `InvalidError` for a type that only a pickle could hold."""
    tensors: dict[str, torch.Tensor] = {}

    def plain(own: Any) -> Any:
        kind = type(own)
        if own is None or kind in (str, int, float, bool):
            return own
        if kind is list:
            return [*map(plain, own)]
        if kind in _SEQUENCES.values():
            return {kind.__name__: [*map(plain, own)]}
        if kind in _MAPPINGS.values():
            return {kind.__name__: [[*map(plain, own)], [*map(plain, own.values())]]}
        if isinstance(own, torch.Tensor):
            tensors[f"{NAME}.{len(tensors)}"] = own
            return {"tensor": len(tensors) - 1}
        if isinstance(own, (np.ndarray, np.generic)) and own.dtype.kind in "biufOSU":
            if isinstance(own, np.generic):
                return plain(own.item())
            return {"array": [own.dtype.str, own.shape, plain(own.ravel().tolist())]}
        raise InvalidError(
            f"'{name}' has a {kind.__name__}, and nothing is pickled: let get_extra_state return "
            "dicts, lists, tuples, sets, strings, numbers, arrays or tensors"
        )

    found = []
    for name, state in states.items():
        found.append([name, plain(state)])
    if found:
        tensors[NAME] = torch.frombuffer(bytearray(json.dumps(found).encode()), dtype=torch.uint8)
    return tensors


def from_tensors(tensors: Mapping[str, torch.Tensor]) -> dict[str, Any]:
    """The reverse of `to_tensors`."""

    def typed(tagged: dict[str, Any]) -> Any:
        ((kind, own),) = tagged.items()
        if kind == "tensor":
            return tensors[f"{NAME}.{own}"].clone()
        if kind == "array":
            return np.fromiter(own[2], own[0], len(own[2])).reshape(own[1])
        return _MAPPINGS[kind](dict(zip(*own))) if kind in _MAPPINGS else _SEQUENCES[kind](own)

    text = tensors[NAME].numpy().tobytes() if NAME in tensors else b"[]"
    return dict(json.loads(text, object_hook=typed))
