"""Several tables in one call, a rate for each push, DLPack, and tables made from tables."""

from __future__ import annotations

import asyncio
import concurrent.futures
from typing import Any

import mneme
import numpy as np
import pyarrow
import pytest


class Foreign:
    """A tensor that offers nothing but DLPack."""

    def __init__(self, array: Any) -> None:
        self.__dlpack__, self.__dlpack_device__ = array.__dlpack__, array.__dlpack_device__


def test_tables_of_every_kind_in_one_call(cluster: mneme.Embedded, name: str) -> None:
    sgd: dict[str, Any] = {"dim": 2, "optimizer": "sgd", "options": {"lr": 1}}
    hashed = cluster.create_table(f"{name}-h", **sgd)
    dense = cluster.create_table(f"{name}-d", "dense", rows=9, dtype="f16", **sgd)
    words = cluster.create_table(f"{name}-s", key_type="string", **sgd)
    keys = {hashed: [7, 7], dense.name: [1, 2], words: ["a", "b"]}
    pushes = {table: (own, np.ones((2, 2), np.float32)) for table, own in keys.items()}
    assert [pushed.rows for pushed in cluster.push_many(pushes).values()] == [1, 2, 2]
    cluster.push_many_async(pushes, lr={words: 0.5})
    cluster.push_many(pushes, lr=0.25)  # queues behind the background call
    cluster.flush()

    async def pull() -> Any:
        assert await cluster.pull_many_async({}) == {}
        return await cluster.pull_many_async(keys, out=out)

    out = {dense.name: np.empty((2, 2), np.float32)}
    for rows in (cluster.pull_many(keys, out=out), asyncio.run(pull())):
        assert [np.unique(own).tolist() for own in rows.values()] == [[-4.5], [-2.25], [-1.75]]
        assert rows[dense.name] is out[dense.name]
    assert cluster.pull_many({}) == cluster.push_many({}) == cluster.push_many_async({}).result()


@pytest.mark.parametrize("background", [False, True])
def test_each_table_has_its_own_error(cluster: mneme.Embedded, name: str, background: bool) -> None:
    a, b, c = (cluster.create_table(f"{name}-{at}", dim=1) for at in range(3))
    pushes = {a: ([1], [[np.nan]]), b: ([1], [[2.0]]), c: ([1], [[np.inf]])}
    with pytest.raises(mneme.NotFiniteError) as raised:
        if background:
            cluster.push_many_async(pushes, mode="add").result()
        cluster.push_many(pushes, mode="add")
    assert [error.table for error in (raised.value, *raised.value.others)] == [a.name, c.name]
    cluster.flush()
    assert (len(a), b.pull([1]).item(), len(c)) == (0, 2.0, 0)


def test_bad_arguments_are_refused_before_anything_is_sent(
    cluster: mneme.Embedded, name: str
) -> None:
    a, b = (cluster.create_table(f"{name}-{at}", dim=1) for at in range(2))
    good, out = ([1], [[1.0]]), np.empty((1, 1), np.float32)
    with mneme.connect(cluster.config) as other:
        for call, said in [
            (lambda: cluster.push_many({a: good, b: ([1], [[1.0, 2.0]])}), "shape"),
            (lambda: cluster.push_many({a: good, other.table(b.name): good}), "another client"),
            (lambda: cluster.push_many({a: good}, lr={b: 0.1}), "not among"),
            (lambda: cluster.pull_many({a: [1], b: [1]}, out={a: out, b: out}), "overlap"),
            (lambda: cluster.pull_many_async({a: [1], b: [1]}, out={a: out, b: out}), "overlap"),
            (lambda: a.push(*good, lr=-1), "lr"),
            (lambda: a.push(*good, mode="add", lr=0.1), "for gradients"),
            (lambda: cluster.pull_many({a: [1]}, deadline=0), "^deadline: 0 .* give more than 0"),
        ]:
            with pytest.raises(mneme.InvalidError, match=said):
                call()
    assert len(a) == len(b) == 0


@pytest.mark.parametrize("call", ["pull_many", "pull_many_async", "push_many", "push_many_async"])
def test_a_key_that_is_not_a_table_is_named(cluster: mneme.Embedded, call: str) -> None:
    with pytest.raises(TypeError, match="key 1 is not a table: give a Table or its name"):
        getattr(cluster, call)({1: [7]})


def test_any_tensor_with_dlpack_is_taken(cluster: mneme.Embedded, name: str) -> None:
    table: Any = cluster.create_table(name, dim=2, dtype="f16")
    values, rows = np.arange(8, dtype=np.float16).reshape(2, 4)[:, ::2], np.zeros((2, 2), "f2")
    keys, out = Foreign(np.array([5, -1], np.int32)), Foreign(rows)
    table.push(keys, Foreign(values), mode="assign")
    assert table.pull(keys, out=out) is out
    assert (rows == values).all()


def test_tensors_that_cannot_be_shared(cluster: mneme.Embedded, name: str) -> None:
    class Sharded:
        """A tensor on several devices, which can only be copied."""

        def __dlpack__(self) -> None:
            raise BufferError("it is sharded")

        __dlpack_device__ = __dlpack__

        def __array__(self, dtype: Any = None, copy: Any = None) -> Any:
            return np.array([1])

    table: Any = cluster.create_table(name, dim=1, default=7)
    assert table.pull(Sharded()).tolist() == [[7]]
    with pytest.raises(TypeError, match="immutable"):
        table.pull([1], out=pyarrow.array([0], pyarrow.float32()))


def test_every_worker_may_create_the_table(cluster: mneme.Embedded, name: str) -> None:
    def create(dim: int = 4) -> int:
        with mneme.connect(cluster.config) as client:
            table = client.create_table(name, dim=dim, expected_rows=1000, exist_ok=True)
            return table.push([1], np.ones((1, dim)), mode="add").rows

    with concurrent.futures.ThreadPoolExecutor() as pool:
        assert list(pool.map(create, [4] * 4)) == [1] * 4
    assert cluster.table(name).pull([1]).tolist() == [[4.0] * 4]
    with pytest.raises(mneme.InvalidError, match="exists with values:f32:4, not values:f32:8"):
        create(8)


def test_string_ids_are_published(cluster: mneme.Embedded, name: str) -> None:
    train = cluster.create_table(name, dim=1, key_type="string", default=7)
    train.push_async(["a", "b"], [[1.0], [2.0]], mode="assign")
    version = cluster.publish(f"{name}-serve", source=train, cast="bf16")
    served = cluster.table(f"{name}-serve")
    assert served.describe()["generation"] == version
    assert served.pull(["b", "a", "c"]).astype(float).ravel().tolist() == [2, 1, 7]
