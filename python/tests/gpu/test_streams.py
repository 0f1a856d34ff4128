"""Lookups in two parts, on several streams, and in graphs."""

from __future__ import annotations

import concurrent.futures
import threading

import driver
import mneme
import numpy as np
import pytest
from driver import Array
from lookups import assert_same_bits, await_way, look_up, opened, publish, rows_of, sealed
from programs import until

ROWS = rows_of(1)
#: The ways that the host does not wait for.
on_stream = pytest.mark.parametrize("way", ["auto", "ordered"])


@pytest.fixture
def table(cluster, name):
    return sealed(cluster, name, ROWS)


def test_begin_copies_the_ids(table, stream, way):
    ids, others, out = Array([1, 2]), Array([3, 4]), Array.garbage((2, 5))
    with opened(table, way=way) as lookup:
        pending = lookup.begin(ids, stream=stream)
        stream.copy(others, ids)
        assert pending.finish(out, stream=stream) is out
        stream.wait()
    assert_same_bits(out.read(), ROWS[[1, 2]])


def test_the_pull_begins_before_the_finish(table, stream):
    with opened(table, way="ordered") as lookup:
        pending = lookup.begin(Array([1]), stream=stream)
        until(lambda: lookup.stats()["pulls"] == 1)
        pending.cancel()


def test_a_cancelled_or_dropped_lookup_leaves_no_trace(table, stream, way):
    with opened(table, way=way) as lookup:
        for seed in range(20):
            lookup.begin(Array([1, 2]), stream=stream).cancel()
            lookup.begin(Array([3]), stream=stream)
            assert_same_bits(look_up(lookup, stream, [seed], 5), ROWS[[seed]])
        lookup.check()


def test_one_lookup_is_under_way_at_a_time(table, stream, way):
    ids, out = Array([1]), Array.garbage((1, 5))
    with opened(table, way=way) as lookup:
        pending = lookup.begin(ids, stream=stream)
        with pytest.raises(mneme.InvalidError):
            lookup.begin(ids, stream=stream)
        pending.finish(out, stream=stream)
        with pytest.raises(mneme.InvalidError):
            pending.finish(out, stream=stream)
        stream.wait()
        lookup.check()
    assert_same_bits(out.read(), ROWS[[1]])


def test_a_finish_after_two_publishes_gives_the_rows_of_its_begin(table, cluster, stream, way):
    out = Array.garbage((2, 5))
    with opened(table, way=way) as lookup:
        pending = lookup.begin(Array([1, 999]), stream=stream)
        stream.wait()
        until(lambda: list(lookup.ways) != ["ordered"] or lookup.stats()["pulls"])
        for seed in 2, 3:
            publish(cluster, table.name, rows_of(seed))
            await_way(lookup, way)
        # The version between the two is not held.
        until(lambda: len({view["generation"] for view in table.views()}) <= 2, 20)
        pending.finish(out, stream=stream)
        stream.wait()
        lookup.check()
    assert_same_bits(out.read(), ROWS[[1, 999]])


@on_stream
@pytest.mark.parametrize("count", [3, 900])
def test_a_graph_looks_up_on_a_side_stream(table, stream, way, count):
    side, random = driver.Stream(), np.random.default_rng(2)
    ids, out, result = Array(np.arange(count)), *(Array.garbage((count, 5)) for _ in range(2))
    with opened(table, count, way=way) as lookup:
        with stream.capture() as graph:
            side.follow(stream)
            pending = lookup.begin(ids, stream=side)
            stream.follow(side)
            pending.finish(out, stream=stream)
            stream.copy(out, result)
        assert lookup.stats()["lookups"] == 0
        for _ in range(20):
            ids.write(keys := random.integers(1000, size=count))
            graph.run()
            assert_same_bits(result.read(), ROWS[keys])
            assert_same_bits(look_up(lookup, stream, [7], 5), ROWS[[7]])
    side.close()


@on_stream
def test_graphs_of_several_sizes_share_a_lookup(table, stream, way):
    ids, out, graphs = Array(np.arange(256)), Array.garbage((256, 5)), {}
    with opened(table, way=way) as lookup:
        for size in 256, 1, 16:
            with stream.capture() as graphs[size]:
                lookup(ids[:size], out[:size], stream=stream)
        for first, size in enumerate([1, 256, 16, 16, 1]):
            ids.write(first + np.arange(256))
            graphs[size].run()
            assert_same_bits(out.read()[:size], ROWS[first : first + size])


@on_stream
def test_a_captured_begin_without_a_finish_blocks_nothing(table, stream, way):
    ids = Array([4])
    with opened(table, way=way) as lookup:
        with stream.capture() as graph:
            pending = lookup.begin(ids, stream=stream)
        del pending
        for key in range(5):
            graph.launch()
            graph.launch()
            assert_same_bits(look_up(lookup, stream, [key], 5), ROWS[[key]])
        lookup.check()


@on_stream
def test_a_lookup_is_made_and_closed_during_a_capture(table, stream, way):
    ids, out = Array([8, 9]), Array.garbage((2, 5))
    with stream.capture() as graph, opened(table, way=way) as lookup:
        with opened(table):
            pass
        lookup(ids, out, stream=stream)
    graph.run()
    assert_same_bits(out.read(), ROWS[[8, 9]])


def test_a_new_version_is_registered_during_a_capture(table, cluster, stream):
    ids, out = Array([8, 9]), Array.garbage((2, 5))
    with opened(table) as lookup:
        ways = lookup.ways
        with stream.capture() as graph:
            lookup(ids, out, stream=stream)
            publish(cluster, table.name, rows_of(2))
            until(lambda: lookup.ways == ways)
        graph.run()
    assert_same_bits(out.read(), rows_of(2)[[8, 9]])


def test_another_thread_may_wait_for_the_device_during_registrations(table, cluster, stream):
    """A capture in the background would make that wait fail."""

    def synchronize():
        driver.use_device()
        while not has_ended.wait(0.0001):
            driver.call("cuCtxSynchronize")

    has_ended = threading.Event()
    with concurrent.futures.ThreadPoolExecutor() as pool:
        waits = pool.submit(synchronize)
        try:
            for seed in 2, 3, 4:
                with opened(table) as lookup:
                    publish(cluster, table.name, rows_of(seed))
                    await_way(lookup)
        finally:
            has_ended.set()
    assert waits.result() is None


@on_stream
def test_both_parts_of_a_lookup_are_captured_or_neither(table, stream, way):
    ids, out = Array([8]), Array.garbage((1, 5))
    with opened(table, way=way) as lookup:
        pending = lookup.begin(ids, stream=stream)
        with stream.capture(), pytest.raises(mneme.InvalidError):
            pending.finish(out, stream=stream)
        pending.cancel()
        with stream.capture():
            pending = lookup.begin(ids, stream=stream)
        with pytest.raises(mneme.InvalidError):
            pending.finish(out, stream=stream)
        pending.cancel()
        assert_same_bits(look_up(lookup, stream, [3], 5), ROWS[[3]])


def test_the_way_of_the_host_refuses_a_capture(table, stream):
    ids, out = Array([8]), Array.garbage((1, 5))
    with opened(table, way="host") as lookup:
        with stream.capture(), pytest.raises(mneme.InvalidError, match="captur|graph"):
            lookup(ids, out, stream=stream)
        assert_same_bits(look_up(lookup, stream, [3], 5), ROWS[[3]])


def test_a_stream_may_be_a_handle_or_the_default(table, stream, way):
    ids = Array([6])
    with opened(table, way=way) as lookup:
        for given in stream.cuda_stream, None, 0:
            out = lookup(ids, Array.garbage((1, 5)), stream=given)
            driver.call("cuCtxSynchronize")
            assert_same_bits(out.read(), ROWS[[6]])


def test_a_thread_needs_no_current_context(table, stream, way):
    def work():
        with opened(table, way=way) as lookup:
            lookup(ids, out, stream=stream)
        return driver.new("cuCtxGetCurrent").value

    ids, out = Array([6]), Array.garbage((1, 5))
    with concurrent.futures.ThreadPoolExecutor() as pool:
        assert pool.submit(work).result() is None
    stream.wait()
    assert_same_bits(out.read(), ROWS[[6]])


def test_two_devices_read_one_table(table, stream):
    if not driver.is_stand_in():
        pytest.skip("it needs the stand-in driver")
    with opened(table) as first, opened(table, device=1) as second:
        assert list(first.ways) == list(second.ways) == ["direct"]
        assert_same_bits(look_up(first, stream, [1], 5), ROWS[[1]])
        driver.use_device(1)
        try:
            assert_same_bits(look_up(second, driver.Stream(), [2], 5), ROWS[[2]])
        finally:
            driver.use_device(0)


@on_stream
@pytest.mark.parametrize("count", [200, 5000])
def test_overlapping_use_never_gives_wrong_rows(table, stream, way, count):
    """Two graphs replay one lookup at once, which is the caller's fault."""
    streams, keys = (
        [stream, driver.Stream()],
        np.random.default_rng(3).integers(1000, size=(2, count)),
    )
    ids, outs = [*map(Array, keys)], [Array.garbage((count, 5)) for _ in keys]
    with opened(table, count, way=way, deadline=2) as lookup:
        graphs = []
        for own, *arrays in zip(streams, ids, outs):
            with own.capture() as graph:
                lookup(*arrays, stream=own)
            graphs.append(graph)
        for _ in range(50):
            failures = lookup.stats()["failures"]
            for out in outs:
                out.write(0)
            for graph in graphs:
                graph.launch()
            driver.call("cuCtxSynchronize")
            for own, found in zip(keys, (out.read() for out in outs)):
                if np.isnan(found).all():
                    assert lookup.stats()["failures"] > failures
                else:
                    assert_same_bits(found, ROWS[own])
    streams[1].close()


@pytest.mark.parametrize("count", [200, 5000])
def test_a_lookup_that_begins_during_a_gather_fails_alone(table, stream, count):
    side, keys = driver.Stream(), np.arange(count) % 1000
    ids, out, other = Array(keys), Array.garbage((count, 5)), Array.garbage((1, 5))
    with opened(table, count) as lookup:
        assert driver.count("held_reads") == 0
        driver.library().standin_hold_reads(1)
        try:
            lookup(ids, out, stream=stream)
            until(lambda: driver.count("held_reads"))
            lookup(ids[7:8], other, stream=side)
            until(lambda: lookup.stats()["failures"], 10)
        finally:
            driver.library().standin_hold_reads(0)
        driver.call("cuCtxSynchronize")
        with pytest.raises(mneme.MnemeError, match="overlap"):
            lookup.check()
    assert_same_bits(out.read(), ROWS[keys])
    assert np.isnan(other.read()).all()
    side.close()
    until(lambda: not table.views(), 20)


@on_stream
def test_a_lookup_that_another_has_replaced_fails(table, stream, way):
    out, other = Array.garbage((1, 5)), Array.garbage((1, 5))
    ids, other_ids = Array([1]), Array([2])
    with opened(table, way=way) as lookup:
        with stream.capture() as graph:
            lookup(other_ids, other, stream=stream)
        pending = lookup.begin(ids, stream=stream)
        graph.run()
        pending.finish(out, stream=stream)
        stream.wait()
        assert_same_bits(other.read(), ROWS[[2]])
        assert np.isnan(out.read()).all()
        with pytest.raises(mneme.MnemeError):
            lookup.check()
