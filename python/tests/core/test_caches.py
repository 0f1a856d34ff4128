"""Caches: values by name, on every path, and with processes that fail."""

from __future__ import annotations

import json
import multiprocessing
import os
import pathlib
import pickle
import random
import select
import subprocess
from collections.abc import Callable, Iterator
from typing import Any

import mneme
import numpy as np
import pytest
from mneme.adapters import Store
from mneme.lmcache import Connector
from nodes import MNEME, Nodes
from programs import until

LAYOUT = {"engine": "test", "dtype": "bf16", "parallel": {"tp": 2}}
PIECE = 4096


@pytest.fixture
def cache(cluster: mneme.Embedded, name: str) -> Iterator[mneme.Cache]:
    yield cluster.create_cache(name, "32MiB", LAYOUT, piece=PIECE, shards=2)
    cluster.drop(name)


def test_asking_an_existing_cache_for_a_disk_warns(name: str, tmp_path: pathlib.Path) -> None:
    flags = f"dev --data {tmp_path}/data --cache-dir {tmp_path}/cold --listen 127.0.0.1:0"
    command = [*MNEME, *flags.split(), "--no-console"]
    environment = {**os.environ, "XDG_STATE_HOME": str(tmp_path)}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) as dev:
        try:
            assert dev.stdout.readline().startswith(b"ready")
            with mneme.connect(tmp_path / "data/client.toml", deadline=60) as client:
                cold = client.create_cache("cold", "2MiB", disk_bytes="4MiB")
                assert cold.describe()["disk_bytes"] == 4 << 20
                client.create_cache(name, "2MiB")
                with pytest.warns(UserWarning, match="without a disk"):
                    client.create_cache(name, "2MiB", disk_bytes="4MiB", exist_ok=True)
        finally:
            dev.terminate()


def value_of(number: int, length: int) -> bytes:
    return np.random.default_rng(number).bytes(length)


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


def blocks(prompt: str, count: int) -> list[str]:
    return [f"{prompt}{number}" for number in range(count)]


@pytest.fixture
def small(cluster: mneme.Embedded, name: str) -> Iterator[mneme.Cache]:
    """It has room for 32 values, and a put reserves four at a time."""
    yield cluster.create_cache(name, "2MiB", shards=1)
    cluster.drop(name)


@pytest.mark.parametrize("call", ["put", "get", "exists", "locate", "touch"])
def test_a_prompt_loses_its_last_blocks_first(small: mneme.Cache, call: str) -> None:
    prompt, values = blocks("a", 30), [bytearray(20_000) for _ in range(30)]
    for block in prompt:
        small.put([block], values[:1])
    assert all(getattr(small, call)(prompt, *[values] * (call in ("put", "get"))))
    small.put(blocks("b", 9), values[:9])
    assert small.exists(prompt) == [True] * 23 + [False] * 7


def test_a_prompt_that_is_larger_than_the_cache_keeps_its_start(small: mneme.Cache) -> None:
    small.put(blocks("a", 50), [b"value"] * 50)
    assert small.exists(blocks("a", 50)) == [True] * 32 + [False] * 18


def test_small_values_that_overflow_an_answer_are_pulled(cache: mneme.Cache) -> None:
    names, values = blocks("v", 80), [value_of(n, 16_340 + n) for n in range(80)]
    into = [bytearray(len(value)) for value in values]
    assert all(cache.put(names, values)) and all(cache.get(names, into))
    assert into == values


def test_an_adapter_waits_only_briefly_for_earlier_blocks(
    cluster: mneme.Embedded, small: mneme.Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, prompt = Store({}, small.name, config=cluster.config, deadline=30), blocks("a", 2)
    waits = []
    monkeypatch.setattr(
        mneme.Cache, "touch", lambda _, names, deadline: waits.append(deadline) or []
    )
    store.exists(prompt)
    assert store.put(prompt[1:], [[np.zeros(9, np.uint8)]]) == [True]
    assert waits == [0.5]
    store.close()


def test_an_adapter_keeps_the_start_of_a_conversation(
    cluster: mneme.Embedded, small: mneme.Cache
) -> None:
    store, prompt = Store({}, small.name, config=cluster.config), blocks("a", 24)
    for known in (0, 8, 16):
        assert sum(store.exists(prompt[: known + 8])) == known
        for first in (known, known + 4):
            assert all(store.put(prompt[first : first + 4], [[np.zeros(9, np.uint8)]] * 4))
    assert small.describe()["hits"] == 8 + 16
    small.put(blocks("b", 14), [b"value"] * 14)
    assert store.exists(prompt) == [True] * 18 + [False] * 6
    # Lookups may contradict each other.
    assert store.exists(["a1", "a0"]) == [True, True]
    store.close()


@pytest.mark.parametrize("engine", [{}, {"engine": "test"}])
def test_revisions_share_a_cache_but_no_blocks(
    cluster: mneme.Embedded, cache: mneme.Cache, caplog: Any, engine: dict[str, str]
) -> None:
    for revision, is_found in [("1", False), ("2", False), ("1", True), (None, False)]:
        layout = {**LAYOUT, "revision": revision} if revision else LAYOUT
        store = Store(engine, cache.name, layout=layout, config=cluster.config)
        assert ('no "revision"' in caplog.text) == (revision is None)
        assert store.exists(["a"]) == [is_found]
        assert store.put(["a"], [[np.zeros(9, np.uint8)]]) == [True]
        store.close()


def test_an_adapter_logs_each_kind_of_failure_once(
    cluster: mneme.Embedded, cache: mneme.Cache, caplog: Any
) -> None:
    store = Store({}, cache.name, config=cluster.config)
    store.put(["a"], [[np.zeros(5, np.uint8)]])
    for call, buffer, words in [
        (store.get, np.zeros(4, np.uint8), "longer than"),
        (store.get, np.zeros(6, np.uint8), "shorter than"),
        (store.put, np.zeros(cache.value_bytes_max + 1, np.uint8), "largest value"),
        (store.get, np.zeros(10, np.uint8)[::2], "contiguous"),
        (store.put, np.zeros(1, object), "TypeError"),
    ]:
        caplog.clear()
        assert call(["a"], [[buffer]]) == call(["a"], [[buffer]]) == [False]
        assert len(caplog.messages) == 1 and words in caplog.text
    store.close()


def test_a_revoked_certificate_is_an_error(tmp_path: pathlib.Path, caplog: Any) -> None:
    def run(line: str) -> None:
        command = [*MNEME, *line.split(), "--config", nodes.config]
        subprocess.run(command, cwd=tmp_path, check=True, capture_output=True)

    def raises(call: Callable[..., Any], *more: object) -> bool:
        try:
            call(["a"], *more, deadline=1)
        except mneme.UnavailableError as error:
            return "revoked" in str(error)
        return False

    with Nodes(tmp_path, 1) as nodes:
        run("cert issue bob --authority ca --out bob")
        run("cache create kv --bytes 4MiB")
        run("grant kv bob write")
        config = tmp_path / "bob.toml"
        config.write_text(f'catalogue = ["{nodes.catalogue}"]\nidentity = "bob"\n')
        paths = ["auto", "local", "tcp", "quic"]
        stores = [Store({}, "kv", config=str(config), client={"path": path}) for path in paths]
        assert all(store.cache.put(["a"], [b"value"]) == [True] for store in stores)
        run("cert revoke bob")
        for store in stores:
            cache = store.cache
            until(lambda cache=cache: raises(cache.get, [bytearray(9)]))
            until(lambda cache=cache: raises(cache.put, [b"value"]))
            caplog.clear()
            assert store.exists(["a"]) == [False] and "revoked" in caplog.text
        # The node's rejection is enough.
        nodes.kill("meta")
        until(lambda: raises(cache.exists))
        for store in stores:
            store.close()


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


def test_table_calls_on_a_cache_are_refused(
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


def test_a_silent_node_costs_its_own_values(tmp_path: pathlib.Path, caplog: Any) -> None:
    with Nodes(tmp_path, 2) as nodes, mneme.connect(nodes.config) as client:
        cache = client.create_cache("kv", "16MiB", shards=4)
        names = [f"v{n}" for n in range(32)]
        assert all(cache.put(names, [b"value"] * 32))
        kept = [place["node"] == "n0" for place in cache.locate(names)]
        nodes.kill("n1")
        found = cache.get(names, [bytearray(5) for _ in names], deadline=2)
        assert found == [5 if is_kept else None for is_kept in kept]
        assert 0 < cache.failures == kept.count(False)
        assert "node 'n1'" in str(cache.last_failures)
        store = Store({}, "kv", config=nodes.config, deadline=2)
        assert not any(store.exists(names)) and "node 'n1'" in caplog.text
        store.close()
        nodes.start("n1")
        until(lambda: all(cache.put(names, [b"value"] * 32, deadline=1)))
        assert client.cluster.stop_obstacles("n0") == []
        client.cluster.drain("n0", wait=True)

        def are_on_n1() -> bool:
            # A value that the old map has sent to the drained node is a miss afterwards.
            cache.put(names, [b"value"] * 32, deadline=1)
            return {place and place["node"] for place in cache.locate(names)} == {"n1"}

        until(are_on_n1)


def test_a_dropped_cache_is_an_error_although_its_node_is_silent(tmp_path: pathlib.Path) -> None:
    with Nodes(tmp_path, 1) as nodes, mneme.connect(nodes.config, deadline=60) as client:
        cache = client.create_cache("kv", "4MiB")
        with mneme.connect(nodes.config, deadline=60) as operator:
            operator.drop("kv")
        nodes.kill("n0")
        with pytest.raises(mneme.NoTableError):
            until(lambda: cache.exists(["a"], deadline=0.3)[0])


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
