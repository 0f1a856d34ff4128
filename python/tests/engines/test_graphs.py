"""The engines' n-gram modules look rows up inside a CUDA graph, on the stand-in for CUDA."""

from __future__ import annotations

import functools
import time
from contextlib import ExitStack

import checkpoints
import mneme
import numpy as np
import pytest
import test_deepseek as deepseek
from mneme import engram
from ranks import Ranks

TOKENS = 6
#: vLLM has one lookup for both layers, of three launches. SGLang has one for each, of two.
LAUNCHES_MAX = {"vllm": 3, "sglang": 4}
MODELS = [
    *((engine, kind) for engine in LAUNCHES_MAX for kind in ("bf16", "fp8", "fp8 of DeepSeek")),
    *((engine, "mxfp4 of DeepSeek") for engine in LAUNCHES_MAX),
    ("vllm", "nvfp4"),
]


@pytest.fixture(scope="module")
def engines(cluster):
    with ExitStack() as stack:

        @functools.cache
        def started(module, table="any", profile=""):
            return Ranks(stack, module, MNEME_ENGRAM_TABLE=table, MNEME_CUDA_PROFILE=profile)

        yield started


class Model:
    """Two checkpoints that differ in their rows. The first is imported."""

    def __init__(self, cluster, engines, folder, name, engine, kind):
        self.plain = functools.partial(engines, engine, table="")
        self.is_qwen4, self.name = "DeepSeek" not in kind, name
        write = functools.partial(checkpoints.write, mib=1) if self.is_qwen4 else deepseek.write
        self.folders = [write(folder / str(n), kind.split()[0], draw=n) for n in (0, 1)]
        engram.import_checkpoint(cluster, name, self.folders[0])
        self.table = cluster.table(name)

    def input(self, draw):
        texts = np.random.default_rng(draw).integers(0, len(deepseek.WORDS), (2, TOKENS))
        return draw if self.is_qwen4 else texts

    def capture(self, ranks):
        if self.is_qwen4:
            return ranks("capture_qwen4", self.folders[0], self.name, TOKENS)
        return ranks("capture_deepseek", self.folders[0], self.name, self.input(0))

    def rows(self, version, draw):
        """What the engine gives if it holds the rows itself: see also test_deepseek.py."""
        if self.is_qwen4:
            self.plain()("load", self.folders[version])
            return self.plain()("step", TOKENS, draw)[0]
        rows = deepseek.rows_in(self.folders[version], self.table, self.input(draw))
        return rows.reshape(len(rows), -1, *rows.shape[3:])


@pytest.fixture
def model(cluster, engines, tmp_path, name):
    return functools.partial(Model, cluster, engines, tmp_path, name)


@pytest.mark.parametrize(("engine", "kind"), MODELS)
def test_one_graph_gives_the_engine_s_own_bits_through_a_publish_and_a_rollback(
    cluster, engines, model, name, engine, kind
):
    model, ranks = model(engine, kind), engines(f"{engine}_graph")
    ((waits, launches),) = model.capture(ranks)
    assert waits == 0 and 0 < launches <= LAUNCHES_MAX[engine]
    assert np.array_equal(ranks("serve", model.input(1))[0], model.rows(0, 1))
    versions = [model.rows(version, 2) for version in (0, 1)]

    def comes_to(wanted):
        until = time.monotonic() + 30
        while not np.array_equal(rows := ranks("serve", model.input(2))[0], wanted):
            # Only in SGLang may the layers of a step have different versions.
            for part in [...] if engine == "vllm" else [0, 1]:
                assert any(np.array_equal(rows[part], own[part]) for own in versions)
            assert time.monotonic() < until

    engram.import_checkpoint(cluster, name, model.folders[1])
    comes_to(versions[1])
    model.table.rollback()
    comes_to(versions[0])


@pytest.mark.parametrize("engine", LAUNCHES_MAX)
def test_a_failed_lookup_raises_before_tokens_leave_and_from_then_on(engines, model, engine):
    model, ranks = model(engine, "fp8 of DeepSeek"), engines(f"{engine}_graph")
    model.capture(ranks)
    with pytest.raises(mneme.OutOfRangeError):
        ranks("serve", model.input(1), wrong=True)
    with pytest.raises(mneme.MnemeError, match="has failed"):
        ranks("serve", model.input(1))


def test_each_rank_of_vllm_looks_up_its_own_heads(model):
    model = model("vllm", "fp8 of DeepSeek")
    with ExitStack() as stack:
        ranks = Ranks(stack, "vllm_graph", 2, MNEME_ENGRAM_TABLE="any")
        assert [waits for waits, _ in model.capture(ranks)] == [0, 0]
        rows, wanted = np.concatenate(ranks("serve", model.input(1)), 2), model.rows(0, 1)
    assert np.array_equal(rows[:, :, :-1], wanted) and not rows[:, :, -1].any()


@pytest.mark.parametrize("kind", ["fp8", "fp8 of DeepSeek"])
@pytest.mark.parametrize("engine", LAUNCHES_MAX)
def test_the_host_pulls_for_a_gpu_without_a_way(engines, model, engine, kind):
    model, ranks = model(engine, kind), engines(f"{engine}_graph", profile="blind,no-read-only")
    ((_, launches),) = model.capture(ranks)
    assert not launches
    assert np.array_equal(ranks("serve", model.input(0))[0], model.rows(0, 0))


def test_sglang_splits_a_large_lookup(engines, model):
    model, ranks = model("sglang", "fp8 of DeepSeek"), engines("sglang_graph")
    ranks("in_pieces", 50)
    ((_, launches),) = model.capture(ranks)
    assert launches > LAUNCHES_MAX["sglang"]
    assert np.array_equal(ranks("serve", model.input(1))[0], model.rows(0, 1))
    ranks("in_pieces", 1 << 18)


@pytest.mark.parametrize("engine", LAUNCHES_MAX)
def test_a_rank_that_cannot_be_checked_traps(model, engine):
    model = model(engine, "fp8 of DeepSeek")
    with ExitStack() as stack:
        ranks = Ranks(stack, f"{engine}_graph", MNEME_ENGRAM_TABLE="any")
        ranks("with_a_tier")
        model.capture(ranks)
        assert np.array_equal(ranks("serve", model.input(1))[0], model.rows(0, 1))
        with pytest.raises(RuntimeError, match="CUDA|cu[A-Z]"):
            ranks("serve", model.input(1), wrong=True)
