"""Tables that admit keys by their pushes, and remove rows by age and at their limit."""

import datetime
import multiprocessing
import os
import time

import mneme
import numpy as np
import pytest
from programs import until


def keys_of(table):
    return sorted(key for keys, _ in table.scan() for key in keys.tolist())


def add(table, keys):
    table.push(keys, np.ones((len(keys), table.dim), np.float32), mode="add")


@pytest.mark.parametrize("keys", [[7, 8], ["a", "b"]])
def test_a_key_gets_its_row_at_its_nth_push(cluster, name, keys):
    key_type = "string" if "a" in keys else "u64"
    table = cluster.create_table(
        name, dim=1, key_type=key_type, init="constant:10", default=-1, admit_after=3
    )
    for _ in range(2):
        add(table, keys[:1])
        assert table.pull(keys, missing="init").tolist() == [[-1], [-1]]
    assert len(table) == 0
    add(table, keys)
    assert table.pull(keys, missing="init").tolist() == [[11], [-1]]
    table.push(keys[1:], [[5]], mode="assign")
    assert table.pull(keys).tolist() == [[11], [5]]
    told = table.describe()
    assert (told["admit_after"], told["admitted_rows"], told["refused_rows"]) == (3, 1, 3)
    assert told["sketch"] == {"bytes": 16 << 20, "keys": 0, "error_rate": 0}


@pytest.mark.parametrize("evict", ["lru", "lfu"])
@pytest.mark.parametrize("durability", ["memory", "disk"])
def test_a_full_table_evicts_and_its_copies_agree(cluster, name, evict, durability):
    """I-10."""
    table = cluster.create_table(
        name, dim=4, max_rows=5000, evict=evict, durability=durability, replicas=2
    )
    hot = np.arange(100)
    for first in range(1000, 41_000, 500):
        add(table, np.concatenate([hot, np.arange(first, first + 500)]))
    until(lambda: 4800 <= len(table) <= 5000)
    assert (table.pull(hot) == 80).all()
    assert not [key for key in keys_of(table) if 100 <= key < 30_000]
    assert table.verify()["equal"]
    told = table.describe()
    assert told["evicted_rows"] + told["rows"] == 40_100


def test_tiny_tables_refuse_no_push_that_could_fit(cluster, name):
    table = cluster.create_table(name, dim=1, max_rows=8, evict="lru", shards=1, replicas=2)
    rng = np.random.default_rng(1)
    ones = np.ones((6, 1), np.float32)
    calls = [table.push_async(rng.choice(999, 6, False), ones, mode="add") for _ in range(200)]
    for call in calls:
        call.result()
    assert table.pull(np.arange(2000, 2008), missing="init").shape == (8, 1)
    assert keys_of(table) == list(range(2000, 2008))
    with pytest.raises(mneme.LimitError):
        add(table, np.arange(9))


def test_rows_expire_with_their_ids_and_return_fresh(cluster, name):
    ttl = datetime.timedelta(seconds=4)
    table = cluster.create_table(name, dim=1, key_type="string", ttl=ttl)
    began = time.monotonic()
    table.push(["old", "kept"], [[1], [1]])
    first = table.pull(["old"])

    def has_expired():
        table.push(["kept"], [[1]])
        return keys_of(table) == ["kept"]

    until(has_expired)
    assert time.monotonic() - began >= 4
    assert table.describe()["expired_rows"] == 1
    table.push(["old"], [[1]])
    np.testing.assert_equal(table.pull(["old"]), first)


def test_a_change_that_removes_rows_needs_a_confirmation(cluster, name):
    table = cluster.create_table(name, dim=1, shards=1)
    add(table, np.arange(50))
    table.set(protect=True)
    with pytest.raises(mneme.InvalidError, match="is protected"):
        table.set(ttl="1h", yes=True)
    table.set(protect=False)
    table.set(ttl="1h", max_rows=60, evict="lru")
    with pytest.raises(mneme.InvalidError, match=r"remove 30 of its 50 rows.*yes=True"):
        table.set(max_rows=20)
    with pytest.raises(mneme.InvalidError, match="needs a limit"):
        table.set(max_rows=None)
    assert (table.describe()["max_rows"], len(table)) == (60, 50)
    add(table, np.arange(20))
    table.set(max_rows=20, yes=True)
    until(lambda: keys_of(table) == list(range(20)))

    def is_refused():
        try:
            table.set(ttl=1)
        except mneme.InvalidError as error:
            return "20 of its 20 rows, which were not pushed to for 1s" in str(error)
        table.set(ttl="1h")
        return False

    began = time.monotonic()
    until(lambda: len(table) == 20 and time.monotonic() - began > 1.1)
    assert is_refused()
    table.set(ttl=1, yes=True)
    until(lambda: len(table) == 0)


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"evict": "lru"}, "needs a limit"),
        ({"evict": "fifo", "max_rows": 9}, "known: lru, lfu"),
        ({"ttl": "7"}, "such as 90s"),
        ({"ttl": 0.01}, "from 1s to 3650d"),
        ({"admit_after": 256}, "admit_after: it must be at most 255"),
        ({"admit_after": 2, "dtype": "u8"}, "gradient and add"),
        ({"sketch_bytes": 4096}, "needs `admit_after`"),
        ({"ttl": "1d", "kind": "dense", "rows": 5}, "for hashed tables"),
    ],
)
def test_options_that_cannot_work_are_refused(cluster, name, options, says):
    with pytest.raises(mneme.InvalidError, match=says):
        cluster.create_table(name, **options)


def test_pushes_count_while_eviction_is_switched_off(cluster, name):
    table = cluster.create_table(name, dim=1, max_rows=4, evict="lru", shards=1)
    add(table, [1, 2])
    table.set(evict=None)
    add(table, [3, 4])
    table.set(evict="lru", max_rows=2, yes=True)
    until(lambda: len(table) == 2)
    assert keys_of(table) == [3, 4]


def frequent_keys(client, table, min_count, folder):
    file, copy = folder / "frequent.safetensors", f"{table.name}.frequent"
    table.export_file(file, min_count=min_count)
    client.import_file(copy, file, create=True)
    keys = keys_of(client.table(copy))
    client.drop(copy)
    return keys


@pytest.mark.parametrize("in_repository", [False, True])
def test_snapshots_keep_ages_and_counts(cluster, name, tmp_path, in_repository):
    table = cluster.create_table(name, dim=2, ttl="1h", max_rows=99, evict="lru", shards=1)
    place = tmp_path / "snapshots"
    if in_repository:
        place.mkdir()
        cluster.repositories.add(name, str(place))
    snapshots = cluster.snapshots(name if in_repository else place)
    for key in range(10):
        add(table, [key])
    snapshots.create([name], name="first")
    # The values of these rows stay as they are, but their ages and counts change.
    table.push([0, 1], np.ones((2, 2), np.float32), mode="assign")
    snapshots.create([name], name="second", since="first")
    with pytest.warns(UserWarning, match="--ttl none"):
        snapshots.restore("second", rename={name: f"{name}.again"})
    again = cluster.table(f"{name}.again")
    assert (again.describe()["ttl_ms"], again.describe()["evict"]) == (3_600_000, "lru")
    assert frequent_keys(cluster, again, 2, tmp_path) == [0, 1]
    table.set(ttl="10m")
    with pytest.raises(mneme.InvalidError, match="shorter `ttl`"):
        snapshots.restore("second", replace=True)
    again.set(max_rows=3, yes=True)
    until(lambda: keys_of(again) == [0, 1, 9])
    if in_repository:
        cluster.repositories.remove(name)


def test_only_a_table_that_counts_has_a_minimum_count(cluster, name, tmp_path):
    with pytest.raises(mneme.InvalidError, match="does not count pushes"):
        cluster.create_table(name).export_file(tmp_path / "rows.npz", min_count=2)


def test_ages_and_counts_survive_a_restart(tmp_path):
    with mneme.dev(data=tmp_path / "data") as client:
        table = client.create_table("t", dim=1, ttl="1h", max_rows=3, evict="lru", shards=1)
        for key in [1, 2, 3, 4, 2]:
            add(table, [key])
    with mneme.dev(data=tmp_path / "data") as client:
        table = client.table("t")
        assert frequent_keys(client, table, 2, tmp_path) == [2]
        add(table, [5])
        assert (keys_of(table), table.describe()["evicted_rows"]) == ([2, 4, 5], 2)


EVICTIONS = 40_000 if "MNEME_SOAK" in os.environ else 10_000


def churn(config, name, stop):
    rng = np.random.default_rng(2)
    with mneme.connect(config) as client:
        table = client.table(name)
        while not stop.is_set():
            keys = rng.integers(1, 20_000, 500)
            table.push(keys, np.repeat(keys[:, None], 64, 1).astype(np.float32), mode="assign")


def test_readers_get_whole_rows_during_eviction(cluster, name, tmp_path):
    """I-5."""
    table = cluster.create_table(name, dim=64, max_rows=2000, evict="lru", durability="memory")
    context = multiprocessing.get_context("spawn")
    stop = context.Event()
    writer = context.Process(target=churn, args=(cluster.config, name, stop))
    writer.start()
    try:
        until(lambda: table.describe()["evicted_rows"] > 0)
        keys = np.arange(1, 20_000)
        for path in ("local", "quic"):
            with mneme.connect(cluster.config, path=path) as client:
                goal, reader = table.describe()["evicted_rows"] + EVICTIONS, client.table(name)
                while table.describe()["evicted_rows"] < goal:
                    rows = reader.pull(keys)
                    assert ((rows == keys[:, None]).all(1) | (rows == 0).all(1)).all()
                    assert rows.any()
        assert table.export_file(tmp_path / "rows.npz").rows > 1000
    finally:
        stop.set()
        writer.join()
    assert writer.exitcode == 0
