"""Caches: values by name, on every path, and with processes that fail."""

from __future__ import annotations

import json
import multiprocessing
import os
import pathlib
import pickle
import random
import select
import time
from collections.abc import Iterator
from typing import Any, Callable

import mneme
import numpy as np
import pytest
from mneme.lmcache import Connector
from nodes import Nodes

LAYOUT = {"engine": "test", "dtype": "bf16", "parallel": {"tp": 2}}
PIECE = 4096


@pytest.fixture
def cache(cluster: mneme.Embedded, name: str) -> Iterator[mneme.Cache]:
    yield cluster.create_cache(name, "32MiB", LAYOUT, piece=PIECE, shards=2)
    cluster.drop(name)


def value_of(number: int, length: int) -> bytes:
    return np.random.default_rng(number).bytes(length)


def until(what: Callable[[], Any]) -> None:
    end = time.monotonic() + 60
    while not what():
        assert time.monotonic() < end


@pytest.mark.parametrize("path", ["local", "tcp", "quic"])
def test_values_come_back(cluster: mneme.Embedded, cache: mneme.Cache, path: str) -> None:
    lengths = [0, 1, PIECE - 1, PIECE, PIECE + 1, 100_000, cache.value_bytes_max]
    names, values = [f"v{n}" for n in lengths], [value_of(n, n) for n in lengths]
    with mneme.connect(cluster.config, path=path) as client:
        own = client.cache(cache.name, LAYOUT)
        assert own.exists(names) == [False] * 7
        assert own.put(names, [[v[:10], v[10:]] for v in values]) == [True] * 7
        into = [[bytearray(n // 3), np.empty(n - n // 3 + 5, np.uint8)] for n in lengths]
        assert own.get([*names, b"\xff"], [*into, bytearray(9)]) == [*lengths, None]
        for value, (first, second) in zip(values, into):
            assert (bytes(first) + second.tobytes())[: len(value)] == value
        place, nowhere = own.locate([names[5], "none"])
        assert (place["length"], place["tier"], place["path"]) == (100_000, "dram", path)
        assert place["predicted_us"] > 0 and place["node"] and nowhere is None
        assert own.failures == 0


def test_a_name_keeps_its_first_value_until_it_is_deleted(cache: mneme.Cache) -> None:
    out = bytearray(3)
    assert cache.put(["a", "a"], [b"one", b"two"]) == [True, True]
    assert pickle.loads(pickle.dumps(cache)).get([b"a"], [out]) == [3] and out == b"one"
    assert cache.get(["a"], [bytearray(2)]) == [None]
    assert cache.delete(["a", "b"]) == [True, False]
    assert cache.put(["a"], [b"new"]) == [True]
    assert cache.get(["a"], [out]) == [3] and out == b"new"
    assert cache.put([], []) == cache.get([], []) == []


def test_the_least_recently_used_values_go(cache: mneme.Cache) -> None:
    value = bytes(1 << 20)
    for number in range(80):
        assert cache.put([f"v{number}"], [value]) == [True]
        assert cache.exists(["v0"]) == [True]
    assert cache.exists(["v1", "v79"]) == [False, True]
    described = cache.describe()
    assert (described["values"], described["evictions"]) == (32, 48)


def test_what_does_not_fit_is_refused(cluster: mneme.Embedded, cache: mneme.Cache) -> None:
    with pytest.raises(mneme.InvalidError, match="dtype"):
        cluster.cache(cache.name, {**LAYOUT, "dtype": "f16"})
    with pytest.raises(mneme.LimitError):
        cache.put(["a", "b"], [b"", bytes(cache.value_bytes_max + 1)])
    assert cache.exists(["a"]) == [False]
    out = bytearray(8)
    for wrong in ([b"readonly"] * 2, [out, out], [out], [out, np.zeros(8)[::2]]):
        with pytest.raises(mneme.InvalidError):
            cache.get(["a", "b"], wrong)
    with pytest.raises(mneme.TableExistsError):
        cluster.create_cache(cache.name, "32MiB", LAYOUT)
    cluster.create_cache(cache.name, "32MiB", LAYOUT, piece=PIECE, exist_ok=True)
    assert cache.name in [found["name"] for found in cluster.caches()]


def test_a_cache_is_no_table(
    cluster: mneme.Embedded, cache: mneme.Cache, tmp_path: pathlib.Path
) -> None:
    table = cluster.table(cache.name)
    for call in (
        lambda: table.push([0], np.zeros((1, PIECE), np.uint8), mode="assign"),
        table.seal,
        table.view,
        lambda: table.export_file(tmp_path / "out.npy"),
        lambda: table.set(replicas=2),
        lambda: table.set(durability="disk"),
        lambda: cluster.snapshots(tmp_path).create([cache.name]),
    ):
        with pytest.raises(mneme.MnemeError, match="cache|sealed"):
            call()
    with pytest.raises(mneme.InvalidError, match="not a cache"):
        cluster.cache(cluster.create_table(f"{cache.name}.plain").name)


def test_lmcache_s_connector_reports_each_key(cluster: mneme.Embedded, cache: mneme.Cache) -> None:
    with pytest.raises(mneme.InvalidError, match="engine"):
        Connector(cache.name, config=cluster.config, layout={**LAYOUT, "engine": "other"})
    connector = Connector(cache.name, config=cluster.config, layout=LAYOUT)

    def result(batch: int) -> Any:
        assert select.select([connector.event_fd()], [], [], 30)[0]
        ((done, is_ok, _, each),) = connector.drain_completions()
        assert done == batch and not select.select([connector.event_fd()], [], [], 0)[0]
        return is_ok, each

    views = [memoryview(bytes(n)) for n in (5, 6, cache.value_bytes_max + 1)]
    assert result(connector.submit_batch_set("abc", views)) == (False, [True, True, False])
    into = [memoryview(bytearray(6)) for _ in range(3)]
    assert result(connector.submit_batch_get("abc", into)) == (True, [False, True, False])
    assert result(connector.submit_batch_delete("bc")) == (True, [True, False])
    assert result(connector.submit_batch_exists("ab")) == (True, [True, False])
    assert connector.failures == 1
    connector.close()


def test_a_silent_node_costs_its_own_values(tmp_path: pathlib.Path) -> None:
    with Nodes(tmp_path, 2) as nodes, mneme.connect(nodes.config) as client:
        cache = client.create_cache("kv", "16MiB", shards=4)
        names = [f"v{n}" for n in range(32)]
        assert all(cache.put(names, [b"value"] * 32))
        kept = [place["node"] == "n0" for place in cache.locate(names)]
        nodes.kill("n1")
        found = cache.get(names, [bytearray(5) for _ in names], deadline=0.5)
        assert found == [5 if is_kept else None for is_kept in kept]
        assert 0 < cache.failures == kept.count(False)
        nodes.start("n1")
        until(lambda: all(cache.put(names, [b"value"] * 32, deadline=1)))
        assert client.cluster.stop_obstacles("n0") == []
        client.cluster.drain("n0", wait=True)
        until(lambda: all(cache.put(names, [b"value"] * 32, deadline=1)))
        assert {place["node"] for place in cache.locate(names)} == {"n1"}


def stress(config: str, path: str, stop: Any, hits: Any) -> None:
    """Each put has other bytes. Its first 16 say which, and for which name."""
    with mneme.connect(config, path=path, deadline=0.5) as client:
        until(lambda: _opens(client))
        cache, out = client.cache("kv"), [bytearray(300_000) for _ in range(4)]
        while not stop.value:
            numbers = [random.randrange(150) for _ in range(4)]
            names = [str(number) for number in numbers]
            for number, length, got in zip(numbers, cache.get(names, out), out):
                if length is not None:
                    own, seed = np.frombuffer(got[:16], np.uint64).tolist()
                    assert own == number and got[16:length] == value_of(seed, seed % 299_000)
                    hits.value += 1
            seeds = [random.getrandbits(63) for _ in numbers]
            heads = [np.array(pair, np.uint64) for pair in zip(numbers, seeds)]
            cache.put(names, [[h, value_of(s, s % 299_000)] for h, s in zip(heads, seeds)])
            cache.delete([str(random.randrange(150))])


def _opens(client: mneme.Client) -> bool:
    try:
        return bool(client.cache("kv"))
    except mneme.UnavailableError:
        return False


def test_no_get_returns_other_bytes_while_processes_die(tmp_path: pathlib.Path) -> None:
    """I-14, with real processes: under eviction, restarts of nodes, and writers that are killed."""
    spawn = multiprocessing.get_context("spawn")
    stop, hits = spawn.RawValue("b", 0), [spawn.RawValue("q", 0) for _ in range(3)]
    with Nodes(tmp_path, 2) as nodes, mneme.connect(nodes.config, deadline=60) as client:
        cache = client.create_cache("kv", "8MiB", piece=PIECE, shards=2)

        def worker(index: int) -> Any:
            arguments = (nodes.config, ["local", "tcp", "quic"][index], stop, hits[index])
            process = spawn.Process(target=stress, args=arguments, daemon=True)
            process.start()
            return process

        def all_advance() -> None:
            goals = [count.value + 100 for count in hits]
            until(
                lambda: (
                    not all(process.is_alive() for process in workers)
                    or all(count.value >= goal for count, goal in zip(hits, goals))
                    or time.sleep(0.01)
                )
            )
            assert all(process.is_alive() for process in workers)

        workers = [worker(index) for index in range(3)]
        try:
            for number in range(30 if os.environ.get("MNEME_SOAK") else 1):
                all_advance()
                nodes.kill(f"n{number % 2}")
                nodes.start(f"n{number % 2}")
                workers[number % 3].kill()
                workers[number % 3] = worker(number % 3)
                all_advance()
            until(lambda: cache.describe()["evictions"] > 0)
        finally:
            stop.value = 1
            for process in workers:
                process.join()
        assert [process.exitcode for process in workers] == [0, 0, 0], json.dumps(cache.describe())
