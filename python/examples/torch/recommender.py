"""Trains a recommender in torch, publishes its tables, and serves them from another process.

usage: python python/examples/torch/recommender.py [STEPS]

It uses the cluster that MNEME_CONFIG names, or starts one for itself. Its tables are named
example-users and example-items, and a second run trains them further.
"""

from __future__ import annotations

import os
import subprocess
import sys

import mneme
import mneme.torch
import torch

USERS, ITEMS, GENRES, BATCH = 64, 64, 4, 256


class Recommender(torch.nn.Module):
    """Scores a user and an item by the dot product of their rows."""

    def __init__(self, users: mneme.Table, items: mneme.Table) -> None:
        super().__init__()
        self.rows = mneme.torch.EmbeddingBagCollection({"user": users, "item": items})

    def forward(self, users: torch.Tensor, items: torch.Tensor) -> torch.Tensor:
        rows = self.rows({"user": users[:, None], "item": items[:, None]})
        return (rows["user"] * rows["item"]).sum(1)


def train(client: mneme.Client, steps: int) -> None:
    """Each user likes the items of one genre."""
    tables = [
        client.create_table(f"example-{name}", dim=8, init="normal:0:0.1", exist_ok=True)
        for name in ("users", "items")
    ]
    model = Recommender(*tables)
    optimizer = mneme.torch.Optimizer(model, lr=0.3)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
    for step in range(steps):
        users, items = torch.randint(USERS, (BATCH,)), torch.randint(ITEMS, (BATCH,))
        likes = (users % GENRES == items % GENRES).float()
        loss = torch.nn.functional.binary_cross_entropy_with_logits(model(users, items), likes)
        loss.backward()
        optimizer.step()
        schedule.step()
        if step % 20 == 0 or step == steps - 1:
            print(f"step {step}: loss {loss.item():.3f}", flush=True)
    if loss.item() > 0.2:
        sys.exit("it has learned too little: give it more steps")
    for table in tables:
        client.publish(f"{table.name}-serve", source=table, cast="f16")


def serve(client: mneme.Client, user: int) -> None:
    """The same model runs on the sealed tables."""
    model = Recommender(client.table("example-users-serve"), client.table("example-items-serve"))
    scores = model.eval()(torch.full((ITEMS,), user), torch.arange(ITEMS))
    best = scores.topk(5).indices.tolist()
    if any(item % GENRES != user % GENRES for item in best):
        sys.exit(f"user {user} would not like the items {best}")
    print(f"user {user} gets items {best}")


def main(arguments: list[str]) -> None:
    with mneme.connect() if "MNEME_CONFIG" in os.environ else mneme.dev() as client:
        if arguments == ["serve"]:
            serve(client, user=7)
            return
        train(client, int(arguments[0]) if arguments else 200)
        config = client.config if isinstance(client, mneme.Embedded) else os.environ["MNEME_CONFIG"]
        environment = {**os.environ, "MNEME_CONFIG": config}
        subprocess.run([sys.executable, __file__, "serve"], env=environment, check=True)


if __name__ == "__main__":
    main(sys.argv[1:])
