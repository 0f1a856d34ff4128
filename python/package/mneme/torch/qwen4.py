"""Puts a table in the place of the n-gram embeddings of transformers' Qwen4 models.

Each Engram layer has a module that hashes token ids and owns an `nn.Embedding`. That module keeps
its buffers, so checkpoints keep their names. `NGramRows` replaces its embedding and its `forward`.
"""

from __future__ import annotations

import contextlib
import functools
import pathlib
import re
import threading
import warnings
import weakref
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import safetensors
import torch
from torch.nn.modules.module import register_module_module_registration_hook

from mneme import qwen4
from mneme.errors import InvalidError, MnemeError
from mneme.table import Table, checked_table
from mneme.torch.engram import Engram
from mneme.torch.modules import eager

#: The text models that hash as Qwen4-Exp does, and their modules that hash.
_OWNERS = {
    "qwen4_exp_text": "Qwen4ExpTextNGramEmbedding",
    "qwen4_moe_text": "Qwen4MoeTextNGramEmbedding",
}


#: The model keeps a layer's last tokens as this convolution state of its cache.
_CONTEXT_STATE = 2

#: Marks the configuration of a model whose rows have a factor. Where transformers dequantizes the
#: dense weights, it saves no `quantization_config`.
_FP8_ROWS = "mneme_fp8_rows"

_thread = threading.local()


def numbers_of(config: Any) -> dict[str, Any]:
    """The hash parameters of a text model's configuration."""
    if config.model_type not in _OWNERS or not config.ple_layer_ids:
        raise InvalidError(
            f"this model of type {config.model_type} has no n-gram rows that mneme knows: give a "
            "Qwen4-Exp or Qwen4-MoE with ple_layer_ids"
        )
    return qwen4.numbers_of(config)


class _ModelEngram(Engram):
    """Keeps a prefetched step for each thread, since several may run one model at once."""

    _is_trusted = True

    @property
    def _step(self) -> Any:
        owner, step = getattr(_thread, "step", (None, None))
        return step if owner is not None and owner() is self else None

    @_step.setter
    def _step(self, step: Any) -> None:
        _thread.step = weakref.ref(self), step


class NGramRows(torch.nn.Module):
    """The n-gram rows of one layer. All layers of a model share one `engram`."""

    engram: Engram

    def __init__(self, owner: torch.nn.Module, layer: int) -> None:
        super().__init__()
        #: The layer's number in the table, and its index in the model.
        self.layer, self.layer_idx = layer, owner.layer_idx
        self.context_len, self.eos = owner.context_len, owner.eos_token_id
        # `Module.to` converts this buffer, which thus has the dtype of the output.
        self.register_buffer("_like", torch.empty(0), persistent=False)
        #: An fp8 checkpoint has one factor for all rows of a layer.
        self.register_parameter("weight_scale", None)

    @eager
    def prefetch(self, _: torch.nn.Module, __: Any, options: Mapping[str, Any]) -> None:
        """A hook before the model's first layer, which fetches the rows of all layers at once."""
        self.engram._forget_step()
        if getattr(_thread, "is_generating", False):
            _thread.failures = self.engram._lookups.failures()
        # Activation checkpointing would run the hook again, and leave rows for the next step.
        if not self.training:
            tokens = options["ple_input_ids"]
            context = self._context(options.get("cache", options.get("past_key_values")))
            history = self._history(context, tokens)
            self.engram.prefetch(*self._texts(history, tokens.shape[1], options.get("seq_idx")))

    @eager
    def end_step(self, _: torch.nn.Module, __: Any, output: Any) -> None:
        """A hook after the model's last layer, or after an error.

        In `generate` it waits for the GPU, so that no token is chosen from failed rows.
        """
        self.engram._forget_step()
        if output is None or not getattr(_thread, "is_generating", False):
            return
        if (states := output[0]).is_cuda:
            if torch.cuda.is_current_stream_capturing():
                return
            torch.cuda.current_stream(states.device).synchronize()
        self.engram.check()
        if self.engram._lookups.failures() != _thread.failures and states.isnan().any():
            raise MnemeError("a lookup of n-gram rows has failed: another thread has got its error")

    @eager
    def forward(self, input_ids: torch.Tensor, cache: Any = None, **options: Any) -> torch.Tensor:
        """The concatenated rows of each token. It adds the tokens to the cache's context."""
        cache = options.get("past_key_values", cache)
        batch, length = input_ids.shape
        context = self._context(cache)
        history = self._history(context, input_ids)
        if cache is not None:
            # The cache would fill a short first context with zeros instead of the end-of-text id.
            new = history[:, -max(length, self.context_len) :] if context is None else input_ids
            cache.update_conv_state(
                new.long(),
                self.layer_idx,
                state_idx=_CONTEXT_STATE,
                conv_kernel_size=self.context_len,
            )
        texts, last = self._texts(history, length, options.get("seq_idx"))
        rows = self.engram(texts, self.layer, last).reshape(batch, length, -1)
        if self.weight_scale is None:
            return rows.to(self._like.dtype)
        return rows.to(self.weight_scale.dtype) * self.weight_scale.to(rows.device)

    def _context(self, cache: Any) -> torch.Tensor | None:
        if cache is None:
            return None
        if hasattr(cache, "get_conv_state"):
            return cache.get_conv_state(self.layer_idx, state_idx=_CONTEXT_STATE)
        if cache.has_previous_state(self.layer_idx, state_idx=_CONTEXT_STATE):  # transformers 5.17
            return cache.layers[self.layer_idx].conv_states[_CONTEXT_STATE]
        return None

    def _history(self, context: torch.Tensor | None, tokens: torch.Tensor) -> torch.Tensor:
        if context is None:
            context = tokens.new_full((len(tokens), self.context_len), self.eos)
        return torch.cat([context.to(tokens.device), tokens], 1)

    def _texts(
        self, history: torch.Tensor, length: int, seq_idx: torch.Tensor | None
    ) -> tuple[torch.Tensor, int]:
        """The texts to look up, and how many of their last tokens have rows.

        In a packed batch each token gets a text of its own, without the tokens of other sequences.
        """
        if seq_idx is None:
            return history, length
        starts = (seq_idx[:, 1:] != seq_idx[:, :-1]).cumsum(1)
        sequences = torch.nn.functional.pad(starts, (history.shape[1] - starts.shape[1], 0))
        sequences = sequences.unfold(1, self.context_len + 1, 1)[:, -length:]
        texts = history.unfold(1, self.context_len + 1, 1)[:, -length:]
        return texts.masked_fill(sequences != sequences[..., -1:], -1).flatten(0, 1), 1


class Attachment:
    """Gives one model a table: `building` surrounds its construction, and `finish` follows it."""

    def __init__(self, table: Table, freeze: bool | None, deadline: float | None) -> None:
        self._table = qwen4.ModelTable(checked_table(table))
        found = self._table.description
        if qwen4.is_nvfp4(self._table.planes):
            raise InvalidError(f"table '{table.name}' has NVFP4 rows: serve it with vLLM")
        freeze = found["state"] == "sealed" if freeze is None else freeze
        self._engram = _ModelEngram(table, freeze=freeze, deadline=deadline)
        self._name, self._planes = table.name, self._table.planes
        self._is_fp8 = [plane["dtype"] for plane in self._planes] == ["f8e4m3"]
        if not found.get("pad_ends_text"):
            self._engram.eos = self._table.numbers["pad"]

    @contextlib.contextmanager
    def building(self) -> Iterator[None]:
        """Replaces the embeddings of a model that this thread builds on the meta device."""
        thread = threading.get_ident()

        def on_submodule(parent: Any, _: str, module: Any) -> None:
            if threading.get_ident() == thread and hasattr(parent, "post_init"):
                self._prepare(parent, module)

        with register_module_module_registration_hook(on_submodule):
            yield

    def _prepare(self, model: Any, part: Any) -> None:
        """Runs whenever a model of transformers, or a model within it, gets a submodule."""
        owners = [] if part is None else _owners(part)
        if not owners:
            return
        self._table.check_config(model.config.get_text_config())
        ignored = model._keys_to_ignore_on_load_unexpected or ()
        model._keys_to_ignore_on_load_unexpected = {*ignored, qwen4.ROWS}
        for owner, layer in zip(owners, self._engram.layers):
            if not isinstance(owner.ngram_embedding, NGramRows):
                if owner.ngram_embedding.embedding_dim != max(
                    plane["width"] for plane in self._planes
                ):
                    raise self._table.misfit("ple_embed_dim")
                owner.ngram_embedding = NGramRows(owner, layer)
                owner.forward = owner.ngram_embedding.forward
            # Only the outermost configuration says whether the model is quantized.
            if _has_fp8_rows(model.config):
                if not self._is_fp8:
                    raise self._table.misfit("quantization_config")
                owner.ngram_embedding.weight_scale = torch.nn.Parameter(torch.ones(1), False)

    def finish(self, model: Any) -> None:
        """Compares the table with the buffers that the model has loaded, and connects it."""
        numbers_of(model.config.get_text_config())  # raises for other models
        owners = _owners(model)
        for index, owner in enumerate(owners):
            self._table.check_buffers(index, owner)
            owner.ngram_embedding.engram = self._engram
        rows = owners[0].ngram_embedding
        if rows.weight_scale is not None:
            setattr(model.config.get_text_config(), _FP8_ROWS, True)
        elif self._is_fp8:
            warnings.warn(
                f"table '{self._name}' has fp8 rows, and the model has no factor for them: if they "
                "were imported from an fp8 checkpoint, load that one",
                stacklevel=3,
            )
        self._engram.to(rows._like.device).train(model.training)
        name, first_layer = next(own for own in model.named_modules() if hasattr(own[1], "ple"))
        first_layer.register_forward_pre_hook(rows.prefetch, with_kwargs=True)
        text = model.get_submodule(".".join(name.split(".")[:-2]))  # it has the list of layers
        text.register_forward_hook(rows.end_step, always_call=True)
        model.save_pretrained = functools.partial(_save_pretrained, model)
        if hasattr(model, "generate"):
            model.generate = functools.partial(_generate, model.generate)


def _generate(generate: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    was_generating, _thread.is_generating = getattr(_thread, "is_generating", False), True
    try:
        return generate(*arguments, **options)
    finally:
        _thread.is_generating = was_generating


def _save_pretrained(model: Any, save_directory: Any, *more: Any, **options: Any) -> None:
    """The model's own method replaces a folder's files, which may have the only rows on disk."""
    for file in pathlib.Path(save_directory).glob("model*.safetensors"):
        # An interrupted save leaves a damaged file, and another rank may be replacing one.
        with contextlib.suppress(safetensors.SafetensorError, FileNotFoundError):
            names = safetensors.safe_open(file, "pt").keys()
            if any(re.search(qwen4.ROWS, name) for name in names):
                raise InvalidError(
                    f"{file} has n-gram rows, which saving a model without them would delete: "
                    "choose another folder"
                )
    type(model).save_pretrained(model, save_directory, *more, **options)


def _owners(model: torch.nn.Module) -> list[torch.nn.Module]:
    return [own for own in model.modules() if type(own).__name__ in _OWNERS.values()]


def _has_fp8_rows(config: Any) -> bool:
    if getattr(config.get_text_config(), _FP8_ROWS, False):
        return True
    quantization = dict(getattr(config, "quantization_config", None) or {})
    converted = quantization.get("modules_to_convert") or ()
    return any(name.endswith("ngram_embedding") for name in converted)
