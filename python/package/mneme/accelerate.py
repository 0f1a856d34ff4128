"""accelerate's `Accelerator` for models with tables. See docs/torch-trainers.md."""

from __future__ import annotations

import os
import pathlib
from collections.abc import Iterable, Sequence
from typing import Any

import accelerate
import torch

from mneme.torch import checkpoint, combined, modules, optimizer
from mneme.torch.restoring import Erased

__all__ = ["Accelerator"]


class Accelerator(accelerate.Accelerator):
    """`accelerate.Accelerator` whose checkpoints and clipping include the tables of its models.

    Prepare a `mneme.torch.CombinedOptimizer`, or a `mneme.torch.Optimizer` beside the dense one.
    `erased_keys` and `allow_erased` are those of `mneme.torch.load`, for `load_state`.
    """

    def __init__(
        self, *arguments: Any, erased_keys: Any = None, allow_erased: bool = False, **options: Any
    ) -> None:
        super().__init__(*arguments, **options)
        self._erased = Erased.for_later(erased_keys, allow_erased)
        self.register_save_state_pre_hook(self._save_tables)
        self.register_load_state_pre_hook(self._load_tables)

    def save_state(self, *arguments: Any, **options: Any) -> Any:
        """Also saves the tables, in the checkpoint's subfolder `mneme`."""
        with modules.dense_only():
            return super().save_state(*arguments, **options)

    def load_state(self, *arguments: Any, **options: Any) -> Any:
        """Also replaces the rows of the tables."""
        with modules.dense_only():
            return super().load_state(*arguments, **options)

    def _save_tables(self, models: Any, weights: Any, folder: os.PathLike[str]) -> None:
        for at, model in enumerate(self._models):
            checkpoint.save_tables(model, _subfolder(folder, at))

    def _load_tables(self, models: Any, folder: os.PathLike[str]) -> None:
        of_models = self._erased.of_each(self._models)
        for at, (model, erased) in enumerate(zip(self._models, of_models)):
            checkpoint.load_tables(model, _subfolder(folder, at), erased)

    def clip_grad_norm_(
        self, parameters: Iterable[torch.Tensor], max_norm: float, norm_type: float = 2
    ) -> Any:
        """Also clips the tables of each model whose trained parameters are all in `parameters`."""
        parameters = _listed(parameters)
        if not (sparse := self._optimizers_of(parameters)):
            return super().clip_grad_norm_(parameters, max_norm, norm_type)
        self.unscale_gradients()
        return optimizer.clip_norm(sparse, max_norm, parameters, norm_type)

    def clip_grad_value_(self, parameters: Iterable[torch.Tensor], clip_value: float) -> None:
        """Also clips the tables that `clip_grad_norm_` would."""
        parameters = _listed(parameters)
        super().clip_grad_value_(parameters, clip_value)
        for sparse in self._optimizers_of(parameters):
            sparse.clip_grad_value_(clip_value)

    def _optimizers_of(self, parameters: Sequence[torch.Tensor]) -> list[optimizer.Optimizer]:
        given = set(parameters)
        return [
            sparse
            for sparse in map(combined.sparse_of, self._optimizers)
            if sparse is not None
            and all(own in given for own in sparse._tables.watch.parameters if own.requires_grad)
        ]


def _listed(parameters: Iterable[torch.Tensor]) -> list[torch.Tensor]:
    return [parameters] if isinstance(parameters, torch.Tensor) else list(parameters)


def _subfolder(folder: os.PathLike[str], model: int) -> pathlib.Path:
    return pathlib.Path(
        folder, f"{checkpoint.SUBFOLDER}_{model}" if model else checkpoint.SUBFOLDER
    )
