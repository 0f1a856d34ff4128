"""The modules that `offload` puts in the place of `nn.Embedding` and `nn.EmbeddingBag`."""

from __future__ import annotations

import contextlib
import functools
import logging
import warnings
from collections.abc import Sequence
from typing import Any

import torch

from mneme.errors import TableStateError
from mneme.table import Table
from mneme.torch.lookup import by_handle
from mneme.torch.modules import Embedding, EmbeddingBag, TableModule
from mneme.torch.wrappers import BeforeScripting


class Weight:
    """Stands in for a weight whose rows are in a table. It has metadata, but no values."""

    def __init__(self, module: TableModule, shape: torch.Size) -> None:
        self._module, self.shape = module, shape

    @property
    def device(self) -> torch.device:
        return self._module._like.device

    @property
    def dtype(self) -> torch.dtype:
        return self._module._like.dtype

    @property
    def requires_grad(self) -> bool:
        return not self._module.freeze

    @requires_grad.setter
    def requires_grad(self, requires_grad: bool) -> None:
        if len(self._module.sources) > 1:
            raise RuntimeError(
                "the tables of a collection freeze together: call its requires_grad_, or freeze "
                "single bags before offload"
            )
        self._module.requires_grad_(requires_grad)

    def requires_grad_(self, requires_grad: bool = True) -> Weight:
        self.requires_grad = requires_grad
        return self

    def size(self, dim: Any = None) -> Any:
        return self.shape if dim is None else self.shape[dim]

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(_NO_VALUES)

    def __setattr__(self, name: str, value: Any) -> None:
        if name not in ("_module", "shape", "requires_grad"):
            raise AttributeError(_NO_VALUES)
        super().__setattr__(name, value)

    @classmethod
    def __torch_function__(cls, *_: Any, **__: Any) -> Any:
        raise RuntimeError(_NO_VALUES)

    def __bool__(self) -> bool:
        return True

    def _refuse(self, *_: Any) -> Any:
        raise TypeError(_NO_VALUES)

    __getitem__ = __setitem__ = __len__ = __neg__ = __abs__ = __pow__ = __rpow__ = _refuse
    __add__ = __radd__ = __sub__ = __rsub__ = __mul__ = __rmul__ = __matmul__ = _refuse
    __rmatmul__ = __truediv__ = __rtruediv__ = __lt__ = __le__ = __gt__ = __ge__ = _refuse


_NO_VALUES = (
    "the rows of this weight are in a mneme table: initialize it before offload, read it with "
    "module.table.pull(ids), leave its module out with offload's filter, or use mneme.torch.attach"
)


class _Offloaded(TableModule):
    _shape: torch.Size

    @property
    def weight(self) -> Weight:
        return Weight(self, self._shape)

    @property
    def num_embeddings(self) -> int:
        return int(self._shape[0])

    def __setattr__(self, name: str, value: Any) -> None:
        if name == "weight":
            raise AttributeError(_NO_VALUES)
        super().__setattr__(name, value)


def is_offloaded(module: torch.nn.Module) -> bool:
    """Whether `offload` has made a module."""
    return isinstance(module, _Offloaded)


class OffloadedEmbedding(_Offloaded, Embedding):
    """An `Embedding` that answers as the module did that it replaces."""


class OffloadedEmbeddingBag(_Offloaded, EmbeddingBag):
    """An `EmbeddingBag` that answers as the module did that it replaces."""


def has_hooks(module: torch.nn.Module) -> bool:
    """Whether a call of the module runs hooks, which its replacement would not have."""
    before = [getattr(hook, "func", None) for hook in module._forward_pre_hooks.values()]
    forward = module._forward_hooks or any(own is not _warn_of_call for own in before)
    return bool(forward or module._backward_pre_hooks or module._backward_hooks)


def warn_of_calls(old: torch.nn.Module, new: TableModule) -> None:
    """Makes a module that was replaced warn if another model calls it after training."""
    source = new.sources[0]
    hook = old.register_forward_pre_hook(
        functools.partial(_warn_of_call, source.handle, source.name)
    )
    if not hasattr(old, "__prepare_scriptable__"):  # torch.jit.script could not compile the hook
        old.__prepare_scriptable__ = BeforeScripting(old, functools.partial(_remove, hook))


def _remove(hook: Any, _: torch.nn.Module) -> None:
    hook.remove()


def _warn_of_call(handle: str, table: str, *_: Any) -> None:
    source = None if torch.compiler.is_compiling() else by_handle.get(handle)
    if source is not None and source.name == table and source.steps:
        warnings.warn(
            f"offload has replaced this module by table '{table}', and it still has the rows from "
            "before the training: use the new module, or mneme.torch.attach, which replaces none",
            stacklevel=1,
        )


def _copy_attributes(old: torch.nn.Module, new: torch.nn.Module, table: str) -> None:
    """Gives a replacement what the model has added to its embedding."""
    for name, value in {**vars(old), **old._modules, **old._parameters}.items():
        if not hasattr(new, name):
            setattr(new, name, value)
    for name, buffer in old._buffers.items():
        if not hasattr(new, name):
            new.register_buffer(name, buffer, persistent=False)
    known = {*dir(torch.nn.Embedding), *dir(new)}
    if lost := [name for name in dir(type(old)) if name not in known and name[0] != "_"]:
        logging.getLogger("mneme").warning(
            f"offload: the module of table '{table}' lacks the attributes {', '.join(lost)} of "
            f"{type(old).__name__}; mneme.torch.attach keeps the module"
        )


def like(weight: torch.Tensor) -> dict[str, Any]:
    """The options of a module that takes the place of a weight."""
    device = "cpu" if weight.is_meta else weight.device
    return {"freeze": not weight.requires_grad, "device": device, "dtype": weight.dtype}


def replacement(old: torch.nn.Module, table: Table, users: Sequence[Any]) -> TableModule:
    """A module of `table` that computes what `old` does. `users` are the modules of its weight."""
    options = {**like(old.weight), "padding_idx": old.padding_idx}
    new: _Offloaded
    if isinstance(old, torch.nn.Embedding):
        new = OffloadedEmbedding(table, **options)
    else:
        last = old.include_last_offset
        new = OffloadedEmbeddingBag(table, mode=old.mode, include_last_offset=last, **options)
    new._shape = old.weight.shape
    if old.padding_idx is not None:
        source = new.sources[0]
        # After a restart only the table has the row of the first weights.
        with contextlib.suppress(TableStateError):  # a lost table gets it from its checkpoint
            table._without_staleness().pull([old.padding_idx], out=source.padding_row[None])
        is_trained = any(user.padding_idx != old.padding_idx for user in users)
        source.pulls_padding = is_trained and isinstance(new, Embedding)
    _copy_attributes(old, new, table.name)
    new.train(old.training)
    return new
