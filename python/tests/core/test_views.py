"""Views: sealed rows without a copy, and what they keep in a node's memory (I-7)."""

from __future__ import annotations

import ctypes
import json
import os
import pathlib
import signal
import subprocess
import sys
import time
from typing import Any

import mneme
import numpy as np
import pytest
from mneme import _mneme
from programs import freeze


def publish(client: mneme.Client, name: str, rows: Any, **options: Any) -> mneme.Table:
    """Publishes `rows` as the next version of the table `name`."""
    shape = {"rows": len(rows), "dim": rows.shape[1], "dtype": rows.dtype, "optimizer": None}
    source = client.create_table("source", "dense", durability="memory", **shape)
    source.push(np.arange(len(rows)), rows, mode="assign")
    if name not in [table["name"] for table in client.list()]:
        client.create_table(name, "dense", **shape, **options).seal()
    client.publish(name, source=source, replace_previous=True)
    client.drop("source")
    return client.table(name)


def rows_of(seed: int, count: int = 1000, dim: int = 5) -> Any:
    return np.random.default_rng(seed).random((count, dim), np.float32) + 1


def until_no_views(table: mneme.Table) -> None:
    end = time.monotonic() + 30
    while table.views():
        assert time.monotonic() < end
        time.sleep(0.02)


def test_one_shard_is_one_read_only_array(cluster: mneme.Embedded, name: str) -> None:
    rows = rows_of(1)
    with publish(cluster, name, rows, shards=1).view() as view:
        assert np.array_equal(view.array, rows) and view.valid
        assert (view.rows, view.stride_bytes, view.planes[0][1:]) == (1000, 24, ("f32", 5))
        assert _mneme.view_tensor(view).ctypes.data == view.array.ctypes.data == view.addresses[0]
        assert np.array_equal(_mneme.view_tensor(view), rows)
        with pytest.raises(ValueError, match="read-only"):
            view.array[0, 0] = 1
        with pytest.raises(ValueError, match="WRITEABLE"):
            view.array.setflags(write=True)
    assert not view.valid


def test_the_formula_finds_every_row(cluster: mneme.Embedded, name: str) -> None:
    rows = rows_of(2, 3000, 1001)
    view = publish(cluster, name, rows, shards=4).view()
    for row, shard, index in zip(range(3000), *view.locate(np.arange(3000))):
        address = view.addresses[shard] + int(index) * view.stride_bytes
        assert ctypes.string_at(address, 4004) == rows[row].tobytes()
        assert view.shards[shard][index, 7] == rows[row, 7]
    with pytest.raises(mneme.InvalidError, match="4 shards"):
        _ = view.array
    with pytest.raises(mneme.OutOfRangeError):
        view.locate([3000])


def test_only_sealed_dense_tables_have_views(cluster: mneme.Embedded, name: str) -> None:
    hashed = cluster.create_table(name)
    hashed.seal()
    for table in (hashed, cluster.create_table(f"{name}.mutable", "dense", rows=10)):
        with pytest.raises(mneme.InvalidError, match="a view is refused"):
            table.view()


def dax_pool(folder: pathlib.Path) -> str:
    with open(folder / "device", "wb") as device:
        device.truncate(64 << 20)
    return f"dax:{device.name}"


def test_a_dax_pool_has_no_views_without_trust(tmp_path: pathlib.Path) -> None:
    with mneme.dev(memory=dax_pool(tmp_path)) as client:
        table = client.create_table("t", "dense", rows=10, shards=1)
        table.seal()
        with pytest.raises(mneme.InvalidError, match="dax: pool without trust=shared"):
            table.view()


#: For each line of its input, a forked child prints a value of its parent's view, and `valid`.
HOLDER = """
import mneme, os, sys
view = mneme.connect(sys.argv[1]).table("t").view()
if os.fork():
    os.wait()
else:
    for _ in sys.stdin:
        print(view.array[7, 0], view.valid, flush=True)
"""


def test_a_paused_holder_loses_its_view_of_a_dax_pool(tmp_path: pathlib.Path) -> None:
    with mneme.dev(memory=f"{dax_pool(tmp_path)},trust=shared") as client:
        table = publish(client, "t", np.full((10, 4), 3, np.float32), shards=1)
        command = [sys.executable, "-c", HOLDER, client.config]
        pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}

        def gather(holder: Any) -> list[str]:
            print(file=holder.stdin, flush=True)
            return list(holder.stdout.readline().split())

        with subprocess.Popen(command, **pipes) as kept, subprocess.Popen(command, **pipes) as lost:
            assert gather(kept) == gather(lost) == ["3.0", "True"]
            freeze(lost)
            try:
                end = time.monotonic() + 30
                while [view["process"] for view in table.views()] != [kept.pid]:
                    assert time.monotonic() < end
                    time.sleep(0.02)
                assert gather(lost)[1] == "False"
            finally:
                lost.send_signal(signal.SIGCONT)
            # A whole lease has passed since the fork, so the child has seen renewals.
            assert gather(kept) == ["3.0", "True"]
            assert gather(lost)[1] == "False"


def test_a_view_outlasts_its_node() -> None:
    with mneme.dev() as client:
        view = publish(client, "t", rows_of(11), shards=1).view()
    assert np.array_equal(view.array, rows_of(11)) and view.valid


def test_an_array_holds_its_version(cluster: mneme.Embedded, name: str) -> None:
    table = publish(cluster, name, rows_of(3), shards=1)
    exported = _mneme.view_tensor(table.view())
    for seed in (4, 5, 6):
        publish(cluster, name, rows_of(seed))
    assert np.array_equal(table.pull(np.arange(1000)), rows_of(6))
    assert np.array_equal(exported, rows_of(3))
    (holder,) = table.views()
    assert holder["process"] == os.getpid()
    with pytest.raises(mneme.MnemeError, match=f"process {os.getpid()}"):
        cluster.drop(name, timeout=0.01)
    del exported
    until_no_views(table)
    cluster.drop(name)


def test_force_makes_a_view_read_zeros(cluster: mneme.Embedded, name: str) -> None:
    view = publish(cluster, name, rows_of(7), shards=1).view()
    cluster.drop(name, force=True)
    assert not view.valid
    end = time.monotonic() + 30
    while view.array.any():
        assert time.monotonic() < end
        time.sleep(0.02)


def test_held_memory_counts_against_the_pool(tmp_path: pathlib.Path) -> None:
    np.save(tmp_path / "rows.npy", np.ones((10_000, 1024), np.float32))
    with mneme.dev(memory="dram:100MiB") as client:
        client.import_file("t", tmp_path / "rows.npy", create=True, seal=True)
        table = client.table("t")
        view = table.view()
        client.import_file("t", tmp_path / "rows.npy", seal=True)
        table.release(previous=True)
        with pytest.raises(mneme.LimitError):
            client.import_file("t", tmp_path / "rows.npy", seal=True)
        assert view.valid and view.shards[0].all()
        view.close()
        until_no_views(table)
        end = time.monotonic() + 30
        while True:
            try:
                client.import_file("t", tmp_path / "rows.npy", seal=True)
                break
            except mneme.LimitError:
                assert time.monotonic() < end
                time.sleep(0.02)


def test_held_memory_counts_against_the_quota(
    cluster: mneme.Embedded, tmp_path: pathlib.Path
) -> None:
    def tenant(*words: str) -> Any:
        command = [sys.executable, "-m", "mneme", "tenant", *words, "--config", cluster.config]
        return json.loads(subprocess.check_output([*command, "--json"]))

    def comes_to(used: int) -> None:
        end = time.monotonic() + 30
        while f'"bytes": {used},' not in json.dumps(tenant("describe", "viewers")):
            assert time.monotonic() < end, tenant("describe", "viewers")
            time.sleep(0.02)

    tenant("create", "viewers", "--max-bytes", "80000")
    np.save(tmp_path / "rows.npy", rows_of(10))
    cluster.import_file("viewers/t", tmp_path / "rows.npy", create=True, seal=True)
    table = cluster.table("viewers/t")
    views = [table.view(), table.view()]
    cluster.import_file("viewers/t", tmp_path / "rows.npy", seal=True)
    table.release(previous=True)
    # A version counts 24,000 B of rows and 8 KiB for its shard. Views count what they hold.
    comes_to(32_192 + 28_672)
    with pytest.raises(mneme.LimitError, match="viewers"):
        cluster.import_file("viewers/t", tmp_path / "rows.npy", seal=True)
    views.clear()
    comes_to(32_192)


def test_a_drop_names_the_holder_and_waits_for_it(cluster: mneme.Embedded, name: str) -> None:
    view = publish(cluster, name, rows_of(8), shards=1).view()
    command = [sys.executable, "-m", "mneme", "table", "drop", name, "--config", cluster.config]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE) as drop:
        assert drop.stderr is not None
        assert f"process {os.getpid()}" in drop.stderr.readline().decode()
        assert np.array_equal(view.array, rows_of(8)) and drop.poll() is None
        view.close()
        assert drop.wait(30) == 0


@pytest.mark.parametrize("how", ["drain", "hard"])
def test_moves_wait_for_views_unless_they_are_forced(how: str) -> None:
    with mneme.dev(nodes=2, memory="dram:256MiB") as client:
        table = publish(client, "t", rows_of(9), shards=1)
        view = table.view()
        node = table.views()[0]["node"]

        def move(mover: mneme.Client, force: bool) -> None:
            if how == "drain":
                mover.cluster.drain(node, wait=True, force=force)
            else:
                mover.grant("t", "ann", None, hard=True, force=force)

        hasty = mneme.connect(client.config, deadline=1.5)
        with hasty, pytest.raises(mneme.MnemeError, match=f"process {os.getpid()}"):
            move(hasty, False)
        assert view.valid and np.array_equal(view.array, rows_of(9))
        move(client, True)
        assert not view.valid
        assert np.array_equal(table.view().array, rows_of(9))


@pytest.mark.parametrize("way", ["command", "call"])
def test_a_drop_that_has_waited_spares_a_new_table(
    cluster: mneme.Embedded, name: str, way: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def replace(*_: object) -> None:
        with view:
            cluster._link.drop_table(name)
            cluster.create_table(name, dim=1)

    view = publish(cluster, name, rows_of(1), shards=1).view()
    if way == "call":
        monkeypatch.setattr(mneme._mneme, "wait_for_views", replace)
        with pytest.raises(mneme.TableStateError, match="the new one stays"):
            cluster.drop(name)
    else:
        line = [sys.executable, "-m", "mneme", "table", "drop", name, "--config", cluster.config]
        with subprocess.Popen(line, stderr=subprocess.PIPE, text=True) as waiting:
            assert "until they are closed" in waiting.stderr.readline()
            replace()
            assert "the new one stays" in waiting.stderr.read()
    assert cluster.table(name).dim == 1
