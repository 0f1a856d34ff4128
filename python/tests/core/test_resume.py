"""Pushes that fail at their deadline: their keys, `resume`, and the order of later pushes."""

from __future__ import annotations

import contextlib
import pickle
import signal
from collections.abc import Iterator
from typing import Any

import mneme
import numpy as np
import pytest
from programs import freeze


@contextlib.contextmanager
def paused(cluster: mneme.Embedded) -> Iterator[None]:
    """Nothing answers within the block."""
    freeze(cluster._process)
    try:
        yield
    finally:
        cluster._process.send_signal(signal.SIGCONT)


def push(table: mneme.Table, background: bool, keys: Any, value: float, **options: Any) -> Any:
    """One value for all keys, by `push` or by `push_async`."""
    values = np.full((len(keys), 1), value, np.float32)
    if background:
        return table.push_async(keys, values, **options).result()
    return table.push(keys, values, **options)


@pytest.mark.parametrize(("background", "keys"), [(False, [1, 2, 3]), (True, ["a", "b", "c"])])
def test_a_failed_push_is_resumed_once(
    own_cluster: mneme.Embedded, background: bool, keys: list[Any]
) -> None:
    table = own_cluster.create_table("t", dim=1, key_type="string" if background else "u64")
    push(table, background, keys, 1, mode="assign")
    with paused(own_cluster):
        with pytest.raises(mneme.PushError) as raised:
            push(table, background, keys, 1, mode="add", deadline=0.2)
        error = raised.value
        assert error.in_doubt is not None and error.not_applied is not None
        assert (sorted(error.in_doubt), len(error.not_applied)) == (keys, 0)
        with pytest.raises(mneme.PushError) as again:
            error.resume(deadline=0.1)
    for failed in (again.value, error, error):
        assert failed.resume(deadline=30).rows == 3
        assert table.pull(keys).tolist() == [[2]] * 3
    copy = pickle.loads(pickle.dumps(error))
    assert sorted(copy.in_doubt) == keys
    with pytest.raises(mneme.MnemeError, match="no push to resume"):
        copy.resume()


@pytest.mark.parametrize("background", [False, True])
def test_no_push_overtakes_one_that_timed_out(
    own_cluster: mneme.Embedded, background: bool
) -> None:
    """The later push is of the other kind, and is not even sent while the first is in doubt."""
    table = own_cluster.create_table("t", dim=1)
    for kind in (False, True):
        push(table, kind, [1], 0, mode="assign")
    with paused(own_cluster):
        with pytest.raises(mneme.PushError):
            push(table, background, [1], 1, mode="assign", deadline=0.2)
        with pytest.raises(mneme.DeadlineError, match="an earlier push") as held:
            push(table, not background, [1], 2, mode="assign", deadline=0.2)
    assert held.value.not_applied is not None and held.value.not_applied.tolist() == [1]
    held.value.resume(deadline=30)
    assert table.pull([1]).tolist() == [[2]]


def test_a_flush_hands_over_every_failed_push(own_cluster: mneme.Embedded) -> None:
    table = own_cluster.create_table("t", dim=1)
    push(table, True, [1], 0, mode="assign")
    with paused(own_cluster):
        for _ in range(3):
            table.push_async([1], [[1.0]], mode="add", deadline=0.2)
        with pytest.raises(mneme.MnemeError) as raised:
            table.flush()
    for error in (raised.value, *raised.value.others):
        error.resume(deadline=30)
    assert table.pull([1]).tolist() == [[3]]


def test_set_and_grant_return_when_the_nodes_follow(cluster: mneme.Embedded, name: str) -> None:
    table = cluster.create_table(name, dim=1, optimizer="sgd", options={"lr": 100})
    keys = np.arange(64)
    for rate in range(1, 6):
        push(table, False, keys, 0, mode="assign")
        assert table.set(lr=rate) == []
        push(table, False, keys, -1)
        assert (table.pull(keys) == rate).all()
    assert cluster.grant(name, "ann", "read") == []


def test_a_background_call_of_many_tables_fails_within_one_deadline(
    own_cluster: mneme.Embedded,
) -> None:
    own_cluster.create_table("t", dim=1)
    with mneme.connect(own_cluster.config, connect_timeout=2, deadline=2) as client:
        keys = {client.table("t"): [1] for _ in range(40)}
        with paused(own_cluster), pytest.raises(mneme.UnavailableError) as raised:
            client.pull_many_async(keys).result(timeout=40)
    assert len(raised.value.others) == 39
