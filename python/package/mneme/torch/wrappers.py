"""A model's parts, and torch's wrappers that rename or compile them."""

from __future__ import annotations

import importlib
import sys
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import torch

#: Where `torch.compile`, `checkpoint_wrapper` and FSDP keep the module that they wrap.
_INNER = ("_orig_mod", "_checkpoint_wrapped_module", "_fsdp_wrapped_module")

#: These keep it as `module`, which a model may have for itself too.
_PARALLEL = (torch.nn.parallel.DistributedDataParallel, torch.nn.DataParallel)


def unwrapped(model: torch.nn.Module) -> torch.nn.Module:
    """The model inside `torch.compile` and `DistributedDataParallel`."""
    if isinstance(model, torch.nn.parallel.DistributedDataParallel):
        return unwrapped(model.module)
    return unwrapped(model._orig_mod) if hasattr(model, "_orig_mod") else model


def plain_name(model: object, name: str) -> str:
    """The name that a module or tensor of `model` would have if no module were wrapped."""
    kept = []
    for part in name.split("."):
        if part not in _INNER and not (part == "module" and isinstance(model, _PARALLEL)):
            kept.append(part)
        model = getattr(model, part, None)
    return ".".join(kept)


def embeddings(model: torch.nn.Module) -> Iterator[tuple[str, torch.nn.Module]]:
    """Each `nn.Embedding` and `nn.EmbeddingBag` of a model, with its plain name."""
    for path, module in model.named_modules():
        if isinstance(module, (torch.nn.Embedding, torch.nn.EmbeddingBag)):
            yield plain_name(model, path), module


def torchrec_adapter() -> Any:
    """The adapter, if the program has imported TorchRec."""
    return importlib.import_module("mneme.torchrec") if "torchrec" in sys.modules else None


class BeforeScripting:
    """As a module's `__prepare_scriptable__`, it has `torch.jit.script` call `action(module)`.

    A strong reference would keep the module's weight until Python collects cycles.
    """

    def __init__(self, module: torch.nn.Module, action: Callable[[Any], None]) -> None:
        self._module, self._action = weakref.ref(module), action

    def __reduce__(self) -> Any:
        return BeforeScripting, (self._module(), self._action)

    def __call__(self) -> Any:
        self._action(self._module())
        return self._module()
