"""The names of a model's parts without the wrappers that change them."""

from __future__ import annotations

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
