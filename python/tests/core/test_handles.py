"""A handle keeps to the table that it has opened, and small versions are noticed."""

import os
import pickle

import mneme
import numpy as np
import pytest
from mneme.calls import outcome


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


@pytest.mark.parametrize("path", ["auto", "tcp"])
def test_a_fenced_handle_pushes_until_a_reset(cluster, name, path) -> None:
    plain = cluster.create_table(name, dim=1, optimizer="sgd", shards=4)
    plain.reset()
    keys, ones = list(range(32)), [[1.0]] * 32
    with mneme.connect(cluster.config, path=path) as client:
        fenced = client.table(name).fenced()
        fenced.push(keys, ones, lr=1.0)
        assert plain.pull(keys).sum() == -32
        plain.reset()
        again = pickle.loads(pickle.dumps(fenced))
        for push in (
            lambda: fenced.push(keys, ones, lr=1.0),
            lambda: fenced.with_max_staleness(5).delete(keys),
            lambda: fenced.push_async(keys, ones, mode="assign").result(),
            lambda: client.push_many({fenced: (keys, ones)}),
            lambda: again.push(keys, ones, mode="add"),
        ):
            with pytest.raises(mneme.FencedError, match=f"reset table 'default/{name}'"):
                push()
        again._client.close()
        assert len(plain) == 0
        # Frames that several pushes share have one fence.
        calls = [own.push_async([1], [[1.0]], mode="add") for own in [fenced, fenced.fenced()] * 9]
        assert [type(outcome(call)) for call in calls] == [mneme.FencedError, mneme.Pushed] * 9
        assert plain.pull([1]) == 9
