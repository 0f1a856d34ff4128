"""What a program sees of a call that an overload refuses."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import pickle
import time

import mneme
import numpy as np
import pytest
from programs import freeze

HOPELESS = 1e-6


def error_of(call, *arguments, **options):
    """Even a hopeless call has its rows, if they came while its thread waited for a core."""
    try:
        call(*arguments, **options)
    except (mneme.DeadlineError, TypeError) as error:
        return error


def refusal(call, rounds=5000):
    """Lets calls miss their deadline between others that are answered, until one is refused."""
    for _ in range(rounds):
        call(60)
        for _ in range(4):
            if "is overloaded" in str(error := error_of(call, HOPELESS)):
                return error
    raise AssertionError("no call was refused")


@pytest.fixture
def client(cluster):
    with mneme.connect(cluster.config, path="tcp") as client:
        yield client


@pytest.fixture
def tables(client, name):
    return [client.create_table(f"{name}-{at}", dim=1, shards=1) for at in range(3)]


@pytest.mark.parametrize("way", ["blocking", "background"])
def test_each_table_of_a_refused_call_has_an_error(client, tables, way):
    keys = dict.fromkeys([tables[0], tables[1].name, tables[2]], (1,))
    out = {table: np.zeros((1, 1), "f4") for table in keys}

    def call(deadline):
        if way == "blocking":
            return client.pull_many(keys, out=out, deadline=deadline)
        return client.pull_many_async(keys, deadline=deadline).result()

    error = refusal(call)
    assert [own.table for own in (error, *error.others)] == [own.name for own in tables]
    assert all(type(own) is mneme.DeadlineError and not own.others for own in error.others)
    assert b"Table" not in pickle.dumps(error)
    failures = [client.stats()["tables"][own.name]["pulls"]["failures"] for own in tables]
    assert len(set(failures)) == 1


def test_a_refused_pull_of_one_table_names_it(tables):
    error = refusal(lambda deadline: tables[0].pull([1], deadline=deadline))
    assert pickle.loads(pickle.dumps(error)).table == tables[0].name and not error.others


def test_a_refused_background_pull_has_ended_when_it_returns(tables):
    ended = []

    def call(deadline):
        pull = tables[0].pull_async([1], deadline=deadline)
        ended.append(pull.done())
        return pull.result()

    # A call that passes the gate may still be refused when its job begins.
    refused = [(refusal(call).table, ended[-1]) for _ in range(20)]
    assert refused.count((tables[0].name, True)) >= 10


@pytest.mark.parametrize(("keys", "dim"), [(3000, 1), (600, 256), (9000, 256)])
def test_large_pulls_are_refused_too(client, name, keys, dim):
    table = client.create_table(name, dim=dim, shards=1)
    refusal(lambda deadline: table.pull(np.arange(keys), deadline=deadline), rounds=100)


def test_a_background_pull_spends_its_deadline_also_while_it_waits_for_others(tables):
    keys = np.arange(60_000)
    earlier = [tables[0].pull_async(keys, deadline=120) for _ in range(30)]
    began = time.monotonic()
    with contextlib.suppress(mneme.DeadlineError):
        tables[0].pull_async([1], deadline=0.2).result()
        assert time.monotonic() - began < 0.6, "its rows came long after its deadline"
    assert all(len(call.result()) == len(keys) for call in earlier)


def test_a_pull_that_may_create_string_ids_is_never_refused(client, name):
    ids = client.create_table(name, dim=1, key_type="string", shards=1)
    ids.push(["old"], [[1]])
    refusal(lambda deadline: ids.pull(["old"], deadline=deadline))
    for _ in range(100):
        ids.pull(["old"])
        with pytest.raises(mneme.DeadlineError) as raised:
            ids.pull(["new"], missing="init", deadline=HOPELESS)
        assert "is overloaded" not in str(raised.value)


def hold_the_interpreter(until):
    while time.monotonic() < until:
        pass


async def serve_too_many(table, rounds, work_s):
    """Returns whether any request was refused. Each works for `work_s` after its pull."""

    async def request():
        await table.pull_async([1], deadline=0.1)
        hold_the_interpreter(time.monotonic() + work_s)

    for _ in range(rounds):
        tasks = [asyncio.create_task(request()) for _ in range(150)]
        outcomes = await asyncio.gather(*tasks, return_exceptions=True)
        if any("is overloaded" in str(own) for own in outcomes):
            return True
    return False


def give_remainders(table):
    """Makes calls whose deadlines look like the time that requests have left."""
    for deadline in np.geomspace(10, 60, 12):
        table.pull([1], deadline=deadline)


def test_calls_are_refused_if_their_rows_wait_for_the_work_of_earlier_ones(tables):
    give_remainders(tables[0])
    assert asyncio.run(serve_too_many(tables[0], rounds=20, work_s=0.002))


def test_rows_that_are_taken_long_after_they_came_cause_no_refusal(tables):
    give_remainders(tables[0])
    for _ in range(3):
        calls = [tables[0].pull_async([1], deadline=0.5) for _ in range(100)]
        until = time.monotonic() + 0.5
        while not all(call.done() for call in calls):
            pass
        hold_the_interpreter(until)
        for call in calls:
            try:
                call.result()
            except mneme.DeadlineError as error:
                assert "is overloaded" not in str(error)


def test_timeouts_at_a_silent_node_have_no_call_to_another_refused(own_cluster):
    async def is_near_refused():
        calls = (far.pull_async([1], deadline=0.2) for _ in range(150))
        silent, outcomes = asyncio.gather(*calls, return_exceptions=True), []
        while not silent.done():
            call = near.pull_async([1], deadline=0.1)
            outcomes += await asyncio.gather(call, return_exceptions=True)
        return any(isinstance(own, Exception) and "is overloaded" in str(own) for own in outcomes)

    with mneme.connect(own_cluster.config, path="tcp") as client:
        near = client.create_table("near", dim=1, shards=1)
        node = own_cluster.start_node("second")
        far = client.create_table("far", dim=1, shards=1)
        assert far.where(1)["node"] == "second"
        far.pull([1])
        freeze(node)
        try:
            refusal(lambda deadline: near.pull([1], deadline=deadline))
            give_remainders(near)
            assert not any(asyncio.run(is_near_refused()) for _ in range(6))
        finally:
            node.kill()


def test_a_refused_call_has_no_small_one_refused_for_its_size(client, name):
    tables = [client.create_table(f"{name}-{at}", dim=64, shards=1) for at in range(2)]
    large, small = (dict.fromkeys(tables, np.arange(keys)) for keys in (100, 1))
    refusal(lambda deadline: client.pull_many(large, deadline=deadline))
    # No call of this size was timed yet.
    assert "is overloaded" not in str(error_of(client.pull_many, small, deadline=HOPELESS))


def refused_call(table):
    """A background pull that was refused when it began."""
    calls = []

    def call(deadline):
        calls.append(table.pull_async([1], deadline=deadline))
        return calls[-1].result()

    for _ in range(20):
        if refusal(call) and calls[-1]._job.is_refused:
            return calls[-1]
    raise AssertionError("each call became a job")


def test_awaiting_a_refusal_needs_no_collection_and_its_retries_let_other_tasks_run(tables):
    refused, turns = refused_call(tables[0]), []

    async def retry():
        asyncio.get_running_loop().call_soon(turns.append, 1)
        gc.collect()
        for _ in range(3):
            with contextlib.suppress(mneme.DeadlineError):
                await refused
                pytest.fail("the call has rows")
        return gc.collect(), list(turns)

    assert asyncio.run(retry()) == (0, [1])


def test_a_late_call_does_not_search_its_errors_for_advice(client, tables, monkeypatch):
    """That took far longer than the call, so late calls made the next ones late."""
    client.pull_many(dict.fromkeys(tables, (1,)))
    monkeypatch.setattr(mneme.words, "in_python", lambda line: pytest.fail(line))
    with pytest.raises(mneme.DeadlineError) as raised:
        client.pull_many(dict.fromkeys(tables, (1,)), deadline=HOPELESS)
    assert [own.table for own in raised.value.others] == [own.name for own in tables[1:]]


def test_a_refused_call_has_no_latency(client, tables):
    refusal(lambda deadline: tables[0].pull([1], deadline=deadline))
    pulls = client.stats()["tables"][tables[0].name]["pulls"]
    assert pulls["calls"] == sum(count for _, count in pulls["latencies_ns"]) + 1


def test_a_refusal_reads_only_the_keys_of_one_table(own_cluster):
    """To touch those of all tables took longer than all the rest of it."""

    def is_refused(keys):
        return "is overloaded" in str(error_of(client.pull_many, keys, deadline=HOPELESS))

    def are_both_refused():
        refusal(lambda deadline: client.pull_many(keys, deadline=deadline))
        return is_refused(keys) and is_refused({**keys, second: object()})

    with mneme.connect(own_cluster.config, path="tcp") as client:
        first, second = (client.create_table(name, dim=1, shards=1) for name in "ab")
        keys = {first: [1], second: [1]}
        assert any(are_both_refused() for _ in range(20))


def test_the_gate_reads_no_keys_that_can_be_read_only_once(tables):
    class Once:
        reads = 0

        def __len__(self):
            return 1

        def __iter__(self):
            self.reads += 1
            return iter([1])

    refusal(lambda deadline: tables[0].pull([1], deadline=deadline))
    keys = Once()
    # This error comes after the first check of the gate, and after the pull has read the keys.
    with pytest.raises(mneme.InvalidError):
        tables[0].pull(keys, out=np.zeros((2, 2), "f4"), deadline=HOPELESS)
    assert keys.reads == 1
    with pytest.raises(TypeError):
        tables[0].pull(["a"], deadline=HOPELESS)
