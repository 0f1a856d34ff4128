"""The parts of the plug-in for vLLM that need no vLLM. tests/engines has the others."""

import contextlib
import os
import subprocess
import sys

import mneme
import mneme_vllm
import numpy as np
import pytest
from mneme import salts
from mneme.adapters import Store
from mneme_vllm.step import Layer, Step


def test_without_a_table_it_imports_nothing():
    code = """if True:
        import sys
        before = set(sys.modules)
        import mneme_vllm
        mneme_vllm.register()
        print(*set(sys.modules) - before)"""
    variables = os.environ | {mneme_vllm.VARIABLE: ""}
    assert subprocess.check_output([sys.executable, "-c", code], env=variables) == b"mneme_vllm\n"


def test_with_a_table_it_needs_vllm(monkeypatch):
    monkeypatch.setenv(mneme_vllm.VARIABLE, "ngrams")
    monkeypatch.setitem(sys.modules, "vllm", None)
    with pytest.raises(RuntimeError, match="install vLLM"):
        mneme_vllm.register()


def test_a_rank_catches_up_with_a_scheduler_that_has_heard_of_a_switch_first(cluster, name):
    source = cluster.create_table(f"{name}-source", "dense", 3, "u8", rows=8, shards=1)
    for _ in range(2):
        cluster.publish(name, source=source)
    table = cluster.table(name)
    watch, seen = salts.Watch([table]), set()
    with mneme.connect(cluster.config) as rank:
        own = rank.table(name)
        for _ in range(20):
            table.rollback()
            salts.catch_up(own, watch.version())
            assert salts.Watch([own]).version() == watch.version()
            seen.add(watch.version().salt)
    assert len(seen) == 20


@pytest.mark.parametrize("engine", [{}, {"model": "./model"}])
def test_models_without_a_revision_share_no_blocks(cluster, name, engine):
    cluster.create_cache(name, "4MiB")
    for _ in range(2):
        with contextlib.closing(Store(engine, name, config=cluster.config)) as store:
            assert store.exists(["a"]) == [False]
            assert store.put(["a"], [[np.zeros(9, np.uint8)]]) == store.exists(["a"]) == [True]


def test_the_layers_of_a_step_get_the_rows_of_one_moment(cluster, name):
    table = cluster.create_table(name, "dense", 3, "u8", rows=20, nodes=1)
    step = Step(table)
    layers = [
        Layer(rows, [np.zeros((4, 2, width), np.uint8) for width in (2, 1)])
        for rows in (range(8), range(8, 20))
    ]
    rows = np.arange(60, dtype=np.uint8).reshape(20, 3)
    for tokens in (1, 4, 0, 2):
        table.push(np.arange(20), rows + tokens, mode="assign")
        ids = np.arange(2 * tokens, dtype=np.uint64).reshape(-1, 2)
        for layer in layers:
            step.announce(layer, ids)
        for layer in layers:
            step.gather(layer, ids)
            assert np.array_equal(np.dstack(layer.planes)[:tokens], rows[layer.rows][ids] + tokens)
            table.push(np.arange(20), rows * 0, mode="assign")
    with pytest.raises(mneme.OutOfRangeError):
        step.gather(layers[0], np.array([[0, 8]], np.uint64))
