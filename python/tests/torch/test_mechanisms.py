"""What in torch does not see tables is refused or warned about. Any other warning fails."""

from __future__ import annotations

import pathlib
import re
import runpy
from unittest import mock

import mneme
import mneme.torch
import pytest
import torch
from mneme.torch import private, ranks, tensors
from torch import nn
from torch.testing import assert_close

IDS = torch.tensor([[0, 1], [3, 4]])


@pytest.fixture
def model(create):
    tower = nn.Sequential(mneme.torch.Embedding(create(init="constant:1")), nn.Linear(4, 4))
    return nn.Sequential(tower, nn.Linear(4, 1))


@pytest.mark.parametrize(
    "call",
    [
        lambda model: torch.jit.trace(model, IDS),
        lambda model: torch.export.export(model, (IDS,)),
        lambda model: torch.func.grad(lambda scale: (model(IDS) * scale).sum())(torch.ones(())),
        torch.fx.symbolic_trace,
        torch.jit.script,
    ],
)
def test_a_lookup_that_trains_is_not_traced(model, call):
    with pytest.raises(RuntimeError, match=f"table '{model[0][0].table.name}'.*torch.compile"):
        call(model)


def test_the_parameters_of_a_trained_module_are_empty_and_warn_once(model):
    assert len(list(model.parameters())) == 4
    with pytest.warns(UserWarning, match="freeze them") as caught:
        assert list(model[0][0].parameters()) == list(model[0][0].parameters()) == []
    assert len(caught) == 1


def test_freezing_a_parent_freezes_its_tables(create):
    tables = nn.ModuleList(mneme.torch.Embedding(create(), freeze=own) for own in (False, True))
    model = nn.ModuleDict({"tables": tables, "top": nn.Linear(4, 1)})

    def trained():
        return [own(IDS).requires_grad for own in tables]

    model.tables.requires_grad_(False)
    assert trained() == [False, False] and len(tables[0].table) == 0
    with pytest.raises(ValueError, match=r"frozen.*requires_grad_\(True\)"):
        mneme.torch.Optimizer(model)
    model.requires_grad_(True)
    assert trained() == [True, False]
    model.requires_grad_(False)
    tables[1].requires_grad_(True)
    assert trained() == [False, True] and not model.top.weight.requires_grad
    assert nn.Module.requires_grad_.__code__.co_filename == nn.modules.module.__file__


def test_the_modules_work_without_any_private_name_of_torch(model, monkeypatch):
    with mock.patch("operator.attrgetter", side_effect=AttributeError):
        fallbacks = runpy.run_path(private.__file__)
    for name, fallback in fallbacks.items():
        if not name.startswith("__"):
            monkeypatch.setattr(private, name, fallback)
    sparse = mneme.torch.Optimizer(model)
    model(IDS).sum().backward()
    sparse.step()
    assert (model[0][0].table.pull([0]) != 1).all()


def test_only_one_file_has_private_names_of_torch():
    known = r"_(parameters|buffers|version|schema|cdata|execution_engine|get_\w+_store)\b(?!\()"
    for path in pathlib.Path(private.__file__).parent.rglob("*.py"):
        found = re.search(rf"torch(\.\w+)*\._[^_]|\.{known}", path.read_text())
        assert path.name == "private.py" or found is None, (path.name, found)


def test_a_table_that_trains_among_frozen_parameters_warns(model):
    def step():
        model(IDS).sum().backward()
        sparse.step()

    sparse = mneme.torch.Optimizer(model)
    model[0][1].requires_grad_(False)
    for is_trained in (False, True):
        model[0][0].requires_grad_(is_trained)
        step()
    model[0].requires_grad_(True)
    step()
    model[0][1].requires_grad_(False)
    with pytest.warns(UserWarning, match="around it are frozen") as caught:
        step()
        step()
    assert len(caught) == 1


def test_freezing_the_optimizers_own_parameters_freezes_its_tables(model):
    """Lightning's `toggle_optimizer` does that."""
    sparse = mneme.torch.Optimizer(model)
    for is_trained in (False, True):
        for own in sparse.param_groups[0]["params"]:
            own.requires_grad = is_trained
        model(IDS).sum().backward()
        sparse.step()
        assert (model[0][0].table.pull([0]) != 1).all() == is_trained


def test_the_second_step_of_another_optimizer_warns_of_waiting_gradients(model):
    dense = [torch.optim.SGD(part.parameters(), 0.1) for part in model]
    sparse = mneme.torch.Optimizer(model)

    def iterate(optimizers):
        model.zero_grad()
        model(IDS).sum().backward()
        for optimizer in optimizers:
            optimizer.step()

    for optimizers in ([*dense, sparse], [sparse, *dense], [*dense, sparse], dense):
        iterate(optimizers)
    with pytest.warns(UserWarning, match="stepped twice") as caught:
        iterate(dense)
        iterate(dense)
    assert len(caught) == 1


@pytest.mark.parametrize("slip", ["zero_grad", "clip_grad_norm_", "clip_grad_value_", "inputs"])
def test_changing_only_the_gradients_of_parameters_warns(model, slip):
    dense, sparse = torch.optim.SGD(model.parameters(), 0.1), mneme.torch.Optimizer(model)
    inputs = list(model.parameters()) if slip == "inputs" else None
    model(IDS).sum().backward(inputs=inputs)
    loss = model(IDS).sum()
    with pytest.warns(UserWarning, match=slip) as caught:
        if slip == "zero_grad":
            model.zero_grad()
        loss.backward(inputs=inputs)
        if slip.startswith("clip"):
            getattr(nn.utils, slip)(model.parameters(), 0.1)
        dense.step()
        sparse.step()
    assert len(caught) == 1


def test_gradients_that_outlive_a_skipped_step_warn(model):
    dense = torch.optim.SGD(model.parameters(), 0.1)
    optimizer = mneme.torch.CombinedOptimizer(dense, mneme.torch.Optimizer(model))
    scaler = torch.amp.GradScaler("cpu")
    scaler.scale(model(IDS).sum() * torch.inf).backward()
    scaler.step(optimizer)
    model.zero_grad()
    with pytest.warns(UserWarning, match="zero_grad"):
        model(IDS).sum().backward()


def test_a_manual_step_gives_no_warning(model):
    sparse = mneme.torch.Optimizer(model)
    model(IDS).sum().backward()
    with torch.no_grad():
        for parameter in model.parameters():
            parameter -= 0.1 * parameter.grad
    model.zero_grad()
    sparse.step()
    assert (model[0][0].table.pull([0]) != 1).all()


def test_a_table_counts_once_in_a_norm_over_the_optimizers_own_groups(model):
    sparse = mneme.torch.Optimizer(model)
    model(IDS).sum().backward()
    own = sparse.param_groups[0]["params"]
    assert sparse.clip_grad_norm_(torch.inf, own) == sparse.clip_grad_norm_(torch.inf)


def test_a_second_backward_pass_of_the_parameters_alone_gives_no_warning(model):
    dense, sparse = torch.optim.SGD(model.parameters(), 0.1), mneme.torch.Optimizer(model)
    model(IDS).sum().backward()
    sum(own.square().sum() for own in model.parameters()).backward()
    dense.step()
    dense.zero_grad()
    sparse.step()
    assert (model[0][0].table.pull([0]) != 1).all()


def test_a_negative_padding_idx_counts_from_the_end_of_pretrained_rows(create):
    weights, options = torch.randn(5, 4), {"padding_idx": -1, "mode": "mean", "freeze": False}
    bag = mneme.torch.EmbeddingBag.from_pretrained(weights, create(), **options)
    wanted = nn.EmbeddingBag.from_pretrained(weights, **options)(IDS)
    assert bag.padding_idx == 4
    assert_close([bag(IDS), bag([[0, 1], [3, -1]])], [wanted, wanted])


@pytest.mark.parametrize(
    "table, module, said",
    [
        ({}, {"padding_idx": 0}, "padding_idx 0 that is not zero"),
        ({"padding_key": 2}, {}, "padding_key 2"),
        ({"dtype": "f16"}, {}, "rounded"),
        ({"ttl": "1d"}, {}, "may remove"),
        ({"optimizer": "adagrad"}, {"freeze": False}, "optimizer state"),
    ],
)
def test_from_pretrained_warns_where_torch_would_differ(create, table, module, said):
    table, weights = create(**table), torch.randn(5, 4)
    weights[2] = 0
    table.push([1], torch.ones(1, 4))
    with pytest.warns(UserWarning, match=said):
        mneme.torch.Embedding.from_pretrained(weights, table, **module)


def test_a_checkpoint_fits_its_model_with_and_without_wrappers(model, tmp_path):
    from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

    wanted = model(IDS)
    wrapped = nn.Sequential(checkpoint_wrapper(model[0]), torch.compile(nn.DataParallel(model[1])))
    for saved, loaded in ((model, wrapped), (wrapped, model)):
        mneme.torch.save(saved, tmp_path)
        model[0][0].table.delete([0])
        model[1].reset_parameters()
        mneme.torch.load(loaded, tmp_path)
        assert torch.equal(model.eval()(IDS), wanted)


@pytest.mark.parametrize(
    "backends, wanted",
    [("cpu:gloo,cuda:nccl", "cpu"), ("cuda:nccl", "cuda:1"), ("xpu:xccl", "xpu")],
)
def test_ranks_send_from_a_device_that_their_backend_takes(backends, wanted):
    """A group that was made without naming a backend calls its backend "undefined"."""
    with mock.patch.object(ranks, "distributed") as distributed:
        distributed.get_backend.return_value = "undefined"
        distributed.get_backend_config.return_value = backends
        found = ranks.Ranks(None, [torch.device("cpu"), torch.device("cuda:1")])
    assert found.device == torch.device(wanted)


def test_pinned_buffers_are_in_host_memory_whatever_the_default_device():
    with mock.patch.object(torch, "empty") as empty:
        tensors.to_host(mock.Mock(device=torch.device("cuda")))
    assert empty.call_args.kwargs["device"] == "cpu"
