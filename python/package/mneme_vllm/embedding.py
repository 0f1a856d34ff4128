"""Refuses the models that would not read the table. For Qwen4 it takes the place of vLLM's
`disk_offload`, which allocates no rows.

The lookup of all layers begins where vLLM would prefetch the first. Only if the GPU cannot look
rows up does vLLM stage them before the forward pass.
"""

from __future__ import annotations

import dataclasses
import functools
import importlib
import inspect
import os
import weakref
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from mneme import InvalidError, plugins, qwen4
from vllm.config import EngramConfig, VllmConfig
from vllm.platforms import current_platform

from mneme_vllm import VARIABLE, gather, unsupported
from mneme_vllm.gather import log
from mneme_vllm.step import Layer

_ngrams = importlib.import_module(
    f"vllm.models.qwen4_exp.{'xpu' if current_platform.is_xpu() else 'nvidia'}.ngram_embedding"
)
_DiskOffload: Any = _ngrams.Qwen4ExpPLEDiskOffloadEmbedding
_OVERRIDDEN = (
    "accept_checkpoint_shard",
    "weight_loader",
    "bind_file_shards",
    "copy_ids_to_host",
    "_gather_host_rows",
    "staged_rows",
)
#: Lists the variables that vLLM hands to its workers under Ray.
_RAY_PREFIXES = "VLLM_RAY_EXTRA_ENV_VAR_PREFIXES_TO_COPY"


@functools.cache
def install() -> None:
    """Makes every Qwen4 model of this process read the table."""
    for name in _OVERRIDDEN:
        getattr(_DiskOffload, name)
    _DiskOffload.register_oot(TableEmbedding)
    plugins.wrap(VllmConfig, "_resolve_and_verify_engram_config", _configure)
    plugins.wrap(_ngrams.Qwen4ExpNGramEmbedding, "__init__", _build)
    if not current_platform.is_xpu():
        plugins.wrap(_ngrams.Qwen4ExpNGramEmbedding, "start_prefetch", _start_prefetch)
    os.environ[_RAY_PREFIXES] = f"{os.environ.get(_RAY_PREFIXES, '')},MNEME_".lstrip(",")


def _configure(verify: Callable[[Any], None], config: Any) -> None:
    """Chooses the `--engram-config` with which the model reads the table."""
    model, chosen = config.model_config, config.engram_config or EngramConfig()
    if (drafts := config.speculative_config) and model is drafts.draft_model_config:
        model = drafts.target_model_config
    if model is not None and not chosen.disk_offload:
        is_deepseek = model.architecture == "DeepseekV41ForCausalLM"
        layers = "engram_layer_ids" if is_deepseek else "ple_layer_ids"
        if not getattr(model.hf_text_config, layers, None):
            raise _unused(f"{model.architecture} has no n-gram rows of Qwen4 or DeepSeek-V4.1")
        if chosen.peer_group_size:
            raise _unused("--engram-config has peer_group_size")
        if config.parallel_config.use_ubatching:
            raise _unused("the micro-batches of --enable-dbo would share one buffer of rows")
        if is_deepseek and not current_platform.is_cuda():
            raise _unused("mneme serves DeepSeek-V4.1 only on NVIDIA GPUs")
        # DeepSeek's two settings prepare host memory for rows.
        changes = {"dp_shared_memory": False, "use_thp": False}
        config.engram_config = dataclasses.replace(
            chosen, **(changes if is_deepseek else {"disk_offload": True})
        )
    verify(config)


def _build(construct: Callable[..., None], module: Any, *arguments: Any, **options: Any) -> None:
    """vLLM tells an embedding neither its layer nor how the layer hashes."""
    construct(module, *arguments, **options)
    given = inspect.signature(construct).bind(module, *arguments, **options).arguments
    try:
        embedding = module.ngram_embedding
        if not isinstance(embedding, TableEmbedding):
            raise _unused(f"vLLM has chosen {type(embedding).__name__} and not disk_offload")
        if not current_platform.is_xpu():
            _install_staging()
        embedding.attach(module, given["config"], given["ple_dense_layer_id"])
    except (AttributeError, ImportError, KeyError) as error:
        raise unsupported(error) from error


def _start_prefetch(_: Any, module: Any, *inputs: torch.Tensor) -> None:
    shared = module.ngram_embedding.gather
    if module.ngram_embedding.number == 0 and shared.lookup is not None:
        for number, (layer, _, _) in enumerate(shared.layers):
            shared.announce(number, layer.compute_ngram_ids(*inputs))


@functools.cache
def _install_staging() -> None:
    """Only a worker that builds the model imports the model runner's code."""
    from vllm.models.qwen4_exp.nvidia import model_state

    plugins.wrap(model_state, "stage_host_rows", _stage_host_rows)


def _stage_host_rows(stage: Callable[..., None], modules: Any, *inputs: torch.Tensor) -> None:
    _, embedding = modules[0]
    if embedding.gather.lookup is None:
        stage(modules, *inputs)


def _unused(why: str) -> InvalidError:
    return InvalidError(
        f"table '{os.environ[VARIABLE]}' would go unused, because {why}: change that, or unset "
        f"{VARIABLE}"
    )


class TableEmbedding(_DiskOffload):
    """The n-gram rows of one layer. Every rank reads all the rows of its step."""

    def attach(self, module: Any, config: Any, index: int) -> None:
        """Opens and checks the table, before any weights are loaded."""
        self.gather = gather.shared(config)
        self._step = self.gather.step
        self._table = qwen4.ModelTable(self._step.table)
        self._table.check_config(config)
        buffers = [host for _, host in self._planes.values()]
        self._table.check_planes(buffers)
        self._module, self._index = weakref.ref(module), index
        planes = [host.view(torch.uint8).numpy() for host in buffers]
        self._layer = Layer(self._table.rows_of(index), planes)
        staging = [own for own, _ in self._planes.values()]
        self.number = self.gather.add(weakref.proxy(module), self._layer.rows, staging)
        self._ids = self._host_ids.numpy().view(np.uint64)

    def accept_checkpoint_shard(self, *arguments: Any, **options: Any) -> None:
        """Leaves the checkpoint's rows unread."""

    def weight_loader(self, parameter: Any, *arguments: Any, **options: Any) -> None:
        """Loads a global scale, and skips rows that are not in shards."""
        if parameter.numel():
            super().weight_loader(parameter, *arguments, **options)

    def bind_file_shards(self) -> None:
        """Runs after loading, which may have replaced the hash parameters."""
        self._table.check_buffers(self._index, self._module())
        # This finds a missing grant or a lost shard at the start, and opens the connections.
        rows = self._layer.rows
        self._step.table.pull(np.random.default_rng(0).integers(rows.start, rows.stop, 1 << 12))
        log.info("%s reads mneme table '%s'", self.prefix, self._step.table.name)

    def staged_rows(self, num_tokens: int) -> Any:
        """The forward pass reads the layer's rows."""
        if self.gather.lookup is not None:
            self.gather.finish(self.number)
        return super().staged_rows(num_tokens)

    def copy_ids_to_host(self, ids: torch.Tensor) -> None:
        """vLLM calls this for all layers of a step, and awaits the copies, before it gathers."""
        super().copy_ids_to_host(ids)
        self._step.announce(self._layer, self._ids[: ids.shape[0]])

    def _gather_host_rows(self, ids: torch.Tensor) -> None:
        self._step.gather(self._layer, ids.numpy().view(np.uint64))
