"""Merges, versions of several tables, and what a table remembers about its rows."""

from __future__ import annotations

import json
import os
import select
import signal
import socket
import subprocess
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor

import mneme
import numpy as np
import programs
import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet as pq
import pytest
from nodes import MNEME


def contents(table):
    pieces = table.scan()
    return {key: row.tobytes() for keys, rows in pieces for key, row in zip(keys.tolist(), rows)}


def write(path, keys, rows):
    rows = np.asarray(rows, np.float32).reshape(len(keys), -1) if len(keys) else rows
    values = pa.FixedSizeListArray.from_arrays(rows.ravel(), rows.shape[1])
    pq.write_table(pa.table({"id": keys, "embedding": values}), path)
    return path


def command(cluster, *words):
    line = [*MNEME, *map(str, words)]
    return subprocess.run(line, env=programs.environment(cluster), capture_output=True, text=True)


@pytest.fixture
def shared(cluster, name, tmp_path):
    (tmp_path / "shared").mkdir()
    cluster.repositories.add(name, tmp_path / "shared")
    return name


@pytest.mark.parametrize("ids", ["dense", "u64", "string"])
@pytest.mark.parametrize("form", [{}, {"quantize": "int8"}, {"tier": "disk"}, {"replicas": 2}])
def test_a_merge_equals_a_whole_import_of_its_result(cluster, name, tmp_path, ids, form):
    random = np.random.default_rng(7)
    key = {"dense": int, "u64": lambda n: n * 1_000_003, "string": "id-{}".format}[ids]
    model = {key(n): random.random(8, np.float32) for n in range(3000)}

    def load(into, rows, **options):
        path = write(tmp_path / "rows.parquet", list(rows), list(rows.values()))
        if ids == "dense" and "merge" not in options:
            np.save(path := tmp_path / "rows.npy", np.array([rows[n] for n in range(len(rows))]))
        own = {} if "merge" in options and "replicas" in form else form
        return cluster.import_file(into, path, seal=True, **own, **options)

    load(name, model, create=True, shards=4)
    for first in 3000, 3005:
        changed = [*random.choice(3000, 30, replace=False).tolist(), *range(first, first + 5)]
        changes = {key(n): random.random(8, np.float32) for n in changed}
        gone = [] if ids == "dense" else [own for own in model if own not in changes][::97]
        added = len(changes.keys() - model.keys())
        absent = [] if ids == "dense" else [key(9999)]
        merged = load(name, changes, merge=True, delete_keys=gone + absent).merged
        model = {own: row for own, row in {**model, **changes}.items() if own not in gone}
        counts = [merged[f"{what}rows"] for what in ("replaced_", "added_", "deleted_", "")]
        assert counts == [35 - added, added, len(gone), len(model)]
    load(f"{name}-whole", model, create=True, shards=4)
    assert contents(cluster.table(name)) == contents(cluster.table(f"{name}-whole"))
    assert command(cluster, "table", "verify", name).returncode == 0


def test_a_merge_refuses_what_it_cannot_do(cluster, name, tmp_path):
    path = write(tmp_path / "rows.parquet", [5], [[1]])
    cluster.import_file(name, path, create=True)
    with pytest.raises(mneme.TableStateError, match="sealed tables"):
        cluster.import_file(name, path, seal=True, merge=True)
    cluster.table(name).seal()
    with pytest.raises(mneme.InvalidError, match="key 5 is among both the new rows"):
        cluster.import_file(name, path, seal=True, merge=True, delete_keys=[5])
    np.save(tmp_path / "dense.npy", np.ones((3, 1), np.float32))
    cluster.import_file(f"{name}-dense", tmp_path / "dense.npy", create=True, seal=True)
    with pytest.raises(mneme.InvalidError, match="without a gap"):
        cluster.import_file(f"{name}-dense", path, seal=True, merge=True)


def test_a_merge_loses_no_staged_version_and_tells_of_a_missing_base(
    cluster, name, tmp_path, shared
):
    path = write(tmp_path / "rows.parquet", [5], [[1]])
    cluster.import_file(name, path, create=True, seal=True, no_publish=True)
    for no_publish in False, True:
        with pytest.raises(mneme.TableStateError, match="staged"):
            cluster.import_file(name, path, seal=True, merge=True, no_publish=no_publish)
        with pytest.raises(mneme.TableStateError, match="staged"):
            cluster.begin_version(name, through=shared, merge=True, no_publish=no_publish)
        cluster.table(name).publish()
        cluster.import_file(name, path, seal=True, merge=True, no_publish=True)
    with pytest.warns(UserWarning, match="no version to merge into"):
        cluster.import_file(f"{name}-new", path, create=True, seal=True, merge=True)
    (tmp_path / "none.csv").touch()
    merge = ("import", name, path, "--seal", "--merge", "--delete-keys", tmp_path / "none.csv")
    assert command(cluster, *merge).returncode == 0


@pytest.mark.parametrize("form", [{}, {"quantize": "int8"}, {"cast": "f16"}])
@pytest.mark.parametrize("keys", [[1, 2, 3], ["a", "b", "c"]])
def test_a_merge_may_only_delete(cluster, name, tmp_path, form, keys):
    path = write(tmp_path / "rows.parquet", keys, [1, 2, 3])
    cluster.import_file(name, path, create=True, seal=True, **form)
    (tmp_path / "none.csv").write_text("id,x\n")
    (tmp_path / "none").mkdir()
    empty = pa.table({"id": keys, "embedding": [[1.0]] * 3}).slice(0, 0)
    pq.write_table(empty, tmp_path / "none" / "part-0.parquet")
    (tmp_path / "failed.csv").write_text("Access Denied\n")
    for file, key in zip(("none.csv", "none"), keys):
        options = {"seal": True, "merge": True, "delete_keys": [key], **form}
        quiet = {**options, "delete_keys": None}
        for slip in options, quiet:
            with pytest.raises(mneme.MnemeError, match="no rows"):
                cluster.import_file(name, tmp_path / "failed.csv", **slip)
        assert cluster.import_file(name, tmp_path / file, **quiet).deleted_rows == 0
        for dry_run in True, False:
            assert key in contents(cluster.table(name))
            merge = cluster.import_file(name, tmp_path / file, dry_run=dry_run, **options)
            assert merge.deleted_rows == 1
    assert list(contents(cluster.table(name))) == keys[2:]


def test_text_gets_the_dtype_of_its_table(cluster, name, tmp_path):
    (tmp_path / "rows.csv").write_text("id,a,b\n1,0.5,0.25\n")
    for options in {"create": True, "dtype": "f16"}, {}, {"merge": True}:
        cluster.import_file(name, tmp_path / "rows.csv", seal=True, **options)
        assert cluster.table(name).dtype == np.float16


def test_a_staged_restore_does_not_open_a_half_restored_table(cluster, name, tmp_path):
    table = cluster.create_table(name, dim=1, optimizer=None)
    table.push([1], [[1]], mode="assign")
    cluster.snapshots(tmp_path).create(table)
    table.set(restoring=True)
    with pytest.raises(mneme.TableStateError, match="half restored"):
        cluster.snapshots(tmp_path).restore(replace=True, seal=True, no_publish=True)
    with pytest.warns(UserWarning, match="replaced a mutable table"):
        cluster.snapshots(tmp_path).restore(replace=True, seal=True)
    assert cluster.table(name).pull([1]).tolist() == [[1]]


def test_bad_arguments_are_named(cluster, name, tmp_path):
    path = write(tmp_path / "rows.parquet", [5], [[1]])
    with pytest.raises(mneme.MnemeError, match="does not exist, so it has no version 3"):
        cluster.import_file(name, path, create=True, seal=True, if_version=3)
    cluster.import_file(name, path, create=True, seal=True, no_publish=True)
    with pytest.raises(mneme.TableStateError, match="publish a staged version"):
        cluster.table(name).pull([5])
    cluster.table(name).publish()
    with pytest.raises(mneme.InvalidError, match="named twice"):
        cluster.publish_all({f"{name}-live": name, f"default/{name}-live": name})
    (tmp_path / "gone.txt").write_text("id\n7\n")
    merge = ("import", name, path, "--seal", "--merge", "--delete-keys", tmp_path / "gone.txt")
    assert "if it is a header" in command(cluster, *merge).stderr


def test_files_of_keys_are_read_as_an_import_reads_them(cluster, name, tmp_path):
    (tmp_path / "rows.emb").write_text("3 1\n5 1.5\n6 2.5\n7 3.5\n")
    cluster.import_file(name, tmp_path / "rows.emb", create=True, seal=True, key_type="u64")
    pq.write_table(pa.table({"user_id": [5], "reason": ["left"]}), tmp_path / "gone.parquet")
    erased = command(cluster, "table", "erase", name, "--keys-file", tmp_path / "gone.parquet")
    assert erased.returncode == 0 and sorted(contents(cluster.table(name))) == [6, 7]

    (tmp_path / "rows.csv").write_text("sku,x\na ,1.5\nb,2.5\n")
    with pytest.warns(UserWarning, match="blanks or quotes around 1 id"):
        cluster.import_file(f"{name}-s", tmp_path / "rows.csv", create=True)
    pulled = command(cluster, "pull", f"{name}-s", "--keys-file", tmp_path / "rows.csv")
    assert "blanks or quotes around 1 id" in pulled.stderr

    np.save(tmp_path / "rows.npy", np.ones((1, 1), np.float32))
    pq.write_table(pa.table({"id": [1], "user_id": [2]}), tmp_path / "two.parquet")
    with pytest.warns(UserWarning, match="'id' may not be the key column"):
        cluster.import_file(name, tmp_path / "rows.npy", keys=tmp_path / "two.parquet", seal=True)


def test_of_two_jobs_that_merge_the_second_is_refused(cluster, name, tmp_path, shared):
    cluster.import_file(
        name, write(tmp_path / "a.parquet", [1, 2, 3], [1, 2, 3]), create=True, seal=True
    )
    first, second = (cluster.begin_version(name, through=shared, merge=True) for _ in range(2))
    with first, second:
        frame = pa.table({"id": [1], "embedding": [[9.0]]})
        receipts = [[job.write(frame, shards=range(job.shards))] for job in (first, second)]
        assert first.commit(receipts[0], delete_keys=[2]).deleted_rows == 1
        with pytest.raises(mneme.MnemeError, match="another version was published"):
            second.commit(receipts[1])
    assert cluster.table(name).pull([1, 2, 3]).tolist() == [[9], [0], [3]]


@pytest.mark.parametrize("form", [{"quantize": "int8"}, {"cast": "bf16"}])
@pytest.mark.parametrize("way", ["table", "file", "job"])
def test_deltas_of_f32_reach_a_converted_table_only_in_their_order(
    cluster, name, tmp_path, shared, form, way
):
    source, snapshots = (
        cluster.create_table(name, "dense", 4, optimizer=None, rows=10, padding_key=7),
        cluster.snapshots(tmp_path),
    )
    for day in range(4):
        source.push([day, 9], np.full((2, 4), float(day)) + np.arange(4), mode="assign")
        snapshots.create(source, name=f"day{day}")
        if day:
            path = tmp_path / f"{day}.parquet"
            snapshots.export_delta(source, path, since=f"day{day - 1}", until=f"day{day}")
        elif way == "table":
            cluster.publish(f"{name}-live", source=source, **form)
        elif way == "file":
            source.export_file(path := tmp_path / "all.safetensors")
            cluster.import_file(f"{name}-live", path, create=True, seal=True, **form)
        else:
            options = {"through": shared, "like": (frame := pa.table(source)), "dense": True}
            with cluster.begin_version(f"{name}-live", **options, **form) as job:
                job.commit([job.write(frame, shards=range(job.shards))])
    cluster.import_file(f"{name}-live", tmp_path / "1.parquet", delta=True)
    assert cluster.import_file(f"{name}-live", tmp_path / "1.parquet", delta=True).already_applied
    with pytest.raises(mneme.TableStateError, match="day2.*(int8|bf16)"):
        cluster.import_file(f"{name}-live", tmp_path / "3.parquet", delta=True)
    for day in 2, 3:
        cluster.import_file(f"{name}-live", tmp_path / f"{day}.parquet", delta=True)
    merge = ("import", f"{name}-live", path, "--seal", "--merge", "--delete-keys", path)
    assert "not a list of keys" in command(cluster, *merge).stderr
    snapshots.restore("day3", rename=f"{name}-whole", seal=True, **form)
    assert contents(cluster.table(f"{name}-live")) == contents(cluster.table(f"{name}-whole"))


def test_tables_are_published_together_or_not_at_all(cluster, name):
    sources = {
        f"{name}-{at}-live": cluster.create_table(f"{name}-{at}", dim=1, optimizer=None, shards=16)
        for at in range(2)
    }
    for table in sources.values():
        table.push([1], [[1]], mode="assign")
    versions = cluster.publish_all(sources, cast="f16")
    for table, value in zip(sources.values(), (2, 1e9)):
        table.push([1], [[value]], mode="assign")
    with pytest.raises(mneme.InvalidError, match="f16"):
        cluster.publish_all(sources, cast="f16")
    for live, version in versions.items():
        found = cluster.describe(live)
        assert (found["generation"], found["shards"]) == (version, 16)
        assert "staged_generation" not in found


def test_an_interrupt_publishes_nothing(own_cluster, tmp_path):
    np.save(tmp_path / "rows.npy", np.ones((10, 1), np.float32))
    version = own_cluster.import_file("t", tmp_path / "rows.npy", create=True, seal=True).generation
    programs.freeze(own_cluster._process)

    def interrupt(*_):
        os.kill(own_cluster._process.pid, signal.SIGCONT)
        raise KeyboardInterrupt

    before = signal.signal(signal.SIGUSR1, interrupt)
    timer = threading.Timer(0.2, os.kill, (os.getpid(), signal.SIGUSR1))
    try:
        timer.start()
        with pytest.raises(KeyboardInterrupt):
            own_cluster.import_file("t", tmp_path / "rows.npy", seal=True)
    finally:
        timer.join()
        signal.signal(signal.SIGUSR1, before)
    assert own_cluster.describe("t")["generation"] == version


def test_an_interrupt_does_not_wait_for_a_slow_source(cluster, name):
    with socket.create_server(("127.0.0.1", 0)) as silent, ThreadPoolExecutor() as pool:

        def accept():
            silent.settimeout(30)
            link = silent.accept()[0]
            os.kill(os.getpid(), signal.SIGUSR1)
            return link

        accepted = pool.submit(accept)
        before = signal.signal(signal.SIGUSR1, signal.default_int_handler)
        try:
            with pytest.raises(KeyboardInterrupt):
                url = f"redis://127.0.0.1:{silent.getsockname()[1]}"
                cluster.import_file(name, url, match="*", create=True, seal=True)
        finally:
            signal.signal(signal.SIGUSR1, before)
        # The reader has not given up yet: its request is there, and no end of the stream.
        with accepted.result() as link:
            link.settimeout(30)
            assert link.recv(4096)
            assert not select.select([link], [], [], 0)[0]


@pytest.mark.parametrize("way", ["csv", "parquet", "job"])
def test_columns_are_taken_by_their_names(cluster, name, tmp_path, shared, way):
    def load(frame, **options):
        if way == "job":
            with cluster.begin_version(name, through=shared, like=frame, shards=1) as job:
                return job.commit([job.write(frame)])
        (pa.csv.write_csv if way == "csv" else pq.write_table)(frame, tmp_path / f"in.{way}")
        return cluster.import_file(name, tmp_path / f"in.{way}", seal=True, cast="f32", **options)

    frame = pa.table({"id": [7], "ctr": [0.25], "price": [99.5], "rating": [4.5]})
    load(frame, create=True)
    load(frame.select(["price", "id", "rating", "ctr"]))
    assert cluster.table(name).pull([7]).tolist() == [[0.25, 99.5, 4.5]]
    cluster.publish(f"{name}-copy", source=name)
    assert cluster.describe(f"{name}-copy")["columns"] == ["ctr", "price", "rating"]
    with pytest.warns(UserWarning, match="clicks"):
        load(frame.rename_columns(["id", "clicks", "price", "rating"]))


def test_no_kind_of_import_swaps_the_columns_of_a_table(cluster, name, tmp_path, shared):
    def file(text):
        (tmp_path / "in.csv").write_text(text)
        return tmp_path / "in.csv"

    cluster.import_file(name, file("id,f_ctr,f_price\n7,1,2\n"), create=True, values="f_*")
    table, swapped = cluster.table(name), "id,f_price,f_ctr\n{},2,1\n".format
    cluster.import_file(name, file(swapped(8)), values="f_*")
    assert (
        command(cluster, "push", name, "--mode=assign", "--file", file(swapped(9))).returncode == 0
    )
    assert table.pull([7, 8, 9]).tolist() == [[1, 2]] * 3
    with pytest.warns(UserWarning, match="in this order"):
        cluster.import_file(name, file(swapped(9)), values=["f_price", "f_ctr"])

    cluster.import_file(f"{name}-other", file(swapped(7)), create=True, seal=True)
    with pytest.raises(mneme.InvalidError, match="has the columns.*another table$"):
        cluster.publish(f"{name}-other", source=table)
    with pytest.raises(mneme.InvalidError, match="has the columns"):
        table.import_dataframe(pa.table(cluster.table(f"{name}-other")))
    job = cluster.begin_version(f"{name}-other", through=shared)
    with job, pytest.raises(mneme.InvalidError, match="has the columns"):
        job.write(pa.table(table))


def test_a_job_takes_its_dtype_from_the_frame_and_its_sign_from_the_table(cluster, name, shared):
    table = cluster.create_table(name, dim=2, dtype="f8e4m3", optimizer=None)
    table.push([2**63], [[1, 2]], mode="assign")
    frame = pa.table(table)
    frame = frame.set_column(0, "keys", frame[0].cast(pa.int64(), safe=False))  # as Spark does
    with cluster.begin_version(f"{name}-copy", through=shared, like=frame, shards=1) as job:
        job.commit([job.write(frame)])
    copy = cluster.describe(f"{name}-copy")
    assert (copy["planes"][0]["dtype"], copy.get("signed_keys")) == ("f32", None)


@pytest.mark.parametrize("form", ["npy", "npz", "parquet"])
def test_negative_ids_of_a_key_file_mark_the_table(cluster, name, tmp_path, form):
    np.save(tmp_path / "rows.npy", np.ones((1, 1), np.float32))
    np.save(tmp_path / "keys.npy", [-1])
    np.savez(tmp_path / "keys.npz", keys=[-1])
    pq.write_table(pa.table({"keys": [-1]}), tmp_path / "keys.parquet")
    cluster.import_file(name, tmp_path / "rows.npy", keys=tmp_path / f"keys.{form}", create=True)
    assert cluster.describe(name)["signed_keys"]


def test_a_restore_keeps_staged_versions(cluster, name, tmp_path):
    path, names = write(tmp_path / "rows.parquet", [5], [[1]]), [name, f"{name}-second"]
    for own in names:
        cluster.import_file(own, path, create=True, seal=True)
    cluster.snapshots(tmp_path / "snapshots").create(names)
    staged = cluster.import_file(name, path, seal=True, no_publish=True).generation
    with pytest.warns(UserWarning, match="staged"):
        cluster.snapshots(tmp_path / "snapshots").restore(replace=True)
    assert cluster.describe(name)["staged_generation"] == staged


def test_negative_ids_come_back_as_they_went_in(cluster, name, tmp_path):
    path = write(tmp_path / "in.parquet", [-5, 3], [1, 2])
    cluster.import_file(name, path, create=True)
    cluster.publish(f"{name}-live", source=name)
    cluster.snapshots(tmp_path / "snapshots").create(name)
    cluster.snapshots(tmp_path / "snapshots").restore(rename=f"{name}-restored")
    cluster.import_file(
        f"{name}-live", write(tmp_path / "more.parquet", [3], [2]), seal=True, merge=True
    )
    for table in map(cluster.table, (name, f"{name}-live", f"{name}-restored")):
        table.export_file(tmp_path / "out.parquet")
        for frame in pa.table(table), pq.read_table(tmp_path / "out.parquet"):
            assert sorted(frame[0].to_pylist()) == [-5, 3]
        assert sorted(contents(table)) == [3, 2**64 - 5]
    assert "-5" in command(cluster, "pull", name, "--keys", "-5", "--missing", "error").stdout

    # Only a first load marks a table.
    cluster.import_file(f"{name}-old", tmp_path / "more.parquet", create=True, seal=True)
    cluster.import_file(f"{name}-old", path, seal=True)
    cluster.import_file(f"{name}-old", tmp_path / "out.parquet", seal=True, merge=True)
    assert pa.table(cluster.table(f"{name}-old"))[0].type == pa.uint64()


def test_a_table_that_is_protected_from_a_drop_still_takes_versions(cluster, name, tmp_path):
    table = cluster.create_table(name, dim=1, protect="drop")
    table.push([7], [[1]], mode="assign")
    cluster.snapshots(tmp_path).create(table)
    cluster.publish(f"{name}-live", source=table)
    live = cluster.table(f"{name}-live")
    live.set(protect="drop")
    cluster.publish(live.name, source=table)
    live.rollback()
    cluster.snapshots(tmp_path).restore(replace=True)
    for slip in ("reset", name), ("seal", name), ("drop", name), ("drop", live.name):
        assert "protected" in command(cluster, "table", *slip).stderr


def test_a_restore_gives_grants_back_or_says_that_they_are_missing(own_cluster, tmp_path):
    own_cluster.create_table("t", dim=1).push([7], [[1]], mode="assign")
    own_cluster.grant("t", "ann", "read")
    snapshots = own_cluster.snapshots(tmp_path)
    snapshots.create_all()
    own_cluster.drop("t")
    with pytest.warns(UserWarning, match="grant"):
        snapshots.restore(tables="t")
    assert "ann" not in json.dumps(own_cluster.describe("t"))
    snapshots.restore(tables="t", replace=True, grants=True)
    assert "ann" in json.dumps(own_cluster.describe("t"))


ROWS = ["f32", "f16", "bf16", "f8e4m3", "f8e5m2", "i8", "u8", "planes", "int8", "int4"]


def random_table(cluster, name, random, ids, row):
    """Returns the table, and keys of which the last is absent if it is hashed."""
    count, dim = int(random.integers(1, 40)), 2 * int(random.integers(1, 5))
    keys = {
        "dense": np.arange(count),
        "u64": random.integers(0, 2**64, count + 1, np.uint64),
        "signed": random.integers(-(2**63), 2**63, count + 1),
        "string": [f"{n}é,{random.integers(9)}" for n in range(count + 1)],
    }[ids]
    is_quantized = row.startswith("int")
    shape = {"dim": dim, "dtype": "f32" if is_quantized else row}
    if row == "planes":
        shape = {"planes": [("weight", "f16", dim - 1), ("bias", "f32", 1)]}
    table = cluster.create_table(
        f"{name}-source" if is_quantized else name,
        "dense" if ids == "dense" else "hashed",
        rows=count if ids == "dense" else None,
        key_type="string" if ids == "string" else "u64",
        signed_keys=ids == "signed",
        default=float(ids != "dense" and random.integers(2)),
        padding_key=0 if ids != "string" and random.integers(2) else None,
        padded=row == "u8" and dim > 4,
        optimizer=None,
        **shape,
    )
    values = random.integers(0, 8, (count, dim)).astype({"i8": "i1", "u8": "u1"}.get(row, "f4"))
    table.push(keys[:count], values, mode="assign")
    if row != "planes" and random.integers(2):
        table.set(columns=[f"c{n}" for n in random.permutation(dim)])
    if is_quantized:
        cluster.publish(name, source=table, quantize=row)
        cluster.drop(table.name)
    return cluster.table(name), keys


@pytest.mark.parametrize("ids", ["dense", "u64", "signed", "string"])
def test_an_export_makes_an_equal_table_or_says_what_it_lacks(cluster, name, tmp_path, ids):
    traits = ("kind", "key_type", "planes", "quantize", "default", "signed_keys", "columns")
    traits += ("padding_key", "padded")
    for seed, row in enumerate(ROWS):
        table, keys = random_table(cluster, name, np.random.default_rng([seed, len(ids)]), ids, row)
        for form in "safetensors", "parquet", "npz", "npy":
            case, path = (row, form), tmp_path / f"{row}.{form}"
            describes = form in ("safetensors", "parquet")
            try:
                exported = table.export_file(path, raw=True)
            except (mneme.FileError, mneme.InvalidError) as error:
                assert not describes, (case, error)
                assert "parquet" in str(error) or "safetensors" in str(error), (case, error)
                continue
            if set(exported.not_kept) - {"keys"}:
                assert not describes, case
                continue
            own_keys = {"keys": exported.files[1]} if len(exported.files) > 1 else {}
            with warnings.catch_warnings():
                warnings.simplefilter("error")
                cluster.import_file(f"{name}-copy", path, create=True, seal=True, **own_keys)
            copy = cluster.table(f"{name}-copy")
            assert copy.pull(keys).tobytes() == table.pull(keys).tobytes(), case
            assert contents(copy) == contents(table), case
            described = [[own.describe().get(trait) for trait in traits] for own in (copy, table)]
            assert described[0] == described[1], case
            cluster.drop(copy.name)
        cluster.drop(name)
