"""Calls that name their tables, and background calls on tables that are not open yet."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import multiprocessing
import pathlib
import pickle
import signal
import time
import weakref

import mneme
import numpy as np
import pytest
from nodes import Nodes
from programs import freeze, until

DEFAULT_DEADLINE_S = 120


def awaited(client, keys, **options):
    async def pull():
        return await client.pull_many_async(keys, **options)

    return asyncio.run(pull())


both_forms = pytest.mark.parametrize("pull", [mneme.Client.pull_many, awaited])


@both_forms
def test_a_name_follows_its_table_when_that_is_made_again(cluster, name, pull) -> None:
    with mneme.connect(cluster.config, deadline=30) as reader:
        other = reader.create_table(f"{name}-other", dim=1, default=-1)
        for settings, keys, out in [
            ({"kind": "dense", "rows": 2, "dim": 2}, [1], None),
            ({"kind": "dense", "rows": 2, "dim": 3}, [1], None),
            ({"kind": "dense", "rows": 9, "dim": 3}, [8], None),
            ({"dim": 4, "dtype": "f16"}, [8], np.zeros((1, 4), np.float32)),
            ({"dim": 4, "key_type": "string"}, ["a"], None),
            ({"dim": 5}, [3], None),
        ]:
            values = np.full((1, settings["dim"]), keys == [1] or 7, np.float32)
            table = cluster.create_table(name, **settings)
            table.push(keys, values, mode="assign")
            for _ in range(2):
                rows = pull(reader, {other: iter([1]), name: iter(keys)}, out={name: out})
                assert (rows[name].tolist(), rows[other].tolist()) == (values.tolist(), [[-1]])
                assert out is None or rows[name] is out
            cluster.drop(name)
            with pytest.raises(mneme.NoTableError):  # once its node has heard
                until(lambda table=table, keys=keys: table.pull(keys) is None)
        with pytest.raises(mneme.NoTableError, match=name):
            pull(reader, {name: [3]})


def test_a_push_by_name_follows_its_table_when_that_is_made_again(cluster, name) -> None:
    with mneme.connect(cluster.config, deadline=30) as writer:
        other = writer.create_table(f"{name}-other", dim=1)
        cases = [
            ({"kind": "dense", "rows": 2, "dim": 2}, [1]),
            ({"kind": "dense", "rows": 2, "dim": 2}, [1]),
            ({"kind": "dense", "rows": 2, "dim": 3}, [1]),
            ({"kind": "dense", "rows": 9, "dim": 3}, [8]),
            ({"dim": 3, "key_type": "string"}, ["a"]),
            ({"dim": 3}, [3]),
        ]
        for settings, keys in cases:
            table, values = cluster.create_table(name, **settings), np.ones((1, settings["dim"]))
            for _ in range(2):
                pushes = {other.name: ([1], [[1]]), name: (iter(keys), values)}
                assert writer.push_many(pushes, mode="add")[name].rows == 1
            assert table.pull(keys).tolist() == (2 * values).tolist()
            cluster.drop(name)
        assert other.pull([1]).tolist() == [[2 * len(cases)]]
        with pytest.raises(mneme.NoTableError, match=name):
            writer.push_many({name: ([3], values)})


def test_nothing_is_pushed_by_names_if_another_client_has_dropped_one(cluster, name) -> None:
    other = cluster.create_table(f"{name}-other", dim=1, durability="memory")
    pushes = dict.fromkeys([other.name, name], ([1], [[1]]))
    with mneme.connect(cluster.config, deadline=30) as writer:
        for _ in range(10):
            cluster.create_table(name, dim=1, durability="memory")
            writer.push_many(pushes, mode="add")
            cluster.drop(name)
            with pytest.raises(mneme.NoTableError):
                writer.push_many(pushes, mode="add")
    assert other.pull([1]).tolist() == [[10]]


@both_forms
def test_bad_arguments_of_pulls_by_name_are_refused(cluster, name, pull) -> None:
    cluster.create_table(name, "dense", rows=2, dim=2)
    cluster.create_table(f"{name}-s", key_type="string", dim=2)
    one, both = np.ones((1, 2), np.float32), {name: [1], f"{name}-s": ["a"]}
    for keys, options, kind, said in [
        ({name: [2]}, {}, mneme.OutOfRangeError, "2"),
        ({name: [1.5]}, {}, TypeError, "1.5"),
        ({f"{name}-s": ["a", None]}, {}, TypeError, "None: the table has string ids"),
        ({name: ["a"]}, {}, TypeError, "has int keys"),
        ({f"{name}-s": [1]}, {"missing": "init"}, TypeError, "string ids"),
        ({name: [0, 1]}, {"out": {name: one}}, mneme.InvalidError, "shape"),
        (both, {"out": dict.fromkeys(both, one)}, mneme.InvalidError, "overlap"),
        ({"none": [1], name: [1]}, {}, mneme.NoTableError, "in tenant"),
    ]:
        with mneme.connect(cluster.config, deadline=30) as client:
            for _ in range(2):
                with pytest.raises(kind, match=said):
                    pull(client, keys, **options)
            assert pull(client, {f"{name}-s": []})[f"{name}-s"].shape == (0, 2)
    assert len(cluster.table(f"{name}-s")) == 0 and one.all()


def test_an_interrupt_is_not_taken_for_a_bad_argument(cluster, name) -> None:
    class Key:
        interrupts = iter([KeyboardInterrupt])

        def __index__(self):
            for interrupt in self.interrupts:
                raise interrupt
            return 1

    cluster.create_table(name, dim=1)
    cluster.pull_many({name: [1]})
    with pytest.raises(KeyboardInterrupt):
        cluster.pull_many({name: [Key()]})


def test_a_name_keeps_nothing_of_a_dropped_table_or_an_old_version(cluster, name) -> None:
    def mapped():
        return pathlib.Path("/proc/self/maps").read_text().count("sealed")

    def is_gone():
        with contextlib.suppress(mneme.NoTableError):
            return not reader.pull_many({name: []})
        return True

    source = cluster.create_table(f"{name}-source", "dense", rows=9, dim=1, shards=1)
    gc.collect()
    before = mapped()
    with mneme.connect(cluster.config, path="local", deadline=30) as reader:
        cluster.publish(name, source=source)
        for change in [lambda: cluster.publish(name, source=source), lambda: cluster.drop(name)]:
            until(lambda: reader.pull_many({name: [1]}) and mapped() > before)
            change()
            until(lambda: mapped() <= before)
        until(is_gone)


def test_a_pull_by_name_does_not_pin_a_version_of_a_bundle(cluster, name) -> None:
    def publish():
        with cluster.begin_bundle(name, label="live", force=True) as version:
            cluster.create_table(f"{version.prefix}.t", "dense", rows=4, dim=1).seal()
        return version.number

    first = publish()
    with mneme.connect(cluster.config, deadline=30) as reader:
        bundle = reader.bundle(name)
        reader.pull_many({bundle.current()["t"].name: [1]})
        last = [publish(), publish()][-1]
        until(lambda: bundle.current().number == last)
        until(lambda: first in cluster.prune_bundle(name, idle=5, dry_run=True)["dropped"])


def test_a_forked_handle_never_pulls_from_a_new_table_of_its_name(cluster, name) -> None:
    table = cluster.create_table(name, dim=1)
    cluster.drop(name)
    new = cluster.create_table(name, dim=1)

    def pull():
        with pytest.raises(mneme.NoTableError):
            table.pull_async([1], missing="init").result()

    child = multiprocessing.get_context("fork").Process(target=pull)
    child.start()
    child.join()
    assert (child.exitcode, len(new)) == (0, 0)


def test_a_table_that_keeps_its_call_is_collected(cluster, name) -> None:
    table = cluster.create_table(name, dim=1)
    table.next = table.pull_async([1])
    table.next.result()
    kept = weakref.ref(table)
    del table
    gc.collect()
    assert kept() is None


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with Nodes(tmp_path_factory.mktemp("names"), 1) as nodes:
        with mneme.connect(nodes.config, deadline=30) as client:
            for name in "warm", "cold":
                client.create_table(name, "dense", rows=2, dim=1, init="constant:3").seal()
            client.create_table("mutable", dim=1)
        yield nodes


@pytest.fixture
def hung(nodes):
    """A client that has pulled from 'warm', beside a catalogue that hangs."""
    with mneme.connect(nodes.config, deadline=DEFAULT_DEADLINE_S, path="tcp") as client:
        client.pull_many({"warm": [1]})
        freeze(nodes.processes["meta"])
        try:
            yield client
        finally:
            nodes.processes["meta"].send_signal(signal.SIGCONT)


@both_forms
def test_only_new_names_need_the_catalogue(hung, pull) -> None:
    with pytest.raises(mneme.DeadlineError, match="catalogue") as raised:
        pull(hung, {"warm": [1], "cold": [1]}, deadline=2)
    assert (raised.value.table, raised.value.others) == ("cold", [])
    with pytest.raises(mneme.OutOfRangeError):
        pull(hung, {"warm": [2]})
    assert pull(hung, {"warm": [1]})["warm"].tolist() == [[3]]


def test_a_background_pull_opens_its_table_in_the_background(nodes, hung) -> None:
    unpickled = pickle.loads(pickle.dumps(mneme.Table(hung, "cold", False)))
    calls = [unpickled.pull_async([1]), hung.pull_many_async({"cold": [1]})]
    with pytest.raises(mneme.DeadlineError):
        unpickled.pull_async([1], deadline=0.1).result()
    assert not any(call.done() for call in calls)
    nodes.processes["meta"].send_signal(signal.SIGCONT)
    assert calls[0].result().tolist() == calls[1].result()["cold"].tolist() == [[3]]


def test_a_push_opens_its_table_within_its_deadline(hung) -> None:
    push = ([1], [[1.0]])
    unpickled = pickle.loads(pickle.dumps(mneme.Table(hung, "mutable", False)))
    for call in [
        lambda: hung.push_many({"mutable": push}, deadline=0.1),
        lambda: hung.push_many_async({"mutable": push}, deadline=0.1),
        lambda: unpickled.push_async(*push, deadline=0.1),
    ]:
        began = time.monotonic()
        with pytest.raises(mneme.DeadlineError):
            call()
        assert time.monotonic() - began < DEFAULT_DEADLINE_S / 2


def test_a_push_holds_up_no_event_loop_while_its_table_is_opened(nodes, hung) -> None:
    def by_name(value, **options):
        return hung.push_many_async({"mutable": ([7], value)}, mode="assign", **options)

    async def pushes():
        values, handle = np.ones((1, 1), np.float32), mneme.Table(hung, "mutable", False)
        first = handle.push_async([5], values, "assign")
        values[:] = 2
        calls = [first, by_name(values), by_name([[3]]), by_name([[8]]), by_name([[1, 2]])]
        with pytest.raises(mneme.DeadlineError, match="nothing was sent"):
            await by_name([[9]], deadline=0.1)
        with pytest.raises(mneme.DeadlineError, match="nothing was sent"):
            handle.push([7], [[9]], "assign", deadline=0.1)
        assert not any(call.done() for call in calls)
        calls[3].cancel()
        calls[3].cancel()
        nodes.processes["meta"].send_signal(signal.SIGCONT)
        return await asyncio.gather(*calls, return_exceptions=True)

    *pushed, cancelled, slip = asyncio.run(pushes())
    assert not any(isinstance(outcome, Exception) for outcome in pushed)
    assert "cancelled" in str(cancelled) and isinstance(slip, mneme.InvalidError)
    assert hung.table("mutable").pull([5, 7]).tolist() == [[1], [3]]


@pytest.mark.parametrize("later", ["push", "push_async", "push_many"])
def test_no_push_overtakes_one_whose_table_is_being_opened(cluster, name, later) -> None:
    table = cluster.create_table(name, dim=1)

    async def pushes():
        for _ in range(20):
            cluster.push_many_async({f"default/{name}": ([1], [[1]])}, mode="assign")
        if later == "push_many":
            cluster.push_many({table: ([1], [[2]])}, mode="assign")
        else:
            getattr(table, later)([1], [[2]], "assign")

    asyncio.run(pushes())
    cluster.flush()
    assert table.pull([1]).tolist() == [[2]]


def test_pushes_by_name_go_to_the_table_that_existed_when_they_began(cluster, name) -> None:
    async def pushes():
        for _ in range(2):
            table = cluster.create_table(name, dim=1)
            add = {name: ([1], [[1]])}
            await asyncio.gather(*(cluster.push_many_async(add, mode="add") for _ in range(300)))
            assert table.pull([1]).tolist() == [[300]]
            calls = [cluster.push_many_async(add, mode="add") for _ in range(300)]
            cluster.drop(name)
        table = cluster.create_table(name, dim=1)
        await asyncio.gather(*calls, return_exceptions=True)
        assert len(table) == 0

    cluster = mneme.connect(cluster.config)
    asyncio.run(pushes())
    with contextlib.suppress(mneme.MnemeError):
        cluster.flush()
    cluster.close()


def test_the_warning_of_a_push_unsent_at_close_names_the_catalogue(hung) -> None:
    async def push():
        hung.push_many_async({"mutable": ([1], [[1]])})

    asyncio.run(push())
    with pytest.warns(RuntimeWarning, match="the catalogue does not answer"):
        hung.close(force=True)


def test_a_closed_client_refuses_a_push_from_an_event_loop_at_once(nodes) -> None:
    async def push():
        client.push_many_async({"mutable": ([1], [[1]])})

    with mneme.connect(nodes.config) as client:
        pass
    with pytest.raises(mneme.MnemeError, match="closed"):
        asyncio.run(push())


def test_a_flush_reports_a_push_whose_table_was_not_found(cluster, name) -> None:
    table = cluster.create_table(name, dim=1)

    async def push():
        cluster.push_many_async({table: ([1], [[1]]), f"{name}-2": ([1], [[1]])})
        cluster.push_many_async({name: ([1.5], [[1]])})
        cluster.flush()

    with pytest.raises(mneme.NoTableError) as raised:
        asyncio.run(push())
    assert ([*map(type, raised.value.others)], len(table)) == ([TypeError], 0)


def test_a_table_keeps_opening_after_its_call_timed_out(nodes, hung) -> None:
    def pulls_without_the_catalogue():
        try:
            return hung.pull_many({"cold": [1]}, deadline=0.5)
        except mneme.DeadlineError:
            nodes.processes["meta"].send_signal(signal.SIGCONT)
            hung.list()
            freeze(nodes.processes["meta"])

    until(pulls_without_the_catalogue)
