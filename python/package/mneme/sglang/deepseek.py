"""The Engram embeddings of DeepSeek-V4.1 in SGLang, with the rows of an imported table."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from sglang.srt.layers.engram import compute_hash_multipliers

from mneme import deepseek, qwen4
from mneme.adapters import log
from mneme.errors import InvalidError
from mneme.sglang.engram import EngramStorage

_OPTIONS = ("client", "config", "deadline", "load_rows", "table")


class TableBackend(EngramStorage):
    """SGLang's `EngramTableBackend` for one layer. Every rank reads all the rows of its tokens."""

    def __init__(
        self,
        options: Mapping[str, Any],
        num_embeddings: int,
        dim: int,
        layer_id: int,
        *,
        layout: Any,
        mxfp4: bool = False,
        storage: Any = None,
        **_: Any,
    ) -> None:
        """The arguments after the options of `--hi-engram-config` are `EngramEmbedding`'s."""
        if unknown := sorted(set(options) - set(_OPTIONS)):
            raise InvalidError(
                f"--hi-engram-config: unknown options {unknown}; DeepSeek takes {list(_OPTIONS)}"
            )
        if options.get("load_rows", False) is not False:
            raise InvalidError(
                "--hi-engram-config: SGLang cannot upload DeepSeek's rows: run `mneme engram "
                'import`, and pass "load_rows": false'
            )
        if storage is not None:
            raise InvalidError("mneme serves no int8 rows of DeepSeek: use fp8 or MXFP4 ones")
        super().__init__(**{**options, "load_rows": True})
        self._table = qwen4.ModelTable(self._client.table(self._name))
        self._layout, self._dim, self._is_mxfp4 = layout, dim, mxfp4
        rows = self._table.rows_of(layout.layer_ids.index(layer_id))
        self._rows = (self._table.table, rows.start, len(rows))

    def install_params(self, embed: Any) -> None:
        """Takes the place of the embedding's constructor, which would allocate the rows."""
        torch.nn.Module.__init__(embed)
        embed.weight, embed.scale = deepseek.empty_weights(self._table, self._dim, self._is_mxfp4)
        embed.dim, embed.host_table, embed.staged_by_scheduler = self._dim, None, False
        embed._offload_backend = self

    def check_config(self, config: Any) -> None:
        """Raises `InvalidError` if the model hashes otherwise than the table."""
        layout, vocab = self._layout, config.engram_compressed_vocab_size
        drawn = compute_hash_multipliers(layout.layer_ids, layout.max_ngram_size, vocab)
        deepseek.check(self._table, layout, vocab, drawn)

    def finish_load(self, label: str) -> None:
        """Finds a missing grant at the start."""
        self.lookup(torch.zeros(1, dtype=torch.int64, device="cpu"))
        log.info("%s reads mneme table '%s'", label, self._name)

    def gather(self, indices: torch.Tensor) -> torch.Tensor:
        """The decoded rows of a layer's row ids."""
        if self._on_stream(indices) is not None:
            return self._enqueue(indices, self._dim, torch.bfloat16)
        return deepseek.decode(self.lookup(indices), self._dim)
