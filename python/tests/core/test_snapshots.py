"""Snapshots, repositories and deltas."""

from __future__ import annotations

import pathlib
import subprocess
import sys

import mneme
import numpy as np
import pytest


def trained(cluster: mneme.Client, name: str) -> mneme.Table:
    table = cluster.create_table(name, dim=4, optimizer="adagrad", shards=4)
    table.push(range(100), np.ones((100, 4), np.float32))
    return table


def test_advice_on_renaming_is_valid_python(
    cluster: mneme.Client, name: str, tmp_path: pathlib.Path
):
    snapshots = cluster.snapshots(tmp_path / "two")
    snapshots.create([trained(cluster, name), trained(cluster, f"{name}-b")])
    with pytest.raises(mneme.InvalidError, match='`tables`, or write rename={"OLD": "z"}'):
        snapshots.restore(rename="z")


def test_training_goes_on_after_begin(cluster: mneme.Client, name: str, tmp_path: pathlib.Path):
    table, snapshots = trained(cluster, name), cluster.snapshots(tmp_path / "checkpoints")
    saved = table.pull(range(120))
    pending = snapshots.begin(table, name="step-1", since="latest")
    table.push(range(90, 120), np.ones((30, 4), np.float32))
    created = pending.wait(timeout=60)
    assert (created.name, created.rows, created.since) == ("step-1", 100, None)
    assert pending.done()
    assert pending.wait() is created
    assert snapshots.create([name], name="step-2", since="latest").written_rows == 30
    assert [found["name"] for found in snapshots.list()] == ["step-1", "step-2"]
    with pytest.raises(mneme.TableExistsError, match='replace=True .* rename="NAME"'):
        snapshots.restore("step-1")
    snapshots.restore("step-1", replace=True)
    assert np.array_equal(table.pull(range(120)), saved)
    assert snapshots.prune(keep=1)["removed"] == ["step-1"]
    restored = snapshots.restore(rename=f"{name}-copy", shards=2)
    assert restored["tables"][0]["rows"] == snapshots.verify()["rows"] == 120


def test_all_tables_go_to_a_new_cluster(tmp_path: pathlib.Path):
    with mneme.dev() as old:
        old.tenants.create("red", max_tables=3)
        table, snapshots = trained(old, "red/t"), old.snapshots(tmp_path)
        assert table.describe()["last_snapshot_age_s"] is None
        assert snapshots.create_all(since="latest", keep=1)["tables"] == ["red/t"]
        assert table.describe()["last_snapshot_age_s"] >= 0
        trained(old, "sick").set(restoring=True)
        old.tenants.set("red", max_bytes=1024)
        with pytest.raises(mneme.SnapshotError, match="lacks default/sick"):
            snapshots.create_all(keep=1)
        saved = table.pull(range(100))
    with mneme.dev() as new:
        with pytest.raises(mneme.MnemeError, match="quota"):
            new.snapshots(tmp_path).restore(all=True)
        new.tenants.set("red", max_bytes=None)
        with pytest.warns(UserWarning, match="default/sick|keeps its quotas") as warned:
            assert new.snapshots(tmp_path).restore(all=True)["catalogue"]
        assert len(warned) == 2
        assert np.array_equal(new.table("red/t").pull(range(100)), saved)


def test_a_delta_from_a_repository(cluster: mneme.Client, name: str, tmp_path: pathlib.Path):
    cluster.repositories.add(name, tmp_path)
    cluster.repositories.grant(name, "ann", "read")
    [listed] = (each for each in cluster.repositories.list() if each["name"] == name)
    assert listed["grants"] == [{"principal": "ann", "level": "read"}]
    table, snapshots = trained(cluster, name), cluster.snapshots(name)
    snapshots.create(table, name="a")
    snapshots.restore(rename={name: f"{name}-serving"}, seal=True)
    table.push([5, 500], np.ones((2, 4), np.float32))
    table.delete([6])
    snapshots.create(table, since="a")
    snapshots.export_delta(table, tmp_path / "delta.parquet", since="a")
    imported = cluster.import_file(f"{name}-serving", tmp_path / "delta.parquet", delta=True)
    assert (imported.rows, imported.deleted_rows, imported.state) == (2, 1, "sealed")
    keys = [*range(100), 500]
    assert np.array_equal(cluster.table(f"{name}-serving").pull(keys), table.pull(keys))
    snapshots.delete("a")
    cluster.repositories.remove(name)


def test_errors_have_their_classes(cluster: mneme.Client, name: str, tmp_path: pathlib.Path):
    table, snapshots = trained(cluster, name), cluster.snapshots(tmp_path)
    with pytest.raises(mneme.SnapshotError, match="no complete snapshot"):
        snapshots.restore()
    with pytest.raises(mneme.NoTableError):
        snapshots.begin("nothing")
    with pytest.raises(mneme.InvalidError, match=r"\./checkpoints"):
        cluster.snapshots("checkpoints").begin(table)
    with pytest.raises(mneme.InvalidError, match="keep"):
        snapshots.prune(0)
    snapshots.create(table, name="a")
    with pytest.raises(mneme.SnapshotError, match="exists already"):
        snapshots.begin(table, name="a")
    next((tmp_path / "data").glob("*.rows")).write_bytes(b"")
    with pytest.raises(mneme.SnapshotError, match=r"\.rows is damaged"):
        snapshots.verify()


def test_a_program_that_ends_finishes_its_snapshot(
    cluster: mneme.Embedded, name: str, tmp_path: pathlib.Path
):
    cluster.create_table(name, "dense", dim=1024, rows=4000, durability="memory")
    program = (
        "import mneme, sys; mneme.connect(sys.argv[1]).snapshots(sys.argv[2]).begin(sys.argv[3])"
    )
    subprocess.run([sys.executable, "-c", program, cluster.config, tmp_path, name], check=True)
    assert [found["state"] for found in cluster.snapshots(tmp_path).list()] == ["complete"]
