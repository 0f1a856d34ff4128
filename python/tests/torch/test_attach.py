"""The life of an attached model, against the same model in plain torch."""

from __future__ import annotations

import copy
import gc
import os
import pathlib
import shutil
import subprocess
import sys
import weakref
from unittest import mock

import attached
import mneme
import mneme.torch
import pytest
import torch
from attached import ROWS, SMALL_LIMIT, Model, adagrad, assert_same, batch, reloaded, train
from mneme.torch import AttachError, naming
from torch import nn, optim
from torch.testing import assert_close

HERE = pathlib.Path(__file__).parent


def all_rows(_):
    return torch.arange(ROWS).view(-1, 3)


@pytest.mark.parametrize(
    ("kind", "options", "batches"),
    [
        (optim.SGD, {"foreach": True, "maximize": True}, batch),
        (optim.Adagrad, {"lr_decay": 0.1, "eps": 1e-3}, batch),
        (optim.SparseAdam, {}, batch),
        (optim.SGD, {"momentum": 0.9, "weight_decay": 0.1}, all_rows),
        (optim.Adagrad, {"weight_decay": 0.1}, all_rows),
        (optim.Adam, {"betas": (0.8, 0.9), "weight_decay": 0.1}, all_rows),
        (optim.AdamW, {"fused": True}, all_rows),
    ],
)
def test_a_table_takes_the_rule_and_checkpoints_move(attach, caplog, kind, options, batches):
    def new(seed):
        model = Model(seed, has_head=False, sparse=kind is optim.SparseAdam)
        model.words.padding_idx = None
        return model, kind(model.parameters(), 0.01, **options)

    earlier = None
    for stage in range(4):
        pair = new(stage)
        if stage != 1:
            attach(pair[0], overwrite=stage > 0)
        for own, state in zip(pair, earlier or ()):
            own.load_state_dict(state)
        train(*pair, range(3 * stage, 3 * stage + 3), batches)
        earlier = reloaded([own.state_dict() for own in pair])
    lacks_decay = "weight_decay" in options and kind is not optim.SGD
    assert caplog.text.count("only the rows of a batch") == 3 * lacks_decay
    assert type(mneme.torch.detach(pair[0]).words.weight) is nn.Parameter
    assert_same(train(*pair, [12], batches), train(*new(0), range(13), batches))
    assert not pair[0].words._state_dict_hooks


def test_scaling_clipping_and_schedules_need_no_whole_table(attach):
    found = attached.train_with_everything(attach(Model(), limit=SMALL_LIMIT))
    assert_close(found, attached.train_with_everything(Model()))


def test_a_compiled_model_trains(attach):
    model, plain = attach(Model()), Model()
    train(torch.compile(model, backend="eager"), adagrad(model), range(3))
    assert_same(model, train(plain, adagrad(plain), range(3)))


def test_another_optimizer_works_within_the_limit_and_says_what_it_costs(attach):
    def run(model):
        return train(model, optim.RMSprop(model.parameters(), eps=1e-3), range(6))

    with pytest.warns(UserWarning, match="each step reads the whole table") as said:
        assert_same(run(attach(Model())), run(Model()))
    assert len(said) == 2
    with pytest.raises(AttachError, match="RMSprop .* use SGD"):
        run(attach(Model(), limit=SMALL_LIMIT))


def test_a_second_worker_resets_and_overwrites_nothing(attach, caplog):
    first, plain = attach(Model(has_head=False)), Model(has_head=False)
    train(first, adagrad(first), range(3))
    assert not caplog.text
    for steps, overwrite in (([3], True), ([4], False)):
        second = Model(seed=1, has_head=False)
        older_than_attach = adagrad(second)
        train(attach(second, overwrite=overwrite), older_than_attach, steps)
    assert "goes on with the state" in caplog.text
    with pytest.raises(AttachError, match="overwrite=True"):
        second.load_state_dict(plain.state_dict())
    with pytest.raises(AttachError, match="overwrite=True"):
        nn.init.zeros_(second.words.weight)
    with pytest.raises(AttachError, match="optimizer adagrad, not adam"):
        train(second, optim.Adam(second.parameters()), [5])
    assert_same(first, train(plain, adagrad(plain), range(5)))
    with mock.patch.dict(os.environ, TORCHELASTIC_RESTART_COUNT="1"):
        assert_same(attach(Model(2, has_head=False), fresh=True), plain)
    assert_same(attach(Model(2), fresh=True), Model(2))


@pytest.mark.parametrize("step", ["caller", "catch_up"])
def test_adam_does_not_begin_again_on_old_moments(attach, step):
    first, second = attach(Model(), optimizer="adam", options={"step": step}), attach(Model())
    old, new, restarted = (optim.Adam(own.parameters()) for own in (first, first, second))
    train(train(first, old, range(2)), new, [2])
    assert new.state[first.words.weight]["step"] == 3
    with pytest.raises(AttachError, match="newer optimizer"):
        train(first, old, [3])
    if step == "caller":
        with pytest.warns(UserWarning, match="lacks their number of steps"):
            train(second, restarted, [3])
        assert restarted.state[second.words.weight]["step"] > 1000
    else:
        assert restarted.state[train(second, restarted, [3]).words.weight]["step"] == 4
    optim.lr_scheduler.OneCycleLR(new, 0.1, 10)
    with pytest.raises(AttachError, match="cycle_momentum=False"):
        train(first, new, [3])


@pytest.mark.parametrize("has_closure", [False, True])
def test_a_failed_step_is_finished_exactly_once(attach, cluster, has_closure):
    model, plain = attach(Model()), Model()
    optimizer = adagrad(model)
    train(model, optimizer, [0]).zero_grad()
    closure = (lambda: model(batch(1)).backward()) if has_closure else model(batch(1)).backward()
    refusing = cluster.table(f"{attach.prefix}.bags")
    push_all = cluster._push_all

    def push_to_one(*arguments, **options):
        refusing.set(restoring=True)
        push_all(*arguments, **options)

    with mock.patch.object(cluster, "_push_all", push_to_one), pytest.raises(mneme.MnemeError):
        optimizer.step(closure)
    refusing.set(restoring=False)
    for call in (model.state_dict, lambda: model.words(batch(2)).sum().backward()):
        with pytest.raises(mneme.PushError, match="call step"):
            call()
    optimizer.step(closure)
    assert_same(model, train(plain, adagrad(plain), range(2)))
    (model(batch(2)) / 0).backward()
    with pytest.raises(mneme.NotFiniteError):
        optimizer.step()
    assert_same(model, plain)


@pytest.mark.parametrize("saved_at", [0, 3])
@pytest.mark.parametrize("make", [adagrad, lambda model: optim.Adam(model.parameters(), 0.1)])
def test_a_large_model_from_the_meta_device_resumes(attach, caplog, tmp_path, saved_at, make):
    def new(suffix):
        with torch.device("meta"):
            model = Model()
        attach(model, suffix, limit=SMALL_LIMIT, init="normal:0:1").to_empty(device="cpu")
        model.head.reset_parameters()
        return model, make(model)

    first = new("")
    with pytest.raises(AttachError, match="save_rows=False"):
        first[0].state_dict()
    mneme.torch.save(train(*first, range(saved_at)), tmp_path, {"optimizer": first[1]})
    wanted = attached.weights(train(*first, range(saved_at, 6)))
    assert "mneme.torch.save" in caplog.text
    for model, optimizer in (first, new(""), new("-other")):
        mneme.torch.load(model, tmp_path, {"optimizer": optimizer})
        assert_close(
            attached.weights(train(model, optimizer, range(saved_at, 6))), wanted, atol=0, rtol=0
        )
    with pytest.raises(mneme.InvalidError, match="attach, load, and then"):
        mneme.torch.load(Model(), tmp_path)


def test_stock_checkpoints_may_leave_the_rows_out(attach):
    model, plain = attach(Model(), limit=SMALL_LIMIT, save_rows=False), Model()
    optimizer = adagrad(model)
    states = reloaded([train(model, optimizer, range(2)).state_dict(), optimizer.state_dict()])
    assert list(states[0]) == ["head.weight", "head.bias"]
    model = attach(Model(1), limit=SMALL_LIMIT, save_rows=False)
    for own, state in zip((model, optimizer := adagrad(model)), states):
        own.load_state_dict(state)
    assert_same(train(model, optimizer, [2]), train(plain, adagrad(plain), range(3)))


def test_a_server_answers_as_the_training_and_takes_no_prefix(attach, cluster):
    model = attach(Model())
    optimizer = adagrad(model)
    with torch.device("meta"):
        server = Model()
    with pytest.raises(ValueError, match="publish_bundle"):
        attach(server, serve=True)
    assert server.words.weight.is_meta
    published = copy.deepcopy(train(model, optimizer, [0]))
    attach.served(server, model).load_state_dict(published.state_dict(), assign=True)
    assert_close(server(all_rows(0)), model(all_rows(0)))
    train(model, optimizer, [1])
    assert_same(server, published)
    with pytest.raises(AttachError, match="is served"):
        server.words.weight.data.zero_()
    cluster.publish(f"{attach.prefix}-sealed.words", source=f"{attach.prefix}.words")
    with pytest.raises(mneme.TableStateError, match="does not drop"):
        attach(Model(), "-sealed", fresh=True)


def test_bad_arguments_leave_the_model_as_it_was(attach, monkeypatch):
    model = attach(attach(Model()))
    with pytest.raises(AttachError, match="already"):
        attach(model, "-other")
    wider = nn.ModuleDict({"new": nn.Embedding(3, 4), "words": nn.Embedding(ROWS, 5)})
    with pytest.raises(mneme.InvalidError, match="dim 4, not 5"):
        attach(wider)
    view = wider.words.weight.t()
    with pytest.raises(AttachError, match="in use by a view"):
        attach(wider, "-wider")
    assert {type(own) for own in wider.parameters()} == {nn.Parameter}
    wider.register_buffer("alias", view.data)
    with pytest.warns(UserWarning, match="shares memory with alias"):
        attach(wider, "-wider")
    monkeypatch.delattr(torch._C, "_is_alias_of")
    with pytest.raises(ImportError, match="torch._C._is_alias_of"):
        attach(Model())


def test_a_narrow_model_keeps_the_precision_of_its_rows(attach):
    model, plain = attach(Model()).bfloat16(), Model()
    assert model(batch(0)).dtype == torch.bfloat16
    for own in (model, plain):
        own.words.weight.data[:, 0] = 1
    assert torch.equal(model.float().words.weight, plain.words.weight)


def test_names_in_any_script_work_and_others_stay(cluster):
    assert naming.table_names("t/", ["_a b", "B.0"]) == ["t/a_b", "t/B.0"]
    assert naming.table_names("p", ["用户", "a_b", "a b"])[:2] == ["p.__", "p.a_b"]
    for prefix in "模型", "":
        model = nn.ModuleDict({name: nn.Embedding(2, 2) for name in ("用户", "商品", "x" * 200)})
        tables = mneme.torch.attach(model, cluster, prefix, durability="memory", shards=1)
        assert len({table.name for table in tables.values()}) == 3


def run_ranks(*command):
    environment = {**os.environ, "GLOO_SOCKET_IFNAME": "lo", "WORLD_SIZE": "2"}
    command = [sys.executable, *command]
    ranks = [subprocess.Popen(command, env={**environment, "RANK": rank}) for rank in "10"]
    try:
        assert [rank.wait(300) for rank in ranks] == [0, 0]
    finally:
        for rank in ranks:
            rank.kill()
            rank.wait()


def test_two_ranks_equal_plain_ddp(cluster, tmp_path):
    cluster.create_table("early.words", dim=1)
    run_ranks(HERE / "attached.py", cluster.config, tmp_path)


@pytest.mark.skipif(not shutil.which("g++"), reason="the stand-in GPUs need g++")
@pytest.mark.skipif(bool(torch.version.cuda), reason="the stand-in GPUs need torch for CPUs")
def test_models_train_on_stand_in_gpus(cluster, tmp_path):
    subprocess.run([sys.executable, HERE / "on_gpus.py", cluster.config], check=True)
    run_ranks(HERE / "on_gpus.py", cluster.config, tmp_path)


def test_state_that_a_snapshot_holds_reaches_stock_checkpoints_and_plain_weights(attach, tmp_path):
    def new(model):
        return model, optim.Adam(model.parameters(), 0.1, fused=True)

    first, second = new(attach(Model())), new(attach(Model(1), "-second"))
    mneme.torch.save(train(*first, range(2)), tmp_path, {"optimizer": first[1]})
    wanted = reloaded(first[1].state_dict()["state"])
    mneme.torch.load(second[0], tmp_path, {"optimizer": second[1]})
    assert_close(reloaded(second[1].state_dict()["state"]), wanted)
    train(mneme.torch.detach(second[0]), second[1], [2])
    mneme.torch.load(train(*first, range(5)), tmp_path)
    assert first[1].state[train(*first, [2]).words.weight]["step"] == 3
    plain = new(Model())
    plain[1].load_state_dict(torch.load(tmp_path / "checkpoint.pt")["state"]["optimizer"])
    with pytest.raises(AttachError, match="saved without"):
        train(*plain, [2])


def test_adam_begins_anew_on_untrained_or_loaded_rows(attach):
    def run(model):
        return train(model, optim.Adam(model.parameters(), 0.1), range(2), all_rows)

    attach(Model(), optimizer="adam")
    assert_same(run(attach(Model())), run(Model()))
    resumed = attach(Model(), overwrite=True)
    resumed.load_state_dict(Model().state_dict())
    assert_same(run(resumed), run(Model()))


def test_a_repeated_step_has_the_gradients_of_the_one_that_failed(attach, cluster):
    model, plain, scaler = attach(Model()), Model(), torch.amp.GradScaler("cpu")
    optimizer = optim.SGD(model.parameters(), 0.1, fused=True)
    train(model, optimizer, [0]).zero_grad()
    scaler.scale(model(batch(1))).backward()
    table = cluster.table(f"{attach.prefix}.bags")
    table.set(restoring=True)
    with pytest.raises(mneme.MnemeError):
        scaler.step(optimizer)
    table.set(restoring=False)
    with pytest.raises(mneme.PushError):
        model.words.load_state_dict(plain.words.state_dict())
    optimizer.zero_grad(set_to_none=False)
    optimizer.step()

    def interrupted(*arguments, **options):
        mneme.Client._push_all(cluster, *arguments, **options)
        raise KeyboardInterrupt

    with mock.patch.object(cluster, "_push_all", interrupted), pytest.raises(KeyboardInterrupt):
        train(model, optimizer, [2])
    optimizer.step()
    assert_same(model, train(plain, optim.SGD(plain.parameters(), 0.1), range(3)))


def test_a_write_to_a_state_dict_keeps_the_steps_of_others(attach):
    state, other = attach(Model()).state_dict(), attach(Model())
    wanted = train(other, adagrad(other), range(3)).words.weight.data.clone()
    state["words.weight"][0] = wanted[0] = 0
    assert torch.equal(other.words.weight, wanted)


def test_a_model_is_freed(attach):
    model = attach(Model())
    rows = weakref.ref(train(model, adagrad(model), [0]).words.weight.store)
    del model
    gc.collect()
    assert rows() is None


def test_max_norm_is_served_without_a_write(attach, caplog):
    with torch.device("meta"):
        attach(nn.Embedding(2, 2), "-meta")
    assert "normal:0:1" in caplog.text
    server = attach.served(Model(max_norm=1.0), attach(Model()))
    assert_close(server(all_rows(0)), Model(max_norm=1.0)(all_rows(0)))


def test_a_bad_argument_costs_no_rows_and_leaves_no_table(attach, cluster):
    model = attach(Model())
    for slip in ({"fesh": True}, {"fresh": True, "replicas": 3}):
        with pytest.raises((TypeError, mneme.InvalidError)):
            attach(Model(1), **slip)
    assert_same(model, Model())
    huge = nn.ModuleDict(
        {"words": nn.Embedding(2, 4), "b": nn.Embedding(1 << 30, 4, device="meta")}
    )
    with pytest.raises(mneme.MnemeError):
        attach(huge, "-huge")
    assert_same(attach(Model(), "-huge"), Model())


def test_the_client_of_a_tenant_creates_trains_and_publishes(cluster, tmp_path):
    cluster.tenants.create("red")
    authority = pathlib.Path(cluster.config).parent / "certs/authority"
    issue = ["cert", "issue", "ann", "--tenant", "red", "--authority", authority]
    subprocess.run([sys.executable, "-m", "mneme", *issue, "--out", tmp_path / "ann"], check=True)
    with mneme.connect(cluster.config, identity=str(tmp_path / "ann"), deadline=60) as ann:
        for model in (Model(), Model()):
            mneme.torch.attach(model, ann, "model", fresh=True)
        mneme.torch.publish_bundle(train(model, adagrad(model), [0]), "ranker", label="live")
        mneme.torch.attach(server := Model(1), ann, ann.bundle("ranker").current(), serve=True)
        assert torch.equal(server.words.weight, model.words.weight)


def test_compiled_functions_read_the_gradient_and_make_the_step(attach):
    def train(model, compile):
        optimizer = torch.optim.Adagrad(model.parameters(), 0.1)
        norm, step = compile(lambda: model.weight.grad.norm() * 2), compile(optimizer.step)
        for ids in torch.arange(6).view(3, 2):
            model(ids).square().sum().backward()
            yield norm()
            step()
            optimizer.zero_grad()
        yield model.weight.detach().clone()

    plain = nn.Embedding(8, 4)
    model = attach(copy.deepcopy(plain))
    found = list(train(model, lambda call: torch.compile(call, backend="aot_eager")))
    torch.testing.assert_close(found, list(train(plain, lambda call: call)))
