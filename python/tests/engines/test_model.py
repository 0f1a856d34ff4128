"""A real model: one process puts a prompt's KV blocks, and another goes on from them."""

from __future__ import annotations

import multiprocessing
from typing import Any

import mneme
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, DynamicCache

MODEL = "distilbert/distilgpt2"
BLOCK = 16
LAYOUT = {"engine": "transformers", "model": MODEL, "dtype": "float32", "tokens_per_block": BLOCK}
PROMPT = "A table that outlives its engines can be read by all of them, one after the other. " * 3


def load() -> tuple[Any, torch.Tensor, list[bytes]]:
    """The model, the prompt, and the names of its whole blocks: each is all tokens so far."""
    tokens = AutoTokenizer.from_pretrained(MODEL)(PROMPT, return_tensors="pt").input_ids
    names = [tokens[0, :end].numpy().tobytes() for end in range(BLOCK, tokens.shape[1], BLOCK)]
    return AutoModelForCausalLM.from_pretrained(MODEL).eval(), tokens, names


def generate(model: Any, tokens: torch.Tensor, past: Any = None) -> list[int]:
    options = {"max_new_tokens": 20, "do_sample": False, "pad_token_id": 0}
    mask = torch.ones_like(tokens)
    return model.generate(tokens, attention_mask=mask, past_key_values=past, **options)[0].tolist()


@torch.no_grad()
def prefill(name: str) -> list[int]:
    model, tokens, names = load()
    layers = model(tokens, use_cache=True).past_key_values.layers
    whole = torch.stack([torch.stack([layer.keys, layer.values]) for layer in layers])
    blocks = [block.contiguous() for block in whole.split(BLOCK, -2)[: len(names)]]
    with mneme.connect() as client:
        assert all(client.cache(name, LAYOUT).put(names, blocks))
    return generate(model, tokens)


def test_another_process_generates_the_same_tokens(cluster: mneme.Embedded, name: str) -> None:
    cache = cluster.create_cache(name, "64MiB", LAYOUT)
    with multiprocessing.get_context("spawn").Pool(1) as other:
        wanted = other.apply(prefill, (name,))
    model, tokens, names = load()
    blocks = [torch.empty(6, 2, 1, 12, BLOCK, 64) for _ in names]
    assert len(names) >= 3 and cache.get(names, blocks) == [block.nbytes for block in blocks]

    def go_on(whole: torch.Tensor) -> list[int]:
        past = DynamicCache()
        for layer, (keys, values) in enumerate(whole):
            past.update(keys, values, layer)
        return generate(model, tokens, past)

    assert go_on(torch.cat(blocks, -2)) == wanted
    # The blocks are what it goes on from.
    assert go_on(torch.zeros_like(torch.cat(blocks, -2))) != wanted
