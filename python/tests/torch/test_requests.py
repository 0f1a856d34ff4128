"""The lookups of one request to a served model are one pull, and a tied head is fetched once."""

from __future__ import annotations

import copy
import gc
import itertools
import os
import pickle
import subprocess
import sys
import threading
import types
import weakref
from concurrent.futures import ThreadPoolExecutor

import mneme
import mneme.torch
import pytest
import torch
from mneme import _mneme
from mneme.torch import deferred, publish_bundle, serve
from mneme.torch.attached import stores
from test_bundles import until
from torch import nn
from torch.nn import functional

IDS = torch.tensor([[1, 2, 3], [4, 5, 0]], device="cpu")
ROWS = 20

_numbers = itertools.count()


class Features(nn.Module):
    """Its `forward` is any function of the model and the ids."""

    def __init__(self):
        super().__init__()
        self.a, self.b = nn.Embedding(ROWS, 4, padding_idx=0), nn.Embedding(ROWS, 4)
        self.sums = nn.EmbeddingBag(ROWS, 4, mode="sum", padding_idx=2)
        self.means, self.scalars = nn.EmbeddingBag(ROWS, 4), nn.Embedding(ROWS, 1)
        self.head, self.layer = (
            nn.Linear(4, 2),
            nn.TransformerEncoderLayer(4, 2, 8, batch_first=True),
        )

    def forward(self, function, ids):
        return function(self, ids)

    def score(self, ids):
        return self.a(ids), self.b(ids)


class Tied(nn.Module):
    def __init__(self):
        super().__init__()
        self.items, self.head = nn.Embedding(ROWS, 4), nn.Linear(4, ROWS, bias=False)
        self.head.weight = self.items.weight

    def forward(self, ids):
        last = self.items(ids).sum(1)
        return torch.cat([self.head(last), last @ self.items.weight[1:].T], 1)


@pytest.fixture(scope="module")
def remote(cluster):
    with mneme.connect(cluster.config, path="tcp", deadline=60) as client:
        yield client


def published(cluster, build, name=None, seed=0):
    """The name of a bundle with a new model, and the same model in plain torch."""
    torch.manual_seed(seed)
    model, name = build(), name or f"requests{next(_numbers)}"
    plain = copy.deepcopy(model).eval().requires_grad_(False)
    mneme.torch.attach(model, cluster, f"{name}-{seed}", shards=2, durability="memory")
    publish_bundle(model, name, number=seed + 1, label="live")
    return name, plain


@pytest.fixture(scope="module")
def features(cluster):
    return published(cluster, Features)


@pytest.fixture
def pair(remote, features):
    with serve(Features, remote, features[0]) as served:
        yield served, features[1]


@pytest.fixture
def pulls(monkeypatch):
    """The number of lookups in each call of the client."""
    counts, look_up = [], _mneme.look_up
    monkeypatch.setattr(_mneme, "look_up", lambda *own: counts.append(len(own[1])) or look_up(*own))
    return counts


def assert_same(found, wanted, case=None):
    found, wanted = (torch.utils._pytree.tree_leaves(own) for own in (found, wanted))
    assert all(type(own) is torch.Tensor and "lookup" not in vars(own) for own in found), case
    assert [own.dtype for own in found] == [own.dtype for own in wanted], case
    assert all(map(torch.equal, found, wanted)), case


def stacked(model, ids):
    rows = [own(ids[:, 0]) for own in (model.a, model.b, model.a)]
    return model.head(torch.stack([*rows, model.sums(ids), model.means(ids.int())]))


def reshaped(model, ids):
    first = model.a(ids[:, :1]).squeeze(1)
    second = model.b(ids).view(first.shape[0], -1).float()
    return first, second, torch.flatten(model.b.weight[ids], 1).unsqueeze(first.dim())


def chained(model, ids):
    first, aside = model.a(ids), model.b(ids)
    return model.b(first.argmax(2)) + model.a(ids) * aside


def branched(model, ids):
    if model.scalars(ids).sum() > model.means(ids).sum():
        return model.a(ids)
    return model.b(ids)


def reused_arguments(model, ids):
    flat, offsets, weights, found = ids.flatten().clone(), torch.tensor([0, 1]), torch.ones(6), []
    for _ in range(2):
        found += [model.a(flat), model.sums(flat, offsets, weights), model.means(flat, offsets)]
        flat += 1
        offsets[1] += 1
        weights *= 2
    return found


def changed_in_place(model, ids):
    rows, other = model.a(ids), model.b(ids)
    flat = rows.view(-1)
    rows *= 2
    other[0] = rows[-1]
    return rows, flat, torch.add(other, 1, out=other)


def weighted_by_rows(model, ids):
    weights = model.scalars(ids).squeeze(2)
    return functional.embedding_bag(ids, model.b.weight, mode="sum", per_sample_weights=weights)


def outside_torch(model, ids):
    rows = [model.a(ids) for _ in range(5)]
    found = torch.as_tensor(rows[0]), torch.tensor(rows[1].tolist()), copy.deepcopy(rows[2])
    return found, torch.from_numpy(rows[3].numpy()), torch.from_dlpack(rows[4])


def past_torch_function(model, ids):
    holder = torch.empty(0)
    holder.data = model.a(ids)
    return holder, model.b(ids).as_subclass(nn.Parameter).data, torch.Tensor(model.a(ids))


def in_other_threads(model, ids):
    rows = [model.a(ids + at) for at in range(8)]
    with ThreadPoolExecutor(4) as threads:
        return [*threads.map(lambda own: own.flatten().exp(), rows)]


def caught(model, ids):
    first = model.a(ids)
    try:
        second = model.b(ids + ROWS)
    except IndexError:
        second = model.b(ids)
    return first + second


def twice(rows: torch.Tensor, more: torch.Tensor):
    return rows.add_(more)[0], more


def scripted(model, ids):
    return torch.jit.script(twice)(model.a(ids), model.b(ids))


CASES = [
    (stacked, [5]),
    (reshaped, [3]),
    (chained, [2, 2]),
    (branched, [1, 1, 1]),
    (reused_arguments, [6]),
    (changed_in_place, [2]),
    (weighted_by_rows, [1, 1]),
    (outside_torch, [5]),
    (past_torch_function, [1, 1, 1]),
    (in_other_threads, [8]),
    (caught, [1, 2]),
    (scripted, [2]),
    (lambda model, ids: {"unused": [model.a(ids), model.sums(ids), model.b(ids[:0])]}, [3]),
    (lambda model, ids: model.layer(model.a(ids)), [1]),
    (lambda model, ids: model.layer.self_attn(*[model.a(ids)] * 3, need_weights=False)[0], [1]),
    (lambda model, ids: functional.linear(model.a(ids), model.b.weight), [1]),
    (lambda model, ids: torch.matmul(model.b.weight, model.a(ids[0, 0])), [1]),
]


@pytest.mark.parametrize("mode", [torch.enable_grad, torch.inference_mode])
def test_lookups_wait_for_the_first_use_and_keep_their_bits(pair, pulls, mode):
    served, plain = pair
    for function, counts in CASES:
        pulls.clear()
        with mode():
            assert_same(served(function, IDS), plain(function, IDS), function)
        assert pulls == counts, function


def test_rows_in_place_are_read_at_once(cluster, features, pulls):
    served, plain = serve(Features, cluster, features[0]), features[1]

    for function, _ in CASES:
        assert_same(served(function, IDS), plain(function, IDS), function)
    assert set(pulls) == {1}


def test_lookups_that_never_share_a_pull_stop_waiting_until_a_new_branch(
    remote, features, pulls, monkeypatch
):
    def product(model, ids, other, uses):
        rows = model.a(ids)
        waited.append(type(rows) is not torch.Tensor)
        return (rows + 0 if uses else rows) * other(ids)

    def ask(other, uses, times):
        pulls.clear()
        for _ in range(times):
            served(lambda own, ids: product(own, ids, getattr(own, other), uses), IDS)

    monkeypatch.setattr(deferred, "ALONE_STREAK", 5)
    for other, counts in ("scalars", [1, 1, 2, 2, 2, 2]), ("b", [1] * 6 + [2, 2]):
        served, waited = serve(Features, remote, features[0]), []
        ask("b", True, 8)
        assert waited == [True] * 7 + [False]
        ask(other, False, 5)
        assert pulls == counts


def test_any_method_is_a_request_and_other_lookups_do_not_wait(pair, pulls):
    (model, _), plain = pair[0].current(), pair[1]
    assert_same(model.score(IDS), plain.score(IDS))
    assert_same(model.a(IDS), plain.a(IDS))
    held = model(lambda own, ids: types.SimpleNamespace(rows=own.score(ids)), IDS)
    assert_same(held.rows, plain.score(IDS))
    assert pulls == [2, 1, 2]


def test_a_call_that_uses_nothing_keeps_a_bounded_number_of_lookups(pair, pulls, monkeypatch):
    monkeypatch.setattr(deferred, "WAITING_MAX", 2)
    pair[0](lambda model, ids: [model.a(ids) for _ in range(5)], IDS)
    assert pulls == [2, 2, 1]


def test_an_error_ends_its_own_request_only(pair, pulls):
    (served, plain), kept = pair, []

    def failing(model, ids):
        kept.append(model.a(ids))
        raise KeyboardInterrupt

    def with_wrong_offsets(model, ids):
        return model.a(ids), model.sums(ids[0], torch.tensor([1]))

    def going_on(model, ids):
        right, wrong = with_wrong_offsets(model, ids)
        for _ in range(2):
            with pytest.raises(mneme.InvalidError, match="offsets"):
                wrong.sum()
        return right

    with pytest.raises(KeyboardInterrupt):
        served(failing, IDS)
    assert not pulls
    with pytest.raises(mneme.InvalidError, match="offsets"):
        served(with_wrong_offsets, IDS)
    with pytest.raises(mneme.OutOfRangeError):
        served(stacked, -IDS)
    with pytest.raises(RuntimeError, match=r"call its contiguous\(\)"):
        served(lambda own, ids: torch.to_dlpack(own.a(ids)), IDS)
    served(lambda own, ids: torch.to_dlpack(own.a(ids).contiguous()), IDS)
    assert_same(served(going_on, IDS), plain.a(IDS))
    assert_same(served(stacked, IDS), plain(stacked, IDS))
    assert_same(kept[0] + 0, plain.a(IDS))


def test_gradients_reach_the_inputs_of_a_served_model(pair):
    def gradient(model):
        weights = torch.ones(IDS.shape, requires_grad=True)
        found = model(lambda own, ids: own.a(ids)[:, 0] * own.sums(ids, None, weights), IDS)
        return torch.autograd.grad(found.sum(), weights)

    torch.testing.assert_close(*map(gradient, pair))


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_a_model_of_another_dtype_has_one_pull_too(remote, features, pulls, dtype):
    served, plain = serve(lambda: Features().to(dtype), remote, features[0]), features[1]
    plain = copy.deepcopy(plain).to(dtype)
    pulls.clear()
    with torch.inference_mode():
        assert_same(served.current().model.score(IDS), plain.score(IDS))
    assert_same(served(changed_in_place, IDS), plain(changed_in_place, IDS))
    assert pulls == [2, 2]


def test_compiled_code_takes_lookups_that_wait(cluster, remote, pulls):
    def compiled(model):
        return torch.compile(model, backend="aot_eager")

    def listed(model, ids):
        return model.head(torch.cat([own(ids) for own in (model.a, model.b, model.a)]))

    def in_one_graph(model, ids):
        return product(model.a(ids), model.b(ids))

    torch.compiler.reset()
    product = torch.compile(lambda a, b: (a * b, b), backend="aot_eager", fullgraph=True)
    name, plain = published(cluster, Features)
    served, partly = serve(Features, remote, name, prepare=compiled), serve(Features, remote, name)
    for ids in IDS, IDS[:1], IDS.repeat(2, 1):
        for function in stacked, chained, branched, reshaped, changed_in_place:
            assert_same(served(function, ids), plain(function, ids))
        assert_same(partly(in_one_graph, ids)[0], plain.a(ids) * plain.b(ids))
        assert pulls[-1] == 2
    with pytest.raises(mneme.InvalidError, match="offsets"):
        partly(lambda own, ids: product(own.a(ids[0]), own.sums(ids[0], ids[0])), IDS)
    pulls.clear()
    served(listed, IDS)
    assert pulls[-1] == 3

    _, plain = published(cluster, Features, name, seed=1)
    until(lambda: served.current().version.number == 2)
    with torch.compiler.set_stance("fail_on_recompile"):
        assert_same(served(stacked, IDS), plain(stacked, IDS))


def test_threads_get_their_own_answers_while_the_version_switches(cluster, remote):
    name, first = published(cluster, Features)
    plains, served = {1: first}, serve(Features, remote, name)
    old, meeting = weakref.ref(served.current().model), threading.Barrier(3)

    def interleaved(model, ids):
        rows = model.a(ids)
        meeting.wait(60)
        return rows * model.b(ids)

    def ask(at):
        answers, ids = [(0, served(interleaved, IDS + at))], IDS + at
        while answers[-1][0] != 2:
            model, version = served.current()
            answers.append((version.number, model(lambda own, ids: own.a(ids) * own.b(ids), ids)))
        return answers

    gc.disable()
    try:
        with ThreadPoolExecutor(3) as threads:
            asked = threads.map(ask, range(3))
            plains[2] = published(cluster, Features, name, seed=1)[1]
            for at, answers in enumerate(asked):
                wanted = {n: own.a(IDS + at) * own.b(IDS + at) for n, own in plains.items()}
                assert all(torch.equal(own, wanted[number or 1]) for number, own in answers)
        until(lambda: old() is None)
    finally:
        gc.enable()


class Registered(nn.Module):
    kinds = []  # noqa: RUF012

    def __init_subclass__(cls, *, name):
        cls.kinds.append(name)


class Towers(Registered, name="towers"):
    def __init__(self):
        super().__init__()
        self.user = Features()


def test_a_server_that_attaches_by_itself_has_one_pull_and_keeps_its_class(cluster, remote, pulls):
    name, plain = published(cluster, Towers)
    model = Towers()
    mneme.torch.attach(model, remote, remote.bundle(name).current(), serve=True)
    pulls.clear()
    assert_same(model.user.score(IDS), plain.user.score(IDS))
    assert pulls == [2] and Towers.kinds == ["towers"]
    assert isinstance(model.user, Features) and "(user): Features(" in repr(model)
    assert f"(a): Embedding(20, 4, padding_idx=0, table='{name}.1.user.a')" in repr(model)
    for own in copy.deepcopy(model), pickle.loads(pickle.dumps(model)), mneme.torch.detach(model):
        assert type(own.user) is Features and repr(own) == repr(plain)
        assert_same(own.user.score(IDS), plain.user.score(IDS))


def test_the_modules_of_mneme_share_the_pull(remote, create, pulls):
    class Words(nn.Module):
        def __init__(self, tables):
            super().__init__()
            self.words = mneme.torch.Embedding(tables[names[0]], padding_idx="")
            self.bags = mneme.torch.EmbeddingBag(tables[names[1]], mode="sum")

        def forward(self, words, ids):
            return self.words(words), self.bags(ids, per_sample_weights=ids / 2)

    tables = create(key_type="string", init="normal:0:1"), create(init="normal:0:1")
    names, words = [own.name for own in tables], [["a", ""], ["b", "a"]]
    wanted = (model := Words(dict(zip(names, tables))))(words, IDS)
    publish_bundle(model, name := f"requests{next(_numbers)}", label="live")
    served = serve(Words, remote, name)
    pulls.clear()
    assert_same(served(words, IDS), wanted)
    assert pulls == [2]

    def build(version):
        return nn.Sequential(mneme.torch.Embedding(version[names[1]]))

    model = serve(build, remote, name).current().model
    compiled = torch.compile(model, fullgraph=True, backend="eager")
    for own in compiled, torch.export.export(model, (IDS,), strict=True).module():
        assert_same(own(IDS), model(IDS))


def test_collections_share_the_pull_and_each_keeps_its_place_of_pooling(remote, create, pulls):
    class Sums(nn.Module):
        def __init__(self, tables):
            super().__init__()
            self.both = mneme.torch.EmbeddingBagCollection({name: tables[name] for name in names})
            self.rows = mneme.torch.Embedding(tables[names[0]])
            self.long = mneme.torch.EmbeddingBag(tables[names[1]], pool_at_nodes=True)

        def forward(self, ids):
            return self.both(dict.fromkeys(names, ids)), self.rows(ids), self.long(ids)

    tables = [create(init="normal:0:1", shards=4) for _ in range(2)]
    names, ids = [own.name for own in tables], torch.arange(200).view(2, 100)
    (model := Sums(dict(zip(names, tables))))(ids)
    publish_bundle(model, name := f"requests{next(_numbers)}", label="live")
    model, version = serve(Sums, remote, name).current()
    wanted = Sums(version).eval()(ids)
    pulls.clear()
    assert_same(model(ids), wanted)
    assert pulls == [2, 2]


def test_attach_lets_the_nodes_pool_a_request(cluster, remote, features, monkeypatch):
    model, version, look_up = Features(), remote.bundle(features[0]).current(), _mneme.look_up
    mneme.torch.attach(model, remote, version, serve=True, pool_at_nodes=True)
    calls = []
    monkeypatch.setattr(_mneme, "look_up", lambda *own: calls.append(own[5]) or look_up(*own))
    found = model(lambda own, ids: (own.a(ids), own.means(ids)), IDS)
    torch.testing.assert_close(found, (features[1].a(IDS), features[1].means(IDS)))
    assert calls == [True]


UNDER_GEVENT = """
from gevent import monkey
monkey.patch_all()
import sys, gevent, mneme.green, mneme.torch, torch
from test_requests import IDS, Features, assert_same, chained
from mneme import _mneme

served = mneme.torch.serve(Features, mneme.connect(sys.argv[1], deadline=60), sys.argv[2])
modes = [torch.enable_grad, torch.no_grad, torch.inference_mode, lambda: torch.autocast("cpu")]
order = []

def state():
    of_grad = torch.is_grad_enabled(), torch.is_inference_mode_enabled()
    return of_grad, torch.is_autocast_enabled("cpu"), torch._C._is_torch_function_enabled()

def scored(model, ids):
    return model.head(chained(model, ids) + torch.stack([model.a.weight[1:].sum(0)] * 3))

def ask(mode):
    assert state() == neutral
    order.append("begins")
    with mode():
        before, found = state(), served(scored, IDS)
        assert state() == before
    order.append("ends")
    return found

neutral = state()
found = [own.get() for own in [gevent.spawn(ask, mode) for mode in modes]]
assert order[:2] == ["begins"] * 2 and state() == neutral
assert_same(found, [*map(ask, modes)])
"""


def test_greenlets_keep_their_own_modes_while_they_wait(cluster, features):
    command = [sys.executable, "-c", UNDER_GEVENT, cluster.config, features[0]]
    subprocess.run(command, cwd=os.path.dirname(__file__), check=True, timeout=120)


def pulled_keys(client, name):
    return client.stats()["tables"][name]["pulls"]["keys"]


def test_a_tied_head_is_fetched_once_for_a_version_and_again_after_an_erasure(cluster, remote):
    name, plain = published(cluster, Tied)
    served = serve(Tied, remote, name)
    before = pulled_keys(remote, f"{name}.1.items")
    with ThreadPoolExecutor(4) as threads:
        for found in threads.map(served, [IDS[:1, :1]] * 8):
            assert_same(found, plain(IDS[:1, :1]))
    assert pulled_keys(remote, f"{name}.1.items") - before < 2 * ROWS

    weight = served.current().model.items.weight
    for own in weight.clone(), copy.deepcopy(weight), weight + 0, weight.unsafe_chunk(2)[0]:
        own.zero_()
    assert_same(served(IDS), plain(IDS))
    cluster.erase([f"{name}-0.items", f"{name}:items"], [7])
    plain.items.weight[7] = 0
    assert_same(served(IDS), plain(IDS))

    _, plain = published(cluster, Tied, name, seed=1)
    until(lambda: served.current().version.number == 2)
    assert_same(served(IDS), plain(IDS))


def test_kept_rows_end_with_their_table(cluster, remote, monkeypatch):
    monkeypatch.setattr(stores, "KEPT_CHECK_S", 0)
    name, plain = published(cluster, Tied)
    head = serve(Tied, remote, f"{name}@1").current().model.head
    assert_same(head(torch.ones(4)), plain.head(torch.ones(4)))
    cluster.label_bundle(name, "live", None)
    cluster.drop_bundle(name, 1)

    def is_refused():
        try:
            head(torch.ones(4))
        except mneme.NoTableError:
            return True

    until(is_refused)


def test_a_head_that_cannot_be_kept_warns(cluster):
    name, plain = published(cluster, Tied)
    model = serve(Tied, cluster, name, limit=100)
    with pytest.warns(UserWarning, match="each request reads the whole table"):
        for _ in range(3):
            assert_same(model(IDS), plain(IDS))
