"""Erasing rows, and the backups that forget them."""

from __future__ import annotations

import mneme
import pytest


def test_rows_are_erased_from_a_table_and_its_versions(cluster, name):
    users, live = cluster.create_table(name, dim=1), f"{name}-live"
    users.push([7, 8], [[1], [2]], mode="assign")
    for _ in range(2):
        cluster.publish(live, source=name)
    planned = cluster.erase([name, live], [7], dry_run=True)
    assert [table["rows"] for table in planned["tables"]] == [1, 1]
    assert 7 in users and planned["tables"][1]["released_previous"] == 1

    assert cluster.erase([users, live], [7])["remaining"] == []
    assert cluster.table(live).pull([7, 8]).tolist() == [[0], [2]] and 7 not in users
    with pytest.raises(mneme.TableStateError, match="no version"):
        cluster.table(live).rollback()

    users.seal()
    with pytest.raises(mneme.TableStateError, match="release_mutable"):
        users.erase([8])
    assert users.erase([8], release_mutable=True)["tables"][0]["released_mutable"]
    with pytest.raises(mneme.InvalidError, match="no integer"):
        users.erase(["user-8"])
    with pytest.raises(TypeError, match="keys: give an array"):
        users.erase("gone.txt")


def test_hashed_string_ids_are_erased_only_on_request(cluster, name):
    users, ids = cluster.create_table(name, dim=1), ["ann", "1001", "bob"]
    keys = mneme.string_keys(ids)
    assert [int(own) % 2**64 for own in keys] == [*map(mneme.string_key, ids)]
    users.push([*keys, 1001], [[1]] * 4, mode="assign")
    with pytest.raises(mneme.InvalidError, match="'ann' is no integer.* give hash_ids"):
        users.erase(ids)
    with pytest.raises(mneme.InvalidError, match="hash_ids=True takes string ids"):
        users.erase(keys, hash_ids=True)
    assert users.erase([], hash_ids=True)["keys"] == 0
    users.erase(ids[:2], hash_ids=True)
    assert users.pull([*keys, 1001]).ravel().tolist() == [0, 0, 1, 1]


def test_every_nth_snapshot_since_the_latest_is_a_full_one(cluster, name, tmp_path):
    cluster.create_table(name, dim=1, shards=1).push([7], [[1]])
    snapshots = cluster.snapshots(tmp_path)
    taken = [snapshots.create(name, since="latest", full_every=3) for _ in range(5)]
    assert [own.since is None for own in taken] == [True, False, False, True, False]
    with pytest.raises(mneme.MnemeError, match="latest"):
        snapshots.create(name, since=taken[0].name, full_every=3)


def test_an_older_snapshot_warns_or_is_refused(cluster, name, tmp_path):
    users = cluster.create_table(name, dim=1, shards=1)
    users.push([7], [[1]])
    snapshots = cluster.snapshots(tmp_path)
    snapshots.create(name)
    users.erase([7])
    with pytest.raises(mneme.TableStateError, match="leave refuse_erased out"):
        snapshots.restore(replace=True, refuse_erased=True)
    with pytest.warns(UserWarning, match="erased after the snapshot"):
        snapshots.restore(replace=True)


@pytest.mark.parametrize("how", ["erase", "merge", "push"])
def test_no_line_of_a_file_of_keys_is_skipped(cluster, cli, name, tmp_path, how):
    ids, gone = ["SKU-1A", "SKU-2B", "40117"], tmp_path / "gone.csv"
    users = cluster.create_table(name, dim=1, key_type="string", shards=1)
    (tmp_path / "none.csv").write_text("sku,x\n")
    live = name if how == "push" else f"{name}-live"
    command = {
        "erase": ("table", "erase", name, live, "--keys-file"),
        "merge": ("import", live, tmp_path / "none.csv", "--seal", "--merge", "--delete-keys"),
        "push": ("push", name, "--mode", "delete", "--file"),
    }[how]
    for text, is_clear in [
        ("sku,\nSKU-1A,\nSKU-2B,asked twice\n40117,\n", True),
        ("sku,reason,\nSKU-1A,sold out,\nSKU-2B,old model,check\n40117,returned,\n", True),
        ("Old items,\nsku,reason\nSKU-1A,sold out\nSKU-2B,old model\n40117,returned\n", False),
        ("SKU-1A,\nsku,count\nSKU-2B,1\n40117,2\n", False),
        ("SKU-1A,sold out\nSKU-2B,old model\n40117,returned\n", False),
        ("SKU-1A,sold out\n", False),
    ]:
        users.push([*ids, "kept"], [[1]] * 4, mode="assign")
        if live != name:
            cluster.publish(live, source=name)
        gone.write_text(text)
        ended = cli(*command, gone, check=False)
        left = cluster.table(live).pull(ids).ravel().tolist()
        assert (ended.returncode, left) == ((0, [0] * 3) if is_clear else (1, [1] * 3)), text
