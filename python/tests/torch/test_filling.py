"""How `attach` creates and fills tables."""

from __future__ import annotations

import sys
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import mneme
import mneme.torch
import numpy as np
import pytest
import torch
from mneme.torch import filling
from torch import nn
from torch.testing import assert_close

IDS = torch.tensor([[0, 1, 1], [3, 4, 0]])


@pytest.fixture
def move(cluster, request):
    """Attaches to tables whose names begin with that of the test, and returns them."""
    torch.manual_seed(0)

    def move(model, **options):
        options = {"durability": "memory", "shards": 1, **options}
        return mneme.torch.attach(model, cluster, request.node.name, **options)

    return move


def test_tables_that_exist_are_checked_before_others_are_made(cluster, move, request):
    move(nn.ModuleDict({"b": nn.Embedding(5, 4)}))
    with pytest.raises(mneme.InvalidError, match="exists with dim 4, not 8"):
        move(nn.ModuleDict({"a": nn.Embedding(5, 8), "b": nn.Embedding(5, 8)}))
    with pytest.raises(mneme.NoTableError):
        cluster.describe(f"{request.node.name}.a")


def test_arguments_of_a_wrong_type_are_named(cluster):
    model = nn.Sequential(nn.Embedding(5, 4))
    with pytest.raises(TypeError, match="prefix is None"):
        mneme.torch.attach(model, cluster, None)
    with pytest.raises(TypeError, match='give a name, such as "sgd"'):
        mneme.torch.attach(model, cluster, "typed", optimizer=torch.optim.SGD)


def test_a_module_on_the_meta_device_keeps_its_distribution(move):
    class Uniform(nn.Embedding):
        def reset_parameters(self):
            nn.init.uniform_(self.weight, 2, 3)

    class Truncated(nn.Embedding):
        def reset_parameters(self):
            super().reset_parameters()
            nn.init.trunc_normal_(self.weight, a=0, b=1)  # it does nothing on the meta device

    with pytest.raises(mneme.InvalidError, match="give attach an init"):
        move(nn.ModuleDict({"truncated": Truncated(5, 4, device="meta")}))
    with torch.device("meta"):
        model = nn.Sequential(nn.Embedding(10**12, 4, padding_idx=0), Uniform(10**12, 4))
        changed = nn.ModuleDict({"changed": nn.Embedding(5, 4)})
    move(model, kind="hashed")
    normal, uniform = (module(torch.arange(500) * 10**9) for module in model)
    assert not normal[0].any() and 0.9 < normal.std() < 1.1 and abs(normal.mean()) < 0.1
    assert 2 <= uniform.min() < 2.1 < 2.9 < uniform.max() <= 3
    nn.init.zeros_(changed["changed"].weight)
    with pytest.warns(UserWarning, match="give attach an init"):
        move(changed)


def test_a_table_is_not_used_while_it_is_being_filled(cluster, move, monkeypatch):
    def model(value):
        return nn.Sequential(nn.Embedding.from_pretrained(torch.full((5, 4), value)))

    def stalled(weight, _, table):
        with pytest.raises(mneme.TableStateError):
            cluster.table(table.name).pull([0])
        with pytest.raises(mneme.TableStateError, match="half filled"):
            move(model(2.0))
        monkeypatch.undo()
        late.append(pool.submit(lambda: move(model(3.0))["0"].pull(np.arange(5))))
        yield from filling.assign(table, weight)

    monkeypatch.setattr(filling, "fill", mock.Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        move(model(0.0))
    monkeypatch.setattr(filling, "fill", stalled)
    monkeypatch.setattr(filling, "SILENCE_MAX_S", 0)
    with ThreadPoolExecutor() as pool:
        late = []
        table = move(model(1.0))["0"]
        assert (late[0].result() == 1).all()
    assert table.describe()["max_bytes"] is None


def test_a_table_gets_its_limits_and_protection_or_is_not_left_behind(move):
    options = {"kind": "hashed", "evict": "lru", "protect": True}
    with pytest.raises(mneme.InvalidError, match="would remove"):
        move(nn.Sequential(nn.Embedding(50, 4)), max_bytes=1000, **options)
    for _ in range(2):
        table = move(nn.Sequential(nn.Embedding(50, 4)), max_bytes=sys.maxsize, **options)["0"]
    assert table.describe()["max_bytes"] == sys.maxsize and table.describe()["protected"]


def test_a_filler_that_was_taken_for_dead_leaves_the_next_table_alone(cluster, move, monkeypatch):
    def overtaken(weight, _, table):
        monkeypatch.undo()
        cluster.drop(table.name)
        move(second)
        yield from filling.assign(table, weight)

    second = nn.Sequential(nn.Embedding.from_pretrained(torch.ones(5, 4)))
    monkeypatch.setattr(filling, "fill", overtaken)
    with pytest.raises(mneme.NoTableError):
        move(nn.Sequential(nn.Embedding(5, 4)))
    assert (second(IDS) == 1).all()


def test_a_weight_of_f64_warns(move):
    with pytest.warns(UserWarning, match="f32 is the widest"):
        move(nn.Sequential(nn.Embedding(5, 4)).double())


@pytest.mark.parametrize("drop_fails", [False, True])
def test_an_interrupted_creation_leaves_no_readable_table(cluster, drop_fails):
    create, prefix = cluster.create_table, f"interrupted-{drop_fails}"

    def interrupted(*arguments, **options):
        table = create(*arguments, **options)
        with pytest.raises(mneme.TableStateError):
            table.pull([0])
        raise KeyboardInterrupt

    model = nn.Sequential(nn.Embedding(5, 4))
    wanted, drop = (
        model(IDS),
        mock.Mock(side_effect=mneme.DeadlineError if drop_fails else cluster.drop),
    )
    with (
        mock.patch.multiple(cluster, create_table=interrupted, drop=drop),
        pytest.raises(KeyboardInterrupt),
    ):
        mneme.torch.attach(model, cluster, prefix)
    mneme.torch.attach(model, cluster, prefix)
    assert_close(model(IDS), wanted)
