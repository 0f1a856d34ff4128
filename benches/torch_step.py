#!/usr/bin/env python3
"""The time of a training step of a DLRM-like model: its tables in torch, in mneme, and in FBGEMM.

The part `embeddings` leaves the dense part out. It times the lookups, their backward pass and the
step for a small and a large batch. FBGEMM is measured if `fbgemm_gpu` can be imported.
The part `memory` attaches a table of `--mib` from the meta device.
"""

from __future__ import annotations

import multiprocessing
import os
import statistics
import time
import types
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import harness
import mneme
import mneme.torch
import torch
from harness import Cluster, Options, alternate, ratio, row, spread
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


def in_joined_collection(tables: dict[str, mneme.Table], **options: bool) -> Variant:
    bags = mneme.torch.EmbeddingBagCollection(tables, joined=True, **options)
    return lambda ids: [bags(dict(zip(tables, ids)))], [mneme.torch.Optimizer(bags, LR)]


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


def attached(client: mneme.Client) -> Variant:
    bags = nn.ModuleList(nn.EmbeddingBag(ROWS, DIM, mode="sum") for _ in range(TABLES))
    mneme.torch.attach(bags, client, "attached", durability="memory")
    optimizer = torch.optim.Adagrad(bags.parameters(), LR)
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


def step_variants(stack: ExitStack, cluster: Cluster) -> Iterator[tuple[str, Variant]]:
    yield "torch", in_torch()
    yield "the dense part alone", without_tables()
    for path in ("local", "tcp"):
        client = stack.enter_context(mneme.connect(cluster.config, path=path))
        for durability in ("memory", "disk"):
            tables = create_tables(client, durability, durability)
            yield f"mneme, {path}, {durability}", in_collection(tables)
    yield from in_fbgemm(is_split=True)


def embedding_variants(stack: ExitStack, cluster: Cluster) -> Iterator[tuple[str, Variant]]:
    client = stack.enter_context(mneme.connect(cluster.config))
    yield "torch", in_torch()
    yield from in_fbgemm(is_split=False)
    yield "collection, dict", in_collection(create_tables(client, "dict", "memory"))
    yield "collection, jagged", in_jagged_collection(create_tables(client, "jagged", "memory"))
    yield "separate modules", in_modules(create_tables(client, "modules", "memory"))
    yield "attach", attached(client)


def step_ms(dense: Dense, variant: Variant, options: Options) -> float:
    """The mean time of a step. One more step before them is not counted."""
    lookup, optimizers = variant
    optimizers, took = [torch.optim.Adagrad(dense.parameters(), LR), *optimizers], []
    for _ in range(1 + options.steps):
        ids = torch.randint(ROWS, (TABLES, BATCH, options.ids))
        features, clicks = torch.rand(BATCH, DENSE_FEATURES), torch.rand(BATCH, 1).round()
        begun = time.perf_counter()
        logits = dense(features, lookup(ids))
        nn.functional.binary_cross_entropy_with_logits(logits, clicks).backward()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
        took.append(time.perf_counter() - begun)
    return statistics.mean(took[1:]) * 1000


def embeddings_ms(variant: Variant, batch: int, options: Options) -> float:
    """The median time of lookups, backward pass and step. All variants give one joined tensor."""
    (lookup, optimizers), took = variant, []
    gradient = torch.randn(batch, TABLES * DIM)
    for _ in range(options.steps * SMALL_BATCH // batch + 3):
        ids = torch.randint(ROWS, (TABLES, batch, options.ids))
        begun = time.perf_counter()
        pooled = lookup(ids)
        (torch.cat(pooled, 1) if len(pooled) > 1 else pooled[0]).backward(gradient)
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
        took.append(time.perf_counter() - begun)
    return statistics.median(took) * 1000


def steps(options: Options, stack: ExitStack) -> None:
    torch.set_num_threads(options.threads)
    made, dense = dict(step_variants(stack, Cluster(stack, options.mneme))), Dense()
    took = alternate(options.rounds, made, lambda name: step_ms(dense, made[name], options))
    harness.table("tables", "ms per step", "ratio to torch")
    for name, own in took.items():
        row(name, spread(own, 0), ratio(own, took["torch"]))


def embeddings(options: Options, stack: ExitStack) -> None:
    torch.set_num_threads(options.threads)
    made = dict(embedding_variants(stack, Cluster(stack, options.mneme)))
    peers = [name for name in ("torch", "FBGEMM", "separate modules") if name in made]

    def measure(name: str, batch: int) -> float:
        return embeddings_ms(made[name], batch, options)

    harness.table("batch", "tables", "ms", *(f"ratio to {peer}" for peer in peers))
    for batch in (BATCH, SMALL_BATCH):
        # The first rounds touch the tables' pages and map them.
        took = alternate(options.rounds, made, measure, batch, warm=WARM_ROUNDS)
        for name, own in took.items():
            row(batch, name, spread(own, 1), *(ratio(own, took[peer]) for peer in peers))


def life(config: Path, folder: Path, mebibytes: int) -> tuple[int, float]:
    """Trains, saves and resumes. Returns the peak memory, and the seconds of the first step."""
    took, rows = [], (mebibytes << 20) // 512
    with mneme.connect(config, path="tcp", deadline=600) as client:
        for resumes in (False, True):
            model = nn.Embedding(rows, 128, device="meta")
            mneme.torch.attach(model, client, "life", fresh=True, durability="memory")
            optimizer = torch.optim.Adagrad(model.parameters(), LR)
            if resumes:
                mneme.torch.load(model, folder, {"optimizer": optimizer})
            for _ in range(100):
                model(torch.randint(rows, (BATCH,))).square().sum().backward()
                nn.utils.clip_grad_norm_(model.parameters(), 1)
                took.append(harness.timed(optimizer.step))
                optimizer.zero_grad()
            if not resumes:
                mneme.torch.save(model, folder, {"optimizer": optimizer})
    return harness.memory_bytes(os.getpid(), "VmHWM"), took[0]


def memory(options: Options, stack: ExitStack) -> None:
    cluster = Cluster(stack, options.mneme, f"--memory dram:{options.mib * 9 // 4 + 64}MiB")
    harness.table("table, MiB", "peak memory of the trainer, MiB", "first step, s")
    for size in (1, options.mib // 8, options.mib):
        with multiprocessing.get_context("spawn").Pool(1) as fresh:
            peak, first = fresh.apply(life, (cluster.config, cluster.folder / str(size), size))
        row(size, peak >> 20, first)


if __name__ == "__main__":
    parser = harness.parser(__doc__, ids=1, steps=15, rounds=5, threads=1, mib=4096)
    harness.main(parser, steps, embeddings, memory)
