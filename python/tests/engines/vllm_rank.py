"""vLLM's own n-gram modules on a CPU, with the plug-ins that its loader finds."""

from __future__ import annotations

import gc
import os
import pathlib
import time
from typing import Any
from unittest import mock

import checkpoints
import numpy as np
import torch
from vllm import distributed
from vllm.config import EngramConfig, ParallelConfig, VllmConfig, set_current_vllm_config
from vllm.platforms import current_platform
from vllm.plugins import load_general_plugins

load_general_plugins()  # as early as `vllm serve` does

from vllm.model_executor.model_loader import weight_utils  # noqa: E402
from vllm.models.qwen4_exp.common import ngram_embedding as common  # noqa: E402
from vllm.models.qwen4_exp.nvidia import ngram_embedding as ngrams  # noqa: E402

TOKENS_MAX = 8192


def decode_rows(codes: Any, scales: Any, factor: Any, _: Any, output: Any, *__: Any) -> None:
    """vLLM's decoder for CPUs, in place of its Triton kernel."""
    planes = codes.flatten(0, 1), scales.flatten(0, 1)
    values = common.dequantize_to_dtype(*planes, factor, output.dtype, swizzle=False)
    output.copy_(values.view_as(output))


class Rank:
    def __init__(self, rank: int, size: int, meeting: str) -> None:
        common.Qwen4ExpPLENvFp4EmbeddingMethod.decode_rows = staticmethod(decode_rows)
        current_platform.check_and_update_config = lambda _: None
        # The communicator for CPUs needs vLLM's compiled operators.
        current_platform.get_device_communicator_cls = lambda: (
            "vllm.distributed.device_communicators.base_device_communicator.DeviceCommunicatorBase"
        )
        self.config = VllmConfig(parallel_config=ParallelConfig(tensor_parallel_size=size))
        with set_current_vllm_config(self.config):
            distributed.init_distributed_environment(size, rank, meeting, rank, "gloo")
            distributed.initialize_model_parallel(size)

    def resolve(self, architecture: str, layers: list[int], **options: Any) -> bool:
        """Whether vLLM on a GPU would choose `disk_offload` with this `--engram-config`."""
        config = VllmConfig()
        config.engram_config = EngramConfig(**options) if options else None
        config.model_config = mock.Mock(architecture=architecture)
        config.model_config.hf_text_config.ple_layer_ids = layers
        with mock.patch.object(current_platform, "is_cuda", lambda: True):
            config._resolve_and_verify_engram_config()
        return config.engram_config.disk_offload

    def load(
        self, folder: pathlib.Path, table: str = "", disk_offload: Any = None, **changes: Any
    ) -> None:
        os.environ["MNEME_ENGRAM_TABLE"] = table
        offloads = bool(table) if disk_offload is None else disk_offload
        self.config.engram_config = EngramConfig(cpu_offload=False, disk_offload=offloads)
        text, self.modules = checkpoints.config_of(folder, **changes), []
        gc.collect()
        for index, prefix in enumerate(map(checkpoints.prefix, text.ple_layer_ids)):
            with set_current_vllm_config(self.config):
                module = ngrams.Qwen4ExpNGramEmbedding(
                    text,
                    text.ple_embed_dim,
                    index,
                    TOKENS_MAX,
                    data_parallel_rank=0,
                    prefix=prefix,
                    params_dtype=torch.bfloat16,
                )
            weights = weight_utils.safetensors_weights_iterator(checkpoints.files(folder), False)
            module.load_weights((n[len(prefix) + 1 :], w) for n, w in weights if prefix in n)
            embedding = module.ngram_embedding
            embedding.quant_method.process_weights_after_loading(embedding)
            self.modules.append((module, embedding))

    def step(self, tokens: int, draw: int = 0) -> np.ndarray:
        """The decoded rows of each layer."""
        inputs = self._inputs(tokens, draw)
        if self.config.engram_config.disk_offload:
            ngrams.stage_host_rows(self.modules, *inputs)
        rows = [
            own.dequantize(module(None, *inputs), torch.float32) for module, own in self.modules
        ]
        return torch.stack(rows).float().numpy()

    def step_across_a_rollback(self, tokens: int) -> np.ndarray:
        """A step in which the table changes its version between the two layers."""
        _, last = self.modules[-1]
        stage_rows = last.stage_rows

        def late(count: int) -> None:
            last._step.table.rollback()
            stage_rows(count)

        with mock.patch.object(last, "stage_rows", late):
            return self.step(tokens)

    def seconds_to_stage(self, tokens: int, draws: range) -> float:
        """The median time of `stage_host_rows`, without the hashing that a GPU would do."""
        steps, times = [self._inputs(tokens, draw) for draw in draws], []
        for module, _ in self.modules:
            ids = iter([module.compute_ngram_ids(*inputs) for inputs in steps])
            module.compute_ngram_ids = lambda *_, ids=ids: next(ids)
        with torch.inference_mode():
            for inputs in steps:
                began = time.perf_counter()
                ngrams.stage_host_rows(self.modules, *inputs)
                times.append(time.perf_counter() - began)
        for module, _ in self.modules:
            del module.compute_ngram_ids
        return float(np.median(times))

    def _inputs(self, tokens: int, draw: int) -> tuple[torch.Tensor, ...]:
        context, text = checkpoints.tokens(3 + tokens, draw).split([3, tokens])
        return text, torch.tensor([0, tokens]), context[None]
