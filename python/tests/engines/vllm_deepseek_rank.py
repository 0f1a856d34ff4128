"""vLLM's own Engram modules of DeepSeek-V4.1 on a CPU. Triton interprets their kernels."""

from __future__ import annotations

import gc
import os
import pathlib
from types import SimpleNamespace
from typing import Any
from unittest import mock

# vLLM accepts a Triton without a driver only if no device is visible.
os.environ.update(TRITON_INTERPRET="1", CUDA_VISIBLE_DEVICES="")

import checkpoints
import numpy as np
import torch
import vllm_rank
from vllm.config import EngramConfig, set_current_vllm_config
from vllm.model_executor.model_loader import weight_utils
from vllm.models.deepseek_v41.common import engram, mm_preprocess
from vllm.models.deepseek_v41.nvidia.model_state import DeepseekV41ModelState

PARAMETERS = {"weight": "weight", "scale": "weight_scale_inv"}


class Rank(vllm_rank.Rank):
    def load(
        self, folder: pathlib.Path, table: str = "", device: str = "cpu", **changes: Any
    ) -> int:
        """Returns the bytes that were allocated for rows."""
        os.environ["MNEME_ENGRAM_TABLE"] = table
        config = checkpoints.config_of(folder, **changes)
        mm_preprocess.IMAGE_SENTINEL_BASE_ID = config.image_token_id
        self.config.engram_config = EngramConfig(cpu_offload=False)
        self.state = self.layers = None
        gc.collect()
        layout = engram.EngramLayout(config)
        with (
            set_current_vllm_config(self.config),
            mock.patch("torch.accelerator.current_device_index"),
            mock.patch("torch.cuda.get_device_properties") as properties,
            torch.device(device),
        ):
            properties().multi_processor_count = 1
            self.layers = {
                layer: engram.Engram(config, None, layout, index, False, f"layers.{layer}.engram")
                for index, layer in enumerate(layout.layer_ids)
            }
        weights = weight_utils.safetensors_weights_iterator(checkpoints.files(folder), False)
        for name, tensor in weights:
            _, layer, _, _, plane = name.split(".")
            parameter = getattr(self.layers[int(layer)].embed_tokens, PARAMETERS[plane])
            parameter.weight_loader(parameter, tensor)
        names = SimpleNamespace(tokenizer=folder, trust_remote_code=False, revision=None)
        self.hasher = engram.NgramHashState(SimpleNamespace(model_config=names), layout, None)
        # The constructor allocates the buffers of attention, which need a GPU.
        self.state = DeepseekV41ModelState.__new__(DeepseekV41ModelState)
        self.state.model = torch.nn.ModuleList([*self.layers.values(), self.hasher])
        self.state.rope_state = None
        # Triton cannot interpret this method's kernel, so `_step` sets the earlier tokens.
        self.state._fill_lookback = lambda *_: None
        embeddings = torch.nn.ModuleList(own.embed_tokens for own in self.layers.values())
        return sum(weight.untyped_storage().nbytes() for weight in embeddings.parameters())

    def generate(self, texts: np.ndarray, prompt: int) -> np.ndarray:
        """The rows (layers, texts, tokens, heads, dim) of a prefill and of the steps after it."""
        ends = range(prompt, texts.shape[1] + 1)
        steps = [self._step(torch.from_numpy(texts), *own) for own in zip([0, *ends], ends)]
        return torch.cat(steps, 2).float().numpy()

    def batch(self, texts: torch.Tensor, start: int, end: int) -> Any:
        depth = self.hasher.lookback_depth
        padded = torch.nn.functional.pad(texts, (depth, 0), value=-1)
        self.state.lookback_token_ids = padded[:, start : start + depth].flip(1).int()
        return SimpleNamespace(
            input_ids=texts[:, start:end].flatten().int(),
            positions=torch.arange(start, end).repeat(len(texts)),
            query_start_loc=torch.arange(len(texts) + 1).int() * (end - start),
        )

    def hashes(self, batch: Any, earlier: torch.Tensor) -> torch.Tensor:
        is_image, was_image = map(mm_preprocess.image_sentinel_mask, (batch.input_ids, earlier))
        places = batch.positions, batch.query_start_loc
        return self.hasher(batch.input_ids, *places, is_image, earlier, was_image)

    @torch.inference_mode()
    def _step(self, texts: torch.Tensor, start: int, end: int) -> torch.Tensor:
        batch = self.batch(texts, start, end)
        earlier = self.state.prepare_inputs(batch, None)["lookback_token_ids"]
        if os.environ["MNEME_ENGRAM_TABLE"]:
            # As in the replay of a CUDA graph, the plug-in does not see the forward pass's ids.
            hashes, _ = self.hasher.dummy_hashes(batch.input_ids)
        else:
            hashes = self.hashes(batch, earlier)
        rows = []
        for layer in self.layers.values():
            layer.prepare_embeddings(hashes[:, layer.layer_hash_index])
            rows.append(layer.embed(hashes[:, layer.layer_hash_index]))
        return torch.stack(rows).unflatten(1, (len(texts), -1))

    def configure(self, architecture: str, is_cuda: bool = True, **options: Any) -> dict[str, Any]:
        """What vLLM makes of this `--engram-config`, with two data-parallel ranks."""
        config = vllm_rank.VllmConfig()
        config.parallel_config.data_parallel_size = 2
        config.engram_config = EngramConfig(**options) if options else None
        text = SimpleNamespace(engram_layer_ids=[1])
        config.model_config = SimpleNamespace(architecture=architecture, hf_text_config=text)
        with mock.patch.object(vllm_rank.current_platform, "is_cuda", lambda: is_cuda):
            config._resolve_and_verify_engram_config()
        return vars(config.engram_config)
