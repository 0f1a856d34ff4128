"""Long bags, whose rows the nodes pool and whose gradients they expand."""

import os
import threading
import time

import mneme
import mneme.torch
import numpy as np
import pytest
import torch
from attached import weights
from mneme import _mneme
from torch import nn
from torch.testing import assert_close

KINDS = [{"kind": "dense", "rows": 3000}, {"shards": 8}, {"max_rows": 10_000, "evict": "lru"}]
NARROW = {"dtype": "bf16", "rounding": "nearest", "replicas": 2, "durability": "disk"}


@pytest.mark.parametrize("kind", [*KINDS, NARROW])
@pytest.mark.parametrize("path", ["tcp", "local"])
def test_the_gradients_of_bags_give_the_bits_of_those_of_keys(cluster, create, kind, path):
    def train(reads_gradients):
        torch.manual_seed(1)
        name = create(dim=11, optimizer="adagrad", init="constant:1", **kind).name
        with mneme.connect(cluster.config, path=path) as client:
            tables, modes = dict.fromkeys("ab", client.table(name)), {"a": "sum", "b": "mean"}
            bags = mneme.torch.EmbeddingBagCollection(tables, mode=modes, padding_idx=7)
            sparse = mneme.torch.Optimizer(bags, lr=0.1)
            # With few distinct ids, the client adds them up after all.
            for ids in 3000, 3000, 10:
                jagged = torch.randint(ids, (900,)), torch.tensor([0, 0, *range(5, 900, 30)])
                pooled = bags({"a": torch.randint(ids, (50, 20)), "b": jagged})
                pooled = torch.cat(list(pooled.values()))
                pooled.backward(torch.randn_like(pooled))
                (part,) = bags.sources[0].gradient.new.parts
                assert type(part.array()) is _mneme.BagGradients
                if reads_gradients:
                    sparse.clip_grad_value_(1e9)
                sparse.step()
            return torch.from_numpy(tables["a"]._pull_with_state(range(3000)))

    assert torch.equal(train(False), train(True))


@pytest.mark.parametrize("value", [3e38, float("nan")])
def test_a_sum_that_is_not_finite_changes_no_row(create, value):
    bag = mneme.torch.EmbeddingBag(table := create(), mode="sum")
    sparse = mneme.torch.Optimizer(bag)
    bag(torch.tensor([[1, 2, 2, 3]])).backward(torch.full((1, 4), value))
    with pytest.raises(mneme.NotFiniteError):
        sparse.step()
    assert not table.pull([1, 2, 3]).any()


def test_an_id_in_no_bag_gets_zeros(create):
    bag = mneme.torch.EmbeddingBag(table := create(), mode="sum", include_last_offset=True)
    sparse = mneme.torch.Optimizer(bag, lr=1)
    bag(torch.tensor([1, 2, 2, 3]), torch.tensor([0, 3])).sum().backward()
    sparse.step()
    assert table.pull([1, 2, 3])[:, 0].tolist() == [-1, -2, 0]


@pytest.mark.parametrize("shards", [1, 2])
def test_nodes_pool_what_the_client_would(cluster, create, shards):
    def train(at_nodes):
        torch.manual_seed(1)
        names = [create(dim=11, shards=shards, init="constant:0.3").name for _ in "ab"]
        with mneme.connect(cluster.config, path="tcp") as client:
            tables = dict(zip("abcd", map(client.table, names * 2)))
            modes = {"a": "sum", "b": "sum", "c": "mean", "d": "max"}
            options = {"mode": modes, "padding_idx": 7, "joined": True, "pool_at_nodes": at_nodes}
            bags = mneme.torch.EmbeddingBagCollection(tables, **options)
            sparse = mneme.torch.Optimizer(bags, lr=0.1)
            for _ in range(3):
                pooled = bags(dict(zip(tables, torch.randint(60, (4, 30, 9)))))
                pooled.backward(torch.randn_like(pooled))
                sparse.step()
                yield pooled
            assert sorted(tables["a"].pull([6, 7])[:, 0] == 0) == [False, True]

    at_nodes, in_client = list(train(True)), list(train(False))
    assert_close(at_nodes, in_client)
    assert all(map(torch.equal, at_nodes, in_client)) == (shards == 1)


def test_an_attached_model_pools_at_the_nodes(cluster):
    plain, model = nn.EmbeddingBag(8192, 128), nn.EmbeddingBag(8192, 128)
    model.load_state_dict(plain.state_dict())
    with mneme.connect(cluster.config, path="tcp") as client:
        mneme.torch.attach(model, client, "pooled", shards=2, pool_at_nodes=True)
        ids = torch.randint(8192, (100, 10))
        assert not torch.equal(model(ids), plain(ids))
        for own in plain, model:
            own(ids).square().sum().backward()
            torch.optim.SGD(own.parameters(), 0.1).step()
        assert_close(weights(model), weights(plain))


def test_the_features_of_a_table_have_one_version(cluster, tmp_path):
    name, stop = "switching", threading.Event()

    def switch():
        while not stop.wait(0.01):
            cluster.table(name).rollback()

    for value in (1, 2):
        np.savez(tmp_path / "rows.npz", keys=np.arange(500), values=np.full((500, 2), value, "f4"))
        cluster.import_file(name, tmp_path / "rows.npz", seal=True, create=value == 1)
    (switcher := threading.Thread(target=switch)).start()
    try:
        with mneme.connect(cluster.config, path="tcp") as client:
            tables = dict.fromkeys(map(str, range(30)), client.table(name))
            options = {"mode": "mean", "joined": True, "pool_at_nodes": True}
            bags = mneme.torch.EmbeddingBagCollection(tables, **options)
            request = {own: torch.randint(500, (2, 8)) for own in tables}
            until = time.time() + (20 if "MNEME_SOAK" in os.environ else 2)
            while time.time() < until:
                assert bags(request).unique().tolist() in ([1], [2])
    finally:
        stop.set()
        switcher.join()
