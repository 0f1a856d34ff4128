"""Lightning's `Trainer` for models with tables. See docs/torch-trainers.md.

The tables of `x.ckpt` are in a subfolder of `x.ckpt.mneme`, which the checkpoint names. They are
written first, so a checkpoint that is replaced never meets the tables of another step.
"""

from __future__ import annotations

import copy
import functools
import os
import pathlib
import shutil
import uuid
from collections.abc import Callable
from typing import Any

import torch
from lightning import pytorch as pl

from mneme.errors import FileError
from mneme.torch import checkpoint, combined, modules
from mneme.torch.attached.weight import attached
from mneme.torch.restoring import Erased

__all__ = ["Tables", "load"]

#: The key of a checkpoint that names the subfolder with its tables.
_KEY = "mneme_tables"

Path = str | os.PathLike[str]


class Tables(pl.Callback):
    """Makes a trainer save, load, delete and clip the tables of its module with the parameters.

    For modules of tables, return a `mneme.torch.CombinedOptimizer` from `configure_optimizers`.
    `erased_keys` and `allow_erased` are those of `mneme.torch.load`, for each checkpoint that the
    trainer loads.
    """

    _erased = Erased()

    def __init__(self, *, erased_keys: Any = None, allow_erased: bool = False) -> None:
        self._erased = Erased.for_later(erased_keys, allow_erased)

    def setup(self, trainer: pl.Trainer, pl_module: pl.LightningModule, stage: str) -> None:
        """Extends this trainer's strategy, because no hook of a callback learns a file's path."""
        strategy: Any = trainer.strategy
        strategy._mneme_erased = self._erased
        _extend(strategy, "lightning_module_state_dict", _state_dict)
        _extend(strategy, "optimizer_state", _state_dict)
        _extend(strategy, "save_checkpoint", _save)
        _extend(strategy, "load_checkpoint", _load)
        _extend(strategy, "remove_checkpoint", _remove)
        _extend(trainer.precision_plugin, "clip_grad_by_norm", _clip)

    def on_fit_start(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        """Lets the summary of the model ask each module for its parameters without a warning."""
        for _, module in modules.table_modules(pl_module):
            module._warns_of_parameters = False

    def on_train_start(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        """Turns that warning on again."""
        for _, module in modules.table_modules(pl_module):
            module._warns_of_parameters = True


def load(
    model: torch.nn.Module, path: Path, *, erased_keys: Any = None, allow_erased: bool = False
) -> None:
    """Gives `model` the parameters of a checkpoint, and replaces the rows of its tables.

    Use it in place of `load_from_checkpoint`, which cannot reach mutable tables and refuses them.
    `erased_keys` and `allow_erased` are those of `mneme.torch.load`.
    """
    saved = torch.load(path, map_location="cpu", weights_only=True)
    _load_tables(model, saved, path, Erased(erased_keys, allow_erased))
    model.load_state_dict(saved["state_dict"])


def _extend(owner: Any, name: str, extension: Callable[..., Any]) -> None:
    """Makes a method of one object call `extension(owner, method, ...)`."""
    method = getattr(owner, name)
    if getattr(method, "func", None) is not extension:
        setattr(owner, name, functools.partial(extension, owner, method))


def _state_dict(strategy: Any, state_dict: Callable[..., Any], *arguments: Any) -> Any:
    with modules.dense_only():
        return state_dict(*arguments)


def _save(
    strategy: Any, save: Callable[..., None], saved: Any, filepath: Path, **more: Any
) -> None:
    model, folder = strategy.lightning_module, _folder(filepath)
    name = uuid.uuid4().hex  # only that of rank 0 is used
    checkpoint.save_tables(model, folder / name)
    state = copy.copy(saved["state_dict"])
    for path, module in modules.table_modules(model):
        if not module._is_sealed():
            state[f"{path}.{modules.MARK}"] = torch.empty(0, device="cpu")
    if strategy.is_global_zero and os.path.islink(filepath):
        os.unlink(filepath)  # or its target might be overwritten, whose tables are elsewhere
    save({**saved, "state_dict": state, _KEY: name}, filepath, **more)
    for other in folder.iterdir() if strategy.is_global_zero else ():
        if other.name != name:
            shutil.rmtree(other)


def _load(strategy: Any, load: Callable[..., Any], path: Path, *arguments: Any, **more: Any) -> Any:
    saved = load(path, *arguments, **more)
    _load_tables(strategy.lightning_module, saved, path, strategy._mneme_erased)
    return saved


def _load_tables(model: torch.nn.Module, saved: Any, path: Path, erased: Erased) -> None:
    if _KEY not in saved:
        raise FileError(f"{path} has no tables: it was saved without mneme.lightning.Tables")
    folder = _folder(os.path.realpath(path) if os.path.islink(path) else path)
    checkpoint.load_tables(model, folder / pathlib.Path(saved[_KEY]).name, erased)
    for name in [name for name in saved["state_dict"] if name.endswith(f".{modules.MARK}")]:
        del saved["state_dict"][name]
    saved["state_dict"].update({name: rows.weight for name, rows in attached(model)})


def _remove(strategy: Any, remove: Callable[[Path], None], filepath: Path) -> None:
    remove(filepath)
    if strategy.is_global_zero and _folder(filepath).exists():
        shutil.rmtree(_folder(filepath))


def _folder(path: Path) -> pathlib.Path:
    if "://" in os.fspath(path):
        raise FileError(f"the tables of {path} need a folder: keep checkpoints in a file system")
    return pathlib.Path(f"{os.fspath(path)}.{checkpoint.SUBFOLDER}")


def _clip(precision: Any, clip: Callable[..., None], optimizer: Any, clip_val: float) -> None:
    """Lightning's own norm would lack the keys that other ranks own."""
    if (sparse := combined.sparse_of(optimizer)) is None:
        clip(optimizer, clip_val)
    else:
        sparse.clip_grad_norm_(clip_val, precision.main_params(optimizer))
