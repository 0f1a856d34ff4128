"""The lookups of one request to a served model are one pull, and a tied head is fetched once."""

from __future__ import annotations

import contextvars
import copy
import dataclasses
import gc
import inspect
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
from mneme import _mneme, writes
from mneme.torch import guesses, publish_bundle, serve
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


def assert_same(found, wanted, case=None):
    found, wanted = (torch.utils._pytree.tree_leaves(own) for own in (found, wanted))
    assert all(type(own) is torch.Tensor for own in found), case
    assert [own.dtype for own in found] == [own.dtype for own in wanted], case
    assert all(map(torch.equal, found, wanted)), case


def stacked(model, ids):
    rows = [own(ids[:, 0]) for own in (model.a, model.b, model.a)]
    return model.head(torch.stack([*rows, model.sums(ids), model.means(ids.int())]))


def chained(model, ids):
    first, aside = model.a(ids), model.b(ids)
    return model.b(first.argmax(2)) + model.a(ids) * aside


def branched(model, ids):
    if model.scalars(ids).sum() > model.means(ids).sum():
        return model.a(ids)
    return model.b(ids)


def reused_arguments(model, ids):
    flat, offsets, weights, found = (
        ids.flatten().clone(),
        torch.tensor([0, 1]),
        torch.ones(ids.numel()),
        [],
    )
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


def in_other_threads(model, ids):
    with ThreadPoolExecutor(4) as threads:
        contexts = [contextvars.copy_context() for _ in range(8)]
        return [*threads.map(lambda at: contexts[at].run(model.a, ids + at), range(8))]


def caught(model, ids):
    first = model.a(ids)
    try:
        second = model.b(ids + ROWS)
    except IndexError:
        second = model.b(ids)
    return first + second


def by_columns(model, ids):
    return [model.a(ids[:, 0]), model.b(ids[:, 1] + 5), model.sums(ids[:, 1:].int())]


def after_one_hash(model, ids):
    hashed = ids * 7 % ROWS
    return [model.a(hashed[:, 0]), model.b(hashed[:, 1]), model.means(hashed[:, 2:])]


def hashed_one_by_one(model, ids):
    return [model.a(ids * 3 % ROWS), model.b(ids * 7 % ROWS), model.means(ids * 9 % ROWS)]


def with_positions(model, ids):
    return model.a(ids) + model.b(torch.arange(ids.shape[1])) + model.scalars(ids.T).transpose(0, 1)


def jagged(model, ids):
    flat, offsets = ids.flatten(), torch.tensor([0, int(ids[0, 0]) % 3])
    return model.a(ids), model.means(flat, offsets), model.sums(flat, offsets, 2.0**flat)


#: Each function, and the most pulls of a request to a warm model.
CASES = [
    (stacked, 1),
    (by_columns, 1),
    (after_one_hash, 1),
    (with_positions, 1),
    (jagged, 1),
    (changed_in_place, 1),
    (weighted_by_rows, 1),
    (reused_arguments, 1),
    (lambda model, ids: [model.score(ids), model.score(ids + 1)], 1),
    (lambda model, ids: functional.linear(model.a(ids), model.b.weight), 1),
    (chained, 2),
    (branched, 2),
    (hashed_one_by_one, 3),
    (caught, 4),
    (in_other_threads, 8),
]


def requests(count, seed=0):
    generator = torch.Generator().manual_seed(seed)
    return [torch.randint(10, (2 + at % 3, 3), generator=generator) for at in range(count)]


def warm(model, *first):
    for ids in requests(4, seed=1):
        model(*first, ids)


@pytest.mark.parametrize(("function", "most"), CASES)
def test_a_warm_model_joins_its_pulls_and_keeps_its_bits(pair, pulls, function, most):
    served, plain = pair
    for at, ids in enumerate(requests(12)):
        pulls.clear()
        with torch.inference_mode(at % 2 == 0):
            assert_same(served(function, ids), plain(function, ids))
        assert at < 6 or len(pulls) <= most


@dataclasses.dataclass(slots=True)
class Batch:
    sparse: dict


@pytest.mark.parametrize(
    ("packed", "unpacked"),
    [
        (lambda ids: ids.float(), lambda own, at: own[:, at].long()),
        (lambda ids: ids.tolist(), lambda own, at: torch.tensor(own)[:, at]),
        (lambda ids: ids.numpy() + 2**40, lambda own, at: torch.from_numpy(own[:, at] % ROWS)),
        (lambda ids: Batch(dict(enumerate(ids.T))), lambda own, at: own.sparse[at]),
        (lambda ids: types.SimpleNamespace(ids=[ids]), lambda own, at: own.ids[0][:, at]),
    ],
)
def test_ids_are_found_in_any_argument(pair, pulls, packed, unpacked):
    def function(model, batch):
        return [own(unpacked(batch, at)) for at, own in enumerate([model.a, model.b, model.a])]

    for ids in requests(4):
        pulls.clear()
        assert_same(*(own(function, packed(ids)) for own in pair))
    assert pulls == [3]


def test_rows_in_place_are_read_at_once(cluster, features, pulls):
    served, plain = serve(Features, cluster, features[0]), features[1]
    pulls.clear()
    for ids in requests(3):
        assert_same(served(stacked, ids), plain(stacked, ids))
    assert pulls == [1] * 15


def test_computed_ids_are_named_once_and_not_searched_for_ever(pair, caplog, monkeypatch):
    searches, search = [], guesses._search
    monkeypatch.setattr(guesses, "SEARCHES", {1, 2, 4})
    monkeypatch.setattr(guesses, "_search", lambda *own: searches.append(1) or search(*own))
    for ids in requests(20):
        pair[0](hashed_one_by_one, ids)
    assert len(searches) == 2 * 3 and caplog.text.count("give serve that function as `ids`") == 1


def test_a_long_request_searches_and_remembers_only_so_much(pair, monkeypatch):
    def generated(model, ids):
        for _ in range(30):
            ids = model.b(ids).argmax(2)
        return ids, len(mneme.torch.requests.current()._done)

    searched, candidates = [], guesses._candidates
    monkeypatch.setattr(mneme.torch.requests, "SEARCHED_MAX", 20)
    monkeypatch.setattr(mneme.torch.requests, "LOOKUPS_MAX", 25)
    monkeypatch.setattr(guesses, "_candidates", lambda *own: searched.append(1) or candidates(*own))
    assert pair[0](generated, IDS)[1] == 25 and len(searched) < 40


def test_each_of_many_requests_at_one_time_makes_one_pull(pair, pulls, monkeypatch):
    def slow(*arguments):
        if len(pulls) < 8:  # another request begins while this one waits for its rows
            pulls.append(None)
            contextvars.Context().run(pair[0], by_columns, IDS)
        return look_up(*arguments)

    warm(pair[0], by_columns)
    look_up = _mneme.look_up
    monkeypatch.setattr(_mneme, "look_up", slow)
    pulls.clear()
    assert_same(*(own(by_columns, IDS) for own in pair))
    assert pulls[8:] == [3] * 9


def test_a_lookup_that_requests_no_longer_make_is_no_longer_guessed(pair, pulls):
    warm(pair[0], by_columns)
    for _ in range(mneme.torch.requests.UNUSED_MAX + 1):
        pair[0](lambda model, ids: model.a(ids), IDS)
    assert pulls[-2:] == [3, 1]


def test_a_closed_version_leaves_neither_its_class_nor_its_names(cluster, remote):
    def build():
        class Local(Tied):
            def forward(self, ids):
                return super().forward(ids)

        return Local()

    name, _ = published(cluster, Tied)
    with serve(build, remote, name) as served:
        kind = weakref.ref(type(served.current().model))
    while gc.collect() and kind():
        continue
    assert kind() is None and not any(own.startswith(f"{name}.") for own in writes.counts)


def test_a_function_gives_the_ids_that_cannot_be_guessed(remote, features, pulls):
    def given(_, ids):
        return {"a": ids * 3 % ROWS, "b": ids * 7 % ROWS, "means": ids * 9 % ROWS}

    served = serve(Features, remote, features[0], ids=given)
    for function, most in (hashed_one_by_one, 1), (stacked, 6):
        for ids in requests(3):
            pulls.clear()
            assert_same(served(function, ids), features[1](function, ids))
            assert len(pulls) <= most


@pytest.mark.parametrize(
    ("ids", "says"),
    [
        (lambda *_: [], "return a dict"),
        (lambda _, ids: {"a.weight": ids}, "'a.weight', which is no module of the model"),
        (lambda _: {}, "takes 1 positional argument"),
    ],
)
def test_a_wrong_function_of_ids_is_logged_once_and_fails_no_request(
    remote, features, caplog, ids, says
):
    served = serve(Features, remote, features[0], ids=ids)
    for own in requests(3):
        assert_same(served(stacked, own), features[1](stacked, own))
    assert caplog.text.count("the function `ids`") == 1 and says in caplog.text


def test_any_public_method_is_a_request(pair, pulls):
    (model, _), plain = pair[0].current(), pair[1]
    warm(model.score)
    pulls.clear()
    assert_same(model.score(IDS), plain.score(IDS))
    assert_same(model.a(IDS), plain.a(IDS))
    assert pulls == [2, 1]
    assert inspect.signature(model.forward) == inspect.signature(plain.forward)


def test_a_copy_of_a_served_model_calls_its_own_modules(pair):
    model = pair[0].current().model
    for own in copy.copy(model), model._replicate_for_data_parallel():
        own._modules = {**own._modules, "b": nn.Identity()}
        assert own.score(IDS)[1] is IDS


def test_an_error_ends_its_own_request_only(pair, pulls):
    served, plain = pair

    def guarded(model, ids):
        if ids.max() > 2 * ROWS:
            raise KeyboardInterrupt
        return model.a(ids[:, 0]), model.b(ids[:, 1].clamp(max=ROWS - 1)), model.sums(ids[:, :1])

    warm(served, guarded)
    with pytest.raises(KeyboardInterrupt):
        served(guarded, IDS + 2 * ROWS)
    with pytest.raises(mneme.OutOfRangeError):
        served(guarded, -IDS)
    wrong = torch.tensor([[1, ROWS], [2, 3]])  # so that a guess is out of range
    assert_same(served(guarded, wrong), plain(guarded, wrong))
    pulls.clear()
    assert_same(served(guarded, IDS), plain(guarded, IDS))
    assert pulls == [3]


def test_an_unavailable_table_takes_one_deadline(pair, monkeypatch):
    def unavailable(uses, *_):
        calls.append(len(uses))
        raise mneme.DeadlineError("no answer")._with(table=uses[-1].table.name)

    warm(pair[0], stacked)
    calls = []
    monkeypatch.setattr(_mneme, "look_up", unavailable)
    with pytest.raises(mneme.DeadlineError):
        pair[0](stacked, IDS)
    assert calls == [5]


class Counting(nn.Module):
    def __init__(self, version):
        super().__init__()
        self.shown = mneme.torch.Embedding(version["shown"])
        self.names = mneme.torch.Embedding(version["names"])

    def forward(self, change, ids, names):
        before = self.names(names), self.shown(ids)
        change(self.shown.table, ids)
        return *before, self.shown(ids), self.names(names[::-1])


def test_lookups_of_mutable_tables_keep_their_order_with_changes(cluster, remote, pulls):
    def pushed(table, ids):
        table.push(ids, [[1.0]], mode="add")

    with cluster.begin_bundle("counting", label="live") as new:
        shown = cluster.create_table(f"{new.prefix}.shown", dim=1, init="constant:9")
        names = cluster.create_table(f"{new.prefix}.names", dim=1, key_type="string")
    served = serve(Counting, remote, "counting")
    for at in range(4):
        names.push([f"{at}"], [[at]], mode="assign")
        pulls.clear()
        found = served(lambda *_: None, torch.tensor([at]), [f"{at}"])
        assert [own.item() for own in found] == [at, 0, 0, at]
    assert pulls == [4] and len(shown) == 0
    for change, wanted in [
        (pushed, 1),
        (lambda _, ids: pushed(shown, ids), 2),
        (lambda table, ids: table.push_async(ids, [[1.0]], mode="add").result(), 3),
        (lambda table, ids: remote.push_many({table.name: (ids, [[1.0]])}, mode="add"), 4),
        (lambda _, ids: shown.erase(ids), 0),
    ]:
        shown.push([7], [[before := wanted - 1 if wanted else 5]], mode="assign")
        found = served(change, torch.tensor([7]), ["1"])
        assert [own.item() for own in found[1:3]] == [before, wanted]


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
    warm(served, changed_in_place)
    pulls.clear()
    assert_same(served(changed_in_place, IDS), plain(changed_in_place, IDS))
    assert pulls == [2]


def test_a_new_version_needs_neither_learning_nor_compiling(cluster, remote, pulls):
    def compiled(model):
        return torch.compile(model, backend="aot_eager")

    torch.compiler.reset()
    name, plain = published(cluster, Features)
    served = serve(Features, remote, name, prepare=compiled)
    for ids in IDS, IDS + 1:
        assert_same(served(stacked, ids), plain(stacked, ids))
    _, plain = published(cluster, Features, name, seed=1)
    until(lambda: served.current().version.number == 2)
    pulls.clear()
    with torch.compiler.set_stance("fail_on_recompile"):
        assert_same(served(stacked, IDS + 2), plain(stacked, IDS + 2))
    assert pulls == [5]


@pytest.mark.parametrize("is_sequential", [False, True])
def test_a_served_model_compiles_into_one_graph(cluster, remote, is_sequential):
    def build():
        return (
            nn.Sequential(nn.EmbeddingBag(ROWS, 4), nn.Linear(4, 1))
            if is_sequential
            else Features()
        )

    def compiled(model):
        return torch.compile(model, fullgraph=True, backend=lambda own, _: graphs.append(1) or own)

    torch.compiler.reset()
    (name, plain), graphs, given = published(cluster, build), [], [stacked][is_sequential:]
    with serve(build, remote, name, prepare=compiled) as served:
        assert_same(served(*given, IDS), plain(*given, IDS))
    assert graphs == [1]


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
    warm(model.user.score)
    pulls.clear()
    assert_same(model.user.score(IDS), plain.user.score(IDS))
    assert pulls == [2] and Towers.kinds == ["towers"]
    assert type(model.user) is Features and "(user): Features(" in repr(model)
    assert f"(a): Embedding(20, 4, padding_idx=0, table='{name}.1.user.a')" in repr(model)
    for own in copy.deepcopy(model), pickle.loads(pickle.dumps(model)), mneme.torch.detach(model):
        assert "score" not in vars(own.user) and repr(own) == repr(plain)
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
    warm(served, words)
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
    warm(model)
    pulls.clear()
    assert_same(model(ids), wanted)
    assert len(pulls) == 1


def test_the_nodes_pool_the_bags_of_a_request(remote, features, monkeypatch):
    def function(model, given):
        ids, offsets = given
        return model.a(ids), model.means(ids), model.sums(ids.flatten(), offsets)

    served, calls, look_up = (
        serve(Features, remote, features[0], pool_at_nodes=True),
        [],
        _mneme.look_up,
    )
    monkeypatch.setattr(_mneme, "look_up", lambda *own: calls.append(own[5]) or look_up(*own))
    for at, ids in enumerate(requests(6)):
        calls.clear()
        given = ids.T, torch.tensor([0, at])
        torch.testing.assert_close(served(function, given), features[1](function, given))
    assert calls == [True]


UNDER_GEVENT = """
from gevent import monkey
monkey.patch_all()
import sys, threading, gevent, mneme.green, mneme.torch, torch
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

def ask_while_rows_are_kept():
    with mneme.green.holding(lock):
        gevent.sleep(0)
        assert state() == neutral

def ask_for_the_lock():
    with torch.inference_mode(), mneme.green.holding(lock):
        assert torch.is_inference_mode_enabled()

neutral, lock = state(), threading.Lock()
gevent.joinall([*map(gevent.spawn, [ask_while_rows_are_kept, ask_for_the_lock])], raise_error=True)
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
        for _ in range(3):  # a product in pieces may round differently
            torch.testing.assert_close(model(IDS), plain(IDS))
