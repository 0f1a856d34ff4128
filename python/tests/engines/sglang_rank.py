"""SGLang's own n-gram modules and its loader of their weights, on a CPU."""

from __future__ import annotations

import json
import pathlib
import sys
from typing import Any
from unittest import mock

import checkpoints
import numpy as np
import torch
import without_gpu

without_gpu.stub("torchvision", "sgl_kernel", "jsonschema", "referencing", "setproctitle")
# They register image processors, which need torchvision.
for _module in ("configs.utils", "managers.multimodal_processor"):
    sys.modules[f"sglang.srt.{_module}"] = mock.Mock()

from sglang.srt import distributed, runtime_context  # noqa: E402
from sglang.srt.model_executor.runner_backend_utils import breakable_cuda_graph  # noqa: E402
from sglang.srt.model_loader.weight_utils import safetensors_weights_iterator  # noqa: E402
from sglang.srt.models import qwen4_exp  # noqa: E402
from sglang.srt.plugins import load_plugins  # noqa: E402


class Model(qwen4_exp.Qwen4ExpForConditionalGeneration):
    """The model without any module but those of its n-grams."""

    start_layer, end_layer, num_fused_shared_experts, language_model_only = 0, 99, 0, True

    def __init__(self, config: Any) -> None:
        torch.nn.Module.__init__(self)
        self.config = config
        for index, layer in enumerate(config.ple_layer_ids):
            module = qwen4_exp.Qwen4ExpNGramEmbedding(config, config.ple_embed_dim, index)
            self._modules[checkpoints.prefix(layer)] = module


class Rank:
    def __init__(self, rank: int, size: int, meeting: str) -> None:
        load_plugins()
        qwen4_exp.get_req_to_token_pool = lambda: mock.Mock(ple_window_cache=None)
        runtime_context.get_context().override_server_args(device="cpu", tp_size=size).install()
        self.place = runtime_context.get_parallel().override(
            tp_rank=rank, attn_tp_rank=rank, attn_cp_rank=0, pp_rank=0
        )
        self.place.__enter__()
        distributed.init_distributed_environment(size, rank, meeting, rank, "gloo")
        distributed.initialize_model_parallel()

    def load(
        self, folder: pathlib.Path, table: str = "", options: Any = None, **changes: Any
    ) -> int:
        """Returns the bytes that were allocated for rows."""
        options = {"backend": "mneme", "table": table, **(options or {"load_rows": False})}
        config = checkpoints.config_of(folder, ple_offload_embedding=False, **changes)
        memory = runtime_context.get_memory()
        with memory.override(enable_hi_engram=bool(table), hi_engram_config=json.dumps(options)):
            self.model = Model(config)
        self.model.load_weights(safetensors_weights_iterator(checkpoints.files(folder)))
        return sum(weight.untyped_storage().nbytes() for weight in self.model.parameters())

    def step(self, tokens: int, draw: int = 0) -> np.ndarray:
        """The decoded rows of each layer."""
        contexts = checkpoints.tokens(3 + tokens, draw).unfold(0, 4, 1)
        rows = [
            module._embed_ngram_ids(module._hash_contexts(contexts), None, tokens)
            for module in self.model.children()
        ]
        return torch.stack(rows).flatten(2).float().numpy()

    def breaks(self, offloads: bool) -> int:
        """How often a step interrupts the capture of a breakable graph."""
        self.model.config.ple_offload_embedding = offloads
        with breakable_cuda_graph.use_breakable_capture_recorder(recorder := mock.Mock()):
            self.step(1)
        return recorder.register_eager_call.call_count
