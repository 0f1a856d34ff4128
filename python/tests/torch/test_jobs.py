"""What a real training job does with attached tables: rare rows, restarts and large checkpoints."""

from __future__ import annotations

import copy
import functools
import os
from unittest import mock

import mneme
import mneme.torch
import pytest
import torch
import torch.distributed.checkpoint as dcp
from attached import ROWS, SMALL_LIMIT, Model, adagrad, assert_same, batch, reloaded, train, weights
from mneme.torch import AttachError
from torch import nn, optim
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.testing import assert_close

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")

RULES = {
    "momentum": lambda model: optim.SGD(model.parameters(), 0.01, 0.9, weight_decay=0.01),
    "adam": lambda model: optim.Adam(model.parameters(), 0.01),
    "adamw": lambda model: optim.AdamW(model.parameters(), 0.01, weight_decay=0.1),
}


def assert_equal(model, other):
    assert_close(weights(model), weights(other), atol=0, rtol=0)


def from_meta():
    with torch.device("meta"):
        return Model()


def rule(cluster, model):
    return cluster.describe(model.words.weight.store.name)["optimizer"]


@pytest.mark.parametrize("name", RULES)
def test_a_rare_row_moves_as_far_as_in_torch(attach, caplog, name):
    def moved(module):
        optimizer, first = RULES[name](module), weights(module)[0]
        for step in range(61):
            optimizer.zero_grad()
            module(torch.tensor([0, 1] if step in (0, 30, 60) else [0])).sum().backward()
            optimizer.step()
        return weights(module)[0] - first

    plain = nn.Embedding(2, 4)
    assert_close(moved(attach(copy.deepcopy(plain))), moved(plain), atol=0.005, rtol=0.05)
    assert not caplog.text


def test_older_checkpoints_keep_their_rule(attach, cluster, caplog, tmp_path):
    old = attach(Model(), optimizer="adam", options={"step": "caller"})
    train(old, optimizer := RULES["adam"](old), range(3))
    assert "more slowly" in caplog.text
    mneme.torch.save(old, tmp_path, {"optimizer": optimizer})
    train(old, optimizer, range(3, 6))
    for suffix, options in ("-later", {}), ("-first", {"optimizer": "adam"}):
        new = attach(Model(1), suffix, **options)
        mneme.torch.load(new, tmp_path, {"optimizer": (optimizer := RULES["adam"](new))})
        assert_equal(train(new, optimizer, range(3, 6)), old)
    assert rule(cluster, attach(Model(), "-new", optimizer="adam"))["options"]["step"] == "catch_up"


def by_files(job, other, folder):
    for own, state in zip(other, reloaded([own.state_dict() for own in job])):
        own.load_state_dict(state)


def by_snapshot(job, other, folder):
    mneme.torch.save(job[0], folder, {"optimizer": job[1]})
    mneme.torch.load(other[0], folder, {"optimizer": other[1]})


def by_distributed_checkpoint(job, other, folder):
    def state_of(own):
        return dict(zip(("model_state_dict", "optim_state_dict"), get_state_dict(*own)))

    dcp.async_save(state_of(job), checkpoint_id=folder).result()
    dcp.load(state := state_of(other), checkpoint_id=folder)
    set_state_dict(*other, **state)


@pytest.mark.parametrize("way", [by_files, by_snapshot, by_distributed_checkpoint])
@pytest.mark.parametrize("name", ["momentum", "adamw"])
def test_a_resume_is_exact_and_saving_changes_no_row(attach, tmp_path, name, way):
    undisturbed, job, other = ((own, RULES[name](own)) for own in (Model(), Model(), Model(1)))
    for suffix, (model, _) in zip("abc", (undisturbed, job, other)):
        attach(model, suffix)
    train(*job, range(5))
    way(job, other, tmp_path)
    train(*undisturbed, range(12))
    for own in job, other:
        assert_equal(train(*own, range(5, 12)), undisturbed[0])


@pytest.mark.parametrize("limit", [SMALL_LIMIT, 1 << 20])
@pytest.mark.parametrize("make", [adagrad, RULES["adam"]])
def test_a_distributed_checkpoint_may_leave_the_tables_out(attach, tmp_path, make, limit):
    def start(suffix):
        return (model := attach(Model(), suffix, limit=limit, save_rows=False)), make(model)

    train(*(job := start("")), range(4))
    job[1].load_state_dict(job[1].state_dict())
    by_distributed_checkpoint(job, restarted := start(""), tmp_path)
    assert_equal(train(*restarted, range(4, 8)), train(*start("-undisturbed"), range(8)))


def test_a_distributed_checkpoint_of_a_plain_model_loads(attach, tmp_path):
    job, other = ((own, RULES["adam"](own)) for own in (Model(), attach(Model(1))))
    train(*job, range(3))
    partial = dcp.DefaultLoadPlanner(allow_partial_load=True)
    with mock.patch.object(dcp, "load", functools.partial(dcp.load, planner=partial)):
        by_distributed_checkpoint(job, other, tmp_path)
    assert_same(
        *(train(*own, [3], lambda _: torch.arange(ROWS).view(-1, 3)) for own in (job, other))
    )


def test_a_state_dict_of_an_optimizer_outlasts_being_loaded(attach):
    train(model := attach(Model()), optimizer := RULES["adam"](model), [0])
    optimizer.load_state_dict(state := optimizer.state_dict())
    train(model, optimizer, [1])
    assert_close(*(reloaded(own)["state"][0]["exp_avg"] for own in (state, optimizer.state_dict())))


@pytest.mark.parametrize("limit", [SMALL_LIMIT, 1 << 20])
def test_a_job_from_the_meta_device_starts_again(attach, caplog, limit):
    def start(**options):
        model = attach(from_meta(), limit=limit, init="normal:0:1", **options)
        for module in list(model.to_empty(device="cpu").modules())[1:]:
            module.reset_parameters()
        nn.init.uniform_(model.words.weight).data.mul_(2)
        return model

    trained = weights(train(model := start(), adagrad(model), range(2)))[:2]
    assert_close(weights(start())[:2], trained)
    assert "skip the tables" in caplog.text
    (model := start())(batch(0)).backward()
    with pytest.raises(AttachError, match="initializers only before attach"):
        model.words.weight.data.sub_(0.1)  # a step by hand is no initializer
    with pytest.warns(UserWarning, match="replaces all rows"):
        assert not torch.equal(weights(start(overwrite=True))[0], trained[0])
    with pytest.warns(UserWarning, match="replaces all rows"):
        nn.init.normal_(attach(Model(), overwrite=True).words.weight)


def test_a_fresh_job_that_is_restarted_loads_its_checkpoint_and_nothing_else(attach):
    job = (model := attach(Model(), fresh=True)), RULES["adam"](model)
    states = reloaded([train(*job, range(2)).state_dict(), job[1].state_dict()])
    wanted = weights(train(*job, range(2, 4)))
    restarted = mock.patch.dict(os.environ, TORCHELASTIC_RESTART_COUNT="1")
    with restarted, mock.patch("mneme.torch.attached.models._begun", set()):
        job = (model := attach(Model(1), fresh=True)), RULES["adam"](model)
    with pytest.raises(AttachError, match="initializers only before attach"):
        model.words.weight.data[1] = 1
    nn.init.trunc_normal_(model.words.weight, a=-0.5, b=0.5)
    assert_close(weights(model)[0], wanted[0])
    for own, state in zip(job, states):
        own.load_state_dict(state)
    assert_close(weights(train(*job, range(2, 4))), wanted, atol=0, rtol=0)


def test_new_rows_reset_the_state_of_a_new_adagrad(attach):
    train(model := attach(Model()), adagrad(model), range(3))
    model, plain = attach(Model(), overwrite=True), Model()
    model.load_state_dict(plain.state_dict())
    assert_same(*(train(own, adagrad(own), range(3)) for own in (model, plain)))


def test_a_checkpoint_loads_into_a_model_that_has_changed(attach, cluster, caplog, tmp_path):
    def build(suffix, rows=ROWS, names=("words", "bags"), **options):
        with torch.device("meta"):
            model = nn.ModuleDict({name: nn.Embedding(rows, 4) for name in names})
        return attach(model, suffix, limit=SMALL_LIMIT, **options)

    def step(model, optimizer):
        sum(own(batch(0)).square().sum() for own in model.values()).backward()
        optimizer.step()
        return model.words(batch(0))

    old = build("")
    step(old, adagrad(old))
    mneme.torch.save(old, tmp_path)
    plain = nn.ModuleDict({"words": nn.Embedding.from_pretrained(weights(old)[0], freeze=False)})

    longer, sliced = build("-longer", 2 * ROWS, init="constant:7"), build("-sliced", 2 * ROWS)
    with pytest.warns(UserWarning, match="longer"):
        mneme.torch.load(longer, tmp_path)
    sliced.words.weight.data[:ROWS] = old.words.weight.data
    for model in longer, sliced:
        assert torch.equal(weights(model)[0][:ROWS], plain.words.weight)
    assert (weights(longer)[0][ROWS:] == 7).all()
    step(longer, adagrad(longer))
    assert "rows_only=True" in caplog.text

    wanted = step(plain, RULES["adam"](plain))
    for suffix, given, options in [
        ("-adam", {}, {}),
        ("-chosen", {"optimizer": "adam"}, {}),
        ("-adam", {}, {"rows_only": True}),
    ]:
        model = build(suffix, names=("words", "other"), **given)
        with pytest.raises(mneme.InvalidError, match="strict=False"):
            mneme.torch.load(model, tmp_path)
        mneme.torch.load(model, tmp_path, strict=False, **options)
        assert_close(step(model, RULES["adam"](model)), wanted)
    with pytest.raises(mneme.InvalidError, match="load it with rows_only=True"):
        mneme.torch.load(build("-adam", names=["words"]), tmp_path, strict=False)


def test_a_longer_model_keeps_its_own_rows(attach, tmp_path):
    mneme.torch.save(attach(nn.Embedding(2, 4)), tmp_path)
    for device in "cpu", "cpu", "meta":
        longer = attach(nn.Embedding(4, 4, padding_idx=3, device=device), device)
        before = weights(longer)[0]
        with pytest.warns(UserWarning, match="longer"):
            mneme.torch.load(longer, tmp_path)
        kept = slice(2 if device == "cpu" else 3, 4)
        assert torch.equal(weights(longer)[0][kept], before[kept])


def test_a_load_that_is_not_strict_omits_no_rows_silently(attach, tmp_path):
    mneme.torch.save(saved := attach(Model(), filter=lambda name, _: name == "words"), tmp_path)
    mneme.torch.load(model := attach(Model(1), "-all"), tmp_path, strict=False)
    assert_equal(model, saved)
    with pytest.warns(UserWarning, match="attach them first"):
        mneme.torch.load(Model(), tmp_path, strict=False)


def test_a_model_with_another_feature_and_wider_layers_gets_the_tables(attach, tmp_path, caplog):
    def build(suffix, *features):
        parts = {name: nn.Embedding(4, 2) for name in features}
        return attach(nn.ModuleDict({**parts, f"top{len(features)}": nn.PReLU()}), suffix)

    old, new = build("", "user", "gone"), build("-new", "user", "item", "campaign")
    old["head"], new["head"] = nn.Linear(4, 1), nn.Linear(6, 1)
    mneme.torch.save(old, tmp_path)
    with pytest.raises(RuntimeError, match="parameters=False"):
        mneme.torch.load(new, tmp_path, strict=False)
    mneme.torch.load(new, tmp_path, strict=False, parameters=False)
    assert torch.equal(new["user"].weight[:], old["user"].weight[:])
    assert "['gone[0]']" in caplog.text and "['campaign[0]', 'item[0]']" in caplog.text
    del new["head"]
    mneme.torch.load(new, tmp_path, strict=False)
    assert "'top2.weight']" in caplog.text and "['top3.weight']" in caplog.text
    with pytest.raises(ValueError, match="nothing to load"):
        mneme.torch.load(new, tmp_path, tables=False, parameters=False)


def test_a_vocabulary_is_loaded_with_the_tables(attach, tmp_path, caplog):
    class Words(nn.Sequential):
        words = None

        def get_extra_state(self):
            return self.words

        def set_extra_state(self, words):
            self.words = words

    old = nn.ModuleDict({name: Words(nn.Embedding(4, 2)) for name in ("kept", "gone")})
    old["kept"].words = {"ann": 1}
    mneme.torch.save(attach(old), tmp_path)
    new = attach(nn.ModuleDict({"kept": Words(nn.Embedding(4, 2))}), "-new")
    mneme.torch.load(new, tmp_path, strict=False, parameters=False)
    assert new["kept"].words == {"ann": 1} and "gone._extra_state" in caplog.text


def test_a_job_with_another_optimizer_restarts_from_its_first_checkpoint(attach, tmp_path):
    train(old := attach(Model()), optimizer := adagrad(old), range(3))
    mneme.torch.save(old, tmp_path, {"optimizer": optimizer})
    model = attach(Model(1), "-tuned")
    with pytest.raises(mneme.InvalidError, match="leave it out"):
        mneme.torch.load(model, tmp_path, {"optimizer": RULES["adam"](model)})
    mneme.torch.load(model, tmp_path)
    mneme.torch.save(model, tmp_path, {"optimizer": (optimizer := RULES["adam"](model))})
    wanted = weights(train(model, optimizer, range(3)))
    model = attach(Model(2), "-tuned")
    mneme.torch.load(model, tmp_path, {"optimizer": (optimizer := RULES["adam"](model))})
    assert_close(weights(train(model, optimizer, range(3))), wanted, atol=0, rtol=0)
    mneme.torch.save(model, tmp_path, {"optimizer": optimizer})
    mneme.torch.load(model, tmp_path, {"optimizer": optimizer}, rows_only=True)
    assert optimizer.state[train(model, optimizer, [0]).words.weight]["step"] == 1


@pytest.mark.parametrize("name", ["adam", "momentum"])
def test_hashed_ids_are_trained_resumed_and_served(attach, cluster, tmp_path, name):
    def build(suffix, **options):
        torch.manual_seed(0)
        model = nn.Sequential(nn.EmbeddingBag(2**52, 4, device="meta"), nn.Linear(4, 1))
        attach(model, suffix, **options)[0].reset_parameters()
        return model, RULES[name](model)

    def steps(model, optimizer, steps):
        for step in steps:
            optimizer.zero_grad()
            model(ids(step)).square().sum().backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1)
            optimizer.step()
        return model(ids(0))

    def ids(step):
        return batch(step) << 47

    job, other = (build(suffix, kind="hashed") for suffix in ("", "-other"))
    for rows in 5, 2**52:
        with pytest.raises(mneme.InvalidError, match='kind="hashed"'):
            attach(nn.Sequential(nn.EmbeddingBag(rows, 4, device="meta")))
    steps(*job, range(3))
    by_snapshot(job, other, tmp_path)
    wanted = steps(*job, range(3, 6))
    assert torch.equal(steps(*other, range(3, 6)), wanted)
    assert len(cluster.table(f"{attach.prefix}.0")) == len(
        torch.cat([*map(ids, range(6))]).unique()
    )
    server = nn.Sequential(nn.EmbeddingBag(2**52, 4, device="meta"), nn.Linear(4, 1))
    attach.served(server, job[0])
    server.load_state_dict(mneme.torch.dense_state_dict(job[0]))
    assert_close(server(ids(0)), wanted)
    for refused in job[0][0].weight.data.norm, job[0][0].weight.grad.isnan:
        with pytest.raises(AttachError, match="hashed"):
            refused()


def test_the_optimizer_given_to_attach_overrides_that_of_torch(attach, cluster, caplog):
    model = attach(Model(), optimizer="rowwise_adagrad")
    before = weights(model)[0]
    assert not torch.equal(weights(train(model, adagrad(model), range(2)))[0], before)
    assert rule(cluster, model)["name"] == "rowwise_adagrad"
    assert "only the learning rate" in caplog.text
    model, plain = attach(Model(has_head=False), "-2", optimizer="adagrad"), Model(has_head=False)
    train(plain, optim.Adagrad(plain.parameters(), 0.01), [0])
    assert_same(train(model, RULES["adamw"](model), [0]), plain)


def test_a_step_by_hand_says_that_it_reads_whole_tables(attach):
    module = attach(nn.Embedding(ROWS, 4))
    with pytest.warns(UserWarning, match="each step reads the whole"):
        for step in range(4):
            module(batch(step)).sum().backward()
            module.weight.data.sub_(module.weight.grad)


def test_many_lookups_of_a_table_are_joined_a_few_times(attach):
    module = attach(nn.Embedding(1000, 4))
    summed = mneme.torch.gradients.summed
    with mock.patch("mneme.torch.gradients.summed", side_effect=summed) as joins:
        sum(module(ids).sum() for ids in torch.arange(1000).chunk(50)).backward()
    assert sum(len(part.keys) for call in joins.call_args_list for part in call.args[0]) < 4000
    assert torch.equal(module.weight.grad.clone(), torch.ones(1000, 4))


def test_training_a_weight_that_a_library_has_replaced_is_refused(attach):
    model = attach(Model())
    model.words._parameters["weight"] = nn.Parameter(torch.zeros(ROWS, 4))
    with pytest.raises(AttachError, match="ignored_params"):
        train(model, adagrad(model), [0])
