"""Compares an Engram table with a DeepSeek-V4.1 model and decodes its rows, for vLLM and SGLang."""

from __future__ import annotations

from typing import Any

import torch

from mneme.qwen4 import ModelTable

#: A row has one scale for this many values.
_BLOCK = 32


def check(table: ModelTable, layout: Any, vocab: int, multipliers: torch.Tensor) -> None:
    """Raises `InvalidError` unless the table hashes as an engine's `EngramLayout` does.

    The pad id is left out: the engine uses its own, which only its tokenizer can compress.
    """
    numbers, layers = table.numbers, table.numbers["layers"]
    primes = [[list(order) for order in layer] for layer in layout.primes]
    settings = {
        "engram_layer_ids": ([layer["layer"] for layer in layers], list(layout.layer_ids)),
        "engram_compressed_vocab_size": (numbers["vocab"], vocab),
        "engram_max_ngram_size": (numbers["orders"], list(range(2, layout.max_ngram_size + 1))),
        "engram_n_heads": (numbers["heads"], layout.n_heads),
        "engram_vocab_size": ([layer["primes"] for layer in layers], primes),
        "hash multipliers": ([layer["multipliers"] for layer in layers], multipliers.tolist()),
    }
    for name, (own, wanted) in settings.items():
        if own != wanted:
            raise table.misfit(name)


def empty_weights(table: ModelTable, dim: int, is_mxfp4: bool) -> list[torch.nn.Parameter]:
    """Parameters without rows for the codes and the scales, which skip the checkpoint's tensors.

    Raises `InvalidError` if the table's rows have another format.
    """
    codes = (dim // 2, torch.uint8) if is_mxfp4 else (dim, torch.float8_e4m3fn)
    weights = []
    for width, dtype in (codes, (dim // _BLOCK, torch.uint8)):
        weights.append(torch.nn.Parameter(torch.empty(0, width, dtype=dtype), False))
        weights[-1].weight_loader = lambda *_: None
    table.check_planes(weights)
    return weights


def decode(rows: torch.Tensor, dim: int) -> torch.Tensor:
    """Turns rows of bytes into `dim` bf16 values each. A CUDA graph can capture this."""
    blocks = dim // _BLOCK
    codes, scales = rows[..., :-blocks], rows[..., -blocks:]
    if codes.shape[-1] == dim:
        values = codes.view(torch.float8_e4m3fn).bfloat16()
    else:
        # MXFP4 has two codes in each byte, the low half first. With its bits in the places that
        # they have in fp8, a code reads as a 64th of its value.
        codes = torch.stack([codes, codes >> 4], -1).flatten(-2)
        values = ((codes & 8) << 4 | (codes & 7) << 2).view(torch.float8_e4m3fn).bfloat16() * 64
    factors = scales.view(torch.float8_e8m0fnu).bfloat16().unsqueeze(-1)
    return (values.unflatten(-1, (blocks, _BLOCK)) * factors).flatten(-2)
