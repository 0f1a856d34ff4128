"""Takes the place of the Engram embeddings of DeepSeek-V4.1.

The lookup begins before the first decoder layer, and finishes at the first Engram layer. If the GPU
cannot look rows up, the plug-in hashes each step's tokens before the forward pass, and fills the
buffers that it reads, because a CUDA graph replays that pass without running Python.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from mneme import deepseek, plugins, qwen4
from vllm.distributed import get_tensor_model_parallel_rank, get_tensor_model_parallel_world_size
from vllm.models.deepseek_v41.common import engram
from vllm.utils.gpu_sync_debug import gpu_sync_allowed
from vllm.utils.platform_utils import is_pin_memory_available

from mneme_vllm import gather, unsupported
from mneme_vllm.gather import log
from mneme_vllm.step import Ids, Layer


@functools.cache
def install() -> None:
    """Makes every DeepSeek-V4.1 model of this process read the table."""
    plugins.wrap(engram.Engram, "_create_embedding", _create_embedding)
    plugins.wrap(engram.Engram, "_init_staging", _init_staging)
    plugins.wrap(engram.Engram, "_ready_rows", _ready_rows)


def _create_embedding(_: Any, module: Any, layout: Any, index: int) -> HeadEmbedding:
    try:
        _install_staging()
        return HeadEmbedding(layout, index)
    except (ImportError, AttributeError) as error:
        raise unsupported(error) from error


def _init_staging(allocate: Callable[..., None], module: Any, *arguments: Any) -> None:
    allocate(module, *arguments)
    module.embed_tokens.attach(module.staged_rows)


def _ready_rows(ready: Callable[..., Any], module: Any, *arguments: Any) -> Any:
    module.embed_tokens.finish()
    return ready(module, *arguments)


@functools.cache
def _install_staging() -> None:
    """Only a worker that builds the model imports the model runner's code."""
    from vllm.models.deepseek_v41.nvidia.model_state import DeepseekV41ModelState

    plugins.wrap(DeepseekV41ModelState, "prepare_inputs", _prepare_inputs)


def _prepare_inputs(prepare: Callable[..., Any], state: Any, batch: Any, requests: Any) -> Any:
    from vllm.models.deepseek_v41.common.mm_preprocess import image_sentinel_mask

    inputs = prepare(state, batch, requests)
    tokens, earlier = batch.input_ids, inputs.get("lookback_token_ids")
    # A pipeline stage without Engram layers gets no earlier tokens.
    if earlier is None or not len(tokens):
        return inputs
    if not hasattr(state, "mneme_modules"):
        modules = list(state.model.modules())
        (hasher,) = (own for own in modules if isinstance(own, engram.NgramHashState))
        state.mneme_modules = hasher, [own for own in modules if isinstance(own, HeadEmbedding)]
    hasher, embeddings = state.mneme_modules
    if embeddings[0].gather.lookup is not None:
        return inputs
    is_image, was_image = image_sentinel_mask(tokens), image_sentinel_mask(earlier)
    hashes = hasher(tokens, batch.positions, batch.query_start_loc, is_image, earlier, was_image)
    # This also waits for the last step's copies out of the host buffers.
    with gpu_sync_allowed():
        ids = hashes.cpu().numpy().astype(np.uint64)
    for embedding in embeddings:
        embedding.announce(ids)
    for embedding in embeddings:
        embedding.stage()
    return inputs


class HeadEmbedding(torch.nn.Module):
    """The rows of one layer. Each tensor-parallel rank reads those of its own hash heads."""

    # vLLM then neither prefetches rows, nor exchanges them between data-parallel ranks.
    cpu_offload, dp_size = False, 1

    def __init__(self, layout: Any, index: int) -> None:
        super().__init__()
        self.gather = gather.shared(layout)
        table, vocab = qwen4.ModelTable(self.gather.table), layout.compressed_vocab_size
        drawn = engram.compute_hash_multipliers(layout.layer_ids, layout.max_ngram_size, vocab)
        deepseek.check(table, layout, vocab, drawn)
        self.dim, self.n_hash_cols = layout.head_dim, layout.n_hash_cols
        weights = deepseek.empty_weights(table, self.dim, layout.packed_fp4)
        self.weight, self.weight_scale_inv = weights
        self.tp_size = get_tensor_model_parallel_world_size()
        self.part_n_hash_cols = -(-self.n_hash_cols // self.tp_size)
        first = get_tensor_model_parallel_rank() * self.part_n_hash_cols
        self._heads = range(self.n_hash_cols)[first : first + self.part_n_hash_cols]
        self._index, self._rows = index, table.rows_of(index)
        log.info("layer %d reads mneme table '%s'", layout.layer_ids[index], table.table.name)

    def attach(self, staged: torch.Tensor) -> None:
        """Takes the buffer from which the forward pass reads: (tokens, heads, dim)."""
        self._staged = staged.zero_()[:, : len(self._heads)]
        self._number = self.gather.add(None, self._rows, [self._staged])

    def lookup(self, ids: torch.Tensor, out: torch.Tensor) -> None:
        """The forward pass calls this for all layers, with the ids of all heads and that buffer."""
        if self.gather.lookup is not None:
            self.gather.announce(self._number, ids[:, self._heads.start : self._heads.stop])

    def finish(self) -> None:
        """The forward pass is about to read the buffer."""
        if self.gather.lookup is not None:
            self.gather.finish(self._number)

    @functools.cached_property
    def _host(self) -> torch.Tensor:
        shape = (*self._staged.shape[:2], self.weight.shape[1] + self.weight_scale_inv.shape[1])
        is_pinned = is_pin_memory_available()
        return torch.empty(shape, dtype=torch.uint8, device="cpu", pin_memory=is_pinned)

    @functools.cached_property
    def _layer(self) -> Layer:
        return Layer(self._rows, [self._host.numpy()])

    def announce(self, ids: Ids) -> None:
        """Adds this rank's part of the ids (tokens, layers, heads) to the host's pull."""
        self._ids = ids[:, self._index, self._heads.start : self._heads.stop]
        self.gather.step.announce(self._layer, self._ids)

    def stage(self) -> None:
        """Decodes the announced rows into the forward pass's buffer."""
        self.gather.step.gather(self._layer, self._ids)
        rows = self._host[: len(self._ids)].to(self._staged.device, non_blocking=True)
        self._staged[: len(rows)] = deepseek.decode(rows, self.dim)
