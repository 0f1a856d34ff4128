"""The time of a training step of a DLRM-like model: its tables in torch, in mneme, and in FBGEMM.

usage: python python/benches/torch_step.py [--ids 1] [--steps 15] [--rounds 5] [--threads 1]

It needs torch and a release build of mneme. FBGEMM is measured if `fbgemm_gpu` can be imported.
"""

from __future__ import annotations

import argparse
import contextlib
import statistics
import time
from collections.abc import Callable, Iterator

import mneme
import mneme.torch
import torch
from torch import nn

TABLES, ROWS, DIM, BATCH, DENSE_FEATURES, LR = 26, 20_000, 32, 2048, 13, 0.01

#: Makes pooled rows from ids of the shape (tables, batch, ids of a bag).
Lookup = Callable[[torch.Tensor], list[torch.Tensor]]
Variant = tuple[Lookup, list[torch.optim.Optimizer]]


def mlp(*widths: int) -> nn.Sequential:
    layers = [(nn.Linear(a, b), nn.ReLU()) for a, b in zip(widths, widths[1:])]
    return nn.Sequential(*[layer for pair in layers for layer in pair][:-1])


class Dense(nn.Module):
    """The dense part of DLRM, with the layers of its reference setting for Criteo Kaggle."""

    def __init__(self) -> None:
        super().__init__()
        self.pairs = torch.tril_indices(TABLES + 1, TABLES + 1, -1)
        self.bottom = mlp(DENSE_FEATURES, 512, 256, 64, DIM)
        self.top = mlp(DIM + self.pairs.shape[1], 512, 256, 1)

    def forward(self, features: torch.Tensor, pooled: list[torch.Tensor]) -> torch.Tensor:
        bottom = self.bottom(features)
        rows = torch.stack([bottom, *pooled], 1)
        products = (rows @ rows.mT)[:, self.pairs[0], self.pairs[1]]
        return self.top(torch.cat([bottom, products], 1))


def without_tables() -> Variant:
    rows = [torch.randn(BATCH, DIM).div(10).requires_grad_() for _ in range(TABLES)]
    return lambda _: rows, []


def in_torch() -> Variant:
    weights = [torch.randn(ROWS, DIM) / 10 for _ in range(TABLES)]
    bags = [nn.EmbeddingBag.from_pretrained(w, False, mode="sum", sparse=True) for w in weights]
    optimizer = torch.optim.Adagrad([bag.weight for bag in bags], LR)
    return lambda ids: [bag(own) for bag, own in zip(bags, ids)], [optimizer]


def in_mneme(client: mneme.Client, durability: str) -> Variant:
    options = {"dim": DIM, "init": "normal:0:0.1", "durability": durability, "exist_ok": True}
    names = [f"{durability}-{at}" for at in range(TABLES)]
    bags = mneme.torch.EmbeddingBagCollection(
        {name: client.create_table(name, "dense", rows=ROWS, **options) for name in names}
    )
    return lambda ids: list(bags(dict(zip(names, ids))).values()), [mneme.torch.Optimizer(bags, LR)]


def in_fbgemm() -> Variant:
    """Its backward pass makes the step, so it has no optimizer."""
    from fbgemm_gpu import split_table_batched_embeddings_ops_training as ops

    spec = (ROWS, DIM, ops.EmbeddingLocation.HOST, ops.ComputeDevice.CPU)
    bags = ops.SplitTableBatchedEmbeddingBagsCodegen(
        [spec] * TABLES, optimizer=ops.OptimType.EXACT_ADAGRAD, learning_rate=LR
    )

    def lookup(ids: torch.Tensor) -> list[torch.Tensor]:
        offsets = torch.arange(0, ids.numel() + 1, ids.shape[-1])
        return list(bags(ids.flatten(), offsets).split(DIM, 1))

    return lookup, []


def variants(stack: contextlib.ExitStack) -> Iterator[tuple[str, Variant]]:
    yield "torch", in_torch()
    yield "the dense part alone", without_tables()
    local = stack.enter_context(mneme.dev(deadline=60))
    remote = stack.enter_context(mneme.connect(local.config, path="tcp", deadline=60))
    for path, client in (("local", local), ("tcp", remote)):
        for durability in ("memory", "disk"):
            yield f"mneme, {path}, {durability}", in_mneme(client, durability)
    try:
        yield "FBGEMM", in_fbgemm()
    except (ImportError, OSError) as error:
        print(f"FBGEMM is left out: {error}")


def step_ms(dense: Dense, variant: Variant, arguments: argparse.Namespace) -> float:
    """The mean time of a step. One more step before them is not counted."""
    lookup, optimizers = variant
    optimizers, took = [torch.optim.Adagrad(dense.parameters(), LR), *optimizers], []
    for _ in range(1 + arguments.steps):
        ids = torch.randint(ROWS, (TABLES, BATCH, arguments.ids))
        features, clicks = torch.rand(BATCH, DENSE_FEATURES), torch.rand(BATCH, 1).round()
        begun = time.perf_counter()
        logits = dense(features, lookup(ids))
        nn.functional.binary_cross_entropy_with_logits(logits, clicks).backward()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
        took.append(time.perf_counter() - begun)
    return statistics.mean(took[1:]) * 1000


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    for name, default in (("ids", 1), ("steps", 15), ("rounds", 5), ("threads", 1)):
        parser.add_argument(f"--{name}", type=int, default=default)
    arguments = parser.parse_args()
    torch.set_num_threads(arguments.threads)
    with contextlib.ExitStack() as stack:
        made, dense = dict(variants(stack)), Dense()
        rounds = [
            {name: step_ms(dense, variant, arguments) for name, variant in made.items()}
            for _ in range(arguments.rounds)
        ]
    print("| tables | ms a step | ratio to torch |\n|---|---|---:|")
    for name in made:
        took = [own[name] for own in rounds]
        ratio = statistics.median(own[name] / own["torch"] for own in rounds)
        spread = f"{statistics.median(took):.0f} ({min(took):.0f} to {max(took):.0f})"
        print(f"| {name} | {spread} | {ratio:.2f} |")


if __name__ == "__main__":
    main()
