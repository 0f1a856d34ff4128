"""What a lookup holds, and when it lets go: at a publish, a drop, a close, a fork and the exit."""

from __future__ import annotations

import concurrent.futures
import contextlib
import os
import sys

import driver
import mneme
import numpy as np
import pytest
from driver import Array
from lookups import (
    assert_same_bits,
    await_way,
    begin_program,
    client_threads,
    look_up,
    opened,
    publish,
    rows_of,
    run_alone,
    sealed,
)
from mneme import gpu
from programs import until

ROWS = rows_of(1)


def test_old_versions_give_their_memory_back_to_the_pool(stream, tmp_path):
    """The pool has room for two versions, and the lookup is idle between them."""

    def is_imported():
        with contextlib.suppress(mneme.LimitError):
            return client.import_file("t", tmp_path / "rows.npy", seal=True, replace_previous=True)

    np.save(tmp_path / "rows.npy", np.zeros((3000, 1024), np.float32))
    with mneme.dev(memory="dram:32MiB", deadline=30) as client:
        client.import_file("t", tmp_path / "rows.npy", create=True, seal=True)
        with opened(client.table("t")) as lookup:
            for version in range(1, 5):
                np.save(tmp_path / "rows.npy", np.full((3000, 1024), version, np.float32))
                until(is_imported)
                await_way(lookup)
                assert (look_up(lookup, stream, [0, 2999], 1024) == version).all()


def registrations_end(config, name):
    def held():
        return [driver.count(what) for what in ("read_only_bytes", "registrations", "allocations")]

    def has_thread():
        return any("mneme-gpu" in status for status in client_threads().values())

    table, stream = begin_program(config, name)
    ids, out = Array([1]), Array.garbage((1, 5))
    # The first lookup of a process may make what all others share.
    gpu.Lookup(table, 1).close()
    until(lambda: not driver.count("read_only_bytes") and not table.views())
    first = gpu.Lookup(table, 1)
    one_version = held()
    with opened(table):
        assert held()[0] == one_version[0] > 0
    for seed in 2, 3, 4:
        first(ids, out, stream=stream)
        publish(table._client, name, rows_of(seed))
        await_way(first)
    until(lambda: all(now <= then for now, then in zip(held(), one_version)), 20)
    assert has_thread()
    del first
    until(lambda: not driver.count("read_only_bytes") and not table.views(), 20)
    until(lambda: not has_thread() and held()[1] < one_version[1], 20)


@pytest.mark.parametrize("profile", ["other-addresses", "free-waits,slow-registration"])
def test_lookups_share_registrations_and_end_them(cluster, name, profile):
    run_alone(registrations_end, cluster.config, sealed(cluster, name, ROWS).name, profile=profile)


def test_a_drop_does_not_wait_for_an_open_lookup(cluster, name, stream):
    with opened(sealed(cluster, name, ROWS)) as lookup, mneme.connect(cluster.config) as other:
        look_up(lookup, stream, [1], 5)
        other.drop(name, timeout=20)
        until(lambda: np.isnan(look_up(lookup, stream, [1], 5)).all())
        with pytest.raises(mneme.NoTableError):
            lookup.check()


def drains():
    driver.use_device()
    stream, ids, out = driver.Stream(), Array([1]), Array.garbage((1, 5))
    with mneme.dev(nodes=2, memory="dram:256MiB", deadline=60) as client:
        table = sealed(client, "t", ROWS, shards=1)
        with table.view():
            node = table.views()[0]["node"]
        with opened(table) as lookup, concurrent.futures.ThreadPoolExecutor() as pool:
            with stream.capture() as graph:
                lookup(ids, out, stream=stream)
            drained = pool.submit(client.cluster.drain, node, wait=True)
            while not drained.done():
                graph.run()
                assert_same_bits(out.read(), ROWS[[1]])
            drained.result()
            await_way(lookup)
            assert node not in [view["node"] for view in table.views()]
            assert_same_bits(look_up(lookup, stream, [1], 5), ROWS[[1]])
            lookup.check()


@pytest.mark.parametrize("profile", ["", "page-tables"])
def test_a_drain_ends_under_replays_and_fails_none(profile):
    run_alone(drains, profile=profile)


@pytest.mark.parametrize("way", ["auto", "ordered"])
def test_lookups_on_a_stream_outlast_the_close(cluster, name, stream, way):
    table = sealed(cluster, name, ROWS)
    ids, out = Array([[1], [2], [1000]]), Array.garbage((3, 1, 5))
    with opened(table, way=way) as lookup, stream.held():
        for at in range(3):
            lookup(ids[at], out[at], stream=stream)
        lookup.close()
        with pytest.raises(mneme.MnemeError, match="closed"):
            lookup(ids[0], out[0], stream=stream)
    stream.wait()
    assert_same_bits(out.read()[:2, 0], ROWS[[1, 2]])
    assert np.isnan(out.read()[2]).all()
    until(lambda: not table.views())


@pytest.mark.parametrize("way", ["auto", "ordered"])
def test_a_graph_keeps_its_lookup_until_it_is_destroyed(cluster, name, stream, way):
    table = sealed(cluster, name, ROWS)
    ids, out = Array([1]), Array.garbage((1, 5))
    with opened(table, way=way) as lookup, stream.capture() as graph:
        lookup(ids, out, stream=stream)
    del lookup
    publish(cluster, name, rows_of(2))
    with stream.held():
        graph.launch()
        graph.destroy()
    stream.wait()
    assert_same_bits(out.read(), rows_of(2)[[1]])
    until(lambda: not table.views())


@pytest.mark.parametrize("way", ["auto", "ordered"])
def test_a_replay_fails_after_its_client_has_closed(cluster, name, stream, way):
    def has_failed():
        graph.run()
        return np.isnan(out.read()).all()

    table = sealed(cluster, name, ROWS)
    ids, out = Array([1]), Array.garbage((1, 5))
    client = mneme.connect(cluster.config)
    with opened(client.table(name), way=way) as lookup:
        with stream.capture() as graph:
            lookup(ids, out, stream=stream)
        if way == "ordered":
            # Rows that the client has mapped outlast its close.
            assert not any(has_failed() for _ in range(200))
        client.close()
        until(has_failed, 10)
        with pytest.raises(mneme.MnemeError, match="closed"):
            lookup.check()
        with pytest.raises(mneme.MnemeError, match="closed"):
            lookup(ids, out, stream=stream)
        until(lambda: not table.views(), 10)
        graph.destroy()


def forks(config, name):
    table, stream = begin_program(config, name)
    ids, out = Array([1]), Array.garbage((1, 5))
    lookups = [gpu.Lookup(table, 1, checked=True, way=way) for way in ("auto", "ordered")]
    ways, pending = lookups[0].ways, lookups[1].begin(ids, stream=stream)
    if not (child := os.fork()):
        with pytest.raises(mneme.MnemeError, match="fork"):
            lookups[0](ids, out, stream=stream)
        with pytest.raises(mneme.MnemeError):
            gpu.Lookup(table, 1)
        del pending
        lookups[0].close()
        assert_same_bits(table.pull([1]), ROWS[[1]])
        sys.exit()
    assert os.waitpid(child, 0)[1] == 0
    pending.finish(out, stream=stream)
    for lookup in lookups:
        assert_same_bits(look_up(lookup, stream, [2], 5), ROWS[[2]])
    assert_same_bits(out.read(), ROWS[[1]])
    assert lookups[0].ways == ways


def test_a_forked_child_leaves_the_driver_and_its_parent_alone(cluster, name):
    run_alone(forks, cluster.config, sealed(cluster, name, ROWS).name)


def exits(config, name):
    table, stream = begin_program(config, name)
    ids, out = Array([1]), Array.garbage((1, 5))
    sys.kept = [gpu.Lookup(table, 1, way=way) for way in ("auto", "ordered")]
    with stream.capture() as graph:
        for lookup in sys.kept:
            lookup(ids, out, stream=stream)
    for _ in range(500):
        graph.launch()
    sys.kept.append(sys.kept[0].begin(ids, stream=stream))


def test_a_program_exits_in_silence_with_lookups_under_way(cluster, name):
    table = sealed(cluster, name, ROWS)
    assert run_alone(exits, cluster.config, name) == ""
    until(lambda: not table.views())
