"""`mneme.torch.Engram` with tokens on a GPU, against the same module with tokens on the host."""

from __future__ import annotations

from torch_devices import Stream, assert_same, captured, launches, no_wait, torch  # isort: skip

import copy
import dataclasses
import os
import pickle
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import mneme
import numpy as np
import pytest
from mneme import engram, gpu
from mneme.torch import Engram
from programs import until

GEOMETRY = engram.Geometry(sizes=[101, 211], heads=2, layers=[1, 5], pad=2, vocab=50)
ROWS = sum(layer["rows"] for layer in GEOMETRY.numbers()["layers"])
KEYS = np.arange(ROWS)
TOKENS = torch.randint(-1, 50, (3, 7), generator=torch.Generator().manual_seed(0))
OTHERS = TOKENS.flip(1)

#: The dtype and the width of each plane.
FORMATS = {
    "f32": {"values": ("f32", 5)},
    "f16": {"values": ("f16", 6)},
    "bf16": {"values": ("bf16", 8)},
    "fp8": {"values": ("f8e4m3", 8)},
    "i8": {"values": ("i8", 8)},
    "fp8 with exponents": {"weight": ("f8e4m3", 32), "scale": ("u8", 4)},
    "fp8 with floats": {"weight": ("f8e4m3", 32), "scale": ("f32", 2)},
    "mxfp4": {"weight": ("u8", 32), "scale": ("u8", 2)},
    "nvfp4": {"weight": ("u8", 16), "scale": ("f8e4m3", 2)},
}
FLOATS = {"f32": "float32", "f16": "float16", "bf16": "bfloat16", "f8e4m3": "float8_e4m3fn"}


def create(client, name, geometry=GEOMETRY, **options):
    options = {"optimizer": None, "shards": 2, "durability": "memory", **options}
    return engram.create_table(client, name, geometry, **options)


def fill(table, seed):
    rows = np.random.default_rng(seed).random((table.describe()["rows"], 4), np.float32)
    table.push(np.arange(len(rows)), rows, mode="assign")
    return table


def random_plane(name, dtype, width):
    if dtype in FLOATS:
        return torch.randn(ROWS, width).to(getattr(torch, FLOATS[dtype]))
    low, high = (120, 135) if name == "scale" else (0, 256)
    codes = torch.randint(low, high, (ROWS, width), dtype=torch.uint8)
    return codes.view(torch.int8) if dtype == "i8" else codes


@pytest.fixture
def table(cluster, name):
    """A mutable table, so that a push shows when rows were fetched."""
    return fill(create(cluster, name, dim=4), 0)


@pytest.fixture(autouse=True)
def lasting_prefetches(monkeypatch):
    """A busy host may need seconds between a prefetch and its call."""
    monkeypatch.setattr("mneme.torch.engram_gpu._PERIOD_SECONDS", 600)


@pytest.fixture
def made():
    """Counts the lookup objects that are made."""
    with mock.patch.object(gpu, "Lookup", side_effect=gpu.Lookup) as spy:
        yield spy


def step(module, tokens, last=None):
    module.prefetch(tokens, last)
    return [module(tokens, layer, last) for layer in module.layers]


def await_pulls(module, count):
    """Waits until the prefetch of a mutable table has its rows."""
    until(lambda: sum(own.stats()["pulls"] for own in module._lookups._all) >= count)


@pytest.mark.parametrize("format", FORMATS)
def test_each_format_has_the_bits_of_the_host(cluster, name, format):
    torch.manual_seed(0)
    planes = {plane: random_plane(plane, *own) for plane, own in FORMATS[format].items()}
    table = create(cluster, name, planes=[(plane, *own) for plane, own in FORMATS[format].items()])
    rows = torch.cat([*planes.values()], 1) if format == "mxfp4" else planes.get("values", planes)
    table.push(KEYS, rows, mode="assign")
    table.seal()
    module, tokens = Engram(table), TOKENS.cuda()
    for module.dtype in torch.float32, torch.float16, torch.bfloat16:
        module(tokens)
        with no_wait():
            rows = module(tokens)
        assert_same(rows, module(TOKENS))


@pytest.mark.parametrize("quantize", ["int8", "int4"])
def test_quantized_rows_have_the_bits_of_the_host(cluster, name, table, quantize):
    cluster.publish(f"{name}.small", source=table, quantize=quantize)
    module = Engram(cluster.table(f"{name}.small"))
    assert_same(module(TOKENS.cuda()), module(TOKENS))


@pytest.mark.parametrize("rule", ["eos", "qwen4", "vocabulary"])
def test_all_arguments_mean_what_they_do_on_the_host(cluster, name, rule):
    vocabulary = np.arange(50) // 2 if rule == "vocabulary" else None
    changes = {"qwen4": {"model": "qwen4-exp", "sizes": [101] * 3}, "eos": {}}
    changes["vocabulary"] = {"vocab": None, "vocabulary": vocabulary}
    table = fill(create(cluster, name, dataclasses.replace(GEOMETRY, **changes[rule]), dim=4), 0)
    options = {"vocabulary": vocabulary, "eos": None if rule == "qwen4" else 4}
    texts = TOKENS % 7 - 1
    views = lambda t: (t, t[0], t.T, t[:, ::2], t[:, :0], t[:0], t.int(), t.short())  # noqa: E731
    for module in Engram(table, **options), Engram(table, 5, **options):
        for tokens, on_gpu in zip(views(texts), views(texts.cuda())):
            for layer, last in (None, None), (1, 2), (5, 99), (None, 0):
                wanted = module(tokens, layer, last)
                assert_same(module(on_gpu, layer, last), wanted)
                module.prefetch(on_gpu, last)
                assert_same(module(on_gpu, layer, last), wanted)


def test_bad_arguments_raise_at_once(table):
    module, tokens = Engram(table), TOKENS.cuda()
    with pytest.raises(mneme.InvalidError, match="layer 2"):
        module(tokens, 2)
    with pytest.raises(mneme.InvalidError, match="shape"):
        module(tokens[None])
    with pytest.raises(TypeError, match="integers"):
        module(tokens.float())


def test_the_host_reads_what_the_kernel_cannot(cluster, name, table):
    module = Engram(table, dtype=torch.float64)
    assert_same(module(TOKENS.cuda()), module(TOKENS))

    module = Engram(table)
    with mock.patch.object(gpu, "Lookup", side_effect=gpu.UnsupportedError("no driver")) as tried:
        assert_same(torch.stack(step(module, TOKENS.cuda())), module(TOKENS))
    assert tried.call_count == 1

    planes = [("scale", "f32", 1), ("weight", "f16", 4)]
    reversed_planes = create(cluster, f"{name}.planes", planes=planes)
    reversed_planes.push(KEYS, {own[0]: random_plane(*own) for own in planes}, mode="assign")
    module = Engram(reversed_planes)
    assert_same(module(TOKENS.cuda()), module(TOKENS))


def test_trained_rows_keep_their_gradients(cluster, name):
    module = Engram(fill(create(cluster, name, dim=4, optimizer="sgd"), 0), freeze=False)
    tokens = TOKENS.cuda()
    assert module(tokens).requires_grad
    assert_same(module.eval()(tokens), module(TOKENS))


@pytest.mark.parametrize("is_sealed", [True, False])
def test_a_step_has_three_launches_and_no_wait(table, is_sealed):
    if is_sealed:
        table.seal()
    module, tokens = Engram(table, dtype=torch.bfloat16), TOKENS.cuda()
    warm = step(module, tokens, 1), module(tokens)
    with Stream().held(), no_wait():
        with launches(3):
            rows = step(module, tokens, 1)
        with launches(2):
            together = module(tokens)
        module.check()
    assert_same(torch.stack(rows), module(TOKENS, last=1))
    assert_same(together, warm[1])


@pytest.mark.parametrize("is_inference", [False, True])
def test_only_the_same_tokens_take_prefetched_rows_and_only_once(table, is_inference):
    def prefetched(call):
        """Whether the rows of each call are those from before a push."""
        fill(table, 0)
        module, tokens = Engram(table), TOKENS.cuda()
        module.prefetch(tokens)
        await_pulls(module, 1)
        old = module(TOKENS, 1)
        fill(table, 1)
        others = OTHERS.cuda()
        with no_wait():
            given = call(tokens, others)
            rows = [module(own, 1) for own in given]
        for own, found in zip(given, rows):
            assert found.cpu().equal(old) or found.cpu().equal(module(own.cpu(), 1))
        return [found.cpu().equal(old) for found in rows]

    with torch.inference_mode(is_inference):
        assert prefetched(lambda tokens, _: [tokens, tokens]) == [True, False]
        assert prefetched(lambda tokens, _: [tokens.clone(), tokens]) == [True, False]
        assert prefetched(lambda tokens, _: [tokens[1:], tokens]) == [False, True]
        assert prefetched(lambda _, others: [others]) == [False]
        assert prefetched(lambda tokens, others: [tokens.copy_(others)]) == [False]


def test_equal_tokens_make_no_second_pull(table):
    module = Engram(table)
    with torch.inference_mode():
        rows = step(module, TOKENS.cuda())
    assert_same(torch.stack(rows), module(TOKENS))
    await_pulls(module, 1)
    assert module._lookups._all[0].stats()["pulls"] == 1


def test_tokens_on_the_gpu_take_a_prefetch_of_the_host(table):
    module = Engram(table)
    old = module(TOKENS)
    module.prefetch(TOKENS)
    assert_same(module(TOKENS.cuda(), 1), old[0])
    fill(table, 1)
    assert_same(module(TOKENS.cuda(), 5), old[1])


def test_a_prefetch_that_nobody_takes_spoils_nothing(table):
    module, tokens, others = Engram(table), TOKENS.cuda(), OTHERS.cuda()
    module.prefetch(others)
    module.prefetch(tokens)
    plain = captured(lambda: module(tokens))
    untaken = captured(lambda: (module(others), module.prefetch(tokens))[0])
    after_untaken = captured(lambda: module(tokens))
    for seed in 1, 2:
        fill(table, seed)
        for replay, texts in (plain, TOKENS), *[(untaken, OTHERS)] * 2, (after_untaken, TOKENS):
            assert_same(replay(), module(texts))
        assert_same(module(tokens), module(TOKENS))
    module.check()


def test_a_prefetch_that_nobody_takes_ends_by_itself(table, monkeypatch):
    monkeypatch.setattr("mneme.torch.engram_gpu._PERIOD_SECONDS", 0.01)
    module, tokens = Engram(table), TOKENS.cuda()
    with torch.cuda.stream(torch.cuda.Stream()):
        module.prefetch(tokens)
    until(lambda: module._lookups._all[0].stats()["lookups"] == 1)
    fill(table, 1)
    assert_same(module(tokens), module(TOKENS))


def test_a_prefetch_on_the_stream_of_a_later_capture_stays_out_of_the_graph(table):
    module, tokens, stream = Engram(table), TOKENS.cuda(), torch.cuda.Stream()
    with torch.cuda.stream(stream):
        module.prefetch(tokens)
    with torch.cuda.graph(graph := torch.cuda.CUDAGraph(), stream=stream):
        rows = torch.stack(step(module, tokens))
    fill(table, 1)
    with torch.cuda.stream(stream):
        graph.replay()
        assert_same(rows, module(TOKENS))
        assert_same(module(tokens), rows)
    module.check()


@pytest.mark.parametrize("is_inference", [False, True])
def test_a_graph_follows_its_tokens_a_publish_and_a_rollback(cluster, name, table, is_inference):
    cluster.publish(f"{name}.live", source=table)
    module = Engram(live := cluster.table(f"{name}.live"))
    first, second = Engram(table)(OTHERS), Engram(fill(table, 1))(OTHERS)
    with torch.inference_mode(is_inference):
        tokens = TOKENS.cuda()
        replay = captured(lambda: torch.stack(step(module, tokens)))
        assert_same(replay(), module(TOKENS))
        tokens.copy_(OTHERS)

    def shows(wanted):
        rows = replay().cpu()
        assert rows.equal(first) or rows.equal(second)
        return rows.equal(wanted)

    assert shows(first)
    cluster.publish(live.name, source=table)
    until(lambda: shows(second))
    live.rollback()
    until(lambda: shows(first))
    module.check()


def test_a_prefetch_outlasts_a_publish(cluster, name, table):
    cluster.publish(f"{name}.live", source=table)
    module, tokens = Engram(live := cluster.table(f"{name}.live")), TOKENS.cuda()
    old = module(TOKENS)
    module.prefetch(tokens)
    if module._lookups._all[0].ways[0] != "direct":
        await_pulls(module, 1)
    torch.cuda.synchronize()
    cluster.publish(live.name, source=fill(table, 1))
    until(lambda: not module(TOKENS).equal(old))
    assert_same(module(tokens), old)
    assert_same(module(tokens), module(TOKENS))


def test_a_compiled_model_looks_up_between_its_graphs(table):
    module, tokens = Engram(table), TOKENS.cuda()
    compiled = torch.compile(lambda own: sum(step(module, own)) * 2, backend="eager")
    assert_same(compiled(tokens), module(TOKENS).sum(0) * 2)


def test_more_tokens_get_a_larger_lookup_and_graphs_keep_theirs(table, made):
    module, few, many = Engram(table), TOKENS.cuda(), TOKENS.repeat(5, 5).cuda()
    replays = [captured(lambda own=own: module(own)) for own in (few, many)]
    module.prefetch(few)
    for tokens in many, few, many[:, 1:]:
        assert_same(module(tokens), module(tokens.cpu()))
    assert [call.args[1] for call in made.call_args_list] == [256, 1024] * 2
    assert len(module._lookups._all) == 3
    for replay, tokens in zip(replays, (few, many)):
        assert_same(replay(), module(tokens.cpu()))


@pytest.mark.parametrize(("streams", "most"), [(1, 1), (8, 4)])
def test_threads_share_a_few_lookups(table, made, streams, most):
    module, barrier = Engram(table), threading.Barrier(16)
    chosen = [torch.cuda.Stream() for _ in range(streams)]

    def run(number):
        texts = (TOKENS + number) % 50
        with torch.cuda.stream(chosen[number % streams]):
            tokens = texts.cuda()
            barrier.wait()
            for rows in [step(module, tokens) for _ in range(5)]:
                assert_same(torch.stack(rows), module(texts))

    with ThreadPoolExecutor(16) as threads:
        list(threads.map(run, range(16)))
    assert made.call_count == most


def test_a_prefetch_may_be_on_another_stream_than_its_layers(table, made):
    module, tokens, side = Engram(table), TOKENS.cuda(), torch.cuda.Stream()

    def forked():
        side.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(side):
            module.prefetch(tokens)
        return [module(tokens, layer) for layer in module.layers]

    forked()
    with torch.cuda.stream(side):
        held = Stream().held()
    with held:
        rows = forked()
    assert_same(torch.stack(rows), module(TOKENS))
    for replay in [captured(lambda: [forked(), forked()][1]) for _ in range(2)]:
        assert_same(torch.stack(replay()), module(TOKENS))
    assert made.call_count == 2, "one for the graphs, and one outside them"


def test_rows_are_on_the_device_of_their_tokens(table):
    if torch.cuda.device_count() < 2:
        pytest.skip("it needs two GPUs")
    module = Engram(table)
    module.prefetch(TOKENS.cuda(0))
    for index in 1, 0:
        rows = module(TOKENS.cuda(index))
        assert rows.device.index == index
        assert_same(rows, module(TOKENS))


def test_the_layers_of_a_step_are_ordinary_tensors(table):
    module, tokens = Engram(table), TOKENS.cuda()
    module.prefetch(tokens)
    with torch.inference_mode():
        module(tokens, 1)
    rows = module(tokens, 5)
    assert not rows.is_inference() and rows._base is None


def test_copies_and_a_forked_child_have_lookups_of_their_own(table):
    module, tokens = Engram(table), TOKENS.cuda()
    wanted = module(TOKENS)
    module.prefetch(tokens)
    for own in copy.deepcopy(module), pickle.loads(pickle.dumps(module)):
        assert_same(own(tokens), wanted)
    with warnings.catch_warnings(action="ignore"):  # of a fork with threads
        child = os.fork()
    if child == 0:
        try:
            os._exit(not torch.stack(step(module, TOKENS)).equal(wanted))
        finally:
            os._exit(2)
    assert os.waitpid(child, 0)[1] == 0
    assert_same(module(tokens), wanted)


@pytest.mark.parametrize("report", ["check", "forward", "prefetch"])
def test_a_token_outside_the_vocabulary_gives_nan_and_then_an_error(table, report):
    module, tokens = Engram(table), TOKENS.cuda()
    wrong = tokens + 50
    assert module(wrong).isnan().all()
    with pytest.raises(mneme.InvalidError, match="vocabulary"):
        getattr(module, report)(*[tokens] * (report != "check"))
    assert_same(module(tokens), module(TOKENS))


def test_a_failure_outlives_the_lookup_that_a_larger_one_replaces(table):
    module, many = Engram(table), TOKENS.repeat(5, 5).cuda()
    wrong = TOKENS.cuda() + 50
    module(many[:1])
    module.prefetch(wrong)
    with pytest.raises(mneme.InvalidError, match="vocabulary"):
        module(many)
        torch.cuda.synchronize()
        module.check()


def test_a_graph_of_a_dropped_table_fails(cluster, table):
    module, tokens = Engram(table), TOKENS.cuda()
    replay = captured(lambda: module(tokens))
    cluster.drop(table.name)
    until(lambda: replay().isnan().all())  # the nodes learn of it a moment later
    with pytest.raises(mneme.MnemeError, match=table.name):
        module.check()


@pytest.mark.parametrize("is_sealed", [True, False])
def test_a_table_that_is_created_again_behaves_as_on_the_host(cluster, table, is_sealed):
    def outcome(tokens):
        try:
            rows = module(tokens).tolist()
            module.check()
        except mneme.MnemeError as error:
            return type(error)
        return rows

    if is_sealed:
        table.seal()
    module = Engram(table)
    before = outcome(TOKENS)
    assert outcome(TOKENS.cuda()) == before
    for geometry in GEOMETRY, dataclasses.replace(GEOMETRY, seed=7):
        cluster.drop(table.name)
        again = fill(create(cluster, table.name, geometry, dim=4), 1)
        if is_sealed:
            again.seal()
        until(lambda: outcome(TOKENS.cuda()) == outcome(TOKENS) != before)


def test_a_closed_client_raises(cluster, table):
    table.seal()
    with mneme.connect(cluster.config, deadline=30) as client:
        module, tokens = Engram(client.table(table.name)), TOKENS.cuda()
        module(tokens).cpu()
    with pytest.raises(mneme.MnemeError, match="closed"):
        assert module(tokens).isnan().all()
        module.check()


def test_a_negated_view_is_refused(cluster, name):
    table, ids = cluster.create_table(f"{name}.plain"), torch._neg_view(torch.tensor([1]).cuda())
    with mneme.gpu.Lookup(table, 1) as lookup, pytest.raises(mneme.InvalidError, match="negated"):
        lookup(ids)
