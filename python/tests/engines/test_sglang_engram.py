"""SGLang's Engram storage, as its own `create_storage` builds it through the entry point."""

from __future__ import annotations

import json
import pathlib
import subprocess
import sys
import time
from contextlib import ExitStack
from typing import Any
from unittest import mock

import mneme
import numpy as np
import pytest
import torch
from engine import weights
from sglang.srt.mem_cache import engram as storages
from sglang.srt.model_executor.runner_backend_utils import breakable_cuda_graph as graphs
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
    end = time.monotonic() + 30
    with pytest.raises(mneme.MnemeError):
        while time.monotonic() < end:
            assert storage.lookup(torch.tensor([1])).any()
    storage.close()


def test_each_replay_of_a_breakable_graph_pulls_into_the_captured_buffer(name: str) -> None:
    storage, ids = create(name), torch.tensor([[0, 1]])
    storage.initialize(weights(1))
    recorder = mock.Mock(retain_for_replay=lambda value: value)
    with graphs.use_breakable_capture_recorder(recorder):
        rows = storage.lookup(ids)
    (replay,) = recorder.register_eager_call.call_args.args
    for step in ([3, 999], [7, 7]):
        ids[0] = torch.tensor(step)
        replay()
        assert torch.equal(rows, weights(1)[ids])


def test_an_existing_table_overrides_the_engine_s_rows(name: str) -> None:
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


def test_engines_restart_and_follow_new_versions(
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
