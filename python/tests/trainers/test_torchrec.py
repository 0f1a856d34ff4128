"""TorchRec's own DLRM and collections, with and without `offload`."""

from __future__ import annotations

import copy

import mneme.torch
import mneme.torchrec
import numpy as np
import pytest
import torch
import torchrec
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


def test_dlrm_trains_stops_resumes_and_ends_as_in_torch(cluster, tmp_path):
    def adagrad(model):
        return torch.optim.Adagrad(model.parameters(), 0.1, initial_accumulator_value=0.1)

    def offloaded(seed):
        model = dlrm(seed)
        tables = mneme.torch.offload(model, cluster, "dlrm", options={"acc0": 0.1})
        state = {"dense": adagrad(model), "sparse": mneme.torch.Optimizer(model, 0.1)}
        return model, tables, state

    def clip(most, parameters):
        return nn.utils.clip_grad_norm_(parameters, most)

    local = dlrm(0)
    train(local, {"dense": adagrad(local)}, clip, range(20))
    model, tables, state = offloaded(0)
    assert type(model.sparse_arch.embedding_bag_collection) is mneme.torchrec.EmbeddingBagCollection
    train(model, state, state["sparse"].clip_grad_norm_, range(10))
    mneme.torch.save(model, tmp_path, state)
    train(model, state, state["sparse"].clip_grad_norm_, range(10, 13))
    model, tables, state = offloaded(1)
    mneme.torch.load(model, tmp_path, state)
    train(model, state, state["sparse"].clip_grad_norm_, range(10, 20))
    found = {f"{name}.weight": table.pull(np.arange(ROWS)) for name, table in tables.items()}
    found = {name: torch.from_numpy(rows) for name, rows in found.items()}
    found.update(mneme.torch.dense_state_dict(model))
    assert_close(found, dict(local.state_dict()), atol=1e-5, rtol=0)


@pytest.mark.parametrize("case", ["weighted", "shared feature", "variable batch", "filtered"])
def test_an_offloaded_collection_gives_the_same_outputs(cluster, case):
    features = (["a", "b"], ["b"]) if case == "shared feature" else (["a"], ["c", "b"])
    local = nn.Sequential(collection(features, is_weighted=case == "weighted"))
    remote, given = copy.deepcopy(local), jagged(0)
    if case == "variable batch":
        inverse = KEYS, torch.tensor([[0, 1, 1], [0, 0, 0], [2, 1, 0]])
        given = jagged(0, 6, stride_per_key_per_rank=[[2], [1], [3]], inverse_indices=inverse)
    picks = (lambda name, _: name.endswith("t1")) if case == "filtered" else None
    mneme.torch.offload(remote, cluster, case.replace(" ", "-"), filter=picks)
    assert isinstance(remote[0], mneme.torchrec.EmbeddingBagCollection) == (case != "filtered")
    found, wanted = remote(given), local(given)
    assert (found.keys(), found.length_per_key()) == (wanted.keys(), wanted.length_per_key())
    assert_close(found.values(), wanted.values())
    assert remote[0].is_weighted() == local[0].is_weighted() and remote[0].device == local[0].device
    assert [config.name for config in remote[0].embedding_bag_configs()] == ["t0", "t1"]
    assert remote[0].embedding_bags["t1"].weight.shape == (ROWS, 4)
    if case != "filtered":
        with pytest.raises(RuntimeError, match="freeze together"):
            remote[0].embedding_bags["t1"].weight.requires_grad = False


def test_dlrm_compiles_into_one_graph_for_serving(cluster):
    local, features = dlrm(0).eval(), torch.randn(BATCH, 2)
    remote = copy.deepcopy(local)
    mneme.torch.offload(remote, cluster, "compiled")
    compiled = torch.compile(remote, fullgraph=True, backend="aot_eager")
    with torch.no_grad():
        for seed in range(3):
            assert_close(compiled(features, jagged(seed)), local(features, jagged(seed)))


def test_a_collection_on_the_meta_device_keeps_its_distribution(cluster):
    def offloaded(prefix, **options):
        model = nn.Sequential(collection(device=torch.device("meta"), **options))
        return list(mneme.torch.offload(model, cluster, prefix).values())

    first, second = (table.pull(np.arange(ROWS)) for table in offloaded("meta"))
    assert 0.9 < np.abs(first).max() * ROWS**0.5 <= 1 and (first != second).all()
    attached = mneme.torch.attach(collection(device=torch.device("meta")), cluster, "attached")
    assert all(table.describe()["init"].startswith("uniform") for table in attached.values())
    xavier = offloaded("xavier", init_fn=nn.init.xavier_normal_)[0].describe()["init"]
    assert xavier.startswith("normal:0:0.2425")
    with pytest.raises(mneme.InvalidError, match="give offload an init"):
        offloaded("truncated", init_fn=nn.init.trunc_normal_)
