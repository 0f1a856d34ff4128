"""The parts of the plug-in for vLLM that need no vLLM. tests/engines has the others."""

import os
import subprocess
import sys

import mneme
import mneme_vllm
import numpy as np
import pytest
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


def test_a_step_logs_a_change_of_version(cluster, name, caplog):
    cluster.create_table(f"{name}-source", "dense", 3, "u8", rows=8)
    cluster.publish(name, source=f"{name}-source")
    step, layer = Step(cluster.table(name)), Layer(range(8), [np.zeros((1, 2, 3), np.uint8)])
    for logged in range(2):
        step.gather(layer, np.zeros((1, 2), np.uint64))
        assert caplog.text.count("prefix caches keep") == logged
        cluster.publish(name, source=f"{name}-source")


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
