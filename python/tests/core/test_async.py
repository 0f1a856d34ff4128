"""Background calls: awaited, cancelled, flushed."""

from __future__ import annotations

import asyncio
import pathlib
import signal
import threading

import mneme
import numpy as np
import pytest
from programs import freeze


@pytest.fixture(scope="module")
def table(cluster: mneme.Embedded) -> mneme.Table:
    """Row k is [k, k]; pushes subtract their gradient."""
    table = cluster.create_table("async", dim=2, optimizer="sgd", options={"lr": 1.0})
    keys = np.arange(1000)
    table.push(keys, np.repeat(keys, 2).reshape(-1, 2).astype(np.float32), mode="assign")
    return table


def test_pulls_and_pushes_are_awaited(table: mneme.Table) -> None:
    async def work() -> None:
        rows, status = await table.pull_async([3, 5000], return_status=True)
        assert rows.tolist() == [[3, 3], [0, 0]]
        assert status.tolist() == [mneme.Status.FOUND, mneme.Status.DEFAULT]
        out = np.zeros((2, 2), np.float32)
        assert await table.pull_async([4, 5], out=out) is out
        assert out.tolist() == [[4, 4], [5, 5]]
        await table.push_async([2000], [[0, 0]], mode="assign")
        pushed = await table.push_async([2000], [[1, 2]])
        assert pushed.rows == 1
        assert table.pull([2000]).tolist() == [[-1, -2]]
        many = await asyncio.gather(*(table.pull_async([k]) for k in range(100)))
        assert [int(rows[0, 0]) for rows in many] == list(range(100))
        task = asyncio.create_task(table.pull_async([7]))
        assert (await asyncio.wait_for(task, 10)).tolist() == [[7, 7]]

    asyncio.run(work())
    asyncio.run(work())  # another event loop, the same connections


def test_errors_reach_whoever_awaits(table: mneme.Table) -> None:
    async def work() -> None:
        with pytest.raises(mneme.MissingKeysError) as caught:
            await table.pull_async([5000], missing="error")
        assert caught.value.key == 5000
        with pytest.raises(mneme.NotFiniteError):
            await table.push_async([1], [[np.inf, 0]])

    asyncio.run(work())


def test_every_task_of_a_call_gets_its_outcome(table: mneme.Table) -> None:
    async def work() -> None:
        call, failing = table.pull_async([3]), table.pull_async([5000], missing="error")
        for _ in range(2):
            tasks = [asyncio.ensure_future(call) for _ in range(3)]
            assert [rows.tolist() for rows in await asyncio.gather(*tasks)] == [[[3, 3]]] * 3
            with pytest.raises(mneme.MissingKeysError):
                await asyncio.ensure_future(failing)

    asyncio.run(work())


@pytest.mark.parametrize("has_started", [False, True])
def test_a_cancelled_task_cancels_its_pull(table: mneme.Table, has_started: bool) -> None:
    async def work() -> None:
        out = np.full((1, 2), -1, np.float32)
        call = table.pull_async([3], out=out)
        task = asyncio.ensure_future(call)
        if has_started:
            await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
        with pytest.raises(mneme.MnemeError, match="given up"):
            await asyncio.ensure_future(call)
        assert (out == -1).all()

    asyncio.run(work())


def test_a_thousand_cancelled_pulls_disturb_nobody(table: mneme.Table) -> None:
    async def work() -> None:
        keys, out = np.arange(500), np.full((500, 2), -1, np.float32)
        for _ in range(10):
            doomed = [asyncio.ensure_future(table.pull_async(keys, out=out)) for _ in range(100)]
            others = [asyncio.ensure_future(table.pull_async([k])) for k in range(20)]
            await asyncio.sleep(0)  # they have begun
            for task in doomed:
                task.cancel()
            ended = await asyncio.gather(*doomed, return_exceptions=True)
            assert all(isinstance(end, asyncio.CancelledError) for end in ended)
            assert [int(rows[0, 0]) for rows in await asyncio.gather(*others)] == list(range(20))
        assert (out == -1).all(), "a cancelled pull has written"
        assert (await table.pull_async([9])).tolist() == [[9, 9]]

    asyncio.run(work())


def test_flush_waits_for_pushes_that_nobody_awaits(table: mneme.Table) -> None:
    values = np.ones((1, 2), np.float32)
    for _ in range(300):
        table.push_async([3000], values)
    values[:] = 1000  # the arrays were copied
    table.flush()
    assert table.pull([3000]).tolist() == [[-300, -300]]


def test_pushes_of_one_key_keep_their_order(table: mneme.Table) -> None:
    """The order holds for background pushes and for blocking ones."""
    for first in range(0, 1000, 10):
        calls = [
            table.push_async([3001], [[float(n), 0.0]], mode="assign")
            for n in range(first, first + 9)
        ]
        table.push([3001], [[float(first + 9), 0.0]], mode="assign")
        assert table.pull([3001])[0, 0] == first + 9
        assert all(call.result(10).rows == 1 for call in calls)


def test_pushes_keep_their_order_between_handles(own_cluster: mneme.Embedded) -> None:
    first, second = own_cluster.create_table("t", dim=1), own_cluster.table("t")
    second.push([1], [[0.0]], mode="assign")
    for n in range(20):
        first.push_async([1], [[-1.0]], mode="assign")
        second.push([1], [[float(n)]], mode="assign")
        first.flush()
        assert second.pull([1]).tolist() == [[n]]


def test_a_flush_that_times_out_forgets_no_push(own_cluster: mneme.Embedded) -> None:
    table = own_cluster.create_table("t", dim=1)
    freeze(own_cluster._process)
    try:
        table.push_async([1], [[5.0]], mode="assign")
        for _ in range(2):
            with pytest.raises(mneme.DeadlineError):
                table.flush(timeout=0.01)
    finally:
        own_cluster._process.send_signal(signal.SIGCONT)
    table.flush()
    assert table.pull([1]).tolist() == [[5]]


def test_a_pull_says_that_its_client_was_closed(own_cluster: mneme.Embedded) -> None:
    own_cluster.create_table("t", dim=1)
    client = mneme.connect(own_cluster.config, path="quic", deadline=60)
    table = client.table("t")
    table.pull([1])
    freeze(own_cluster._process)
    try:
        call = table.pull_async([1])
        client.close()
        with pytest.raises(mneme.UnavailableError, match="t': the client was closed"):
            call.result(30)
    finally:
        own_cluster._process.send_signal(signal.SIGCONT)


def test_a_signal_handler_can_flush_during_a_blocking_call(own_cluster: mneme.Embedded) -> None:
    table = own_cluster.create_table("t", dim=1)

    def push_and_flush(*_: object) -> None:
        own_cluster._process.send_signal(signal.SIGCONT)
        table.push_async([1], [[5.0]], mode="assign")
        table.flush(timeout=20)

    before = signal.signal(signal.SIGALRM, push_and_flush)
    freeze(own_cluster._process)
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.1)
        table.pull([2], deadline=30)
    finally:
        signal.signal(signal.SIGALRM, before)
        own_cluster._process.send_signal(signal.SIGCONT)
    assert table.pull([1]).tolist() == [[5]]


def test_a_dropped_table_is_not_confused_with_a_new_one_of_its_name(
    cluster: mneme.Embedded, name: str
) -> None:
    old = cluster.create_table(name, dim=1)
    cluster.drop(name)
    new = cluster.create_table(name, dim=1)
    with pytest.raises(mneme.MnemeError, match=name):
        old.push_async([1], [[5.0]], mode="assign").result()
    assert 1 not in new


def test_a_client_reads_the_version_that_it_has_published(
    cluster: mneme.Embedded, name: str, tmp_path: pathlib.Path
) -> None:
    table = cluster.create_table(name, dim=1)
    for version in (0, 1):
        np.savez(tmp_path / "rows.npz", rows=np.array([[version]], "f4"), keys=[3])
        cluster.import_file(name, tmp_path / "rows.npz", seal=True)
    for turn in range(50):
        table.rollback()
        assert table.pull_async([3]).result().tolist() == [[turn % 2]]


def test_flush_raises_unreported_errors(table: mneme.Table) -> None:
    failed = table.push_async([1], [[np.nan, 0]])
    with pytest.raises(mneme.NotFiniteError):
        table.flush()
    table.flush()  # told once
    with pytest.raises(mneme.NotFiniteError):
        failed.result()


def test_results_without_an_event_loop(table: mneme.Table) -> None:
    call = table.pull_async([[1, 2]])
    assert call.result(10).tolist() == [[[1, 1], [2, 2]]]
    assert call.done()
    assert call.result() is call.result()


def _saved(client, table, folder):
    return client.snapshots(folder).create(table.name).rows


WHOLE = {
    "len": lambda client, table, folder: len(table),
    "describe": lambda client, table, folder: client.describe(f"default/{table.name}")["rows"],
    "scan": lambda client, table, folder: sum(len(keys) for keys, _ in table.scan()),
    "export": lambda client, table, folder: table.export_file(folder / "rows.npz").rows,
    "snapshot": _saved,
    "erase": lambda client, table, folder: client.erase(table.name, [0]) and len(table) + 1,
    "set": lambda client, table, folder: table.set(max_rows=1) or len(table),
}


@pytest.mark.parametrize("call", WHOLE)
def test_a_call_on_a_whole_table_follows_background_pushes(
    cluster, name, tmp_path, monkeypatch, call
) -> None:
    """A push by name from an event loop is begun by a thread, which is held up here."""
    table = cluster.create_table(name, dim=1, optimizer=None)
    has_returned, begin = threading.Event(), mneme._mneme.begin_pushes

    def begin_late(*arguments):
        has_returned.wait(0.5)
        return begin(*arguments)

    async def push():
        cluster.push_many_async({name: ([0, 1], [[1.0]] * 2)}, mode="assign")

    monkeypatch.setattr(mneme._mneme, "begin_pushes", begin_late)
    asyncio.run(push())
    found = WHOLE[call](cluster, table, tmp_path)
    has_returned.set()
    table.flush()
    assert found == len(table) + (call == "erase") == 2


def test_a_bundle_is_not_committed_without_a_background_push(cluster, name) -> None:
    with pytest.raises(mneme.NotFiniteError), cluster.begin_bundle(name, label="live") as version:
        table = cluster.create_table(f"{version.prefix}.items", dim=1)
        table.push([1], [[1.0]])
        table.push_async([2], [[float("nan")]])
    assert not [own for own in cluster.list() if own["name"].startswith(f"{name}.")]
