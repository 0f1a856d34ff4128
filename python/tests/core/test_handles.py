"""A handle keeps to the table that it has opened, and small versions are noticed."""

import os

import mneme
import numpy as np
import pytest


def test_no_call_of_an_old_handle_reaches_the_new_table(cluster, name, tmp_path):
    old = cluster.create_table(name, dim=1)
    cluster.drop(name)
    new = cluster.create_table(name, dim=1)
    new.push([1], [[7]], mode="assign")
    for call in (
        old.reset,
        old.seal,
        old.describe,
        old.verify,
        old.compact,
        lambda: len(old),
        lambda: old.where(1),
        lambda: old.pull([1]),
        lambda: old.set(max_rows=1),
        lambda: old.export_file(tmp_path / "rows.npz"),
        lambda: cluster.publish(name + "_live", source=old),
    ):
        with pytest.raises(mneme.NoTableError, match="replaced must be opened again"):
            call()
    if (child := os.fork()) == 0:
        try:
            old.pull([1])
        except mneme.NoTableError:
            os._exit(0)
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == 0
    assert new.pull([1])[0, 0] == 7


def test_force_publishes_an_empty_version_with_a_warning(cluster, name, tmp_path):
    full, empty = tmp_path / "full.npz", tmp_path / "empty.npz"
    for path, rows in (full, 10), (empty, 0):
        np.savez(path, keys=np.arange(rows, dtype="u8"), values=np.ones((rows, 2), "f4"))
    cluster.import_file(name, full, create=True, seal=True)
    table = cluster.table(name)
    assert table.export_file(tmp_path / "rows.npz", partial=True).lost_rows == 0
    with pytest.warns(UserWarning, match="would have 0 rows"):
        cluster.import_file(name, empty, seal=True, no_publish=True, force=True)
    for call in (
        lambda: cluster.import_file(name, empty, seal=True, min_rows=11),
        lambda: cluster.publish(name + "_live", source=name, min_rows=11),
        lambda: table.publish(min_rows=11),
    ):
        with pytest.raises(mneme.InvalidError, match="fewer than 11"):
            call()
    with pytest.warns(UserWarning, match="would have 0 rows"):
        assert table.publish(force=True) == 2
