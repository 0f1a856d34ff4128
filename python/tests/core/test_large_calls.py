"""Calls that several threads share give what one thread gives, and large results own their rows."""

from __future__ import annotations

import asyncio
import threading

import mneme
import numpy as np
import pytest
from programs import run, until

#: A pull of so many keys has 4 MiB of rows.
ROWS, DIM, KEYS = 6000, 256, 4096
VALUES = np.random.default_rng(1).normal(size=(ROWS, DIM)).astype("f4")


@pytest.fixture(scope="module")
def stored(cluster):
    """A sealed table of f16, and a mutable one that lacks every third key."""
    options = {"dim": DIM, "optimizer": None, "durability": "memory", "shards": 4}
    dense = cluster.create_table("large-dense", "dense", rows=ROWS, dtype="f16", **options)
    dense.push(np.arange(ROWS), VALUES, mode="assign")
    dense.seal()
    present = np.arange(ROWS) % 3 > 0
    hashed = cluster.create_table("large-hashed", default=0.5, **options)
    hashed.push(np.flatnonzero(present), VALUES[present], mode="assign")
    return {
        dense.name: VALUES.astype("f2"),
        hashed.name: np.where(present[:, None], VALUES, np.float32(0.5)),
    }


@pytest.fixture(params=["local", "tcp"])
def client(cluster, stored, request):
    with mneme.connect(cluster.config, path=request.param, deadline=60) as client:
        for name in stored:
            client.table(name).pull([1])
        yield client


def some_keys(seed, count=KEYS):
    return np.random.default_rng(seed).permutation(ROWS)[:count]


def test_a_large_pull_has_its_rows_and_counts_once(client, stored):
    for name, rows in stored.items():
        table = client.table(name)
        for keys in some_keys(1, 5001), np.tile(some_keys(2, 1000), 5):
            before = client.stats()["tables"][name]["pulls"]
            pulled, statuses = table.pull(keys, return_status=True)
            after = client.stats()["tables"][name]["pulls"]
            assert pulled.tobytes() == rows[keys].tobytes()
            lacks = (keys % 3 == 0) & (name == "large-hashed")
            assert np.array_equal(statuses != mneme.Status.FOUND, lacks)
            counted = [after[what] - before[what] for what in ("calls", "keys", "missing_keys")]
            assert counted == [1, len(keys), lacks.sum()]
            widened = table.pull(keys, out=np.empty((len(keys), DIM), "f4"))
            assert np.array_equal(widened, rows[keys])


def test_a_large_pull_has_the_errors_of_a_small_one(client):
    keys = some_keys(1, 5000)
    with pytest.raises(mneme.MissingKeysError) as missing:
        client.table("large-hashed").pull(keys, missing="error")
    absent = keys[keys % 3 == 0]
    assert (missing.value.keys, missing.value.total) == (absent[:10].tolist(), len(absent))
    keys[-1] = ROWS
    with pytest.raises(mneme.OutOfRangeError, match=str(ROWS)):
        client.table("large-dense").pull(keys)


def test_a_large_call_of_many_tables_fails_only_the_wrong_one(client, stored):
    tables = [client.table(name) for name in [*stored] * 4]
    keys = {table: some_keys(at, 900) for at, table in enumerate(tables)}
    out = client.pull_many(keys)
    assert all(np.array_equal(out[own], stored[own.name][keys[own]]) for own in tables)
    keys = {table: some_keys(at + 10, 900) for at, table in enumerate(tables)}
    keys[tables[4]][0] = ROWS
    with pytest.raises(mneme.OutOfRangeError) as raised:
        client.pull_many(keys, out=out)
    assert not raised.value.others
    del tables[4]
    assert all(np.array_equal(out[own], stored[own.name][keys[own]]) for own in tables)


def test_large_sums_in_place_add_each_bag_in_order(cluster, stored):
    keys = some_keys(1)
    offsets = np.sort([0, 0, *np.random.default_rng(1).integers(KEYS, size=300), KEYS, KEYS])
    bags = np.searchsorted(offsets, np.arange(KEYS), "right") - 1
    with mneme.connect(cluster.config, path="local") as client:
        for name, rows in stored.items():
            wanted = np.zeros((len(offsets), DIM), "f4")
            np.add.at(wanted, bags, rows[keys].astype("f4"))
            client.pull_many({name: [1]})
            sums = client.pull_many({name: keys}, offsets={name: offsets})[name]
            assert sums.tobytes() == wanted.tobytes()
        with pytest.raises(mneme.MissingKeysError) as missing:
            client.pull_many({name: keys}, offsets={name: offsets}, missing="error")
        assert missing.value.total == (keys % 3 == 0).sum()


def test_a_large_push_sums_repeats_in_order_and_finds_an_overflow(cluster, name):
    table = cluster.create_table(name, dim=DIM, optimizer=None, durability="memory", shards=4)
    keys, values = some_keys(1) % 1500, VALUES[:KEYS].copy()
    table.push(keys, values, mode="add")
    wanted = np.zeros((1500, DIM), "f4")
    np.add.at(wanted, keys, values)
    assert np.array_equal(table.pull(range(1500)), wanted)
    table.push(keys, values, mode="assign")
    wanted[keys] = values
    keys[-2:], values[-2:] = 1499, 3e38
    with pytest.raises(mneme.NotFiniteError, match="sum"):
        table.push(keys, values, mode="add")
    assert np.array_equal(table.pull(range(1500)), wanted)


def test_results_of_background_pulls_keep_their_rows_and_return_their_memory(client, stored):
    table, rows = client.table("large-hashed"), stored["large-hashed"]
    first = table.pull_async(some_keys(1)).result()
    kept, address = first[-1], first.ctypes.data
    first[0] = 7
    del first
    second = table.pull_async(some_keys(2)).result()
    assert np.array_equal(kept, rows[some_keys(1)[-1]])
    assert np.array_equal(second, rows[some_keys(2)])
    del kept
    third = asyncio.run(asyncio.wait_for(table.pull_async(some_keys(3)), 60))
    assert third.ctypes.data == address and np.array_equal(third, rows[some_keys(3)])


def test_a_large_prefetch_equals_a_lookup_and_may_be_dropped(client, name):
    geometry = mneme.engram.Geometry(vocab=1000, sizes=[50] * 3, heads=4, layers=[1, 2], pad=0)
    table = mneme.engram.create_table(client, name, geometry, dim=DIM, init="uniform:0:1")
    engram, tokens = mneme.engram.Engram(table), some_keys(1, 200) % 1000
    wanted = engram.lookup(tokens)
    engram.prefetch(tokens)
    tickets = [engram.prefetch(tokens) for _ in range(2)]
    with pytest.raises(mneme.InvalidError):
        tickets[0].wait(np.empty(3, "f4"))
    assert np.array_equal(tickets[0].wait(np.empty_like(wanted)), wanted)
    assert np.array_equal(tickets[1].wait(), wanted)


def test_a_large_pull_has_one_version_while_versions_switch(cluster, client, name):
    for version in 1, 2:
        rows = np.full((KEYS, DIM), version, "f4")
        source = cluster.create_table(f"{name}-{version}", "dense", rows=KEYS, dim=DIM, shards=2)
        source.push(np.arange(KEYS), rows, mode="assign")
        cluster.publish(name, source=source)
    table, seen = client.table(name), []
    switching = threading.Thread(target=lambda: [table.rollback() for _ in range(12)])
    switching.start()

    def pull():
        seen.append(set(table.pull(np.arange(KEYS))[:, 0]))
        return not switching.is_alive()

    until(pull)
    assert all(len(own) == 1 for own in seen), seen


def test_the_number_of_threads_is_checked(cluster):
    program = """
        import mneme, os
        os.environ["MNEME_CALL_THREADS"] = "all"
        mneme.connect()
    """
    line = "ConfigError: MNEME_CALL_THREADS: 'all' is not a number from 1 to 255"
    assert line in run(cluster, program).err
