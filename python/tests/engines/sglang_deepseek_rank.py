"""SGLang's own Engram modules of DeepSeek-V4.1 on a CPU."""

from __future__ import annotations

import json
import pathlib
from types import SimpleNamespace
from typing import Any
from unittest import mock

import checkpoints
import numpy as np
import sglang_rank
import torch
import transformers
from sglang.srt import runtime_context
from sglang.srt.layers import engram
from sglang.srt.model_executor.forward_batch_info import ForwardMode
from sglang.srt.model_executor.model_runner_components import load_model_utils
from sglang.srt.model_loader.weight_utils import safetensors_weights_iterator


def selecting(options: dict[str, Any], is_enabled: bool) -> Any:
    text = json.dumps({"backend": "mneme", **options})
    return runtime_context.get_memory().override(enable_hi_engram=is_enabled, hi_engram_config=text)


class Rank(sglang_rank.Rank):
    def load(
        self, folder: pathlib.Path, table: str = "", options: Any = None, **changes: Any
    ) -> int:
        """Returns the bytes that were allocated for rows."""
        config = checkpoints.config_of(folder, **changes)
        layout = engram.EngramLayout.from_config(config)
        with selecting({"table": table, **(options or {"load_rows": False})}, bool(table)):
            self.layers = {own: engram.Engram(config, own, layout) for own in layout.layer_ids}
        for name, tensor in safetensors_weights_iterator(checkpoints.files(folder)):
            _, layer, _, _, plane = name.split(".")
            parameter = getattr(self.layers[int(layer)].embed, plane)
            parameter.weight_loader(parameter, tensor)
        embeddings = torch.nn.ModuleList(own.embed for own in self.layers.values())
        for embedding in embeddings:
            embedding.finish_load(label="a layer")
            assert not embedding.shared_host_table_without_ats
        tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
        self.hasher = engram.EngramHasher(
            layout, tokenizer, config.engram_pad_token_id, config.engram_compressed_vocab_size
        )
        self.hasher.image_token_id = config.image_token_id
        return sum(weight.untyped_storage().nbytes() for weight in embeddings.parameters())

    def generate(self, texts: np.ndarray, prompt: int) -> np.ndarray:
        """The rows (layers, texts, tokens, heads, dim) of a prefill and of the steps after it."""
        self.hasher.init_history(len(texts), "cpu")
        ends = range(prompt, texts.shape[1] + 1)
        steps = [self._step(torch.from_numpy(texts), *own) for own in zip([0, *ends], ends)]
        return torch.cat(steps, 2).float().numpy()

    def batch(self, texts: torch.Tensor, start: int, end: int) -> Any:
        requests = torch.arange(len(texts))
        return SimpleNamespace(
            forward_mode=ForwardMode.DECODE if start else ForwardMode.EXTEND,
            positions=torch.arange(start, end).repeat(len(texts)),
            req_pool_indices=requests,
            extend_seq_lens=torch.full_like(requests, end),
            extend_start_loc=requests * end,
            extend_seq_lens_cpu=None,
            engram_history=None,
            engram_staged_rows=None,
            out_cache_loc=None,
        )

    @torch.inference_mode()
    def _step(self, texts: torch.Tensor, start: int, end: int) -> torch.Tensor:
        tokens, batch = texts[:, start:end].flatten(), self.batch(texts, start, end)
        hashes, rows = self.hasher(tokens, batch), []
        for layer in self.layers.values():
            with mock.patch.object(layer, "project", wraps=layer.project) as project:
                hidden = torch.zeros(len(tokens), *layer.q_weight.shape)
                layer.wkv.to(torch.bfloat16)
                layer(hidden, hashes[:, layer.layer_hash_index], batch, input_ids=tokens)
            rows += project.call_args.args
        return torch.stack(rows).unflatten(1, (len(texts), -1))

    def warnings(self, is_enabled: bool = True, is_draft: bool = False, **text: Any) -> list[str]:
        """What mneme logs when SGLang loads a model with this configuration."""
        model = mock.MagicMock(hf_text_config=SimpleNamespace(**text))
        with (
            selecting({}, is_enabled),
            mock.patch.object(load_model_utils, "get_model_loader") as loader,
            mock.patch("mneme.adapters.log.warning") as warning,
        ):
            load_model_utils.load_model_with_memory_saver(
                model_config=model,
                load_config=None,
                device="cpu",
                gpu_id=0,
                memory_saver_adapter=mock.MagicMock(),
                is_draft_worker=is_draft,
            )
        loader().load_model.assert_called_once()
        return [call.args[0] % call.args[1:] for call in warning.call_args_list]
