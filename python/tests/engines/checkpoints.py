"""Writes the n-gram tensors of a Qwen4 checkpoint, with random rows. A token reads 48 of them."""

from __future__ import annotations

import json
import pathlib
import types
from typing import Any

import numpy as np
import safetensors.torch
import torch
from mneme import qwen4

VOCAB, WIDTH, HEADS, PARTS = 50_000, 160, 24, 7
FP8 = torch.float8_e4m3fn
#: The bytes of a row and the dtype of each tensor, `ple_embedding_dtype`, and the global scale.
FORMATS = {
    "bf16": ({"weight": (2 * WIDTH, torch.bfloat16)}, None, None),
    "fp8": ({"weight": (WIDTH, FP8)}, "float8_e4m3fn", "weight_scale"),
    "nvfp4": (
        {"weight": (WIDTH // 2, torch.uint8), "weight_scale": (WIDTH // 16, FP8)},
        "nvfp4",
        "weight_scale_2",
    ),
}


def write(folder: pathlib.Path, kind: str, mib: int, draw: int = 0) -> pathlib.Path:
    planes, dtype_name, global_scale = FORMATS[kind]
    config = {
        "model_type": "qwen4_exp_text",
        "vocab_size": VOCAB,
        "eos_token_id": 10,
        "ple_layer_ids": [2, 11],
        "ngram_size": 4,
        "heads_per_ngram": 8,
        "ngram_vocab_size_base": (mib << 20) // (2 * HEADS * sum(n for n, _ in planes.values())),
        "make_ngram_vocab_size_divisible_by": 128,
        "split_ngram_parts": PARTS,
        "ple_embed_dim": HEADS * WIDTH,
        "ple_embedding_dtype": dtype_name,
    }
    folder.mkdir()
    (folder / "config.json").write_text(json.dumps(config))
    random, tensors = np.random.default_rng(draw), {}
    for layer in qwen4.numbers_of(config_of(folder))["layers"]:
        own = {"layer_multipliers": torch.tensor(layer["multipliers"])}
        if global_scale:
            own[f"ngram_embedding.{global_scale}"] = torch.tensor([layer["layer"] / 4])
        rows = -(-layer["rows"] // 128) * 128
        for name, (size, dtype) in planes.items():
            data = random.bit_generator.random_raw(rows * size // 8).view(np.uint8)
            if dtype != torch.uint8:
                data &= 0xBF  # no NaN and no infinity
            shards = torch.from_numpy(data).view(rows, size).view(dtype).chunk(PARTS)
            own |= {f"ngram_embedding.shard_{n}.{name}": s for n, s in enumerate(shards)}
        tensors |= {f"{prefix(layer['layer'])}.{name}": value for name, value in own.items()}
    safetensors.torch.save_file(tensors, folder / "model.safetensors")
    return folder


def prefix(layer: int) -> str:
    return f"model.layers.{layer - 1}.ple.ple_embedding"


def config_of(folder: pathlib.Path, **changes: Any) -> Any:
    return types.SimpleNamespace(**json.loads((folder / "config.json").read_text()) | changes)


def files(folder: pathlib.Path) -> list[str]:
    return sorted(map(str, folder.glob("*.safetensors")))


def tokens(count: int, draw: int = 0) -> torch.Tensor:
    return torch.from_numpy(np.random.default_rng(draw).integers(0, VOCAB, count))
