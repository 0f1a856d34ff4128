"""TorchRec's own DLRM and collections, with and without tables."""

from __future__ import annotations

import copy

import mneme.torch
import mneme.torchrec
import numpy as np
import pytest
import torch
import torchrec
from mneme import _mneme
from torch import nn
from torch.testing import assert_close
from torchrec.models.dlrm import DLRM

ROWS, BATCH, KEYS = 30, 8, ["a", "b", "c"]


def collection(features=(["a"], ["b", "c"]), init_fn=None, **options):
    poolings = torchrec.PoolingType.SUM, torchrec.PoolingType.MEAN
    configs = [
        torchrec.EmbeddingBagConfig(
            ROWS,
            4,
            f"t{at}",
            feature_names=own,
            pooling=poolings[0 if options.get("is_weighted") else at],
            init_fn=init_fn,
        )
        for at, own in enumerate(features)
    ]
    return torchrec.EmbeddingBagCollection(configs, **options)


def jagged(seed, bags=3 * BATCH, **options):
    generator = torch.Generator().manual_seed(seed)
    lengths = torch.randint(4, (bags,), generator=generator)
    values = torch.randint(ROWS, (int(lengths.sum()),), generator=generator)
    weights = torch.rand(len(values), generator=generator)
    return torchrec.KeyedJaggedTensor(KEYS, values, weights, lengths, **options)


def dlrm(seed):
    torch.manual_seed(seed)
    return DLRM(collection(), 2, [8, 4], [8, 1])


def train(model, optimizers, clip, steps):
    for step in steps:
        optimizers["dense"].zero_grad()
        features = torch.linspace(-1, step, 2 * BATCH).view(BATCH, 2)
        (model(features, jagged(step)) - features[:, :1]).square().mean().backward()
        assert clip(0.05, model.parameters()) > 0.05
        for optimizer in optimizers.values():
            optimizer.step()


def adagrad(model):
    return torch.optim.Adagrad(model.parameters(), 0.1, initial_accumulator_value=0.1)


def with_tables(bags, client, prefix):
    """The collection of mneme that has the rows of one of TorchRec."""
    options = {"rows": ROWS, "dim": 4, "options": {"acc0": 0.1}, "durability": "memory"}
    tables = []
    for name, bag in bags.embedding_bags.items():
        tables.append(client.create_table(f"{prefix}.{name}", "dense", **options))
        tables[-1].push(range(ROWS), bag.weight.detach(), mode="assign")
    configs = bags.embedding_bag_configs()
    return mneme.torchrec.EmbeddingBagCollection(configs, tables, bags.is_weighted())


@pytest.fixture(scope="module")
def remote(cluster):
    with mneme.connect(cluster.config, path="tcp", deadline=60) as client:
        yield client


@pytest.fixture
def pulls(monkeypatch):
    """The number of tables in each call that reads rows."""
    counts, look_up = [], _mneme.look_up

    def counted(*arguments):
        counts.extend([len(arguments[0])] * (arguments[4] is None))
        return look_up(*arguments)

    monkeypatch.setattr(_mneme, "look_up", counted)
    return counts


def test_dlrm_is_trained_published_and_served_with_one_pull_each(remote, pulls):
    local, model = dlrm(0), dlrm(0)
    mneme.torch.attach(model, remote, "dlrm", durability="memory")
    for own in local, model:
        train(own, {"dense": adagrad(own)}, clip, range(10))
    assert pulls == [2] * 10
    assert_close(copy.deepcopy(model).state_dict(), local.state_dict(), atol=1e-5, rtol=0)

    mneme.torch.publish_bundle(model, "ranker", label="live")
    with mneme.torch.serve(lambda: dlrm(1), remote, "ranker@live") as served:
        for seed in range(6):
            request = torch.randn(1 + seed, 2), jagged(seed, 3 + 3 * seed)
            pulls.clear()
            assert_close(served(*request), local(*request), atol=1e-5, rtol=0)
        assert len(pulls) == 1


@pytest.mark.parametrize("case", ["dense", "hashed", "weighted"])
def test_a_collection_that_the_nodes_pool_trains_with_one_pull(remote, pulls, case):
    local = collection(is_weighted=case == "weighted")
    kind, model = "hashed" if case == "hashed" else "dense", copy.deepcopy(local)
    options = {"kind": kind, "pool_at_nodes": True, "durability": "memory"}
    mneme.torch.attach(model, remote, f"pooled-{case}", **options)
    optimizers = adagrad(local), adagrad(model)
    for step in range(4):
        outputs = [own(jagged(step)).values() for own in (local, model)]
        assert_close(*outputs)
        for output, optimizer in zip(outputs, optimizers):
            optimizer.zero_grad()
            output.square().sum().backward()
            optimizer.step()
    assert len(pulls) == 4


def clip(most, parameters):
    return nn.utils.clip_grad_norm_(parameters, most)


@pytest.mark.parametrize("is_prefetched", [False, True])
def test_hashed_collections_create_their_rows_in_the_one_pull(remote, pulls, is_prefetched):
    configs = [torchrec.EmbeddingConfig(2**40, 4, f"t{key}", feature_names=[key]) for key in KEYS]
    model = torchrec.EmbeddingCollection(configs, device=torch.device("meta"))
    prefix, batches = f"hashed-{is_prefetched}", [jagged(seed, 12) for seed in range(3)]
    tables = mneme.torch.attach(model, remote, prefix, kind="hashed", init="constant:1")
    given = mneme.torch.prefetch(model, batches, lambda own: {"": own}, create_early=True)
    for features in given if is_prefetched else batches:
        pulls.clear()
        assert all(own.values().eq(1).all() for own in model(features).values())
    assert len(pulls) == 1
    for key, table in zip(KEYS, tables.values()):
        assert len(table) == len(torch.cat([own[key].values() for own in batches]).unique())


def test_an_attached_dlrm_goes_on_from_the_checkpoint_of_a_collection_of_mneme(cluster, tmp_path):
    """`offload` of the releases up to 0.7.0 has made such collections."""
    local, old, new = dlrm(0), dlrm(0), dlrm(1)
    arch = old.sparse_arch
    arch.embedding_bag_collection = with_tables(arch.embedding_bag_collection, cluster, "old")
    state = {"dense": adagrad(old), "sparse": mneme.torch.Optimizer(old, 0.1)}
    train(old, state, state["sparse"].clip_grad_norm_, range(5))
    mneme.torch.save(old, tmp_path, state)
    mneme.torch.attach(new, cluster, "new", durability="memory")
    mneme.torch.load(new, tmp_path)
    train(local, {"dense": (optimizer := adagrad(local))}, clip, range(5))
    assert_close(copy.deepcopy(new).state_dict(), local.state_dict(), atol=1e-5, rtol=0)
    for model, own in (local, optimizer), (new, adagrad(new)):
        train(model, {"dense": own}, clip, [5])
    bags = [own.sparse_arch.state_dict() for own in (copy.deepcopy(new), local)]
    assert_close(*bags, atol=1e-5, rtol=0)


@pytest.mark.parametrize("case", ["weighted", "shared feature", "variable batch"])
def test_collections_give_the_same_outputs(remote, pulls, case):
    features = (["a", "b"], ["b"]) if case == "shared feature" else (["a"], ["c", "b"])
    local, given = collection(features, is_weighted=case == "weighted"), jagged(0)
    if case == "variable batch":
        inverse = KEYS, torch.tensor([[0, 1, 1], [0, 0, 0], [2, 1, 0]])
        given = jagged(0, 6, stride_per_key_per_rank=[[2], [1], [3]], inverse_indices=inverse)
    prefix, attached, wanted = case.replace(" ", "-"), copy.deepcopy(local), local(given)
    mneme.torch.attach(attached, remote, prefix, durability="memory")
    own = with_tables(local, remote, f"{prefix}-own")
    for found in attached(given), own(given):
        assert (found.keys(), found.length_per_key()) == (wanted.keys(), wanted.length_per_key())
        assert_close(found.values(), wanted.values())
    assert pulls == [2, 2]
    assert own.is_weighted() == local.is_weighted() and own.device == local.device
    assert own.embedding_bags["t1"].weight.shape == (ROWS, 4)


def test_dlrm_compiles_into_one_graph_for_serving(cluster):
    local, features = dlrm(0).eval(), torch.randn(BATCH, 2)
    arch = (remote := copy.deepcopy(local)).sparse_arch
    arch.embedding_bag_collection = with_tables(arch.embedding_bag_collection, cluster, "graph")
    compiled = torch.compile(remote.eval(), fullgraph=True, backend="aot_eager")
    with torch.no_grad():
        for seed in range(3):
            assert_close(compiled(features, jagged(seed)), local(features, jagged(seed)))


def test_a_collection_on_the_meta_device_keeps_its_distribution(cluster):
    def attached(prefix, **options):
        model = collection(device=torch.device("meta"), **options)
        return list(mneme.torch.attach(model, cluster, prefix).values())

    first, second = (table.pull(np.arange(ROWS)) for table in attached("meta"))
    assert 0.9 < np.abs(first).max() * ROWS**0.5 <= 1 and (first != second).all()
    xavier = attached("xavier", init_fn=nn.init.xavier_normal_)[0].describe()["init"]
    assert xavier.startswith("normal:0:0.2425")
    with pytest.raises(mneme.InvalidError, match="give attach an init"):
        attached("truncated", init_fn=nn.init.trunc_normal_)
