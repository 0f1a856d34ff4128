"""Checkpoints and bundles that releases wrote load, and their models go on as they did then.

As a program it records them: python test_released.py released/VERSION
"""

from __future__ import annotations

import pathlib
import sys

import mneme
import mneme.torch
import numpy as np
import pytest
import torch
from torch import nn
from torch.testing import assert_close

RELEASED = pathlib.Path(__file__).parent / "released"
IDS = torch.tensor([[1, 2], [2, 3], [0, 5]])
WORDS = np.array([["ann", "bob"], ["bob", "zoë"], ["ann", "ann"]])
# The tables of the recorded bundle, with their names within its version.
BUNDLED = {f"recorded.1.{name}": name for name in ("users", "weights.safetensors")}


class Training:
    """Do not change it: the recorded checkpoints are of this model."""

    def __init__(self, client, prefix):
        options = {"dim": 2, "shards": 2, "init": "constant:0.1"}
        adam = {"optimizer": "adam", "options": {"step": "caller"}}
        self.users = client.create_table(f"{prefix}-users", "dense", rows=6, **adam, **options)
        self.words = client.create_table(
            f"{prefix}-words", key_type="string", optimizer="adagrad", **options
        )
        self.model = nn.ModuleDict(
            {
                "users": mneme.torch.Embedding(self.users),
                "words": mneme.torch.EmbeddingBag(self.words),
                "head": nn.Linear(2, 1),
            }
        )
        sparse = mneme.torch.Optimizer(self.model, 0.1)
        self.state = {
            "dense": torch.optim.SGD(self.model.parameters(), 0.1, momentum=0.5),
            "sparse": sparse,
            "schedule": torch.optim.lr_scheduler.ExponentialLR(sparse, 0.5),
        }

    def train(self, steps):
        """Returns the weights afterwards."""
        for _ in range(steps):
            self.state["dense"].zero_grad()
            self.state["sparse"].zero_grad()
            pooled = self.model["users"](IDS).sum(1) + self.model["words"](WORDS)
            (self.model["head"](pooled) - IDS[:, :1]).square().mean().backward()
            for part in self.state.values():
                part.step()
        rows = self.users.pull(np.arange(6)), self.words.pull(np.unique(WORDS))
        return [*map(torch.from_numpy, rows), self.model["head"].weight.detach().clone()]


class AttachedTraining:
    """Do not change it: the recorded checkpoints in `attached` are of this model."""

    def __init__(self, client, prefix):
        self.model = nn.ModuleDict(
            {
                "users": nn.Embedding(6, 2, padding_idx=0),
                "bags": nn.EmbeddingBag(6, 2),
                "head": nn.Linear(2, 1),
            }
        )
        mneme.torch.attach(self.model, client, prefix, shards=2)
        optimizer = torch.optim.Adam(self.model.parameters(), 0.1)
        schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
        self.state = {"optimizer": optimizer, "schedule": schedule}

    def train(self, steps):
        """Returns the weights afterwards."""
        for _ in range(steps):
            self.state["optimizer"].zero_grad()
            pooled = self.model["users"](IDS).sum(1) + self.model["bags"](IDS)
            (self.model["head"](pooled) - IDS[:, :1]).square().mean().backward()
            for part in self.state.values():
                part.step()
        with torch.no_grad():
            return [weight[torch.arange(len(weight))] for weight in self.model.parameters()]


class Ranker(nn.Module):
    """Do not change it: the recorded bundles are of this model."""

    def __init__(self):
        super().__init__()
        self.users = nn.Embedding(6, 2, padding_idx=0)
        self.head = nn.Linear(2, 1)
        self.register_buffer("scale", torch.rand(2) + 1, persistent=False)

    def forward(self, ids):
        return self.head(self.users(ids) * self.scale)


def record_bundle(client, folder):
    """Records the tables of a version, one of which holds the dense weights."""
    model = Ranker()
    mneme.torch.attach(model, client, "bundled", shards=1)
    mneme.torch.publish_bundle(model, "recorded", number=1)
    client.snapshots(folder.absolute() / "tables").create(list(BUNDLED))
    with torch.no_grad():
        torch.save(model(IDS), folder / "answers.pt")


def record(training, folder):
    saved = training.train(3)
    mneme.torch.save(training.model, folder, training.state)
    torch.save((saved, training.train(2)), folder / "weights.pt")


def check(training, folder):
    mneme.torch.load(training.model, folder, training.state)
    saved, later = torch.load(folder / "weights.pt")
    assert_close(training.train(0), saved, atol=0, rtol=0)
    assert_close(training.train(2), later, atol=1e-6, rtol=0)


@pytest.mark.parametrize("version", ["0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0"])
def test_training_goes_on_from_a_checkpoint_of(cluster, version):
    check(Training(cluster, f"of-{version}"), RELEASED / version)


@pytest.mark.parametrize("version", ["0.5.0", "0.6.0", "0.7.0"])
def test_an_attached_model_goes_on_from_a_checkpoint_of(cluster, version):
    folder = RELEASED / version / "attached"
    # The embeddings are only in the snapshot.
    assert set(torch.load(folder / "checkpoint.pt")["model"]) == {"head.weight", "head.bias"}
    check(AttachedTraining(cluster, f"attached-{version}"), folder)


@pytest.mark.parametrize("version", ["0.6.0", "0.7.0"])
def test_a_model_is_served_from_a_bundle_of(cluster, version):
    folder = RELEASED / version / "bundle"
    name = f"of-{version.replace('.', '-')}"
    cluster.publish_bundle(name, folder / "tables", number=1, rename=BUNDLED)
    served = mneme.torch.serve(Ranker, cluster, f"{name}@1")
    assert_close(served(IDS), torch.load(folder / "answers.pt"), atol=1e-6, rtol=0)


if __name__ == "__main__":
    with mneme.dev() as client:
        record(Training(client, "recorded"), pathlib.Path(sys.argv[1]))
        record(AttachedTraining(client, "attached"), pathlib.Path(sys.argv[1], "attached"))
        record_bundle(client, pathlib.Path(sys.argv[1], "bundle"))
