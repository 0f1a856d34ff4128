"""SGLang's own n-gram modules of both models in a CUDA graph, before its own output streamer."""

from __future__ import annotations

import gc
import pathlib
from typing import Any
from unittest import mock

from on_a_stream import Graph

# isort: split
import checkpoints
import numpy as np
import sglang_deepseek_rank
import sglang_rank
import sglang_scheduler_rank  # noqa: F401
import torch
from mneme.sglang import engram
from sglang.srt import runtime_context
from sglang.srt.managers.scheduler_components.output_streamer import SchedulerOutputStreamer


class Rank(sglang_deepseek_rank.Rank, Graph):
    def capture_qwen4(self, folder: pathlib.Path, table: str, tokens: int) -> Any:
        self.close()
        sglang_rank.Rank.load(self, folder, table)
        modules = list(self.model.children())
        assert len({id(own.ngram_embedding._rows._client) for own in modules}) == 1
        for module in modules:
            module.ngram_embedding.weight_scale = module.ngram_embedding.weight_scale.cuda()

        def hashes(draw: int) -> torch.Tensor:
            contexts = checkpoints.tokens(3 + tokens, draw).unfold(0, 4, 1)
            return torch.stack([module._hash_contexts(contexts) for module in modules])

        def forward(ids: torch.Tensor) -> list[torch.Tensor]:
            pairs = zip(modules, ids)
            return [module._embed_ngram_ids(own, None, tokens).flatten(1) for module, own in pairs]

        self.hash = hashes
        return self.capture(hashes(0), forward)

    def capture_deepseek(self, folder: pathlib.Path, table: str, texts: np.ndarray) -> Any:
        self.close()
        self.load(folder, table)

        def hashes(texts: np.ndarray) -> torch.Tensor:
            self.hasher.init_history(len(texts), "cpu")
            tokens = torch.from_numpy(texts)
            return self.hasher(tokens.flatten(), self.batch(tokens, 0, texts.shape[1]))

        def forward(ids: torch.Tensor) -> list[torch.Tensor]:
            layers = self.layers.values()
            return [own.embed_rows(ids[:, own.layer_hash_index], None, False) for own in layers]

        self.hash = hashes
        return self.capture(hashes(texts), forward)

    def serve(self, given: Any, wrong: bool = False) -> np.ndarray:
        """The rows of a step whose tokens the streamer has sent."""
        rows, streamer = self.replay(self.hash(given) + (1 << 30) * wrong), mock.MagicMock()
        SchedulerOutputStreamer.stream_output(streamer, [], False)
        streamer._stream_output_generation.assert_called_once()
        return rows

    def in_pieces(self, ids_max: int) -> None:
        engram._IDS_MAX = ids_max

    def with_a_tier(self) -> None:
        self.tier = runtime_context.get_memory().override(enable_hierarchical_cache=True)
        self.tier.__enter__()

    def close(self) -> None:
        self.model = self.layers = self.hash = self.graph = None
        gc.collect()
