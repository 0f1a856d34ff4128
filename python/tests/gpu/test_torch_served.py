"""Served and trained models with ids on a GPU, against the plain models there."""

from __future__ import annotations

from torch_devices import assert_same, captured, no_wait, stand_in, torch  # isort: skip

import contextlib
import copy
import functools
import gc
import weakref
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import mneme
import mneme.torch
import pytest
from mneme import _mneme, gpu
from mneme.torch import check_graphs, guesses, publish_bundle, serve, tensors
from programs import until
from torch import nn

ROWS = 50

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")


class Ranker(nn.Module):
    def __init__(self):
        super().__init__()
        self.users, self.items = nn.Embedding(ROWS, 4), nn.Embedding(ROWS, 4, padding_idx=0)
        self.seen = nn.EmbeddingBag(ROWS, 4, mode="mean", padding_idx=1)
        self.tags = nn.EmbeddingBag(ROWS, 4, mode="sum", include_last_offset=True)
        self.head = nn.Linear(4, 2)

    def forward(self, ids, tags, offsets, weights, change=None):
        users = self.users(ids[:, 0])
        ids = ids if change is None else change(ids)
        bags = self.seen(ids[:, 2:]) + self.tags(tags, offsets, weights)
        return self.head(users * self.items(ids[:, 1]) + bags)

    def call(self, function, ids):
        return function(self, ids)


class Outer(nn.Module):
    def __init__(self):
        super().__init__()
        self.ranker = Ranker()

    def forward(self, *given):
        return self.ranker(*given).sigmoid()


def inputs(seed, batch=3):
    generator = torch.Generator().manual_seed(seed)
    ids, tags = (torch.randint(6, own, generator=generator) for own in [(batch, 5), (2 * batch,)])
    offsets = torch.tensor([0, *range(1, 2 * batch - 2, 2), 2 * batch])
    return [own.cuda() for own in (ids, tags, offsets, torch.rand(2 * batch, generator=generator))]


def published(cluster, name, seed=0, build=Ranker, **options):
    """Publishes a new model, and returns the same in plain torch."""
    torch.manual_seed(seed)
    plain = copy.deepcopy(model := build()).cuda().eval().requires_grad_(False)
    mneme.torch.attach(model, cluster, f"{name}-{seed}", shards=2, durability="memory", **options)
    publish_bundle(model, name, number=seed + 1, label="live")
    return plain


@pytest.fixture(scope="module")
def remote(cluster):
    with mneme.connect(cluster.config, path="tcp", deadline=30) as client:
        yield client


@pytest.fixture(scope="module")
def ranker(cluster):
    return published(cluster, "ranker")


@pytest.fixture
def served(remote, ranker):
    with serve(Ranker, remote, "ranker", device="cuda") as served:
        yield served


@contextlib.contextmanager
def no_pull_of_the_host():
    with mock.patch.object(_mneme, "look_up", side_effect=AssertionError):
        yield


@pytest.mark.parametrize("path", ["cluster", "remote"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_ids_and_rows_stay_on_the_gpu(request, ranker, path, dtype):
    client, plain = request.getfixturevalue(path), copy.deepcopy(ranker).to(dtype)
    served = serve(lambda: Ranker().to(dtype), client, "ranker", device="cuda")
    with served, no_pull_of_the_host():
        for seed, batch in enumerate([3, 3, 5, 1, 300]):
            *given, weights = inputs(seed, batch)
            with torch.inference_mode(seed % 2 == 0):
                assert_same(*(own(*given, weights.to(dtype)) for own in (served, plain)))


@pytest.fixture
def count_pulls():
    """Gives the pulls of all lookup objects that requests have used so far."""
    checked = set()
    with mock.patch.object(gpu.Lookup, "check", lambda own: checked.add(own)):
        yield lambda: sum(own.stats()["pulls"] for own in checked)


def test_a_warm_request_makes_one_pull_and_waits_once(served, ranker, count_pulls):
    made = []
    for seed in range(3):
        given = inputs(seed)
        with stand_in.counting() if stand_in else contextlib.nullcontext() as counts:
            found = served(*given)
        assert_same(found, ranker(*given))
        made.append(count_pulls())
    assert made[2] - made[1] == made[1] - made[0] == 1
    assert not stand_in or (counts.waits, counts.bytes_to_host, counts.bytes_to_device) == (1, 0, 0)


def test_a_function_gives_the_ids_that_the_model_computes(remote, ranker, count_pulls):
    def ids(ids, tags, *_):
        return {"seen": ids[:, 2:] * 7 % ROWS, "items": ids[:, 1] * 7 % ROWS, "tags": tags}

    made, given = [], [*inputs(0), lambda own: own * 7 % ROWS]
    with serve(Ranker, remote, "ranker", device="cuda", ids=ids) as served:
        for _ in range(2):
            assert_same(served(*given), ranker(*given))
            made.append(count_pulls())
    assert made[1] - made[0] == 1


@pytest.mark.parametrize("change", [lambda ids: ids.add_(1), lambda ids: ids.clamp(max=ROWS - 2)])
def test_a_wrong_guess_costs_only_time(served, ranker, change):
    def given():
        ids, *rest = inputs(1)
        ids[0, 1] = ROWS if change(torch.tensor(ROWS)) < ROWS else 0
        return ids, *rest, change

    served(*inputs(0))
    with torch.inference_mode():
        assert_same(served(*given()), ranker(*given()))


@pytest.mark.parametrize("is_captured", [False, True])
def test_a_table_that_was_only_guessed_fails_no_request(cluster, remote, name, is_captured):
    class Branches(nn.Module):
        def __init__(self, version):
            super().__init__()
            self.first = mneme.torch.Embedding(version["rows"])
            self.second = mneme.torch.Embedding(version["rows"])
            self.rare = mneme.torch.Embedding(remote.table(f"{name}-rare"))

        def forward(self, ids, is_rare):
            rows = self.first(ids[:1]) + self.second(ids[1:])
            return rows + self.rare(ids[1:]) if is_rare else rows

    def is_dropped():
        with contextlib.suppress(mneme.NoTableError):
            rare.pull([0])
            return False
        return True

    source = cluster.create_table(name, "dense", rows=2, dim=1, init="constant:1")
    with cluster.begin_bundle(f"{name}-live", label="live") as new:
        cluster.publish_all({f"{new.prefix}.rows": source})
    cluster.publish(f"{name}-rare", source=source)
    ids, rare = torch.tensor([0, 1]).cuda(), remote.table(f"{name}-rare")
    with serve(Branches, remote, f"{name}-live", device="cuda") as served:
        assert [served(ids, True).item() for _ in range(2)] == [3, 3]
        replay = captured(lambda: served(ids, False)) if is_captured else lambda: served(ids, False)
        cluster.drop(rare.name)
        until(is_dropped)
        assert replay().item() == 2
        check_graphs()
        with pytest.raises(mneme.NoTableError):
            served(ids, True)
        assert served(ids, False).item() == 2
        assert served(ids.repeat(200), False).tolist() == [[2]] * 399  # by larger lookup objects


def test_an_error_ends_its_own_request_only(served, ranker):
    def ask(seed):
        ids, *rest = inputs(seed)
        if seed % 2:
            with pytest.raises(mneme.OutOfRangeError):
                served(ids + ROWS, *rest)
        else:
            assert_same(served(ids, *rest), ranker(ids, *rest))

    with ThreadPoolExecutor(3) as threads:
        list(threads.map(ask, range(9)))
    with pytest.raises(mneme.OutOfRangeError):
        served.current().model.users(torch.tensor([ROWS]).cuda())


def test_towers_on_two_streams_each_wait_for_their_rows(served, ranker):
    def towers(model, ids):
        users, current = model.users(ids), torch.cuda.current_stream()
        side.wait_stream(current)
        with torch.cuda.stream(side):
            items = model.items(ids)
        current.wait_stream(side)
        return users * items

    side, model = torch.cuda.Stream(), served.current().model
    for seed in range(3):
        ids = inputs(seed)[0]
        assert_same(model.call(towers, ids), towers(ranker, ids))
    with mock.patch.object(gpu, "Lookup", wraps=gpu.Lookup) as made:
        for _ in range(2):
            with pytest.raises(mneme.OutOfRangeError):
                model.call(towers, ids + ROWS)
    assert not made.called, "a failed request gives both lookup objects back"
    assert_same(captured(lambda: model.call(towers, ids))(), towers(ranker, ids))


def test_empty_lookups_have_the_shapes_of_torch(served, ranker):
    none, model = torch.zeros(0, dtype=torch.int64).cuda(), served.current().model
    assert_same(model.users(none.view(0, 2)), ranker.users(none.view(0, 2)))
    assert_same(*(own.seen(none, none.new_zeros(2)) for own in (model, ranker)))


@pytest.mark.parametrize("is_warm", [False, True])
def test_a_graph_replays_a_request_and_reports_its_failure(served, ranker, is_warm):
    given = inputs(0)
    (served if is_warm else ranker)(*given)
    replay = captured(lambda: served(*given))
    for seed in 1, 2, 3:
        for own, new in zip(given, inputs(seed)):
            own.copy_(new)
        with no_wait():
            found = replay()
        assert_same(found, ranker(*given))
        check_graphs()
        given[0].add_(ROWS)
        assert replay().isnan().all()
        with pytest.raises(mneme.OutOfRangeError):
            check_graphs()


def test_a_graph_keeps_its_version_until_it_is_destroyed(cluster, remote, name):
    first, given = published(cluster, name), inputs(0)
    with serve(Ranker, remote, name, device="cuda") as served:
        served(*given)
        with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
            found = served(*given)
        old = weakref.ref(served.current().model)
        published(cluster, name, 1)
        newest = published(cluster, name, 2)
        until(lambda: served.current().version.number == 3)
        gc.collect()
        graph.replay()
        assert_same(found, first(*given))
        assert_same(served(*given), newest(*given))
        graph.reset()
        until(lambda: check_graphs() or old() is None)


def test_all_versions_share_one_compiled_graph_that_can_be_captured(cluster, remote, name):
    torch.compiler.reset()
    compiled = functools.partial(torch.compile, fullgraph=True, backend="aot_eager")
    plain, given = published(cluster, name, 0, Outer), inputs(0)
    with serve(Outer, remote, name, device="cuda", prepare=compiled) as served:
        with no_pull_of_the_host():
            assert_same(served(*given), plain(*given))
        plain = published(cluster, name, 1, Outer)
        until(lambda: served.current().version.number == 2)
        with torch.compiler.set_stance("fail_on_recompile"):
            assert_same(served(*given), plain(*given))
            replay = captured(lambda: served(*given))
        given[0].add_(1)
        assert_same(replay(), plain(*given))


def test_hashed_tables_and_the_modules_of_mneme_are_captured(cluster, remote, name):
    class Model(nn.Module):
        def __init__(self, version):
            super().__init__()
            self.hashed = nn.Embedding(ROWS, 4, padding_idx=-1)
            tables = {**dict.fromkeys("ab", version[name]), "c": version[f"{name}-c"]}
            self.bags = mneme.torch.EmbeddingBagCollection(tables, padding_idx=-1, joined=True)
            self.rows = mneme.torch.Embedding(version[name], padding_idx=2)

        def forward(self, ids):
            rows = [self.hashed(ids).sum(1), self.rows(ids)[:, 2]]
            return torch.cat([*rows, self.bags({"a": ids, "b": ids[:, :1], "c": ids})], 1)

    options = {"dim": 4, "init": "normal:0:1", "durability": "memory"}
    tables = {own: cluster.create_table(own, **options) for own in (name, f"{name}-c")}
    model, ids = Model(tables), torch.tensor([[-1, 7, 2], [2**40, ROWS - 1, 3]])
    model.rows.sources[0].padding_row += 3
    mneme.torch.attach(model, cluster, f"{name}-attached", kind="hashed", save_rows=False)
    wanted = model(ids)
    publish_bundle(model, f"{name}-live", label="live")
    with serve(Model, remote, f"{name}-live", device="cuda") as served, no_pull_of_the_host():
        on_gpu = ids.cuda()
        for _ in range(2):
            torch.testing.assert_close(served(on_gpu).cpu(), wanted)
        torch.testing.assert_close(captured(lambda: served(on_gpu))().cpu(), wanted)


def test_the_host_reads_mutable_rows_outside_of_a_graph(cluster, remote, name):
    def build(version):
        return nn.Sequential(mneme.torch.Embedding(version["counts"]))

    with cluster.begin_bundle(name, label="live") as new:
        table = cluster.create_table(f"{new.prefix}.counts", dim=1)
    with serve(build, remote, name, device="cuda") as served:
        ids = torch.tensor([5]).cuda()
        with mock.patch.object(gpu, "Lookup", side_effect=AssertionError):
            assert served(ids).item() == 0
        replay = captured(lambda: served(ids))
        table.push([5], [[2]], mode="assign")
        assert replay().item() == 2


def test_the_host_reads_for_a_gpu_that_cannot(served, ranker):
    with mock.patch.object(gpu, "Lookup", side_effect=gpu.UnsupportedError("no driver")) as tried:
        for seed in range(2):
            torch.testing.assert_close(served(*inputs(seed)), ranker(*inputs(seed)))
    assert tried.call_count == 1


@pytest.mark.parametrize("kind", ["dense", "hashed"])
def test_only_distinct_ids_leave_the_gpu_in_training(cluster, name, kind):
    torch.manual_seed(0)
    plain = copy.deepcopy(model := Ranker().cuda())
    mneme.torch.attach(model, cluster, name, kind=kind, durability="memory", save_rows=False)
    given, sizes, copy_to_host = inputs(0, 1024), [], tensors.to_host
    spy = mock.patch(
        "mneme.torch.lookup.to_host", lambda t: sizes.append(len(t)) or copy_to_host(t)
    )
    for own in plain, model:
        optimizer = torch.optim.SGD(own.parameters(), 0.1)
        with spy:
            own(*given).square().mean().backward()
        optimizer.step()
    assert sizes == [6] * 4
    with torch.no_grad():
        torch.testing.assert_close(model(*given), plain(*given), atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize("place", ["cpu", "cuda"])
@pytest.mark.parametrize("rows", [2, ROWS])
def test_learned_weights_get_their_gradient_on_the_gpu(cluster, name, place, rows):
    def step(bag, ids):
        weights = torch.full(ids.shape, 0.5).cuda().requires_grad_()
        (pooled := bag(ids, None, weights)).square().sum().backward()
        torch.optim.SGD(bag.parameters(), 0.1).step()
        return pooled, weights.grad, bag.weight.detach().clone()

    plain = copy.deepcopy(bag := nn.EmbeddingBag(ROWS, 4, mode="sum", padding_idx=1).cuda())
    mneme.torch.attach(bag, cluster, name, durability="memory")
    ids = torch.arange(24).view(8, 3) % rows
    torch.testing.assert_close(step(bag, ids.to(place)), step(plain, ids.cuda()))


def test_large_gradients_reach_the_host_on_a_stream_of_their_own(cluster, name):
    def to_host(*arguments, **options):
        streams.append(torch.cuda.current_stream().cuda_stream)
        return copy_to_host(*arguments, **options)

    module, streams, copy_to_host = nn.Embedding(2048, 64, device="meta"), [], tensors.to_host
    mneme.torch.attach(module, cluster, name, init="zeros", durability="memory")
    optimizer = torch.optim.SGD(module.cuda().parameters(), 1)
    with mock.patch.object(tensors, "to_host", to_host):
        for count in 2048, 2:
            (module(torch.arange(count)) * 2).sum().backward()
    optimizer.step()
    assert streams[0] != streams[1] == torch.cuda.current_stream().cuda_stream
    assert module(torch.tensor([1, 2047])).cpu()[:, 0].tolist() == [-4, -2]


def test_that_stream_reads_no_gradient_that_autograd_adds_to_meanwhile(cluster, name):
    def to_host(tensor, **options):
        copied.append(tensor.data_ptr())
        return copy_to_host(tensor, **options)

    module, copy_to_host = nn.Embedding(2048, 64, device="meta"), tensors.to_host
    mneme.torch.attach(module, cluster, name, init="zeros", durability="memory")
    hidden, copied, summed = torch.ones(2048, 64).cuda().requires_grad_() * 1, [], []
    hidden.register_hook(lambda gradient: summed.append(gradient.data_ptr()))
    other = hidden * 3  # its gradient is added in place, after the lookup's copy has begun
    residual = module.cuda()(torch.arange(2048)) + hidden
    with mock.patch.object(tensors, "to_host", to_host):
        ((residual * 2).sum() + other.sum()).backward()
    assert len(copied) == len(summed) == 1 and copied != summed


def test_the_search_for_ids_is_bounded_in_arguments_that_refer_to_themselves(served, ranker):
    context, ids = {}, inputs(0)[0]
    context.update(dict.fromkeys(range(4), context))
    with mock.patch.object(guesses, "_fields", wraps=guesses._fields) as opened:
        found = served.current().model.call(lambda own, given: own.users(given[1]), (context, ids))
    assert_same(found, ranker.users(ids))
    assert 0 < opened.call_count <= guesses.VALUES_MAX


@pytest.mark.filterwarnings("ignore:.*prototype stage")
def test_the_search_for_ids_leaves_nested_and_sparse_tensors_out():
    ids = torch.ones(2, 2, dtype=torch.int64)
    given = torch.nested.as_nested_tensor(ids.clone()), ids.to_sparse(), ids
    with mock.patch.object(torch.Tensor, "is_cuda", True):  # the stand-in has no such tensors
        assert guesses.place_of(ids, guesses.tensors_on_gpu(given)) == (0, ())
