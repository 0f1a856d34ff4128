"""`offload` against the model that it was given."""

from __future__ import annotations

import copy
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
def offload(cluster, request):
    """Offloads into tables of SGD whose names begin with that of the test."""
    torch.manual_seed(0)

    def offload(model, **options):
        defaults = {"optimizer": "sgd", "durability": "memory", "shards": 1}
        return mneme.torch.offload(model, cluster, request.node.name, **{**defaults, **options})

    return offload


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.words = nn.Embedding(5, 4, padding_idx=-5)
        self.bags = nn.ModuleDict({"sum of": nn.EmbeddingBag(5, 4, mode="sum")})
        self.bags["tied"] = nn.EmbeddingBag(5, 4, mode="max")
        self.bags["tied"].weight = self.bags["sum of"].weight
        self.frozen = nn.Embedding.from_pretrained(torch.randn(5, 4), padding_idx=1)
        self.again, self.head = self.words, nn.Linear(4, 1)

    def forward(self, ids):
        ids = ids.to(self.words.weight.device)
        rows = (self.words(ids) * self.again(ids) + self.frozen(ids)).sum(1)
        return self.head(rows + sum(bag(ids) for bag in self.bags.values())).square().mean()


def test_an_offloaded_model_trains_as_before_and_a_restart_keeps_its_rows(offload, caplog):
    local = Model()
    remote, restarted = copy.deepcopy(local), Model()
    tables = offload(remote)
    assert list(tables) == ["words", "bags.sum of", "bags.tied", "frozen"]
    assert tables["bags.tied"] is tables["bags.sum of"] and remote.again is remote.words
    assert [name for name, _ in remote.named_parameters()] == ["head.weight", "head.bias"]
    for model, more in ((local, []), (remote, [mneme.torch.Optimizer(remote, 0.01)])):
        optimizers = [torch.optim.SGD(model.parameters(), 0.01), *more]
        for _ in range(3):
            model.zero_grad()
            model(IDS).backward()
            for optimizer in optimizers:
                optimizer.step()
    offload(restarted)
    restarted.head = remote.head
    assert_close([remote(IDS), restarted(IDS)], [local(IDS)] * 2)
    assert "keep their rows" in caplog.text
    with pytest.raises(mneme.InvalidError, match="exists with optimizer sgd, not adam"):
        offload(Model(), optimizer="adam")


def test_tables_that_exist_are_checked_before_others_are_made(cluster, offload, request):
    offload(nn.ModuleDict({"b": nn.Embedding(5, 4)}))
    with pytest.raises(mneme.InvalidError, match="exists with dim 4, not 8"):
        offload(nn.ModuleDict({"a": nn.Embedding(5, 8), "b": nn.Embedding(5, 8)}))
    with pytest.raises(mneme.NoTableError):
        cluster.describe(f"{request.node.name}.a")


@pytest.mark.parametrize("option, value", [("kind", "hashed"), ("durability", "disk")])
def test_a_table_that_keeps_another_setting_warns(cluster, option, value):
    models = [nn.Sequential(nn.Embedding(5, 4)) for _ in range(2)]
    mneme.torch.offload(models[0], cluster, f"keeps-{option}", durability="memory")
    with pytest.warns(UserWarning, match=f"exists, and keeps its {option}"):
        mneme.torch.offload(models[1], cluster, f"keeps-{option}", **{option: value})


def test_arguments_of_a_wrong_type_are_named(cluster):
    model = nn.Sequential(nn.Embedding(5, 4))
    with pytest.raises(TypeError, match="prefix is None"):
        mneme.torch.offload(model, cluster, None)
    with pytest.raises(TypeError, match='give a name, such as "sgd"'):
        mneme.torch.offload(model, cluster, "typed", optimizer=torch.optim.SGD)


def test_an_offloaded_weight_keeps_its_metadata(offload):
    model = nn.Sequential(nn.Embedding(5, 4, dtype=torch.bfloat16))
    old = model[0].weight
    offload(model, kind="hashed")
    weight = model[0].weight
    assert (weight.shape, weight.dtype, weight.device) == (old.shape, old.dtype, old.device)
    assert torch.equal(model.eval()(IDS), old[IDS]) and model[0].num_embeddings == 5
    weight.requires_grad = False
    assert model[0].freeze
    for call in (
        lambda: nn.init.normal_(weight),
        lambda: weight.data,
        lambda: setattr(weight, "data", old),
        lambda: setattr(model[0], "weight", old),
    ):
        with pytest.raises((AttributeError, RuntimeError), match="initialize it before offload"):
            call()
    with pytest.warns(UserWarning, match="still uses the weight"):
        old.square().sum().backward()


def test_what_a_table_cannot_replace_is_skipped_and_named(offload):
    class Scaled(nn.Embedding):
        def forward(self, ids):
            return super().forward(ids) * 2

    model = nn.ModuleDict({name: nn.Embedding(5, 4) for name in ("tied", "hooked", "small", "ok")})
    model.update({"head": nn.Linear(4, 5), "own": Scaled(5, 4)})
    model["normed"] = nn.Embedding(5, 4, max_norm=1)
    model["head"].weight = model["tied"].weight
    model["hooked"].register_forward_hook(print)
    model["masked"] = nn.Embedding(5, 4)
    model["masked"].weight.register_hook(torch.zeros_like)
    said = r"hooked \(it has hooks.*own \(it has its own.*max_norm.*masked.*tied \(.* to head\)$"
    with pytest.warns(UserWarning, match=said):
        assert list(offload(model, filter=lambda name, _: name != "small")) == ["ok"]
    assert sum(isinstance(module, nn.Embedding) for module in model.values()) == 6


def test_a_module_on_the_meta_device_keeps_its_distribution(offload):
    class Uniform(nn.Embedding):
        def reset_parameters(self):
            nn.init.uniform_(self.weight, 2, 3)

    class Truncated(nn.Embedding):
        def reset_parameters(self):
            super().reset_parameters()
            nn.init.trunc_normal_(self.weight, a=0, b=1)  # it does nothing on the meta device

    with pytest.raises(mneme.InvalidError, match="give offload an init"):
        offload(nn.ModuleDict({"truncated": Truncated(5, 4, device="meta")}))
    with torch.device("meta"):
        model = nn.Sequential(nn.Embedding(10**12, 4, padding_idx=0), Uniform(10**12, 4))
        changed = nn.ModuleDict({"changed": nn.Embedding(5, 4)})
    offload(model, kind="hashed")
    normal, uniform = (module(torch.arange(500) * 10**9) for module in model)
    assert not normal[0].any() and 0.9 < normal.std() < 1.1 and abs(normal.mean()) < 0.1
    assert 2 <= uniform.min() < 2.1 < 2.9 < uniform.max() <= 3
    nn.init.zeros_(changed["changed"].weight)
    with pytest.warns(UserWarning, match="give offload an init"):
        offload(changed)


def test_a_table_is_not_used_while_it_is_being_filled(cluster, offload, monkeypatch):
    def model(value):
        return nn.Sequential(nn.Embedding.from_pretrained(torch.full((5, 4), value)))

    def stalled(weight, _, table):
        with pytest.raises(mneme.TableStateError):
            cluster.table(table.name).pull([0])
        with pytest.raises(mneme.TableStateError, match="half filled"):
            offload(model(2.0))
        monkeypatch.undo()
        late.append(pool.submit(lambda: offload(model(3.0))["0"].pull(np.arange(5))))
        yield from filling.assign(table, weight)

    monkeypatch.setattr(filling, "fill", mock.Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        offload(model(0.0))
    monkeypatch.setattr(filling, "fill", stalled)
    monkeypatch.setattr(filling, "SILENCE_MAX_S", 0)
    with ThreadPoolExecutor() as pool:
        late = []
        table = offload(model(1.0))["0"]
        assert (late[0].result() == 1).all()
    assert table.describe()["max_bytes"] is None


def test_a_table_gets_its_limits_and_protection_or_is_not_left_behind(offload):
    options = {"kind": "hashed", "evict": "lru", "protect": True}
    with pytest.raises(mneme.InvalidError, match="would remove"):
        offload(nn.Sequential(nn.Embedding(50, 4)), max_bytes=1000, **options)
    for _ in range(2):
        table = offload(nn.Sequential(nn.Embedding(50, 4)), max_bytes=sys.maxsize, **options)["0"]
    assert table.describe()["max_bytes"] == sys.maxsize and table.describe()["protected"]


def test_a_filler_that_was_taken_for_dead_leaves_the_next_table_alone(
    cluster, offload, monkeypatch
):
    def overtaken(weight, _, table):
        monkeypatch.undo()
        cluster.drop(table.name)
        offload(second)
        yield from filling.assign(table, weight)

    second = nn.Sequential(nn.Embedding.from_pretrained(torch.ones(5, 4)))
    monkeypatch.setattr(filling, "fill", overtaken)
    with pytest.raises(mneme.NoTableError):
        offload(nn.Sequential(nn.Embedding(5, 4)))
    assert (second(IDS) == 1).all()


def test_a_padding_row_follows_the_module_that_shares_and_trains_it(offload):
    local = nn.ModuleList([nn.Embedding(5, 4, padding_idx=0), nn.Embedding(5, 4)])
    local[1].weight = local[0].weight
    remote = copy.deepcopy(local)
    offload(remote)
    optimizers = torch.optim.SGD(local.parameters(), 1), mneme.torch.Optimizer(remote, 1)
    for model, optimizer in zip((local, remote), optimizers):
        sum(module(IDS).sum() for module in model).backward()
        optimizer.step()
    exported = torch.export.export(nn.Sequential(remote[0]).eval(), (IDS,)).module()
    assert_close([remote[0](IDS), exported(IDS)], [local[0](IDS)] * 2)


def test_a_weight_of_f64_warns(offload):
    with pytest.warns(UserWarning, match="f32 is the widest"):
        offload(nn.Sequential(nn.Embedding(5, 4)).double())


def test_warnings_of_offload_recommend_attach(offload, caplog):
    model = Model()
    old = model.words
    old.scale, old.bias = 3.0, None
    offload(model)
    assert (model.words.scale, model.words.bias) == (3.0, None)
    for use in (lambda own: own[1:3], lambda own: 0.5 * own, lambda own: own**2):
        with pytest.raises(TypeError, match="attach"):
            use(model.words.weight)

    dense = torch.optim.AdamW(model.parameters(), 0.1)
    schedule = torch.optim.lr_scheduler.ExponentialLR(dense, 0.5)
    optimizer = mneme.torch.CombinedOptimizer(dense, mneme.torch.Optimizer(model, 0.1))
    old(IDS)
    for _ in range(3):
        model(IDS).backward()
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
    causes = "regularizers", "sgd, weight_decay 0.0 and not 0.01", "tables keep 0.1"
    assert len(caplog.messages) == len(causes)
    assert all(cause in line and "attach" in line for cause, line in zip(causes, caplog.messages))
    with pytest.warns(UserWarning, match="from before the training"):
        old(IDS)
    torch.jit.script(copy.deepcopy(old))
    dense.param_groups[0].update(momentum=None, betas=(None, 0.9))
    mneme.torch.CombinedOptimizer(dense, mneme.torch.Optimizer(model, 0.1))


def test_a_server_says_that_it_lacks_the_padding_row(offload, caplog):
    for name, table in offload(Model(), filter=lambda name, _: "bags" not in name).items():
        caplog.clear()
        mneme.torch.Embedding(table, padding_idx=int(name == "frozen"), freeze=True)(IDS)
        assert ("reads as zeros" in caplog.text) == (name == "frozen")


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
        mneme.torch.offload(model, cluster, prefix)
    mneme.torch.offload(model, cluster, prefix)
    assert_close(model(IDS), wanted)
