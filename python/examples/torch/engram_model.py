"""Trains a small Qwen4-Exp model through a table, and serves its versions from several processes.

    python engram_model.py

It starts a cluster of its own. docs/engram-models.md explains the steps.
"""

from __future__ import annotations

import multiprocessing
import tempfile
from multiprocessing.connection import Connection
from typing import Any

import mneme
import mneme.torch
import mneme.transformers
import torch
import transformers

SERVERS = 2
TRIES_MAX = 100

#: A token is an ASCII character, and a newline ends a text.
FIRST = ["a: red\n", "b: tan\n", "c: sky\n", "d: ash\n"]
SECOND = ["a: sky\n", *FIRST[1:]]
PROMPT = "a: "


def small_config(**changes: Any) -> Any:
    """A model of two layers. The first has n-gram rows."""
    settings = {
        "vocab_size": 128,
        "eos_token_id": ord("\n"),
        "pad_token_id": 0,
        "hidden_size": 32,
        "num_hidden_layers": 2,
        "layer_types": ["linear_attention", "full_attention"],
        "ple_layer_ids": [1],
        "ngram_size": 4,
        "heads_per_ngram": 2,
        "ngram_vocab_size_base": 1000,
        "ple_embed_dim": 96,
        "num_attention_heads": 2,
        "head_dim": 16,
        "linear_num_key_heads": 2,
        "linear_num_value_heads": 2,
        "linear_key_head_dim": 16,
        "linear_value_head_dim": 16,
        "num_experts": 2,
        "num_experts_per_tok": 2,
        "moe_intermediate_size": 32,
        "shared_expert_intermediate_size": 32,
        "hc_count": 2,
        "hc_lowrank": 8,
        "indexer_n_heads": 2,
        "indexer_kv_heads": 1,
        "indexer_head_dim": 16,
        "indexer_budget": 64,
        "indexer_compress_ratio": 4,
    }
    return transformers.Qwen4ExpTextConfig(**{**settings, **changes})


def encode(texts: list[str]) -> torch.Tensor:
    return torch.tensor([list(text.encode()) for text in texts])


def train(model: Any, texts: list[str], optimizers: list[torch.optim.Optimizer]) -> None:
    tokens = encode(texts)
    model.train()
    for _ in range(60):
        model(tokens, labels=tokens, use_cache=False).loss.backward()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()


def serve(config: str, folder: str, requests: Connection) -> None:
    """Completes prompts. The process has the dense weights, and no n-gram row."""
    with mneme.connect(config) as client:
        model = mneme.transformers.from_pretrained(folder, client.table("ngrams"))
        for prompt in iter(requests.recv, None):
            tokens = model.generate(encode([prompt]), max_new_tokens=8)
            requests.send(bytes(tokens[0].tolist()).decode().strip())


def ask(title: str, servers: list[Connection], expected: str) -> None:
    """Prints the servers' answers. They learn of a version a moment after it was published."""
    for _ in range(TRIES_MAX):
        for server in servers:
            server.send(PROMPT)
        answers = [server.recv() for server in servers]
        if set(answers) == {expected.strip()}:
            break
    print(f"{title}:", answers)


def main() -> None:
    torch.manual_seed(0)
    with mneme.dev() as client, tempfile.TemporaryDirectory() as folder:
        config = small_config()
        table = mneme.transformers.create_table(client, "training", config, optimizer="adam")
        model = mneme.transformers.from_config(config, table)
        sparse = mneme.torch.Optimizer(model, lr=0.1)
        train(model, FIRST, [torch.optim.AdamW(model.parameters(), lr=0.005), sparse])
        mneme.transformers.save_pretrained(model, folder)
        client.publish("ngrams", source=table)

        context = multiprocessing.get_context("spawn")
        servers, processes = [], []
        for _ in range(SERVERS):
            ours, theirs = context.Pipe()
            arguments = (client.config, folder, theirs)
            processes.append(context.Process(target=serve, args=arguments, daemon=True))
            processes[-1].start()
            theirs.close()
            servers.append(ours)
        ask("first version", servers, FIRST[0])

        # The servers keep their dense weights, so the second version may change only the rows.
        model = mneme.transformers.from_pretrained(folder, table).requires_grad_(False)
        for module in model.modules():
            if isinstance(module, mneme.torch.Engram):
                module.requires_grad_(True)
        train(model, SECOND, [mneme.torch.Optimizer(model, lr=0.1)])
        client.publish("ngrams", source=table)
        ask("second version", servers, SECOND[0])

        client.table("ngrams").rollback()
        ask("rolled back", servers, FIRST[0])

        for server, process in zip(servers, processes):
            server.send(None)
            process.join()


if __name__ == "__main__":
    main()
