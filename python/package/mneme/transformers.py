"""Models of transformers whose n-gram rows are in a table, and a `Trainer` for models with tables.

See docs/engram-models.md and docs/torch-trainers.md.
"""

from __future__ import annotations

import os
import pathlib
import warnings
from typing import Any

import torch
import transformers

from mneme import engram
from mneme.client import Client
from mneme.table import Table
from mneme.torch import checkpoint, combined, modules, optimizer, qwen4
from mneme.torch.restoring import Erased

__all__ = ["Trainer", "create_table", "from_config", "from_pretrained", "save_pretrained"]

#: `Trainer` has no hooks for loading and clipping, so these private methods are overridden.
_OVERRIDDEN = ("_load_from_checkpoint", "_load_best_model", "_clip_grad_norm", "_get_grad_norm")

if _absent := [name for name in _OVERRIDDEN if not hasattr(transformers.Trainer, name)]:
    raise ImportError(
        f"the Trainer of transformers {transformers.__version__} has no {_absent[0]}: "
        "mneme.transformers is tested with transformers 5.17"
    )


def create_table(client: Client, name: str, config: Any, **options: Any) -> Table:
    """Creates a mutable table for the n-gram rows of a new Qwen4 model.

    Its rows are drawn as the model draws them. `options` are those of `Client.create_table`.
    """
    text = config.get_text_config()
    numbers = qwen4.numbers_of(text)
    defaults = {
        "dim": text.ple_embed_dim // ((text.ngram_size - 1) * text.heads_per_ngram),
        "init": f"normal:0:{text.initializer_range}",
    }
    return engram._create_table(client, name, numbers, {**defaults, **options})


def from_pretrained(
    path: str | os.PathLike[str],
    table: Table,
    *,
    model_class: Any = transformers.AutoModelForCausalLM,
    freeze: bool | None = None,
    deadline: float | None = None,
    **options: Any,
) -> Any:
    """`model_class.from_pretrained(path, **options)` of a Qwen4 model whose rows are in `table`.

    The checkpoint's n-gram rows are never read, and may be absent. A mutable table is trained by
    `mneme.torch.Optimizer` unless `freeze` is true. `deadline` is that of a lookup outside
    training, in seconds. On a CUDA device a failed lookup gives NaN, and the model's next call
    raises its error. `generate` raises before it has chosen a token from such rows.

    Raises `InvalidError` if the table has other hash parameters or another width than the model,
    and `TableStateError` if it has no rows yet.
    """
    attachment = qwen4.Attachment(table, freeze, deadline)
    with attachment.building():
        loaded = model_class.from_pretrained(path, **options)
    attachment.finish(loaded[0] if options.get("output_loading_info") else loaded)
    return loaded


def from_config(
    config: Any,
    table: Table,
    *,
    model_class: Any = transformers.AutoModelForCausalLM,
    freeze: bool | None = None,
    deadline: float | None = None,
    **options: Any,
) -> Any:
    """As `from_pretrained`, but the dense weights are random. The table keeps its rows."""
    attachment = qwen4.Attachment(table, freeze, deadline)
    build = getattr(model_class, "from_config", None) or model_class._from_config
    with attachment.building(), torch.device("meta"):
        model = build(config, **options)
    model.to_empty(device=torch.get_default_device())
    model.init_weights()
    attachment.finish(model)
    return model


def save_pretrained(model: Any, path: str | os.PathLike[str], **options: Any) -> None:
    """`model.save_pretrained(path, **options)` without the rows of its tables.

    `from_pretrained` loads the folder with a table that has them, such as one of `Client.publish`.
    """
    with modules.dense_only():
        model.save_pretrained(path, **options)


class Trainer(transformers.Trainer):
    """`transformers.Trainer` that also trains, clips, saves and loads the model's tables.

    It can be a base beside another subclass: `class Mine(mneme.transformers.Trainer, Theirs)`.
    `erased_keys` and `allow_erased` are those of `mneme.torch.load`, for each checkpoint that the
    trainer loads.
    """

    def __init__(
        self, *arguments: Any, erased_keys: Any = None, allow_erased: bool = False, **options: Any
    ) -> None:
        super().__init__(*arguments, **options)
        self._erased = Erased.for_later(erased_keys, allow_erased)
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
                    "this scheduler would not set the tables' rate: build it on a "
                    "mneme.torch.CombinedOptimizer, and give both to the trainer"
                )
            sparse = optimizer.Optimizer(self.model, dense.defaults.get("lr"))
            self.optimizer = combined.CombinedOptimizer(dense, sparse)
            if line := combined.difference(trained, dense):
                warnings.warn(line, stacklevel=2)
        return self.optimizer

    def save_model(self, output_dir: str | None = None, *arguments: Any, **options: Any) -> None:
        """Also saves the tables, in the subfolder `mneme`."""
        with modules.dense_only():
            super().save_model(output_dir, *arguments, **options)
        checkpoint.save_tables(self.model, _subfolder(output_dir or self.args.output_dir))

    def _load_from_checkpoint(self, resume_from_checkpoint: str, model: Any = None) -> None:
        self._has_loaded: bool | None = False
        with modules.dense_only():
            # The trainer of sentence-transformers takes no `model`.
            super()._load_from_checkpoint(resume_from_checkpoint, *[model] * (model is not None))
        checkpoint.load_tables(self.model, _subfolder(resume_from_checkpoint), self._erased)
        self._has_loaded = True

    def _load_best_model(self) -> None:
        # Some trainers load it as any checkpoint, and only log a failure of that.
        best, self._has_loaded = self.state.best_model_checkpoint, None
        with modules.dense_only():
            super()._load_best_model()
        if self._has_loaded is None or not (
            self._has_loaded or modules.dense_state_dict(self.model)
        ):
            checkpoint.load_tables(self.model, _subfolder(best), self._erased)
        elif not self._has_loaded:
            warnings.warn(
                f"the trainer could not load {best}, so the tables keep their last rows too: with "
                "mneme.torch.attach and the stock trainer its files hold the embeddings",
                stacklevel=2,
            )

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


def _subfolder(folder: str) -> pathlib.Path:
    return pathlib.Path(folder, checkpoint.SUBFOLDER)
