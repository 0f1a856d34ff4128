"""Steps of mneme.torch.Optimizer against torch's own optimizers."""

from __future__ import annotations

import functools
import math

import mneme
import mneme.torch
import numpy as np
import pytest
import torch
from torch import nn
from torch.testing import assert_close

ROWS = 50

#: The optimizers of torch, and the options of a table that equal them.
RULES = {
    "sgd": (torch.optim.SGD, {}),
    "adagrad": (torch.optim.Adagrad, {}),
    "adam": (torch.optim.SparseAdam, {"step": "caller", "eps_form": "torch_sparse"}),
}


def rows_of(table):
    return torch.from_numpy(table.pull(np.arange(ROWS)))


@pytest.mark.parametrize("rule", RULES)
def test_200_steps_with_recorded_gradients_and_a_schedule(create, rule):
    weights, (make, options) = torch.randn(ROWS, 4), RULES[rule]
    batches = [(torch.randint(ROWS, (16,)), torch.randn(16, 4)) for _ in range(200)]
    table = create(optimizer=rule, options=options)
    local = nn.Embedding.from_pretrained(weights.clone(), freeze=False, sparse=True)
    remote = mneme.torch.Embedding.from_pretrained(weights, table, freeze=False)
    optimizers = make(local.parameters(), lr=0.05), mneme.torch.Optimizer(remote, lr=0.05)
    for module, optimizer in zip((local, remote), optimizers):
        schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 200)
        for ids, gradient in batches:
            optimizer.zero_grad()
            module(ids).backward(gradient)
            optimizer.step()
            schedule.step()
    assert_close(rows_of(table), local.weight.data, atol=1e-5, rtol=0)


class Towers(nn.Module):
    """Uses one table twice: through two modules, and through one of them twice."""

    def __init__(self, first, second):
        super().__init__()
        torch.manual_seed(1)
        self.first, self.second, self.head = first, second, nn.Linear(4, 1)

    def forward(self, ids):
        rows = self.first(ids) * self.second(ids.flip(0)) + self.first(ids // 2)
        return self.head(rows).square().mean()


def plain(model, optimizers, ids, clip):
    model(ids).backward()
    for optimizer in optimizers:
        optimizer.step()


def accumulated(model, optimizers, ids, clip):
    model(ids).backward()
    for optimizer in optimizers:
        optimizer.zero_grad()
    model(ids[:3])  # has no backward pass
    loss = model(ids[:8])
    loss.backward(retain_graph=True)
    loss.backward()
    plain(model, optimizers, ids[8:], clip)


def clipped(model, optimizers, ids, clip):
    model(ids).backward()
    assert clip(0.1) > 0.2
    for optimizer in optimizers:
        optimizer.step()


def scaled(model, optimizers, ids, clip):
    """The first of three steps overflows and is skipped, and the last is clipped."""
    scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
    for step, factor in enumerate((math.inf, 1, 1)):
        model.zero_grad()
        scaler.scale(model(ids) * factor).backward()
        if step == 2:
            for optimizer in optimizers:
                scaler.unscale_(optimizer)
            clip(0.1)
        for optimizer in optimizers:
            scaler.step(optimizer)
        scaler.update()
    assert scaler.get_scale() == 512


def compiled(model, optimizers, ids, clip):
    """`aot_eager` traces both passes and removes dead code, and needs no C++ compiler."""
    torch.compiler.reset()
    plain(torch.compile(model, backend="aot_eager"), optimizers, ids, clip)


def recomputed(model, optimizers, ids, clip):
    from torch.utils.checkpoint import checkpoint

    plain(lambda ids: checkpoint(model, ids, use_reentrant=False), optimizers, ids, clip)


@pytest.mark.parametrize("case", [plain, accumulated, clipped, scaled, compiled, recomputed])
def test_a_step_equals_that_of_torch(cluster, create, case):
    """Adagrad is not linear, so two pushes of a key would differ from one of their sum."""
    weights, ids = torch.randn(ROWS, 4), torch.randint(ROWS, (24,))
    table = create(optimizer="adagrad", options={"lr": 0.1, "acc0": 0.1})
    rows = nn.Embedding.from_pretrained(weights.clone(), freeze=False)
    local = Towers(rows, rows)
    optimizer = torch.optim.Adagrad(local.parameters(), 0.1, initial_accumulator_value=0.1)
    case(local, [optimizer], ids, lambda most: nn.utils.clip_grad_norm_(local.parameters(), most))

    first = mneme.torch.Embedding.from_pretrained(weights, table, freeze=False)
    remote = Towers(first, mneme.torch.Embedding(cluster.table(table.name)))
    dense = torch.optim.Adagrad(remote.parameters(), 0.1, initial_accumulator_value=0.1)
    sparse = mneme.torch.Optimizer(remote)
    case(
        remote, [dense, sparse], ids, lambda most: sparse.clip_grad_norm_(most, remote.parameters())
    )
    assert not torch.equal(rows.weight.data, weights)
    assert_close(rows_of(table), rows.weight.data, atol=1e-6, rtol=0)
    assert_close(remote.head.weight, local.head.weight, atol=1e-6, rtol=0)


def test_a_combined_optimizer_equals_one_of_torch(create):
    """With a schedule, an overflow, clipping, and a state that is loaded in between."""
    weights, ids = torch.randn(ROWS, 4), torch.randint(ROWS, (24,))
    table = create(optimizer="adagrad", options={"acc0": 0.1})
    rows = nn.Embedding.from_pretrained(weights.clone(), freeze=False)
    first = mneme.torch.Embedding.from_pretrained(weights, table, freeze=False)
    local, remote = Towers(rows, rows), Towers(first, first)
    for model in (local, remote):
        optimizer = torch.optim.Adagrad(model.parameters(), 0.1, initial_accumulator_value=0.1)
        clip = functools.partial(nn.utils.clip_grad_norm_, list(model.parameters()))
        if model is remote:
            optimizer = mneme.torch.CombinedOptimizer(optimizer, mneme.torch.Optimizer(model, 0.1))
            clip = optimizer.clip_grad_norm_
        schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
        scaler = torch.amp.GradScaler("cpu")
        for factor in (1, math.inf, 1):
            optimizer.load_state_dict(optimizer.state_dict())
            optimizer.zero_grad()
            scaler.scale(model(ids) * factor).backward()
            scaler.unscale_(optimizer)
            clip(0.1)
            scaler.step(optimizer)
            scaler.update()
            schedule.step()
    assert_close(rows_of(table), rows.weight.data, atol=1e-6, rtol=0)
    assert_close(remote.head.weight, local.head.weight, atol=1e-6, rtol=0)


def test_groups_have_their_own_rates(create):
    modules = [mneme.torch.Embedding(create(options={"lr": lr})) for lr in (1, 2, 3)]
    groups = [{"params": modules[0], "lr": 0.5}, {"params": nn.ModuleList(modules[1:])}]
    sparse = mneme.torch.Optimizer(groups, synchronous=False)
    for _ in range(2):
        sum(module([1]).sum() for module in modules).mul(9).backward()
        sparse.clip_grad_value_(1)
        sparse.step()
    sparse.flush()
    assert [module.table.pull([1])[0, 0] for module in modules] == [-1, -4, -6]


@pytest.mark.parametrize("synchronous", [True, False])
def test_a_refused_step_is_finished_or_given_up(create, synchronous):
    """The second table loses its row between the pull and the push, and has no room for it."""
    tables = create(dim=1, shards=1), create(dim=1, shards=1)
    model = nn.ModuleList(mneme.torch.Embedding(table) for table in tables)
    sparse = mneme.torch.Optimizer(model, lr=1, synchronous=synchronous)
    scaler = torch.amp.GradScaler("cpu")

    def refused_step():
        scaler.scale(model[0]([1]) + model[1]([1])).sum().backward()
        tables[1].delete([1])
        tables[1].push([2], [[0.0]], mode="assign")
        tables[1].set(max_rows=1)
        with pytest.raises(mneme.LimitError):
            scaler.step(sparse)
            sparse.flush()
        tables[1].set(max_rows=None)
        scaler.update()

    for gives_up, wanted in [(False, [-1, -1]), (True, [-2, 0]), (False, [-3, -1])]:
        refused_step()
        if gives_up:
            sparse.zero_grad()
        sparse.step()
        sparse.flush()
        assert [table.pull([1]).item() for table in tables] == wanted


def test_steps_in_eval_mode_warn_once(create):
    """Any warning outside `pytest.warns` is an error."""
    module, frozen = (mneme.torch.Embedding(create(), freeze=freeze) for freeze in (False, True))
    sparse = mneme.torch.Optimizer(nn.ModuleList([module, frozen.eval()]))
    head = nn.Linear(4, 1)
    head(module([1])).backward()
    module.eval()
    sparse.step()
    with pytest.warns(UserWarning, match=r"call model\.train") as caught:
        for _ in range(3):
            head(module([1])).backward()
            sparse.step()
    assert len(caught) == 1


@pytest.mark.parametrize("clears", [False, True])
def test_a_forgotten_step_warns_once(create, monkeypatch, clears):
    monkeypatch.setattr(mneme.torch.lookup, "PASSES_PER_STEP_MAX", 3)
    module = mneme.torch.Embedding(create())
    sparse = mneme.torch.Optimizer(module)

    def accumulate(passes):
        for _ in range(passes):
            if clears:
                sparse.zero_grad()
            sum(module([key]).sum() for key in range(4)).backward()
        sparse.step()

    accumulate(2)
    accumulate(2)
    with pytest.warns(UserWarning, match="3 backward passes and no step") as caught:
        accumulate(5)
        accumulate(5)
    assert len(caught) == 1


def test_a_warm_up_may_begin_at_zero(create):
    module = mneme.torch.Embedding(create())
    sparse = mneme.torch.Optimizer(module, lr=1)
    schedule = torch.optim.lr_scheduler.LambdaLR(sparse, lambda step: step / 4)
    for _ in range(3):
        module([1]).sum().backward()
        sparse.step()
        schedule.step()
    assert module.table.pull([1])[0, 0] == -0.75
    with pytest.raises(TypeError, match="no more groups"):
        sparse.add_param_group({"params": nn.Linear(1, 1).parameters()})


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
def test_torch_distributed_checkpoint_keeps_rates_and_steps(create, tmp_path):
    from torch.distributed import checkpoint

    modules = [mneme.torch.Embedding(create()) for _ in range(2)]
    saved, loaded = (mneme.torch.Optimizer(module, lr) for module, lr in zip(modules, (1, 2)))
    modules[0]([1]).sum().backward()
    saved.step()
    checkpoint.save({"sparse": saved}, checkpoint_id=tmp_path)
    checkpoint.load({"sparse": loaded}, checkpoint_id=tmp_path)
    assert loaded.state_dict() == saved.state_dict()


def test_a_gradient_that_is_not_finite_changes_no_table(create):
    model = nn.ModuleList(mneme.torch.Embedding(create()) for _ in range(2))
    sparse = mneme.torch.Optimizer(model)
    (model[0]([1]) + model[1]([1]) * math.inf).sum().backward()
    with pytest.raises(mneme.NotFiniteError, match=model[1].table.name):
        sparse.step()
    sparse.step()
    assert not any(module.table.pull([1]).any() for module in model)


def test_a_gradient_that_was_read_in_inference_mode_can_be_clipped(create):
    table = create()
    module = mneme.torch.Embedding(table)
    sparse = mneme.torch.Optimizer(module, lr=1)
    module([1, 1]).sum().backward()
    with torch.inference_mode():
        assert sparse.param_groups[0]["params"][0].grad.max() == 2
    sparse.clip_grad_value_(0.5)
    sparse.step()
    assert table.pull([1]).tolist() == [[-0.5] * 4]
