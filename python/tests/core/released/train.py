"""Trains embeddings of pairs: pull, compute, push gradients; the nodes run the optimizer.

usage: python python/examples/train.py [STEPS]

It uses the cluster that MNEME_CONFIG names, or starts one for itself.
"""

from __future__ import annotations

import os
import sys

import mneme
import numpy as np


def train(client: mneme.Client, steps: int) -> tuple[float, float]:
    """Teaches rows of users and items to predict ratings; returns the first and last error."""
    if any(table["name"] == "example-train" for table in client.list()):
        client.drop("example-train")
    table = client.create_table(
        "example-train", dim=8, optimizer="adagrad", options={"lr": 0.3}, init="normal:0:0.3"
    )
    random = np.random.default_rng(1)
    tastes = random.normal(size=(200, 2)).astype(np.float32)
    errors = []
    for _ in range(steps):
        users, items = random.integers(0, 100, 256), random.integers(100, 200, 256)
        ratings = (tastes[users] * tastes[items]).sum(axis=1)
        # Rows that nobody has seen yet are made, and start as `init` says.
        left, right = table.pull(np.stack([users, items]), missing="init")
        off = (left * right).sum(axis=1) - ratings
        errors.append(float((off**2).mean()))
        # Users and items that occur several times get one step with the sum of their gradients.
        gradients = np.stack([off[:, None] * right, off[:, None] * left]) / 16
        table.push(np.stack([users, items]), gradients)
    return errors[0], errors[-1]


if __name__ == "__main__":
    connect = mneme.connect if "MNEME_CONFIG" in os.environ else mneme.dev
    with connect() as client:
        first, last = train(client, int(sys.argv[1]) if len(sys.argv) > 1 else 300)
        print(f"mean squared error {first:.3f} at first, {last:.3f} at last")
        if last > first / 2:
            sys.exit("it has learned nothing")
