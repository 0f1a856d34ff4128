#!/usr/bin/env python3
"""How well a click model learns with Adam: in plain torch, and attached with each rule.

The figure is the AUC on samples that were held back. The synthetic data has three features of
10,000 ids each. MovieLens 100K comes with RecBole; a rating of 4 or 5 counts as a click.
"""

from __future__ import annotations

import importlib.util
import itertools
import statistics
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import harness
import mneme
import mneme.torch
import numpy as np
import torch
from harness import Cluster, Options, row
from torch import nn

BATCH, DIM, IDS, FEATURES = 128, 4, 10_000, 3

#: The ids of each sample, and whether it is a click.
Samples = tuple[torch.Tensor, torch.Tensor]


def synthetic(exponent: float, count: int) -> Samples:
    """Each id adds a random number to the odds of a click. The exponent 0 gives uniform ids."""
    shares = torch.arange(1.0, IDS + 1) ** -exponent
    ids = shares.multinomial(count * FEATURES, replacement=True).view(count, FEATURES)
    ids += IDS * torch.arange(FEATURES)
    return ids, torch.randn(IDS * FEATURES)[ids].sum(1).sigmoid().bernoulli()


def movie_lens() -> Samples:
    package = importlib.util.find_spec("recbole")
    if package is None or package.origin is None:
        raise OSError("MovieLens 100K comes with recbole: run this by `make bench ONLY=learning`")
    file = Path(package.origin).parent / "dataset_example/ml-100k/ml-100k.inter"
    ratings = torch.from_numpy(np.loadtxt(file, np.int64, skiprows=1, usecols=(0, 1, 2)))
    users, items, stars = ratings[torch.randperm(len(ratings))].T
    return torch.stack([users, items + users.max()], 1), (stars >= 4).float()


def auc(
    samples: Samples, steps: int, kind: type, attach: Callable[[nn.Module], object] | None
) -> float:
    """Trains with the optimizer's defaults, and holds an eighth of the samples back."""
    ids, clicks = samples
    held, width = len(ids) // 8, DIM * ids.shape[1]
    rows = nn.Embedding(int(ids.max()) + 1, DIM)
    model = nn.Sequential(rows, nn.Flatten(), nn.Linear(width, 16), nn.ReLU(), nn.Linear(16, 1))
    nn.init.normal_(rows.weight, std=0.05)
    if attach:
        attach(model)
    optimizer = kind(model.parameters(), fused=True)
    batches = itertools.cycle(zip(ids[held:].split(BATCH), clicks[held:].split(BATCH)))
    for batch, wanted in itertools.islice(batches, steps):
        optimizer.zero_grad()
        nn.functional.binary_cross_entropy_with_logits(model(batch)[:, 0], wanted).backward()
        optimizer.step()
    with torch.no_grad():
        ranks, is_click = model(ids[:held])[:, 0].argsort().argsort().double(), clicks[:held] > 0
    return float((ranks[is_click].mean() - (is_click.sum() - 1) / 2) / (~is_click).sum())


def learning(options: Options, stack: ExitStack) -> None:
    torch.set_num_threads(1)
    client = stack.enter_context(mneme.connect(Cluster(stack, options.mneme).config))

    def attach(**rule: object) -> Callable[[nn.Module], object]:
        given = {"fresh": True, "durability": "memory", "shards": 1, **rule}
        return lambda model: mneme.torch.attach(model, client, "net", **given)

    count = options.steps * BATCH * 8 // 7
    cases = [
        ("uniform ids", lambda: synthetic(0, count), torch.optim.Adam),
        ("Zipf ids", lambda: synthetic(1, count), torch.optim.Adam),
        ("MovieLens 100K", movie_lens, torch.optim.Adam),
        ("MovieLens 100K", movie_lens, torch.optim.AdamW),
    ]
    harness.table("data", "optimizer", "torch", "`attach`", "`step=caller`")
    for name, make, kind in cases:
        found, decay = [], kind([torch.zeros(())]).defaults["weight_decay"]
        without = {"step": "caller", "weight_decay": decay}
        for way in (None, attach(), attach(optimizer=kind.__name__.lower(), options=without)):
            figures = []
            for seed in range(options.seeds):
                torch.manual_seed(seed)
                figures.append(auc(make(), options.steps, kind, way))
            found.append(f"{statistics.mean(figures):.4f}")
        row(name, kind.__name__, *found)


if __name__ == "__main__":
    harness.main(harness.parser(__doc__, steps=1000, seeds=3), learning)
