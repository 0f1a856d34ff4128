"""Threads: no call holds the interpreter's lock while it waits or works."""

from __future__ import annotations

import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import mneme
import numpy as np
import pytest
from programs import freeze


def test_a_call_that_waits_holds_nobody_up(own_cluster: mneme.Embedded) -> None:
    """While two pulls wait for silent servers, a third thread runs and ends a pull of its own."""
    table = own_cluster.create_table("t", dim=1)
    table.pull([1])
    servers = own_cluster._process
    with ThreadPoolExecutor(2) as pool:
        freeze(servers)
        try:
            pulls = [pool.submit(table.pull, [key], deadline=60) for key in (1, 2)]
            for _ in range(2):
                with pytest.raises(mneme.UnavailableError):
                    table.pull([3], deadline=0.2)
            assert all(pull.running() for pull in pulls)
        finally:
            servers.send_signal(signal.SIGCONT)
        assert [pull.result().tolist() for pull in pulls] == [[[0]], [[0]]]


def test_threads_share_a_table(cluster: mneme.Embedded, name: str) -> None:
    """No push is lost, none counts twice, and each thread reads its own rows."""
    table = cluster.create_table(name, dim=4, optimizer="sgd", options={"lr": 1.0})

    def work(thread: int) -> None:
        keys = np.array([0, thread + 1])
        for step in range(1, 201):
            table.push(keys, np.full((2, 4), -1, np.float32))
            assert (table.pull(keys[1:]) == step).all()

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(work, range(8)))
    assert table.pull([0]).tolist() == [[1600.0] * 4]


def test_signal_handlers_may_call_too(cluster: mneme.Embedded, name: str) -> None:
    """A handler runs in the middle of a call, on the same thread, and makes one of its own."""
    table = cluster.create_table(name, dim=1)
    heard: list[float] = []
    before = signal.signal(signal.SIGALRM, lambda *_: heard.append(float(table.pull([1])[0, 0])))
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.01, 0.01)
        until = time.monotonic() + 20
        while len(heard) < 5 and time.monotonic() < until:
            assert table.pull(np.arange(100)).shape == (100, 1)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
    assert len(heard) >= 5


def test_threads_share_a_client_with_io_threads() -> None:
    with mneme.dev(path="quic", io_threads=2) as client, ThreadPoolExecutor(4) as pool:
        table = client.create_table("t", dim=1)
        list(pool.map(lambda _: table.push([1], [[1]], mode="add"), range(200)))
        assert table.pull([1]).tolist() == [[200]]
        names = {path.read_text() for path in Path("/proc/self/task").glob("*/comm")}
        assert {"mneme-io-0\n", "mneme-io-1\n"} <= names


@pytest.fixture
def hasty_switches():
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    yield
    sys.setswitchinterval(before)


def test_every_flush_reports_its_failed_push(cluster, name, hasty_switches) -> None:
    def work(number):
        table = cluster.create_table(f"{name}{number}", "dense", 1, rows=4, durability="memory")
        for _ in range(60):
            for row in [9] * 20:
                table.push_async([row], [[1.0]], mode="add")
            with pytest.raises(mneme.OutOfRangeError) as failed:
                table.flush()
            assert len(failed.value.others) == 19

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(work, range(8)))


def test_threads_that_wait_for_one_call_all_get_its_rows(cluster, name, hasty_switches) -> None:
    table = cluster.create_table(name, dim=1, durability="memory")
    with ThreadPoolExecutor(8) as pool:
        for _ in range(200):
            calls = [table.pull_async([1], out=np.ones((1, 1), "f4"))] * 8
            assert all(rows.shape == (1, 1) for rows in pool.map(mneme.Call.result, calls))


def test_background_pushes_wait_at_a_bound_in_bytes(own_cluster, monkeypatch) -> None:
    monkeypatch.setattr(mneme.calls, "QUEUED_BYTES_MAX", 1 << 20, raising=False)
    table = own_cluster.create_table("t", dim=256, durability="memory")
    keys, half_a_mib = np.arange(512), np.ones((512, 256), "f4")
    freeze(own_cluster._process)
    try:
        calls = [table.push_async(keys, half_a_mib, deadline=0.5) for _ in range(3)]
        assert calls[0].done()
        with pytest.raises(mneme.MnemeError):
            table.flush()
    finally:
        own_cluster._process.send_signal(signal.SIGCONT)


def test_a_flush_fails_if_a_close_gives_up_its_push(own_cluster) -> None:
    table = own_cluster.create_table("t", dim=1, durability="memory")
    freeze(own_cluster._process)
    call = table.push_async([1], [[1.0]], deadline=30)
    job = call._job

    def close_meanwhile(_timeout):
        call._job = job
        assert own_cluster._pushes.take_unconfirmed() == [call]
        job.cancel()
        job.wait()

    call._job = SimpleNamespace(wait=close_meanwhile)
    try:
        with pytest.raises(mneme.MnemeError, match="given up"):
            table.flush()
    finally:
        own_cluster._process.send_signal(signal.SIGCONT)
