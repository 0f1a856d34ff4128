"""SGLang's Engram storage, as its own `create_storage` builds it through the entry point."""

from __future__ import annotations

import ast
import json
import math
import pathlib
import subprocess
import sys
import time
import types
from contextlib import ExitStack
from typing import Any

import mneme
import numpy as np
import pytest
import sglang
import torch
from engine import weights
from mneme import engram
from sglang.srt.mem_cache import engram as storages
from sglang.srt.plugins import load_plugins

load_plugins()


def create(name: str, **options: Any) -> Any:
    return storages.create_storage(json.dumps({"backend": "mneme", "table": name, **options}))


def test_looked_up_rows_equal_the_table_s(cluster: mneme.Embedded, name: str) -> None:
    storage, rows = create(name), weights(1)
    storage.initialize(rows)
    got = storage.lookup(torch.tensor([[3, -1], [999, 0]], dtype=torch.int32))
    assert torch.equal(got, torch.stack([rows[3], rows[0] * 0, rows[999], rows[0]]).view(2, 2, -1))
    assert torch.equal(storage.lookup(torch.arange(1000)), rows)
    assert np.array_equal(cluster.table(name).pull(np.arange(1000)), rows.numpy())
    assert storage.lookup(torch.zeros(0, 4, dtype=torch.int64)).shape == (0, 4, 264)
    assert not storage.lookup(torch.tensor(-1)).any()
    for wrong in (1000, -2):
        with pytest.raises(IndexError):
            storage.lookup(torch.tensor([wrong]))
    cluster.drop(name)
    with pytest.raises(mneme.MnemeError):
        for _ in range(10_000):
            assert storage.lookup(torch.tensor([1])).any()
    storage.close()


def test_the_table_wins(name: str) -> None:
    create(name).initialize(weights(1))
    storage = create(name)
    with pytest.warns(RuntimeWarning, match="digest [0-9a-f]+, and the model has [0-9a-f]+"):
        storage.initialize(weights(2))
    assert torch.equal(storage.lookup(torch.arange(1000)), weights(1))
    with pytest.raises(ValueError, match="digest"):
        create(name, verify=True).initialize(weights(2))
    with pytest.raises(ValueError, match="1000 rows of 264 B"):
        create(name).initialize(weights(1)[:10])


def test_other_back_ends_are_left_to_sglang(name: str) -> None:
    with pytest.raises(NotImplementedError):
        storages.create_storage('{"backend": "remote"}')
    with pytest.raises(ValueError, match="tabel"):
        create(name, tabel="t")


class Embedding:
    """What the storage sees of `HiCacheVocabParallelEmbedding`, whose import needs kernels."""

    def __init__(self, name: str, rank: int, size: int) -> None:
        self.storage = create(name, verify=True)
        self.tp_size, first = 2, rank * size
        self.shard_indices = types.SimpleNamespace(
            org_vocab_start_index=first,
            padded_org_vocab_start_index=first,
            num_org_elements_padded=size,
        )

    def _embed_local_shard(self) -> None: ...


class Layer:
    def __init__(self, name: str, layer: int, rank: int, size: int) -> None:
        self.ple_layer_index = layer
        self.embedding = Embedding(name, rank, size)


@pytest.mark.parametrize("is_shared", [False, True])
def test_each_layer_and_rank_has_its_rows(
    cluster: mneme.Embedded, name: str, is_shared: bool
) -> None:
    geometry = engram.Geometry([50, 50], 2, [1, 2], pad=0, vocab=99, model="qwen4-exp")
    sizes = [layer["rows"] for layer in geometry.numbers()["layers"]]
    rows = weights(3)[: sum(sizes)]
    if is_shared:
        table = engram.create_table(cluster, name, geometry, dim=264, dtype="u8")
        table.push(np.arange(len(rows)), rows, mode="assign")
        table.seal()
    for number, whole in enumerate(rows.split(sizes)):
        size = len(whole) // 2 + 3
        for rank, own in enumerate(whole.split(size)):
            layer = Layer(name, number, rank, size)
            layer.embedding.storage.initialize(torch.cat([own, weights(4)])[:size])
            assert torch.equal(layer.embedding.storage.lookup(torch.arange(len(own))), own)
    tables = [table["name"] for table in cluster.list() if table["name"].startswith(name)]
    assert tables == [name] if is_shared else f"{name}.layer1.rank1of2" in tables


def test_engines_come_and_go_and_versions_change(
    cluster: mneme.Embedded, name: str, tmp_path: pathlib.Path
) -> None:
    config = json.dumps({"backend": "mneme", "table": name})
    command = [sys.executable, pathlib.Path(__file__).with_name("engine.py"), config]
    with ExitStack() as stack:

        def start() -> Any:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            return stack.enter_context(subprocess.Popen(command, text=True, **pipes))

        def serves(engine: Any, seed: int) -> bool:
            print("[5, 999]", file=engine.stdin, flush=True)
            return json.loads(engine.stdout.readline()) == weights(seed)[[5, 999]].tolist()

        def all_come_to(seed: int) -> None:
            end = time.monotonic() + 30
            while not all(serves(engine, seed) for engine in engines):
                assert time.monotonic() < end

        engines = [start(), start()]
        assert serves(engines[0], 1) and serves(engines[1], 1)
        generation = cluster.describe(name)["generation"]
        engines[0].kill()
        engines[0] = start()
        assert serves(engines[1], 1) and serves(engines[0], 1)
        assert cluster.describe(name)["generation"] == generation
        np.save(tmp_path / "next.npy", weights(2).numpy())
        cluster.import_file(name, tmp_path / "next.npy", seal=True)
        all_come_to(2)
        cluster.table(name).rollback()
        all_come_to(1)


def test_the_numbers_are_those_of_sglang_s_qwen4_exp() -> None:
    """Runs the model's own methods. Its module cannot be imported without kernels."""
    import sympy

    tree = ast.parse(pathlib.Path(sglang.__path__[0], "srt/models/qwen4_exp.py").read_text())
    (found,) = (n for n in tree.body if getattr(n, "name", "") == "Qwen4ExpNGramEmbedding")
    found.bases = []
    scope = {"torch": torch, "sympy": sympy, "math": math}
    exec(f"from __future__ import annotations\n{ast.unparse(found)}", scope)
    geometry = engram.Geometry([2000, 2000], 4, [1, 7], pad=0, vocab=248_320, model="qwen4-exp")
    for index, layer in enumerate(geometry.numbers()["layers"]):
        model = object.__new__(scope["Qwen4ExpNGramEmbedding"])
        model.config, model.ple_layer_index = types.SimpleNamespace(seed=1234), index
        model.unigram_vocab_size, model.ngram_vocab_size_base, model.ngram_heads = 248_320, 2000, 8
        assert model._build_layer_multipliers(3).tolist() == [int(m) for m in layer["multipliers"]]
        assert model._build_head_vocab_and_offsets()[0] == np.ravel(layer["primes"]).tolist()
