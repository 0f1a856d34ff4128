"""vLLM's own n-gram modules of both models in a CUDA graph, behind its own scheduler."""

from __future__ import annotations

import gc
import os
import pathlib
from typing import Any
from unittest import mock

from on_a_stream import Graph

# isort: split
import numpy as np
import torch
import vllm_deepseek_rank
import vllm_rank
import vllm_scheduler_rank
from vllm.model_executor.layers.quantization.utils import nvfp4_emulation_utils as nvfp4
from vllm.models.qwen4_exp.nvidia import model_state
from vllm.v1.worker.gpu.model_runner import GPUModelRunner

# The plug-in wraps this. vLLM's own would need a whole model.
GPUModelRunner.execute_model = lambda runner, _: runner()
# A graph cannot capture the copy of this constant.
nvfp4.kE2M1ToFloat_handle.val = nvfp4.kE2M1ToFloat_handle.val.cuda()


class Rank(vllm_deepseek_rank.Rank, vllm_scheduler_rank.Rank, Graph):
    def capture_qwen4(self, folder: pathlib.Path, table: str, tokens: int) -> Any:
        self.close()
        with torch.device("cuda"):
            vllm_rank.Rank.load(self, folder, table)
        on_host = [module for module, _ in self.modules]
        for module in on_host:
            module._buffers = {name: own.cpu() for name, own in module._buffers.items()}
        hashers = [module.compute_ngram_ids for module in on_host]
        self.hash = lambda draw: torch.stack([own(*self._inputs(tokens, draw)) for own in hashers])

        def forward(ids: torch.Tensor) -> list[torch.Tensor]:
            inputs, rows = (ids[0, :, 0], None, None), []
            for module, own in zip(on_host, ids):
                module.compute_ngram_ids = lambda *_, own=own: own
            model_state.stage_host_rows(self.modules, *inputs)
            for module, embedding in self.modules:
                module.start_prefetch(*inputs)
                rows.append(embedding.dequantize(module(None, *inputs), torch.float32))
            return rows

        return self.capture(self.hash(0), forward)

    def capture_deepseek(self, folder: pathlib.Path, table: str, texts: np.ndarray) -> Any:
        self.close()
        self.load(folder, table, device="cuda")

        def hashes(texts: np.ndarray) -> torch.Tensor:
            batch = self.batch(torch.from_numpy(texts), 0, texts.shape[1])
            return self.hashes(batch, self.state.lookback_token_ids)

        def forward(ids: torch.Tensor) -> list[torch.Tensor]:
            self.state.prepare_inputs(batch, None)
            layers = self.layers.values()
            for layer in layers:
                layer.prepare_embeddings(ids[:, layer.layer_hash_index])
            if self.config.parallel_config.tensor_parallel_size > 1:
                # The ranks would now gather these, which the stand-in cannot capture.
                return [layer._ready_rows(len(ids)) for layer in layers]
            return [layer.embed(ids[:, layer.layer_hash_index]) for layer in layers]

        self.hash, batch = hashes, self.batch(torch.from_numpy(texts), 0, texts.shape[1])
        # The ids of a dummy run.
        forward(self.hasher.dummy_hashes(batch.input_ids)[0].cuda())
        return self.capture(hashes(texts), forward)

    def serve(self, given: Any, wrong: bool = False) -> np.ndarray:
        """The rows of a step whose tokens the scheduler has accepted."""
        ids = self.hash(given) + (1 << 30) * wrong
        if self.scheduler is None:
            self.start(os.environ["MNEME_ENGRAM_TABLE"])
        number, rows = self.add([1]), []
        runner = mock.Mock(side_effect=lambda: rows.append(self.replay(ids)))
        self.run(execute=lambda step: GPUModelRunner.execute_model(runner, step))
        assert self.requests[number].num_output_tokens == 1
        return rows[0]

    def with_a_tier(self) -> None:
        self.config.kv_transfer_config = mock.Mock()

    def close(self) -> None:
        self.scheduler = self.modules = self.layers = self.state = self.hash = self.graph = None
        gc.collect()
