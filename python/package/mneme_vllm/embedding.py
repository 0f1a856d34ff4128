"""Refuses the models that would not read the table. For Qwen4 it takes the place of vLLM's
`disk_offload`, which allocates no rows and stages those of each step outside its CUDA graphs."""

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
from mneme import InvalidError, connect, qwen4
from vllm.config import EngramConfig, VllmConfig
from vllm.logger import init_logger
from vllm.platforms import current_platform

from mneme_vllm import VARIABLE, unsupported
from mneme_vllm.step import Layer, Step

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
)
#: Lists the variables that vLLM hands to its workers under Ray.
_RAY_PREFIXES = "VLLM_RAY_EXTRA_ENV_VAR_PREFIXES_TO_COPY"

log = init_logger("vllm.mneme")


@functools.cache
def install() -> None:
    """Makes every Qwen4 model of this process read the table."""
    for name in _OVERRIDDEN:
        getattr(_DiskOffload, name)
    _DiskOffload.register_oot(TableEmbedding)
    qwen4.wrap(VllmConfig, "_resolve_and_verify_engram_config", _configure)
    qwen4.wrap(_ngrams.Qwen4ExpNGramEmbedding, "__init__", _build)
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
        embedding.attach(module, given["config"], given["ple_dense_layer_id"])
    except (AttributeError, KeyError) as error:
        raise unsupported(error) from error


def _unused(why: str) -> InvalidError:
    return InvalidError(
        f"table '{os.environ[VARIABLE]}' would go unused, because {why}: change that, or unset "
        f"{VARIABLE}"
    )


#: The layers of a model share one step, by the name of their table.
_steps: weakref.WeakValueDictionary[str, Step] = weakref.WeakValueDictionary()


def shared_step() -> Step:
    """The step of the table that the environment names."""
    name = os.environ[VARIABLE]
    step = _steps[name] = _steps.get(name) or Step(connect().table(name))
    return step


class TableEmbedding(_DiskOffload):
    """The n-gram rows of one layer. Every rank reads all the rows of its step."""

    def attach(self, module: Any, config: Any, index: int) -> None:
        """Opens and checks the table, before any weights are loaded."""
        self._step = shared_step()
        self._table = qwen4.ModelTable(self._step.table)
        self._table.check_config(config)
        buffers = [host for _, host in self._planes.values()]
        self._table.check_planes(buffers)
        self._module, self._index = weakref.ref(module), index
        planes = [host.view(torch.uint8).numpy() for host in buffers]
        self._layer = Layer(self._table.rows_of(index), planes)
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

    def copy_ids_to_host(self, ids: torch.Tensor) -> None:
        """vLLM calls this for all layers of a step, and awaits the copies, before it gathers."""
        super().copy_ids_to_host(ids)
        self._step.announce(self._layer, self._ids[: ids.shape[0]])

    def _gather_host_rows(self, ids: torch.Tensor) -> None:
        self._step.gather(self._layer, ids.numpy().view(np.uint64))
