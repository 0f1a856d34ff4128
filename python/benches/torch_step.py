"""The time of a training step of a DLRM-like model: its tables in torch, in mneme, and in FBGEMM.

usage: python python/benches/torch_step.py [--ids 1] [--steps 15] [--rounds 5] [--threads 1]
       python python/benches/torch_step.py --embeddings [--ids 1] [--steps 15] [--rounds 25]

`--embeddings` leaves the dense part out. It times the lookups, their backward pass and the step for
a small and a large batch, with this process pinned to one CPU and the node to the others.

It needs torch and a release build of mneme. FBGEMM is measured if `fbgemm_gpu` can be imported.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import statistics
import time
import types
from collections.abc import Callable, Iterator

import mneme
import mneme.torch
import torch
from torch import nn

TABLES, ROWS, DIM, BATCH, DENSE_FEATURES, LR = 26, 20_000, 32, 2048, 13, 0.01
SMALL_BATCH, WARM_ROUNDS = 128, 3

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


def create_tables(client: mneme.Client, prefix: str, durability: str) -> dict[str, mneme.Table]:
    options = {"dim": DIM, "init": "normal:0:0.1", "durability": durability, "exist_ok": True}
    names = [f"{prefix}-{at}" for at in range(TABLES)]
    return {name: client.create_table(name, "dense", rows=ROWS, **options) for name in names}


def in_collection(tables: dict[str, mneme.Table]) -> Variant:
    bags = mneme.torch.EmbeddingBagCollection(tables)
    optimizer = mneme.torch.Optimizer(bags, LR)
    return lambda ids: list(bags(dict(zip(tables, ids))).values()), [optimizer]


def in_jagged_collection(tables: dict[str, mneme.Table]) -> Variant:
    """Its input is like TorchRec's `KeyedJaggedTensor`."""
    bags = mneme.torch.EmbeddingBagCollection(tables)

    def lookup(ids: torch.Tensor) -> list[torch.Tensor]:
        lengths = torch.full((TABLES * ids.shape[1],), ids.shape[2])
        jagged = types.SimpleNamespace(
            keys=tables.keys, values=ids.flatten, lengths=lambda: lengths
        )
        return list(bags(jagged).values())

    return lookup, [mneme.torch.Optimizer(bags, LR)]


def in_modules(tables: dict[str, mneme.Table]) -> Variant:
    bags = [mneme.torch.EmbeddingBag(table, mode="sum") for table in tables.values()]
    optimizer = mneme.torch.Optimizer(nn.ModuleList(bags), LR)
    return lambda ids: [bag(own) for bag, own in zip(bags, ids)], [optimizer]


def in_fbgemm(is_split: bool) -> Iterator[tuple[str, Variant]]:
    """Its backward pass makes the step, so it has no optimizer. Its output is one tensor."""
    try:
        from fbgemm_gpu import split_table_batched_embeddings_ops_training as ops
    except (ImportError, OSError) as error:
        print(f"FBGEMM is left out: {error}")
        return

    spec = (ROWS, DIM, ops.EmbeddingLocation.HOST, ops.ComputeDevice.CPU)
    bags = ops.SplitTableBatchedEmbeddingBagsCodegen(
        [spec] * TABLES, optimizer=ops.OptimType.EXACT_ADAGRAD, learning_rate=LR
    )

    def lookup(ids: torch.Tensor) -> list[torch.Tensor]:
        offsets = torch.arange(0, ids.numel() + 1, ids.shape[-1])
        pooled = bags(ids.flatten(), offsets)
        return list(pooled.split(DIM, 1)) if is_split else [pooled]

    yield "FBGEMM", (lookup, [])


def variants(stack: contextlib.ExitStack) -> Iterator[tuple[str, Variant]]:
    yield "torch", in_torch()
    yield "the dense part alone", without_tables()
    local = stack.enter_context(mneme.dev(deadline=60))
    remote = stack.enter_context(mneme.connect(local.config, path="tcp", deadline=60))
    for path, client in (("local", local), ("tcp", remote)):
        for durability in ("memory", "disk"):
            tables = create_tables(client, durability, durability)
            yield f"mneme, {path}, {durability}", in_collection(tables)
    yield from in_fbgemm(is_split=True)


def pinned_variants(stack: contextlib.ExitStack) -> Iterator[tuple[str, Variant]]:
    own, *others = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, others or [own])  # the node inherits it
    node = stack.enter_context(mneme.dev(deadline=60))
    os.sched_setaffinity(0, [own])
    client = stack.enter_context(mneme.connect(node.config, deadline=60))
    yield "torch", in_torch()
    yield from in_fbgemm(is_split=False)
    yield "collection, dict", in_collection(create_tables(client, "dict", "memory"))
    yield "collection, jagged", in_jagged_collection(create_tables(client, "jagged", "memory"))
    yield "separate modules", in_modules(create_tables(client, "modules", "memory"))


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


def embeddings_ms(variant: Variant, batch: int, arguments: argparse.Namespace) -> float:
    """The median time of lookups, backward pass and step. All variants give one joined tensor."""
    (lookup, optimizers), took = variant, []
    gradient = torch.randn(batch, TABLES * DIM)
    for _ in range(arguments.steps * SMALL_BATCH // batch + 3):
        ids = torch.randint(ROWS, (TABLES, batch, arguments.ids))
        begun = time.perf_counter()
        pooled = lookup(ids)
        (torch.cat(pooled, 1) if len(pooled) > 1 else pooled[0]).backward(gradient)
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
        took.append(time.perf_counter() - begun)
    return statistics.median(took) * 1000


def ratio(rounds: list[dict[str, float]], name: str, to: str) -> str:
    """The median of the rounds' ratios."""
    if to not in rounds[0]:
        return "-"
    return f"{statistics.median(own[name] / own[to] for own in rounds):.2f}"


def spread(rounds: list[dict[str, float]], name: str, digits: int) -> str:
    took = [own[name] for own in rounds]
    median, least, most = (f"{of(took):.{digits}f}" for of in (statistics.median, min, max))
    return f"{median} ({least} to {most})"


def compare_steps(stack: contextlib.ExitStack, arguments: argparse.Namespace) -> None:
    made, dense = dict(variants(stack)), Dense()
    rounds = [
        {name: step_ms(dense, variant, arguments) for name, variant in made.items()}
        for _ in range(arguments.rounds or 5)
    ]
    print("| tables | ms a step | ratio to torch |\n|---|---|---:|")
    for name in made:
        print(f"| {name} | {spread(rounds, name, 0)} | {ratio(rounds, name, 'torch')} |")


def compare_embeddings(stack: contextlib.ExitStack, arguments: argparse.Namespace) -> None:
    made = dict(pinned_variants(stack))
    print("| batch | tables | ms | ratio to torch | ratio to FBGEMM |\n|---:|---|---|---:|---:|")
    for batch in (BATCH, SMALL_BATCH):
        # The first rounds are not counted: they touch the tables' pages and map them.
        rounds = [
            {name: embeddings_ms(variant, batch, arguments) for name, variant in made.items()}
            for _ in range(WARM_ROUNDS + (arguments.rounds or 25))
        ][WARM_ROUNDS:]
        for name in made:
            ratios = " | ".join(ratio(rounds, name, to) for to in ("torch", "FBGEMM"))
            print(f"| {batch} | {name} | {spread(rounds, name, 1)} | {ratios} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--embeddings", action="store_true")
    for name, default in (("ids", 1), ("steps", 15), ("rounds", None), ("threads", 1)):
        parser.add_argument(f"--{name}", type=int, default=default)
    arguments = parser.parse_args()
    torch.set_num_threads(arguments.threads)
    with contextlib.ExitStack() as stack:
        (compare_embeddings if arguments.embeddings else compare_steps)(stack, arguments)


if __name__ == "__main__":
    main()
