"""Every call of the package, as a program of release 0.1.0 makes them."""

from __future__ import annotations

import asyncio
import pickle

import mneme
import mneme.engram
import numpy as np


def pulls_and_pushes(client: mneme.Client) -> None:
    """Rows, in all ways."""
    table = client.create_table(
        "calls",
        "hashed",
        2,
        "f32",
        "sgd",
        {"lr": 1.0},
        shards=4,
        init="zeros",
        seed=7,
        default=0.5,
        padding_key=0,
        rounding="nearest",
        master=False,
    )
    pushed = table.push([0, 1, 2], np.ones((3, 2), np.float32), "assign", None, 10.0)
    assert (pushed.rows, pushed.ignored, pushed.parts >= 1) == (2, 1, True)
    out = np.empty((2, 2), np.float32)
    assert table.pull([1, 9], out, "default", 10.0) is out
    assert out.tolist() == [[1, 1], [0.5, 0.5]]
    rows, status = table.pull([1, 9], return_status=True, default=7)
    assert rows.tolist() == [[1, 1], [7, 7]]
    assert status.tolist() == [mneme.Status.FOUND, mneme.Status.DEFAULT]
    table.push([1], [[0.5, 0.5]], step=None)
    table.push(keys=[1], values=[[1, 1]], mode="add", deadline=5)
    assert table.pull([1], missing="error").tolist() == [[1.5, 1.5]]
    table.delete([2])
    assert (table.name, table.dim, table.dtype) == ("calls", 2, np.float32)
    assert table.describe()["rows"] == 1 and table.where(1)["key"] == 1
    table.set(lr=0.5)
    scanned = [keys.tolist() for keys, _ in table.scan(rows_max=10, deadline=5)]
    assert scanned == [[1]]
    again = pickle.loads(pickle.dumps(table))
    assert again.pull([1]).shape == (1, 2)


def background(client: mneme.Client) -> None:
    """Awaited, flushed, and waited for."""
    table = client.table("calls")

    async def work() -> None:
        await table.push_async([3], [[1, 1]], mode="assign")
        both = await asyncio.gather(table.pull_async([3]), table.pull_async([3], missing="init"))
        assert both[0].tolist() == both[1].tolist() == [[1, 1]]

    asyncio.run(work())
    call = table.push_async([3], [[2, 2]], mode="assign", deadline=5)
    assert call.result(10).rows == 1 and call.done()
    table.pull_async([3]).cancel()
    table.flush(10)
    client.flush()


def errors(client: mneme.Client) -> None:
    """Caught by the classes that programs name."""
    table = client.table("calls")
    try:
        table.pull([77], missing="error")
    except LookupError as error:
        assert isinstance(error, mneme.MissingKeysError) and error.keys == [77]
    for wrong, error in [
        (lambda: table.push([1], [[np.nan, 0]]), ValueError),
        (lambda: table.push([1], [[1, 2, 3]]), mneme.InvalidError),
        (lambda: client.table("nothing"), mneme.NoTableError),
        (lambda: client.create_table("calls"), mneme.TableExistsError),
    ]:
        try:
            wrong()
        except error:
            continue
        raise AssertionError(error)


def engram(client: mneme.Client) -> None:
    """Rows by tokens."""
    geometry = mneme.engram.Geometry(
        sizes=[50, 50], heads=2, layers=[1], pad=0, vocab=100, orders=[2, 3], seed=1
    )
    table = mneme.engram.create_table(client, "calls-engram", geometry, dim=4, dtype="u8")
    lookup = mneme.engram.Engram(table)
    text = np.array([[5, 9, 2]])
    ids = lookup.row_ids(text, layer=1, last=1)
    rows = lookup.lookup(text, layer=1, last=1, deadline=5)
    assert rows.shape == (*ids.shape, 4)
    assert lookup.prefetch(text, last=1).wait(timeout=5).size == rows.size


if __name__ == "__main__":
    with mneme.connect(deadline=20, connect_timeout=3.0, path="auto") as connected:
        for name in ("calls", "calls-engram"):
            if any(table["name"] == name for table in connected.list()):
                connected.drop(name)
        pulls_and_pushes(connected)
        background(connected)
        errors(connected)
        engram(connected)
        connected.grant("calls", "somebody", "read")
        connected.grant("calls", "somebody", None)
        assert connected.status()["nodes"] and connected.describe("calls")["rows"] == 2
    connected.close()
    print("every call works")
