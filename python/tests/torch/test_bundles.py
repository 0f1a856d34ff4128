"""A whole model goes out as one version. As a program this is a server that prints its answers.

usage: test_bundles.py CLIENT_TOML BUNDLE@LABEL
"""

from __future__ import annotations

import collections
import copy
import functools
import itertools
import json
import logging
import os
import subprocess
import sys
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor

import mneme
import mneme.torch
import numpy as np
import pytest
import safetensors.torch
import torch
from mneme.torch import publish_bundle, serve, weights
from torch import nn
from torch.testing import assert_close

IDS = torch.tensor([[1, 2, 3], [4, 5, 0]], device="cpu")

_numbers = itertools.count()


class Ranker(nn.Module):
    def __init__(self, dim=4):
        super().__init__()
        self.users = nn.Embedding(8, dim, padding_idx=0)
        self.items = nn.EmbeddingBag(8, dim)
        self.tied = nn.EmbeddingBag(8, dim, mode="sum")
        self.tied.weight = self.items.weight
        self.norm, self.head = nn.BatchNorm1d(dim), nn.Linear(dim, 1)
        self.register_buffer("scale", torch.rand(dim) + 1, persistent=False)

    def forward(self, ids):
        rows = self.users(ids).sum(1) + self.items(ids) * self.tied(ids)
        return self.head(self.norm(rows) * self.scale)


def with_part(name, part):
    model = Ranker()
    setattr(model, name, part(model))
    return model


def step(model):
    """Trains one step, and returns the model's answer then."""
    optimizer = torch.optim.SGD(model.train().parameters(), lr=0.1)
    optimizer.zero_grad()
    (model(IDS) - torch.tensor([[5.0], [-5.0]])).square().mean().backward()
    optimizer.step()
    with torch.no_grad():
        return model.eval()(IDS)


def until(condition):
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


@pytest.fixture
def name():
    torch.manual_seed(0)
    return f"ranker{next(_numbers)}"


def test_each_answer_of_two_servers_is_that_of_one_published_model(cluster, attach, name):
    model = attach(Ranker())
    answers = {1: step(model)}
    publish_bundle(model, name, number=1, label="live")
    cluster.label_bundle(name, "canary", 1)
    lines, servers = {"live": [], "canary": []}, []
    for label, own in lines.items():
        command = [sys.executable, __file__, cluster.config, f"{name}@{label}"]
        server = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        reader = threading.Thread(target=own.extend, args=[map(json.loads, server.stdout)])
        reader.start()
        servers.append((server, reader))

    def follow(label, number):
        until(lambda: lines[label] and lines[label][-1][0] == number)

    try:
        for number in range(1, 7):
            if number > 1:
                answers[number] = step(model)
                publish_bundle(model, name, number=number, label="canary")
            follow("canary", number)
            cluster.label_bundle(name, "live", number)
            follow("live", number)
        cluster.rollback_bundle(name)
        follow("live", 5)
    finally:
        for server, reader in servers:
            server.stdin.close()
            reader.join()
            server.stdout.close()
    assert [server.wait() for server, _ in servers] == [0, 0]
    for number, answer in lines["live"] + lines["canary"]:
        equal = [at for at, own in answers.items() if torch.allclose(torch.tensor(answer), own)]
        assert equal == [number]


def test_a_server_may_start_from_the_version_before_but_not_a_withdrawn_one(cluster, attach, name):
    model = attach(Ranker())
    first = step(model)
    publish_bundle(model, name, number=1, label="live")
    with pytest.raises(mneme.InvalidError, match="dim 4, not 6"):
        serve(lambda: Ranker(6), cluster, name, fallback=True)
    publish_bundle(attach(Ranker(6), "wider"), name, number=2, label="live")
    with pytest.raises(mneme.InvalidError, match="dim 6, not 4.*fallback=True to start from 1"):
        serve(Ranker, cluster, f"{name}@live")
    with pytest.raises(mneme.InvalidError, match="was published$"):
        serve(Ranker, cluster, f"{name}@2", fallback=True)
    served = serve(Ranker, cluster, name, fallback=True)
    assert_close(served(IDS), first)
    assert "version 2 cannot be loaded" in served.fault
    cluster.rollback_bundle(name)
    until(lambda: served.fault is None)
    with pytest.raises(mneme.InvalidError, match="dim 4, not 6"):
        serve(lambda: Ranker(6), cluster, name, fallback=True)
    publish_bundle(model, name, number=3, label="live")
    until(lambda: served.current().version.number == 3)


def test_a_server_may_wait_for_the_first_version(cluster, attach, name):
    with pytest.raises(mneme.NoTableError, match="give serve a longer `wait`"):
        serve(Ranker, cluster, name, wait=0.05)
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(serve, Ranker, cluster, name, wait=120)
        answer = step(model := attach(Ranker()))
        publish_bundle(model, name, label="live")
        assert_close(waiting.result()(IDS), answer)


class Words(nn.Module):
    def __init__(self, text=b""):
        super().__init__()
        self.text, self.rows = text, nn.Embedding(8, 2)

    def get_extra_state(self):
        return torch.tensor([*self.text])  # of f32 if it is empty

    def set_extra_state(self, state):
        self.text = bytes(state.tolist())


def test_extra_state_of_any_length_travels_with_its_version(cluster, attach, name):
    publish_bundle(attach(Words(b"sku-17")), name, label="live")
    assert serve(Words, cluster, name).current().model.text == b"sku-17"


class Vocabulary(nn.Module):
    def __init__(self, state=None):
        super().__init__()
        self.state, self.rows = state, nn.Sequential(nn.Embedding(8, 2), nn.Linear(2, 1))

    def get_extra_state(self):
        return self.state

    def set_extra_state(self, state):
        self.state = state


def test_a_vocabulary_of_plain_types_travels_with_its_version(cluster, attach, name):
    state = {
        "ids": {"sku-17": 1, "é\ud800": 2**70, (1, "a"): None, 3: {"tensor": 0}},
        "more": [collections.Counter("aab"), collections.OrderedDict(a=-torch.inf), {b"\0"}, True],
        "arrays": (np.array([["a", "bc"]]), np.array(["a", ()], object), np.ones((0, 2), "f2")),
        "tensors": [torch.arange(3), torch.ones(1, dtype=torch.bfloat16)],
    }
    model = attach(Vocabulary(state))
    publish_bundle(model, name, number=1, label="live")
    served = serve(Vocabulary, cluster, name)
    assert repr(served.current().model.state) == repr(state)

    model.state = dict(zip(np.array(["a"]), np.arange(1)))
    publish_bundle(model, name, number=2, label="live")
    until(lambda: served.current().model.state == {"a": 0})
    saved = copy.deepcopy(mneme.torch.dense_state_dict(model))
    publish_bundle(model, name, number=3, weights_limit=1)
    for given in saved, {**saved, "_extra_state": "that of another day"}:
        assert serve(Vocabulary, cluster, f"{name}@3", weights=given).current().model.state == {
            "a": 0
        }
    with pytest.raises(mneme.InvalidError, match="has extra state, and the model none"):
        serve(lambda: nn.ModuleDict({"rows": Vocabulary().rows}), cluster, name)
    model.state = {"ids": collections.defaultdict(int)}
    with pytest.raises(mneme.InvalidError, match="'_extra_state' has a defaultdict, and nothing"):
        publish_bundle(model, name)


class Names(nn.Module):
    def __init__(self):
        super().__init__()
        self.users = nn.Embedding(2**52, 2, device="meta")
        self.tags = nn.EmbeddingBag(2**52, 2, device="meta")

    def forward(self, users):
        return self.users(users) * self.tags([[own, "all"] for own in users])


def test_string_ids_are_trained_resumed_served_and_erased(cluster, attach, name, tmp_path):
    users = [f"user-{at}" for at in range(9)] + ["1001"]
    keys = torch.from_numpy(mneme.string_keys(users))
    assert keys.min() < 0 < keys.max()
    model = attach(Names(), kind="hashed")
    optimizer = torch.optim.Adam(model.parameters())
    model(users).sum().backward()
    nn.utils.clip_grad_norm_(model.parameters(), 1)
    optimizer.step()
    mneme.torch.save(model, tmp_path)
    mneme.torch.load(model, tmp_path)
    with torch.no_grad():
        model.users.weight[keys[keys < 0]] = 5.0
        rows, answer = model.users(users), model(users)
        assert (rows[keys < 0] == 5).all() and rows.all()
        for ids in keys, keys.view(torch.uint64), np.array(users):
            assert torch.equal(model.users(ids), rows) and torch.equal(
                model.users.weight[ids], rows
            )
        assert torch.equal(model.users(users[0]), rows[0])
        for key in np.int64(5), torch.tensor(6):
            model.users.weight[key].fill_(7)
            assert (model.users(torch.as_tensor(key)) == 7).all()
    publish_bundle(model, name, label="live")
    served = serve(Names, cluster, name)
    assert torch.equal(served(users), answer) and not served(["new"]).any()

    tables = [f"{attach.prefix}.users", f"{name}:users"]
    erased = cluster.erase(tables, users[-2:], hash_ids=True)
    assert [own["rows"] for own in erased["tables"]] == [2, 2]
    answer[-2:] = 0
    until(lambda: torch.equal(served(users), answer))
    for ids in users, keys.view(torch.uint64):
        with pytest.raises(mneme.torch.AttachError, match='int64 or int32.*kind="hashed"'):
            attach(Ranker(), "dense").users(ids)


def test_a_closed_server_lets_its_version_go(cluster, attach, name):
    model = attach(Ranker())
    publish_bundle(model, name, number=1, label="live")
    threads = set(threading.enumerate())
    with serve(Ranker, cluster, name) as served:
        served(IDS)
        threads, kept = set(threading.enumerate()) - threads, weakref.ref(served.current().model)
    until(lambda: kept() is None and not any(own.is_alive() for own in threads))
    served.close()
    assert "closed" in repr(served) and served.fault is None
    with pytest.raises(mneme.InvalidError, match="is closed"):
        served(IDS)


def test_a_version_that_does_not_fit_leaves_the_old_model_serving(cluster, attach, name, caplog):
    model = attach(Ranker())
    first = step(model)
    publish_bundle(model, name, note="4", label="live")
    fixed = serve(Ranker, cluster, name)
    following = serve(lambda version: Ranker(int(version.note)), cluster, name)
    wider = attach(Ranker(6), "wider")
    second = step(wider)
    number = publish_bundle(wider, name, note="6", label="live", quantize="int8")
    until(lambda: following.current().version.number == number and fixed.fault)
    assert_close(following(IDS), second, atol=0.2, rtol=0.1)
    assert_close(fixed(IDS), first)
    assert "dim 6, not 4" in fixed.fault and fixed.fault in caplog.text
    cluster.rollback_bundle(name)
    until(lambda: fixed.fault is None)
    with pytest.raises(mneme.InvalidError, match="for 'head.bias' .* the model none"):
        serve(functools.partial(with_part, "head", lambda _: nn.Identity()), cluster, name)
    with pytest.raises(TypeError, match="makes a new model"):
        serve(Ranker(), cluster, name)


def test_an_idle_server_lets_its_old_version_go(cluster, attach, name):
    model = attach(Ranker())
    publish_bundle(model, name, number=1, label="live")
    served = serve(Ranker, cluster, name)
    served(IDS)
    publish_bundle(model, name, number=2, label="live", reuse="items")
    cluster.label_bundle(name, "previous", None)
    until(lambda: cluster.prune_bundle(name, idle=0)["dropped"])
    assert_close(served(IDS), model.eval()(IDS))
    server = copy.deepcopy(Ranker())
    tables = mneme.torch.attach(server, cluster, served.current().version, serve=True)
    assert (tables["users"].name, tables["items"].name) == (f"{name}.2.users", f"{name}.1.items")


def test_large_weights_are_given_by_the_caller_and_checked(cluster, attach, name):
    model = attach(Ranker())
    answer = step(model)
    saved = copy.deepcopy(model.state_dict())
    pinned = f"{name}@{publish_bundle(model, name, weights_limit=10, label='live')}"
    with pytest.raises(mneme.InvalidError, match="give serve weights="):
        serve(Ranker, cluster, pinned)
    assert_close(serve(Ranker, cluster, pinned, weights=saved)(IDS), answer)
    assert_close(serve(Ranker, cluster, name, weights=lambda _: saved)(IDS), answer)
    with pytest.raises(ValueError, match="pin a number"):
        serve(Ranker, cluster, name, weights=saved)
    step(model)
    with pytest.raises(mneme.InvalidError, match="not those of"):
        serve(Ranker, cluster, pinned, weights=mneme.torch.dense_state_dict(model))


def test_the_weights_are_a_safetensors_file_with_a_checksum():
    tensors = {word: torch.rand(3, 2).mul(9).to(dtype) for word, dtype in weights._DTYPES.items()}
    tensors |= {"scalar": torch.tensor(1.5), "empty": torch.ones(0, 2), "é": torch.rand(4, 3).T}
    rows = weights.to_rows(tensors, {"a": "b"})
    length = int(rows[0, 16:24].view("<u8")[0])
    theirs = safetensors.torch.load(rows[1:].tobytes()[:length])
    for found in (theirs, weights.from_rows(rows)[0]):
        assert {k: (v.dtype, v.tolist()) for k, v in found.items()} == {
            k: (v.dtype, v.tolist()) for k, v in tensors.items()
        }
    for at in np.random.default_rng(0).choice([*range(56), *range(4096, 4096 + length)], 100):
        damaged = rows.copy()
        damaged.reshape(-1)[at] ^= 1
        with pytest.raises(ValueError, match="checksum|first row"):
            weights.from_rows(damaged)


def test_the_weights_have_the_replicas_of_the_tables_and_are_not_cast(
    cluster, attach, name, tmp_path
):
    model = attach(Ranker(), replicas=2, durability="disk")
    answer = step(model)
    version = cluster.bundle(f"{name}@{publish_bundle(model, name)}").current()
    assert [own.describe()["replicas"] for own in version.values()] == [2, 2, 2]
    cluster.snapshots(tmp_path).create([*version.values()])
    cluster.publish_bundle(name, tmp_path, cast="f16", label="live")
    assert_close(serve(Ranker, cluster, name)(IDS), answer, atol=0.05, rtol=0.05)


def test_what_no_server_could_run_is_refused(cluster, attach, name):
    with pytest.raises(ValueError, match="attach first"):
        publish_bundle(Ranker(), name)
    model = attach(Ranker())
    publish_bundle(model, name, label="live")

    shared = nn.Linear(4, 1)
    serve(lambda: with_part("head", lambda _: shared), cluster, name)
    for part, why in [
        (("head", lambda _: shared), "'head' has the weights of another version"),
        (
            ("first", lambda model: model.users.weight.detach().sum()),
            "'first' is on the meta device",
        ),
    ]:
        with pytest.raises(mneme.MnemeError, match=why):
            serve(functools.partial(with_part, *part), cluster, name)
    with pytest.raises(mneme.InvalidError, match="has rows for 'items'"):
        serve(lambda: nn.ModuleDict({"users": Ranker().users}), cluster, name)
    model.head.bias.data.fill_(torch.nan)
    with pytest.raises(mneme.NotFiniteError, match="head.bias"):
        publish_bundle(model, name)
    assert len(cluster.describe_bundle(name)["versions"]) == 1


def test_only_the_embeddings_of_a_model_are_built_without_values(cluster, attach, name, caplog):
    class Net(nn.Module):
        def __init__(self):
            super().__init__()
            self.rows, self.nested = nn.Embedding(8, 4), {"a": [torch.eye(4).flip(0)]}
            self.rest = nn.Sequential(nn.utils.weight_norm(nn.Linear(4, 3)), nn.LazyLinear(2))

        def forward(self, ids):
            rows = self.rows(ids)
            return self.rest(nn.functional.linear(rows, self.nested["a"][0].to(rows)))

    def build():
        model = Net().to("cpu", torch.float64).float()
        assert model.rows.weight.is_meta
        return model

    model = attach(Net())
    answer = model(IDS)
    publish_bundle(model, name, label="live")
    assert_close(serve(build, cluster, name, prepare=lambda own: own(IDS))(IDS), answer)
    assert "converts" not in caplog.text
    serve(lambda: Net().half(), cluster, name)
    assert "as torch.float32, and the model converts it to torch.float16" in caplog.text


def test_constants_in_plain_attributes_come_from_the_version(cluster, attach, name, caplog):
    shared = [torch.zeros(2)]

    def build():
        torch.manual_seed(0)
        model = nn.Sequential(nn.Embedding(8, 4))
        model.drawn, model.nested = torch.randn(300), {"a": (torch.randperm(9), "b")}
        model.shared, model.cache = shared, torch.empty(0)
        return model

    model = attach(build())
    model.shared, model.cache = [torch.ones(2)], torch.ones(3)
    publish_bundle(model, name, label="live")
    served = serve(build, cluster, name).current().model
    assert_close(*([own.drawn, own.nested["a"][0], own.shared] for own in (served, model)))
    assert not shared[0].any() and served.cache.shape == (0,) and not caplog.text
    publish_bundle(model, name, weights_limit=1000)
    assert "'drawn' is over weights_limit" in caplog.text


def test_the_modules_of_mneme_take_their_tables_from_the_version(cluster, create, name):
    def build(table):
        return nn.Sequential(mneme.torch.EmbeddingBag(table, mode="sum"), nn.Linear(4, 1))

    table = create(init="normal:0:1")
    model = build(table)
    optimizer = mneme.torch.Optimizer(model)
    model(IDS).sum().backward()
    optimizer.step()
    publish_bundle(model, name, label="live")
    answer = model.eval()(IDS).detach()
    table.push([1], [[1.0] * 4])
    assert_close(serve(lambda version: build(version[table.name]), cluster, name)(IDS), answer)
    earlier = cluster.bundle(name).current()[table.name]
    publish_bundle(model, name, label="live")
    for other in (table, earlier):
        with pytest.raises(mneme.InvalidError, match="which is not of"):
            serve(functools.partial(build, other), cluster, name)


def test_a_forked_server_begins_with_the_model_that_is_live_by_then(cluster, attach, name):
    model = attach(Ranker())
    publish_bundle(model, name, number=1, label="live")
    publish_bundle(model, name, number=2)
    builds = []
    served = serve(lambda: builds.append(None) or Ranker(), cluster, name)
    if (child := os.fork()) == 0:
        try:
            cluster.label_bundle(name, "live", 2)
            with ThreadPoolExecutor(8) as threads:
                found = threads.map(lambda _: served.current().version.number, range(8))
                os._exit(10 * min(found) + len(builds))
        finally:
            os._exit(99)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 22, "version 2, after two builds"


def test_a_trainer_resumes_beside_its_readers(cluster, name, tmp_path):
    def resume(load):
        torch.manual_seed(0)
        model = Ranker()
        with cluster.begin_bundle(name, label="live") as new:
            mneme.torch.attach(model, cluster, new.prefix)
            load(model)
        return model

    model = resume(step)
    mneme.torch.save(model, tmp_path)
    live = cluster.bundle(name)
    old = live.current()["users"]
    saved = old.pull([1])
    step(model)
    stepped = old.pull([1])
    resumed = resume(lambda model: mneme.torch.load(model, tmp_path))
    until(lambda: (live.current()["users"].pull([1]) == saved).all())
    step(resumed)
    assert (live.current()["users"].pull([1]) == stepped).all() and (stepped != saved).any()
    assert (old.pull([1]) == stepped).all()
    with pytest.raises(mneme.InvalidError, match="give serve weights="):
        serve(Ranker, cluster, name)


def test_an_export_of_a_served_model_says_that_it_keeps_its_rows(cluster, attach, name, tmp_path):
    publish_bundle(attach(nn.Sequential(nn.Embedding(8, 4))), name, label="live")
    model = serve(lambda: nn.Sequential(nn.Embedding(8, 4)), cluster, name).current().model
    with pytest.warns(UserWarning, match="misses later versions"):
        torch.export.save(torch.export.export(model, (IDS,)), tmp_path / "model.pt2")


def _answer_until_the_input_ends(config, name):
    logging.basicConfig()
    served, is_over = serve(Ranker, mneme.connect(config, deadline=60), name), threading.Event()
    threading.Thread(target=lambda: (sys.stdin.read(), is_over.set())).start()
    while not is_over.wait(0.01):
        model, version = served.current()
        print(json.dumps([version.number, model(IDS).tolist()]), flush=True)


if __name__ == "__main__":
    _answer_until_the_input_ends(*sys.argv[1:])
