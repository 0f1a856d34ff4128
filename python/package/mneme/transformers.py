"""transformers' `Trainer` for models with tables. See docs/torch-trainers.md."""

from __future__ import annotations

import pathlib
import warnings
from typing import Any, Optional

import transformers

from mneme.torch import checkpoint, combined, modules, optimizer

__all__ = ["Trainer"]

#: `Trainer` has no hooks for loading and clipping, so these private methods are overridden.
_OVERRIDDEN = ("_load_from_checkpoint", "_load_best_model", "_clip_grad_norm", "_get_grad_norm")

if _absent := [name for name in _OVERRIDDEN if not hasattr(transformers.Trainer, name)]:
    raise ImportError(
        f"the Trainer of transformers {transformers.__version__} has no {_absent[0]}: "
        "mneme.transformers is tested with transformers 5.17"
    )


class Trainer(transformers.Trainer):
    """`transformers.Trainer` that also trains, clips, saves and loads the model's tables.

    It can be a base beside another subclass: `class Mine(mneme.transformers.Trainer, Theirs)`.
    """

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.add_callback(_ZeroGrad())

    def create_optimizer(self, *arguments: Any, **options: Any) -> Any:
        """Makes the optimizer a `mneme.torch.CombinedOptimizer`, with the same rate for the tables.

        One that is given to the trainer stays as it is.
        """
        dense = super().create_optimizer(*arguments, **options)
        found = modules.table_modules(self.model)
        trained = [module for _, module in found if not (module.freeze or module._is_sealed())]
        if trained and combined.sparse_of(dense) is None:
            if self.lr_scheduler is not None:
                raise ValueError(
                    "this scheduler would not set the tables' rate: make it of a "
                    "mneme.torch.CombinedOptimizer, and give both to the trainer"
                )
            sparse = optimizer.Optimizer(self.model, dense.defaults.get("lr"))
            self.optimizer = combined.CombinedOptimizer(dense, sparse)
            _warn_of_other_rule(trained, type(dense).__name__)
        return self.optimizer

    def save_model(self, output_dir: Optional[str] = None, *arguments: Any, **options: Any) -> None:
        """Also saves the tables, in the subfolder `mneme`."""
        with modules.dense_only():
            super().save_model(output_dir, *arguments, **options)
        checkpoint.save_tables(self.model, _subfolder(output_dir or self.args.output_dir))

    def _load_from_checkpoint(self, resume_from_checkpoint: str, model: Any = None) -> None:
        with modules.dense_only():
            super()._load_from_checkpoint(resume_from_checkpoint, model)
        checkpoint.load_tables(self.model, _subfolder(resume_from_checkpoint))

    def _load_best_model(self) -> None:
        with modules.dense_only():
            super()._load_best_model()
        checkpoint.load_tables(self.model, _subfolder(self.state.best_model_checkpoint))

    def _clip_grad_norm(self, model: Any) -> Any:
        if (sparse := combined.sparse_of(self.optimizer)) is None:
            return super()._clip_grad_norm(model)
        self.accelerator.unscale_gradients()
        return sparse.clip_grad_norm_(self.args.max_grad_norm, model.parameters())

    def _get_grad_norm(self, model: Any, grad_norm: Any = None) -> Any:
        if grad_norm is None and (sparse := combined.sparse_of(self.optimizer)) is not None:
            self.accelerator.unscale_gradients()
            grad_norm = sparse.clip_grad_norm_(float("inf"), model.parameters())
        return super()._get_grad_norm(model, grad_norm)


class _ZeroGrad(transformers.TrainerCallback):
    """The trainer calls only `model.zero_grad()`, which leaves the gradients of a skipped step."""

    def on_optimizer_step(self, *_: Any, optimizer: Any = None, **__: Any) -> None:
        if (sparse := combined.sparse_of(optimizer)) is not None:
            sparse.zero_grad()

    on_train_begin = on_optimizer_step


def _warn_of_other_rule(trained: list[modules.TableModule], dense: str) -> None:
    """The rate of one rule does not suit another: Adagrad learns little with that of AdamW."""
    for source in (own for module in trained for own in module.sources if not own.is_sealed):
        rule = source.table.describe()["optimizer"]["name"]
        if rule.removeprefix("rowwise_").removesuffix("w") not in dense.lower():
            warnings.warn(
                f"table '{source.name}' trains with {rule} at the rate of a trainer with {dense}: "
                "give offload the same optimizer, or the trainer a mneme.torch.CombinedOptimizer",
                stacklevel=3,
            )
            return


def _subfolder(folder: str) -> pathlib.Path:
    return pathlib.Path(folder, checkpoint.SUBFOLDER)
