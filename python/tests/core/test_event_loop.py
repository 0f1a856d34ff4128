"""Small pulls that an event loop polls itself, and jobs that take them over."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import gc
import os
import pathlib
import re
import signal
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import mneme
import numpy as np
import programs
import pytest
from nodes import Nodes
from programs import freeze, until


def filled(client: mneme.Client, name: str, **options: Any) -> mneme.Table:
    """A new table whose row k is [k]."""
    table = client.create_table(name, dim=1, durability="memory", **options)
    table.push(np.arange(1000), np.arange(1000, dtype=np.float32)[:, None], mode="assign")
    return table


@pytest.fixture(scope="module")
def servers() -> Iterator[mneme.Embedded]:
    with mneme.dev(nodes=2, memory="dram:256MiB", deadline=30) as cluster:
        filled(cluster, "a")
        filled(cluster, "b")
        yield cluster


@pytest.fixture
def client(servers: mneme.Embedded) -> Iterator[mneme.Client]:
    with mneme.connect(servers.config, path="tcp", deadline=30) as own:
        yield own


@pytest.fixture
def table(client: mneme.Client) -> mneme.Table:
    return client.table("a")


@contextlib.contextmanager
def frozen(servers: mneme.Embedded) -> Iterator[None]:
    freeze(servers._process)
    try:
        yield
    finally:
        servers._process.send_signal(signal.SIGCONT)


async def warm_up(table: mneme.Table) -> None:
    """Opens connections. The running loop polls later pulls itself."""
    for _ in range(3):
        await table.pull_async(np.arange(100))


def threads(name: str) -> list[str]:
    """The kernel's status of each thread of this name."""
    statuses = []
    for thread in pathlib.Path("/proc/self/task").iterdir():
        with contextlib.suppress(OSError):
            statuses.append((thread / "status").read_text())
    return [status for status in statuses if status.startswith(f"Name:\t{name}\n")]


def sleeps_of_jobs() -> list[str]:
    return re.findall(r"^voluntary_ctxt_switches.*", "".join(threads("mneme-jobs")), re.M)


def test_small_pulls_need_no_other_thread(client: mneme.Client, table: mneme.Table) -> None:
    async def wakes_a_job() -> bool:
        await warm_up(table)
        before = sleeps_of_jobs()
        for key in range(10):
            assert (await table.pull_async([key])).tolist() == [[key]]
            rows = await client.pull_many_async({table: [key], "b": [key + 1]})
            assert (rows[table].tolist(), rows["b"].tolist()) == ([[key]], [[key + 1]])
        return not before or sleeps_of_jobs() != before

    # On a busy host some answers are late, and jobs take those pulls over.
    until(lambda: not asyncio.run(wakes_a_job()))


def test_many_tasks_of_several_loops_get_their_own_rows(client: mneme.Client) -> None:
    a, b = client.table("a"), client.table("b")

    async def task(first: int) -> None:
        for key in range(first, first + 20):
            assert (await a.pull_async([key])).tolist() == [[key]]
            rows = await client.pull_many_async({a: [key, 1], b: [key + 1]})
            assert (rows[a].tolist(), rows[b].tolist()) == ([[key], [1]], [[key + 1]])

    async def work() -> None:
        await asyncio.gather(*map(task, range(100)))

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(asyncio.run, [work() for _ in range(3)]))


def test_a_resumed_task_has_its_context(table: mneme.Table) -> None:
    variable: contextvars.ContextVar[int] = contextvars.ContextVar("variable")

    async def task(key: int) -> None:
        own = asyncio.current_task()
        for turn in range(20):
            variable.set(key + turn)
            await table.pull_async([key])
            assert (variable.get(), asyncio.current_task()) == (key + turn, own)

    async def work() -> None:
        await asyncio.gather(task(0), task(100))

    asyncio.run(work())


def test_pulls_in_place_let_other_tasks_run(cluster: mneme.Embedded, name: str) -> None:
    table = filled(cluster, name)
    table.seal()

    async def work() -> None:
        await warm_up(table)
        for _ in range(100):
            others: list[int] = []
            asyncio.get_running_loop().call_soon(others.append, 1)
            assert (await table.pull_async([7])).tolist() == [[7]]
            assert others

    asyncio.run(work())


def test_a_cancelled_pull_never_writes(servers: mneme.Embedded, table: mneme.Table) -> None:
    out = np.full((1, 1), -1, np.float32)

    async def work() -> None:
        await warm_up(table)
        with frozen(servers):
            calls = [table.pull_async([k], out=None if k % 3 == 2 else out) for k in range(30)]
            tasks = [asyncio.ensure_future(call) for call in calls[1::3]]
            await asyncio.sleep(0)  # they wait
            for doomed in (*calls[::3], *tasks):
                doomed.cancel()
        # These have shared frames with the cancelled ones.
        assert [rows.item() for rows in await asyncio.gather(*calls[2::3])] == [*range(2, 30, 3)]
        arrived = table.pull_async([5], out=out)
        until(arrived.done)
        arrived.cancel()
        await asyncio.wait(tasks)
        for call in (arrived, *calls[::3], *calls[1::3]):
            with pytest.raises(mneme.MnemeError, match="given up"):
                call.result(30)

    asyncio.run(work())
    assert out.item() == -1


def test_a_stalled_loop_loses_nothing(table: mneme.Table) -> None:
    async def work() -> None:
        await warm_up(table)
        calls = [table.pull_async([key]) for key in range(20)]
        until(lambda: all(call.done() for call in calls))
        assert [(await call).item() for call in calls] == list(range(20))

    asyncio.run(work())


def test_a_closed_loop_loses_nothing(servers: mneme.Embedded, table: mneme.Table) -> None:
    async def wait(call: mneme.Call[Any]) -> Any:
        return await call

    async def begin() -> list[mneme.Call[Any]]:
        calls = [table.pull_async([key]) for key in range(20)]
        calls += [table.push_async([2000], [[1.0]], mode="assign")]
        tasks = [asyncio.ensure_future(wait(call)) for call in calls[10:]]
        await asyncio.wait(tasks, timeout=0)
        return calls

    loop = asyncio.new_event_loop()
    loop.set_exception_handler(lambda *_: None)  # It reports the tasks that are left.
    loop.run_until_complete(warm_up(table))
    with frozen(servers):
        *pulls, push = loop.run_until_complete(begin())
        loop.close()
        gc.collect()
    assert asyncio.run(wait(pulls[1])).item() == 1
    assert [call.result(30).item() for call in pulls] == list(range(20))
    assert push.result(30).rows == 1


def test_a_closed_loop_leaves_no_thread_or_descriptor(table: mneme.Table) -> None:
    def epolls() -> int:
        links = [os.path.realpath(own) for own in pathlib.Path("/proc/self/fd").iterdir()]
        return sum("eventpoll" in link for link in links)

    gc.collect()
    before = epolls()
    for _ in range(10):
        asyncio.run(warm_up(table))
    until(lambda: not threads("mneme-watchdog") and epolls() <= before)


def test_any_thread_can_take_the_result(table: mneme.Table) -> None:
    async def work() -> None:
        await warm_up(table)
        with ThreadPoolExecutor(1) as pool:
            for key in range(0, 100, 4):
                calls = [table.pull_async([key + at]) for at in range(4)]
                elsewhere = pool.submit(calls[2].result, 30)
                assert (await calls[2]).item() == elsewhere.result().item() == key + 2
                assert table.pull_async([key]).result(30).item() == key
                assert calls[3].result(30).item() == key + 3

    asyncio.run(work())


def test_a_silent_node_ends_pulls_at_their_deadline(
    servers: mneme.Embedded, table: mneme.Table
) -> None:
    async def work() -> None:
        await warm_up(table)
        with frozen(servers):
            patient = table.pull_async([1])
            for deadline in (0.000_001, 0.002, 0.1):
                calls = [table.pull_async([key], deadline=deadline) for key in range(5)]
                ended = await asyncio.wait_for(asyncio.gather(*calls, return_exceptions=True), 20)
                assert all(isinstance(error, mneme.DeadlineError) for error in ended), ended
        assert (await patient).item() == 1

    asyncio.run(work())


def test_a_pull_in_flight_hears_that_its_client_is_closed(
    servers: mneme.Embedded, client: mneme.Client, table: mneme.Table
) -> None:
    async def work() -> None:
        await warm_up(table)
        with frozen(servers):
            call = table.pull_async([1])
            client.close()
            with pytest.raises(mneme.UnavailableError, match="the client was closed"):
                await asyncio.wait_for(call, 20)

    asyncio.run(work())


def test_a_name_is_opened_anew(servers: mneme.Embedded, client: mneme.Client, name: str) -> None:
    async def work() -> None:
        for dim in (1, 2, 3):
            servers.create_table(name, dim=dim, durability="memory")
            for _ in range(5):
                assert (await client.pull_many_async({name: [1]}))[name].shape == (1, dim)
            servers.drop(name)

    asyncio.run(work())


def test_pulls_in_flight_survive_the_death_of_their_node(tmp_path: pathlib.Path) -> None:
    async def work(nodes: Nodes, table: mneme.Table) -> None:
        await warm_up(table)
        freeze(nodes.processes["n0"])
        calls = [table.pull_async([key]) for key in range(100)]
        nodes.kill("n0")
        assert [rows.item() for rows in await asyncio.gather(*calls)] == list(range(100))

    with Nodes(tmp_path, 2) as nodes, mneme.connect(nodes.config, path="tcp", deadline=60) as own:
        table = filled(own, "t", replicas=2, min_replicas=1)
        table.seal()
        asyncio.run(work(nodes, table))


def test_a_forked_child_leaves_the_pulls_of_its_parent_alone(servers: mneme.Embedded) -> None:
    program = """
        import asyncio, gc, os, mneme
        table = mneme.connect(path="tcp", deadline=30).table("a")

        async def pull():
            return [(await table.pull_async([key])).item() for key in range(9)] == [*range(9)]

        async def main():
            assert await pull()
            calls = [table.pull_async([key]) for key in range(9)]
            if (child := os.fork()) == 0:
                calls[0].cancel()
                del calls
                gc.collect()
                os._exit(not asyncio.run(pull()))
            assert os.waitpid(child, 0)[1] == 0
            print([rows.item() for rows in await asyncio.gather(*calls)] == [*range(9)])

        asyncio.run(main())
    """
    ended = programs.run(servers, program)
    assert (ended.code, ended.out) == (0, "True\n"), ended


def test_ctrl_c_ends_an_await(servers: mneme.Embedded, table: mneme.Table) -> None:
    async def work() -> None:
        await warm_up(table)
        with frozen(servers):
            main = threading.main_thread().ident or 0
            asyncio.get_running_loop().call_soon(signal.pthread_kill, main, signal.SIGINT)
            await table.pull_async([1])

    # A shell's background job ignores the signal.
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            asyncio.run(work())
    finally:
        signal.signal(signal.SIGINT, before)
    assert table.pull_async([2]).result(30).item() == 2


@pytest.mark.parametrize("after", ["take", "done", "remove_done_callback", "set_result"])
def test_tasks_go_on_after_a_signal_in_the_reader(table: mneme.Table, after: str) -> None:
    def interrupt(frame: Any, event: str, function: Any) -> None:
        """A signal's handler runs when a C function has returned."""
        if (frame.f_code.co_name, event) == ("on_readable", "c_return") and (
            function.__name__ == after
        ):
            raise KeyboardInterrupt

    async def work() -> None:
        await warm_up(table)
        sys.setprofile(interrupt)
        for key in range(200):
            assert (await table.pull_async([key])).item() == key

    with contextlib.closing(asyncio.new_event_loop()) as loop:
        task = loop.create_task(work())
        try:
            with pytest.raises(KeyboardInterrupt):
                loop.run_until_complete(task)
        finally:
            sys.setprofile(None)
        assert loop.run_until_complete(asyncio.wait([task], timeout=10))[0]
        task.result()
