"""What programs ask of a table beside its rows: its size, versions, limits, and a file of it."""

from __future__ import annotations

import contextlib
import pathlib
import time

import mneme
import numpy as np
import pytest


def test_a_table_is_a_container(cluster: mneme.Embedded, name: str) -> None:
    """A table's length is its number of rows, and an empty table is still truthy."""
    table = cluster.create_table(name, dim=1)
    assert len(table) == 0
    assert table
    table.push([1, -1], [[0.0], [1.0]], mode="assign")
    assert len(table) == 2
    assert 1 in table
    assert np.uint64(2**64 - 1) in table
    assert 2 not in table
    with pytest.raises(TypeError, match="give an int"):
        assert "1" in table
    dense = cluster.create_table(f"{name}-dense", "dense", 1, rows=3)
    assert (len(dense), 2 in dense, 3 in dense) == (3, True, False)


def test_versions(cluster: mneme.Embedded, name: str, tmp_path: pathlib.Path) -> None:
    """Sealed with what was pushed in the background, published, rolled back."""
    table = cluster.create_table(name, dim=2)
    table.push_async([3], [[1, 2]], mode="assign")
    first = table.seal()
    assert table.pull([3]).tolist() == [[1, 2]]
    with pytest.raises(mneme.TableStateError, match=r"import_file\(seal=True\)"):
        table.push([3], [[1, 2]])
    with pytest.raises(mneme.TableStateError, match=r"import_file\(seal=True, no_publish=True\)"):
        table.publish()
    np.savez(tmp_path / "next.npz", rows=np.array([[5, 6]], "f4"), keys=[3])
    cluster.import_file(name, tmp_path / "next.npz", seal=True, no_publish=True)
    assert table.pull([3]).tolist() == [[1, 2]]
    assert table.publish() > first
    assert table.pull([3]).tolist() == [[5, 6]]
    assert table.rollback() == first
    assert table.pull([3]).tolist() == [[1, 2]]


def test_a_reset_removes_all_rows(cluster: mneme.Embedded, name: str) -> None:
    """No row is left, and the table takes new ones."""
    table = cluster.create_table(name, dim=1)
    table.push([1, 2], [[1], [2]], mode="assign")
    table.reset()
    assert len(table) == 0
    table.push([2], [[3]], mode="assign")
    assert table.pull([1, 2]).tolist() == [[0], [3]]


def test_a_push_over_a_limit_is_refused_with_its_figures(
    cluster: mneme.Embedded, name: str
) -> None:
    """The refusal of a push over a limit has the figures, and says how to raise it in Python."""
    table = cluster.create_table(name, dim=1, shards=1, max_rows=np.int64(2))
    table.push([1, 2], [[1], [2]], mode="assign")
    with pytest.raises(mneme.LimitError, match=r"`table\.set\(max_rows=N\)`") as refused:
        table.push([3], [[3]], mode="assign")
    assert (refused.value.limit, refused.value.used, refused.value.asked) == (2, 2, 1)
    table.set(max_rows=None, lr=np.float32(0.5))
    until = time.monotonic() + 30
    while 3 not in table:  # nodes hear of it with their next heartbeat
        assert time.monotonic() < until
        with contextlib.suppress(mneme.LimitError):
            table.push([3], [[3]], mode="assign")
    table.set(max_rows=np.uint64(3))
    described = table.describe()
    assert (described["max_rows"], described["max_bytes"]) == (3, None)
    assert described["optimizer"]["options"]["lr"] == 0.5
    with pytest.raises(mneme.InvalidError, match="max_rows: 'few'"):
        table.set(max_rows="few")  # type: ignore[arg-type]


@pytest.mark.parametrize("ending", ["npz", "safetensors", "parquet"])
def test_files_go_both_ways(
    cluster: mneme.Embedded, name: str, ending: str, tmp_path: pathlib.Path
) -> None:
    table = cluster.create_table(name, dim=2)
    table.push([7, 5], [[1, 2], [3, 4]], mode="assign")
    path = tmp_path / f"rows.{ending}"
    wanted = mneme.Exported(name, 2, 16, [str(path)], state_left_out=True)
    assert table.export_file(path, deadline=60) == wanted
    cluster.import_file(f"{name}-again", path, create=True)
    assert cluster.table(f"{name}-again").pull([5, 7]).tolist() == [[3, 4], [1, 2]]
    with pytest.raises(mneme.FileError, match="nowhere"):
        table.export_file(tmp_path / "nowhere" / f"rows.{ending}")


def test_repr_needs_no_request(cluster: mneme.Embedded, name: str) -> None:
    """`repr` tells what is known without a call, also of what is closed."""
    cluster.create_table(name, dim=4)
    dense = cluster.create_table(f"{name}-dense", "dense", 2, np.float16, rows=9)
    with mneme.connect(cluster.config, tenant="default") as client:
        table = client.table(name)
        call = table.pull_async([1])
        call.result()
        assert repr(call) == "<mneme.Call done>"
        assert repr(client).startswith("<mneme.Client of 127.0.0.1:")
    assert repr(client).endswith(", closed>")
    assert repr(table) == f"<mneme.Table '{name}': hashed, rows of 4 x f32>"
    assert repr(dense) == f"<mneme.Table '{name}-dense': dense, 9 rows of 2 x f16>"
    assert repr(cluster).startswith("<mneme.Embedded of 127.0.0.1:")


def test_completion_offers_what_is_public(cluster: mneme.Embedded, name: str) -> None:
    """Completion offers neither internal modules nor internal methods of the Rust module."""
    assert set(mneme.__all__) <= set(dir(mneme))
    assert not {"arrays", "calls", "words"} & set(dir(mneme))
    assert not {"np", "json", "arrays"} & set(dir(mneme.engram))
    offered = dir(cluster.create_table(name, dim=1))
    assert {"pull", "push", "name", "seal"} <= set(offered)
    assert not [word for word in offered if word.startswith("begin_")]


def test_the_package_has_a_version() -> None:
    """The package also exposes its Engram module without a second import."""
    assert mneme.__version__.count(".") == 2
    assert mneme.engram.Geometry([1000], 1, [1], 0, 10).numbers()


def test_a_sealed_table_goes_back_to_its_mutable_rows(cluster):
    table = cluster.create_table("replaced", dim=1, optimizer="sgd", options={"lr": 1.0})
    table.push([1], [[-2.0]])
    table.seal()
    assert table.rollback(to_mutable=True) == 0
    table.push([1], [[-1.0]])
    assert table.pull([1]).tolist() == [[3.0]]
    table.release(staged=True)
    with pytest.raises(mneme.TableStateError):
        table.publish()


def test_a_protected_table_is_not_dropped(cluster):
    table = cluster.create_table("protected", protect=True)
    with pytest.raises(mneme.TableStateError, match="protected"):
        cluster.drop("protected")
    table.set(protect=False)
    cluster.drop("protected")
