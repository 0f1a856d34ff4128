"""A lookup that fails sets the status and gives NaN, or traps. It never hangs the GPU."""

from __future__ import annotations

import contextlib
import signal
import time

import driver
import ml_dtypes
import mneme
import numpy as np
import pytest
from driver import Array
from lookups import (
    IS_SOAK,
    assert_same_bits,
    await_way,
    begin_program,
    filled,
    frozen_client,
    look_up,
    opened,
    publish,
    rows_of,
    run_alone,
    sealed,
)
from mneme import gpu
from programs import freeze, until

ROWS = rows_of(1)


def fails(lookup, stream, ids, error=mneme.MnemeError, match=None):
    assert np.isnan(look_up(lookup, stream, ids, 5)).all()
    with pytest.raises(error, match=match):
        lookup.check()


def recovers(lookup, stream, rows=ROWS):
    def has_rows():
        with contextlib.suppress(mneme.MnemeError):
            lookup.check()
        found = look_up(lookup, stream, [11, 12], 5)
        assert np.isnan(found).all() or np.array_equal(found, rows[[11, 12]])
        return not np.isnan(found).any()

    until(has_rows)
    lookup.check()


@pytest.mark.parametrize("wrong", [1000, -1, 2**32, -(2**63)])
def test_an_id_out_of_range_fails_the_whole_lookup(cluster, name, stream, way, wrong):
    with opened(sealed(cluster, name, ROWS), way=way) as lookup:
        fails(lookup, stream, [1, wrong, 2], mneme.OutOfRangeError, str(wrong))
        lookup.check()
        assert_same_bits(look_up(lookup, stream, [999], 5), ROWS[[999]])
        assert lookup.stats()["failures"] == 1


def test_an_id_cannot_leave_its_window_or_the_table(cluster, name, stream, way):
    table = sealed(cluster, name, ROWS)
    for first, wrong in (10, 10), (10, -1), (995, 5):
        with opened(gpu.Source(table, rows=range(first, first + 10)), way=way) as lookup:
            fails(lookup, stream, [wrong], mneme.OutOfRangeError)


def test_the_status_stays_until_the_next_call_raises_it(cluster, name, stream):
    ids, out = Array([1000]), Array.garbage((1, 5))
    with opened(sealed(cluster, name, ROWS)) as lookup:
        with stream.capture() as graph:
            lookup(ids, out, stream=stream)
        graph.run()
        ids.write([3])
        graph.run()
        assert_same_bits(out.read(), ROWS[[3]])
        with pytest.raises(mneme.OutOfRangeError):
            lookup(ids, out, stream=stream)
        assert_same_bits(look_up(lookup, stream, [4], 5), ROWS[[4]])


@pytest.mark.parametrize(
    "dtype", [np.float16, ml_dtypes.bfloat16, ml_dtypes.float8_e4m3fn, np.int8]
)
def test_floats_become_nan_and_codes_zeros(cluster, name, stream, dtype):
    with opened(sealed(cluster, name, ROWS.astype(dtype))) as lookup:
        for form, width in (dtype, 5), (np.uint8, 5 * np.dtype(dtype).itemsize):
            found = look_up(lookup, stream, [1, 1000], width, form).view(dtype)
            with np.errstate(invalid="ignore"):
                assert not found.any() if dtype == np.int8 else np.isnan(found).all()
            with pytest.raises(mneme.OutOfRangeError):
                lookup.check()
        fails(lookup, stream, [1, 1000])


def test_one_failed_source_fails_all(cluster, name, stream):
    tables = [sealed(cluster, name, ROWS), filled(cluster, f"{name}.other", ROWS)]
    out = Array.garbage((2, 1, 5))
    with opened(tables) as lookup:
        lookup([Array([1]), Array([1000])], [out[0], out[1]], stream=stream)
        stream.wait()
        assert np.isnan(out.read()).all()
        with pytest.raises(mneme.OutOfRangeError, match=tables[1].name):
            lookup.check()


def test_a_signal_ends_the_wait_of_the_host_way(stream):
    def interrupt(*_):
        raise KeyboardInterrupt

    ids, out = Array([1]), Array.garbage((1, 5))
    with (
        mneme.dev(memory="dram:256MiB", path="quic", deadline=30) as client,
        opened(filled(client, "t", ROWS), way="host", deadline=30) as lookup,
    ):
        freeze(client._process)
        earlier, began = signal.signal(signal.SIGALRM, interrupt), time.monotonic()
        try:
            signal.setitimer(signal.ITIMER_REAL, 0.3)
            with pytest.raises(KeyboardInterrupt):
                lookup(ids, out, stream=stream)
            stream.wait()
            assert time.monotonic() - began < 15
        finally:
            signal.signal(signal.SIGALRM, earlier)
            client._process.send_signal(signal.SIGCONT)
        recovers(lookup, stream)


def test_a_silent_node_costs_one_deadline_however_many_replays_wait(stream):
    ids, out = Array([1]), Array.garbage((1, 5))
    with mneme.dev(memory="dram:256MiB", path="quic", deadline=30) as client:
        table = filled(client, "t", ROWS)
        with opened(table, deadline=0.5) as lookup:
            with stream.capture() as graph:
                lookup(ids, out, stream=stream)
            freeze(client._process)
            try:
                began = time.monotonic()
                for _ in range(100):
                    graph.launch()
                stream.wait()
                assert 0.4 < time.monotonic() - began < (1.5 if IS_SOAK else 20)
            finally:
                client._process.send_signal(signal.SIGCONT)
            assert np.isnan(out.read()).all() and lookup.stats()["failures"] == 100
            with pytest.raises(mneme.UnavailableError):
                lookup.check()
            recovers(lookup, stream)


def late_answers(config, name):
    table, stream = begin_program(config, name)
    ids, out = Array([1, 2]), Array.garbage((2, 5))
    with opened(table, way="ordered", deadline=0.3) as lookup:
        with stream.capture() as graph:
            lookup(ids, out, stream=stream)
        for _ in range(3):
            with frozen_client():
                graph.run()
                assert np.isnan(out.read()).all()
            with pytest.raises(mneme.DeadlineError):
                lookup.check()
            recovers(lookup, stream)


@pytest.mark.parametrize("profile", ["", "odd-timer"])
def test_a_late_answer_reaches_no_later_lookup(cluster, name, profile):
    run_alone(late_answers, cluster.config, sealed(cluster, name, ROWS).name, profile=profile)


def test_a_dropped_table_fails_even_if_its_name_returns(cluster, name, stream, way):
    with opened(sealed(cluster, name, ROWS), way=way) as lookup:
        cluster.drop(name)
        until(lambda: np.isnan(look_up(lookup, stream, [1], 5)).all())
        with pytest.raises(mneme.NoTableError):
            lookup.check()
        sealed(cluster, name, rows_of(2))
        fails(lookup, stream, [1])


def memory_is_taken_away(config, name):
    table, stream = begin_program(config, name)
    ids, out = Array([1, 2]), Array.garbage((2, 5))
    with opened(table) as lookup:
        driver.library().standin_hold_reads(1)
        lookup(ids, out, stream=stream)
        until(lambda: driver.count("held_reads"))
        witness = table.view()
        publish(table._client, name, rows_of(2))
        table.release(previous=True)
        until(lambda: (table.views(force=True), not witness.shards[0].any())[1])
        driver.library().standin_hold_reads(0)
        stream.wait()
        found = out.read()
        if np.isnan(found).all():
            with pytest.raises(mneme.MnemeError):
                lookup.check()
        else:
            assert_same_bits(found, ROWS[[1, 2]])
        recovers(lookup, stream, rows_of(2))
        await_way(lookup)


@pytest.mark.parametrize("profile", ["other-addresses", "page-tables"])
def test_memory_that_is_taken_away_during_a_gather_gives_no_zeros(cluster, name, profile):
    sealed(cluster, name, ROWS)
    run_alone(memory_is_taken_away, cluster.config, name, profile=profile)


def unchecked(config, name, way):
    table, stream = begin_program(config, name)
    lookup, ids, out = gpu.Lookup(table, 1, way=way), Array([1000]), Array.garbage((1, 5))
    assert_same_bits(look_up(lookup, stream, [1], 5), ROWS[[1]])
    lookup(ids, out, stream=stream)
    for _ in range(2):
        with pytest.raises(driver.CudaError):
            stream.wait()
    with pytest.raises(mneme.OutOfRangeError, match="1000"):
        lookup.check()
    with pytest.raises(mneme.MnemeError):
        lookup(ids, out, stream=stream)
    lookup.close()


@pytest.mark.parametrize("way", ["auto", "ordered"])
def test_a_lookup_that_nobody_checks_ends_the_context(cluster, name, way):
    run_alone(unchecked, cluster.config, sealed(cluster, name, ROWS).name, way)
