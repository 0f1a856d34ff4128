"""Erasing rows, and the backups that forget them."""

from __future__ import annotations

import signal
import subprocess

import mneme
import numpy as np
import programs
import pytest
from nodes import MNEME, Nodes


def command(cluster, *words):
    line = [*MNEME, *map(str, words)]
    return subprocess.run(line, env=programs.environment(cluster), capture_output=True, text=True)


def column(table, keys):
    return table.pull(keys)[:, 0].tolist()


def test_rows_are_erased_from_a_table_and_its_versions(cluster, name):
    users, live = cluster.create_table(name, dim=1), f"{name}-live"
    users.push([7, 8], [[1], [2]], mode="assign")
    for _ in range(2):
        cluster.publish(live, source=name)
    planned = cluster.erase([name, live], [7], dry_run=True)
    assert [table["rows"] for table in planned["tables"]] == [1, 1]
    assert 7 in users and planned["tables"][1]["replaced_previous"] == 1

    assert cluster.erase([users, live], [7])["remaining"] == []
    assert cluster.table(live).pull([7, 8]).tolist() == [[0], [2]] and 7 not in users
    cluster.table(live).rollback()
    assert column(cluster.table(live), [7, 8]) == [0, 2]
    cluster.erase([users, live], [8], release_previous=True)
    with pytest.raises(mneme.TableStateError, match="no version"):
        cluster.table(live).rollback()

    users.push([8], [[2]], mode="assign")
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


def test_an_older_snapshot_is_refused_unless_that_is_allowed(cluster, name, tmp_path):
    users = cluster.create_table(name, dim=1, shards=1)
    users.push([7], [[1]])
    snapshots = cluster.snapshots(tmp_path)
    snapshots.create(name)
    users.erase([7])
    for options in {}, {"refuse_erased": True}, {"erased_keys": []}:
        with pytest.raises(mneme.TableStateError, match="erased_keys.*allow_erased=True"):
            snapshots.restore(replace=True, **options)
    with pytest.raises(mneme.TableStateError, match="erased since"):
        cluster.publish_bundle(f"{name}-b", tmp_path)
    assert 7 not in users
    with pytest.warns(UserWarning, match="erased after the snapshot"):
        snapshots.restore(replace=True, allow_erased=True)
    assert 7 in users


@pytest.mark.parametrize("is_erased", ["source", "copy"])
def test_a_snapshot_of_a_source_or_a_copy_is_refused_too(cluster, name, tmp_path, is_erased):
    users, live = cluster.create_table(name, dim=1, shards=1), f"{name}-live"
    users.push([7, 8], [[1], [2]], mode="assign")
    cluster.publish(live, source=name)
    saved, erased = (live, name) if is_erased == "source" else (name, live)
    cluster.snapshots(tmp_path).create(saved)
    cluster.drop(saved)
    cluster.erase(erased, [7])
    with pytest.raises(mneme.TableStateError, match=f"{erased}' is erased since"):
        cluster.snapshots(tmp_path).restore()


@pytest.mark.parametrize("ids", ["dense", "u64", "string", "hashes"])
@pytest.mark.parametrize("place", ["directory", "repository"])
def test_a_restore_leaves_the_listed_keys_out(cluster, name, tmp_path, ids, place):
    given = [*range(9)] if ids in ("dense", "u64") else [f"u{key}" for key in range(9)]
    keys = mneme.string_keys(given) if ids == "hashes" else given
    kind = {"dense": {"kind": "dense", "rows": 9}, "string": {"key_type": "string"}}.get(ids, {})
    users, items = (cluster.create_table(f"{name}-{own}", dim=1, shards=2, **kind) for own in "ui")
    for table in users, items:
        table.push(keys, [[5]] * 9, mode="assign")
    if place == "repository":
        cluster.repositories.add(name, tmp_path)
    place = name if place == "repository" else tmp_path
    snapshots = cluster.snapshots(place)
    snapshots.create([users.name, items.name])
    gone, hash_ids = [given[2], given[8], 99 if ids in ("dense", "u64") else "x"], ids == "hashes"
    users.erase(gone, hash_ids=hash_ids)
    for wrong, error in [
        (gone, "needs the table"),
        ({"typo": gone}, "which the snapshot lacks"),
        ({items.name: gone}, "erased since"),
    ]:
        with pytest.raises(mneme.MnemeError, match=error):
            snapshots.restore(replace=True, erased_keys=wrong, hash_ids=hash_ids)
    listed = {"erased_keys": {users.name: gone}, "hash_ids": hash_ids}
    report = snapshots.restore(replace=True, **listed)
    assert sorted(own["rows"] for own in report["tables"]) == [9 if ids == "dense" else 7, 9]
    cluster.publish_bundle(name, place, number=1, shards=4, cast="f16", **listed)
    for prefix in "", f"{name}.1.":
        assert column(cluster.table(prefix + users.name), keys) == [5, 5, 0, 5, 5, 5, 5, 5, 0]
        assert column(cluster.table(prefix + items.name), keys) == [5] * 9


def test_a_new_cluster_refuses_an_older_backup_before_it_changes(own_cluster, tmp_path):
    users, backups = own_cluster.create_table("users", dim=1, shards=1), tmp_path / "backups"
    users.push([7, 8], [[1], [2]], mode="assign")
    assert command(own_cluster, "tenant", "create", "red").returncode == 0
    own_cluster.snapshots(backups).create_all(name="old")
    users.erase([7])
    own_cluster.snapshots(backups).create_all(name="new")
    (tmp_path / "gone.csv").write_text("7\n")
    with mneme.dev() as new:
        restore = "snapshot", "restore", f"{backups}@old", "--all"
        assert "--allow-erased" in command(new, *restore).stderr
        assert "red" not in command(new, "tenant", "list").stdout
        ended = command(new, *restore, "--erased-keys", f"users={tmp_path}/gone.csv")
        assert (ended.returncode, column(new.table("users"), [7, 8])) == (0, [0, 2]), ended.stderr


def test_an_erasure_fails_while_it_knows_a_row_elsewhere(cluster, name, tmp_path):
    users, live = cluster.create_table(name, dim=1, shards=1), f"{name}-live"
    users.push([*range(9), *mneme.string_keys(["1001", "007"]).view("i8")], [[1]] * 11)
    cluster.snapshots(tmp_path).create(name)
    for number in 1, 2:
        cluster.publish_bundle(f"{name}-b", tmp_path, number=number)
    cluster.publish(live, source=name)
    versions = f"{name}-b:{name}"
    for key, (tables, left) in enumerate([
        ([name, versions], live),
        ([live, versions], f"{name} before"),
        ([name, live, f"{name}-b.2.{name}"], versions),
    ]):  # fmt: skip
        with pytest.raises(mneme.TableStateError, match=f"name default/{left}.*only_named=True"):
            cluster.erase(tables, [key])
        assert cluster.erase(tables, [key], only_named=True)["warnings"]
        cluster.erase([name, live, versions], [key])
    cluster.erase(name, [0, 99])  # no other table has these
    for key in "1001", "007":
        ended = command(cluster, "table", "erase", name, live, versions, "--keys", key)
        assert ended.returncode == 1 and "give --hash-ids" in ended.stderr
    with pytest.raises(mneme.TableStateError, match="leave hash_ids out"):
        cluster.erase([name, live, versions], ["5"], hash_ids=True)


@pytest.mark.parametrize("ids", ["dense", "u64", "string"])
@pytest.mark.parametrize("form", ["memory", "disk", "previous on disk"])
def test_an_erasure_keeps_the_rollback(cluster, name, tmp_path, ids, form):
    keys = [f"u{key}" if ids == "string" else key for key in range(8)]
    for value, count in (1, 8), (9, 6):
        arrays = {"values": np.full((count, 1), value, np.float32)}
        np.savez(
            tmp_path / "rows.npz", **arrays, **{} if ids == "dense" else {"keys": keys[:count]}
        )
        first = {"create": True, "shards": 2, "tier": "disk" if form == "disk" else None}
        cluster.import_file(name, tmp_path / "rows.npz", seal=True, **first if value == 1 else {})
    table = cluster.table(name)
    table.set(previous_on_disk=form == "previous on disk")
    for key in 2, 7:  # only the previous version has the second
        assert table.erase([keys[key]])["tables"][0]["replaced_previous"]
    assert column(table, keys[:6]) == [9, 9, 0, 9, 9, 9]
    table.rollback()
    assert column(table, keys) == [1, 1, 0, 1, 1, 1, 1, 0]
    table.rollback()
    assert column(table, keys[:6]) == [9, 9, 0, 9, 9, 9]


def test_a_staged_version_stays_newer_than_the_one_that_an_erasure_rewrites(
    cluster, name, tmp_path
):
    for value, keys in (1, [5, 6, 7, 8]), (2, [1, 5, 6]):
        np.savez(tmp_path / "rows.npz", keys=keys, values=np.full((len(keys), 1), value, "f4"))
        first = value == 1
        cluster.import_file(
            name, tmp_path / "rows.npz", seal=True, create=first, no_publish=not first
        )
    table = cluster.table(name)
    for key in 7, 8:
        table.erase([key])
    table.publish()
    assert column(table, [1, 5, 7]) == [2, 2, 0]


@pytest.mark.filterwarnings("ignore:.*(blanks or quotes|none of the keys|a comma)")
@pytest.mark.parametrize("listed", ["ann,2027-01-04", "2027-01-04\tann", "ann\n", '"ann"'])
def test_a_careless_list_of_ids_leaves_no_row_in_silence(cluster, name, tmp_path, listed):
    table = cluster.create_table(name, dim=1, key_type="string")
    table.push(["ann", "bob", "bob, jr"], [[1], [2], [3]], mode="assign")
    cluster.publish(f"{name}-live", source=name)
    snapshots = cluster.snapshots(tmp_path / "saved")
    snapshots.create([name])
    np.savez(tmp_path / "rows.npz", keys=["cy"], values=np.ones((1, 1), np.float32))
    merge = {"seal": True, "merge": True, "delete_keys": [listed]}
    with pytest.raises(mneme.MnemeError, match="one bare id"):
        cluster.import_file(f"{name}-live", tmp_path / "rows.npz", **merge)
    cluster.drop(f"{name}-live")
    with pytest.raises(mneme.MnemeError, match="one bare id"):
        table.erase([listed])
    table.erase(["ann", "bob, jr"])
    with pytest.raises(mneme.MnemeError, match="one bare id"):
        snapshots.restore(replace=True, erased_keys=[listed, "bob, jr"])
    snapshots.restore(replace=True, erased_keys=["ann", "bob, jr"])
    assert column(table, ["ann", "bob", "bob, jr"]) == [0, 2, 0]


def test_without_room_the_rollback_goes_only_on_request(tmp_path):
    keys, rows = np.arange(40_000), np.ones((40_000, 64), np.float32)
    with mneme.dev(memory="dram:32MiB", nodes=1) as cluster:
        for first in 8, 0:
            np.savez(tmp_path / "rows.npz", keys=keys[first:], values=rows[first:])
            cluster.import_file("users", tmp_path / "rows.npz", create=bool(first), seal=True)
        for key in 7, 9:
            refusal = command(cluster, "table", "erase", "users", "--keys", key).stderr
            assert "--release-previous" in refusal and "--replace-previous" not in refusal
        assert cluster.describe("users")["previous_generation"] == 1
        cluster.erase("users", [7], release_previous=True)
        assert 7 not in cluster.table("users")


def test_a_replaced_open_version_stays_if_the_new_one_has_no_room(own_cluster, tmp_path):
    cluster, rows = own_cluster, np.ones((4096, 64), np.float32)
    for table, count in ("small", 1024), ("large", 4096):
        cluster.create_table(table, dim=64, shards=1).push(np.arange(count), rows[:count])
        cluster.snapshots(tmp_path / table).create(table)
    for line in [
        "tenant create red --max-bytes 400KiB",
        "bundle begin red/ranker --number 1",
        f"snapshot restore {tmp_path}/small --as red/ranker.1.small --seal",
    ]:
        assert command(cluster, *line.split()).returncode == 0, line
    with pytest.raises(mneme.QuotaError):
        cluster.publish_bundle("red/ranker", tmp_path / "large", replace_open=True)
    assert 7 in cluster.table("red/ranker.1.small")
    cluster.publish_bundle("red/ranker", tmp_path / "small", replace_open=True)


def test_a_signal_ends_a_restore_that_waits_for_a_silent_node(tmp_path):
    with Nodes(tmp_path, 1) as nodes, mneme.connect(nodes.config, deadline=60) as client:
        users = client.create_table("users", dim=64, shards=8)
        users.push(np.arange(200_000), np.ones((200_000, 64), np.float32))
        client.snapshots(tmp_path / "saved").create("users")
        line = [*MNEME, "snapshot", "restore", "./saved", "--replace", "--config", nodes.config]
        listing = [*MNEME, "node", "list", "--config", nodes.config]
        with subprocess.Popen(line, cwd=tmp_path, stderr=subprocess.PIPE, text=True) as job:
            try:
                programs.until(lambda: 0 < client.describe("users")["rows"] < 200_000)
                programs.freeze(nodes.processes["n0"])
                programs.until(lambda: b"dead" in subprocess.check_output(listing))
                job.send_signal(signal.SIGINT)
                assert "repeat it with --replace" in job.communicate(timeout=15)[1]
            finally:
                job.kill()


@pytest.mark.parametrize("how", ["erase", "merge", "push"])
def test_no_line_of_a_file_of_keys_is_skipped(cluster, name, tmp_path, how):
    ids, gone = ["SKU-1A", "SKU-2B", "40117"], tmp_path / "gone.csv"
    users = cluster.create_table(name, dim=1, key_type="string", shards=1)
    (tmp_path / "none.csv").write_text("sku,x\n")
    live = name if how == "push" else f"{name}-live"
    arguments = {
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
        ended = command(cluster, *arguments, gone)
        left = cluster.table(live).pull(ids).ravel().tolist()
        assert (ended.returncode, left) == ((0, [0] * 3) if is_clear else (1, [1] * 3)), text


def test_an_erasure_checks_a_required_path_before_its_first_change(cluster, name):
    cluster.create_table(name, dim=1, shards=1).push([7, 8], [[1], [2]], mode="assign")
    cluster.publish(f"{name}-live", source=name)
    with (
        mneme.connect(cluster.config, path="rdma") as client,
        pytest.raises(mneme.MnemeError, match="until the configured `path` works"),
    ):
        client.erase([f"{name}-live", name], [7])
    assert 7 in cluster.table(f"{name}-live")
