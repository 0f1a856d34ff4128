"""Pulls of the sums of bags, which the nodes add up."""

from __future__ import annotations

import asyncio
import itertools
import pathlib
import signal
import threading
import time
from collections.abc import Iterator
from typing import Any

import mneme
import numpy as np
import pytest
from nodes import Nodes
from programs import until


@pytest.fixture(params=["tcp", "quic", "local"])
def client(cluster: mneme.Embedded, request: pytest.FixtureRequest) -> Iterator[mneme.Client]:
    with mneme.connect(cluster.config, path=request.param, deadline=30) as client:
        yield client


def in_order(rows: Any, offsets: Any) -> Any:
    sums = np.zeros((len(offsets), rows.shape[1]), np.float32)
    bags = np.searchsorted(offsets, np.arange(len(rows)), "right") - 1
    np.add.at(sums, bags, rows.astype(np.float32))
    return sums


def test_one_node_gives_the_bits_of_a_sum_in_order(client: mneme.Client, name: str) -> None:
    random = np.random.default_rng(1)
    source = client.create_table(name, dim=70, shards=1, default=0.1, durability="memory")
    source.push(np.arange(450), random.normal(size=(450, 70)).astype("f4"), mode="assign")
    client.publish(f"{name}-f16", source=source, cast="f16")
    client.publish(f"{name}-int4", source=source, quantize="int4")
    # The ids take several frames. Some have no row, and some bags are empty.
    ids = random.integers(500, size=16_000)
    offsets = np.sort([0, 0, *random.integers(len(ids), size=3000), len(ids)])
    tables: list[Any] = [source, f"{name}-f16", f"{name}-int4"]
    rows = client.pull_many(dict.fromkeys(tables, ids))
    sums = client.pull_many(dict.fromkeys(tables, ids), offsets=dict.fromkeys(tables, offsets))
    for table in tables:
        assert np.array_equal(sums[table], in_order(rows[table], offsets))
    bags = dict.fromkeys(tables, [0, 0, 7])
    few = client.pull_many(dict.fromkeys(tables, ids[:50]), offsets=bags)
    for table in tables:
        assert np.array_equal(few[table], in_order(rows[table][:50], [0, 0, 7]))
    one_bag = client.pull_many({source: ids}, offsets={source: [0]})[source]
    assert np.array_equal(one_bag, in_order(rows[source], [0]))


def test_each_node_adds_up_its_own_rows_if_that_saves_bytes(cluster, name) -> None:
    table = cluster.create_table(name, dim=1, shards=2)
    nodes = [table.where(key)["node"] for key in range(20)]
    first = (key for key in range(20) if nodes[key] == nodes[0])
    keys = [next(first), next(key for key in range(20) if nodes[key] != nodes[0]), next(first)]
    table.push(keys, [[1e9], [1], [-1e9]], mode="assign")
    # A bag saves 8 bytes.
    for path, bags, wanted in ("tcp", 2048, 1), ("tcp", 2047, 0), ("local", 2048, 0):
        with mneme.connect(cluster.config, path=path) as client:
            arguments = {"keys": {name: keys * bags}, "offsets": {name: range(0, 3 * bags, 3)}}
            for sums in client.pull_many_async(**arguments).result(), client.pull_many(**arguments):
                assert sums[name].tolist() == [[wanted]] * bags
            assert client.stats()["tables"][name]["pulls"]["keys"] == 6 * bags


def test_sums_beside_rows_with_each_policy(client: mneme.Client, name: str) -> None:
    numbers = client.create_table(name, dim=2, init="constant:1", default=5)
    words = client.create_table(f"{name}-s", dim=1, key_type="string", init="constant:1")
    plain = client.create_table(f"{name}-p", dim=1)
    keys, offsets = {numbers: [1, 2, 1], words: ["a", "b"], plain: [7]}, {numbers: [0], words: [0]}

    async def pull(**options: Any) -> list[Any]:
        found = await client.pull_many_async(keys, offsets=offsets, **options)
        return [own.tolist() for own in found.values()]

    assert asyncio.run(pull()) == [[[15, 15]], [[0]], [[0]]]
    with pytest.raises(mneme.MissingKeysError) as raised:
        asyncio.run(pull(missing="error"))
    assert [own.keys for own in [raised.value, *raised.value.others]] == [[1, 2], ["a", "b"], [7]]
    assert asyncio.run(pull(missing="init")) == asyncio.run(pull()) == [[[3, 3]], [[2]], [[0]]]
    assert client.pull_many({numbers: []}, offsets={numbers: [0]})[numbers].tolist() == [[0, 0]]
    assert client.pull_many({numbers: []}, offsets={numbers: []})[numbers].shape == (0, 2)


def test_wrong_bags_are_refused(client: mneme.Client, name: str) -> None:
    table = client.create_table(name, "dense", rows=9, dim=1)
    for offsets in [1], [0, 2, 1], [0, 4], [], [-1], [0.5], [[0]]:
        with pytest.raises(mneme.InvalidError, match="offsets"):
            client.pull_many({table: [1, 2, 3]}, offsets={table: offsets})
    with pytest.raises(mneme.InvalidError, match="leave it out"):
        client.pull_many({table: [1]}, offsets={table: [0]}, out={table: np.empty((1, 1), "f4")})
    with pytest.raises(mneme.OutOfRangeError):
        client.pull_many({table: [9]}, offsets={table: [0]})
    client.drop(name)
    with pytest.raises(mneme.NoTableError):  # once its node has heard
        until(lambda: not client.pull_many({table: [1]}, offsets={table: [0]}))


def test_sums_outlast_a_frozen_copy_and_follow_a_publish(tmp_path: pathlib.Path) -> None:
    with Nodes(tmp_path, 2) as nodes, mneme.connect(nodes.config, path="tcp") as client:
        source = client.create_table("source", dim=1, shards=4, replicas=2)
        bag = {"t": [*range(50)] * 100}
        for value in 1, 2:
            source.push(range(50), np.full((50, 1), value, "f4"), mode="assign")
            client.publish("t", source=source)
            assert client.pull_many(bag, offsets={"t": [0]})["t"] == 5000 * value
        assert client.describe("t")["replicas"] == 2
        nodes.processes["n0"].send_signal(signal.SIGSTOP)
        for _ in range(5):
            assert client.pull_many(bag, offsets={"t": [0]})["t"] == 10_000
        nodes.processes["n0"].send_signal(signal.SIGCONT)


@pytest.mark.parametrize("path", ["auto", "tcp"])
def test_a_table_that_a_call_names_twice_has_one_version(cluster, name, tmp_path, path) -> None:
    stop = threading.Event()

    def switch():
        while not stop.wait(0.01):
            cluster.table(name).rollback()

    for value in (1, 2):
        np.savez(tmp_path / "rows.npz", keys=np.arange(500), values=np.full((500, 2), value, "f4"))
        cluster.import_file(name, tmp_path / "rows.npz", seal=True, create=value == 1)
    (switcher := threading.Thread(target=switch)).start()
    try:
        with mneme.connect(cluster.config, path=path) as client:
            keys = {client.table(name): np.arange(200) for _ in range(8)}
            until, calls = time.monotonic() + 4, itertools.count()
            while time.monotonic() < until:
                offsets = dict.fromkeys([*keys][::2], range(200)) if next(calls) % 2 else None
                rows = client.pull_many(keys, offsets=offsets)
                assert len(np.unique([*rows.values()])) == 1
    finally:
        stop.set()
        switcher.join()
