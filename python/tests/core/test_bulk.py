"""Versions that the nodes or many processes write, and tables that many processes read."""

import copy
import fcntl
import json
import multiprocessing
import pickle
import resource
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor, wait

import mneme
import numpy as np
import polars as pl
import pyarrow as pa
import pytest
from mneme import shuffle
from nodes import Nodes


@pytest.fixture(scope="module")
def staging(cluster, tmp_path_factory):
    """The directory of the repository `staging`."""
    folder = tmp_path_factory.mktemp("staging")
    cluster.repositories.add("staging", folder)
    yield folder
    cluster.repositories.remove("staging")


def files_in(folder):
    return [path for path in folder.rglob("*") if path.is_file()]


def rows_of(count, dim=8, seed=0):
    return np.random.default_rng(seed).random((count, dim), np.float32)


def frame_of(keys, rows):
    return pa.table({"item_id": keys, "note": ["x"] * len(keys), "embedding": list(rows)})


def attempt(job, frame, shard):
    return job.write(frame.filter(job.shard_of(frame["item_id"]) == shard), shards=[shard])


def publish(client, name, frame, **options):
    with client.begin_version(name, through="staging", like=frame, **options) as job:
        return job.commit(attempt(job, frame, shard) for shard in range(job.shards))


def die_halfway(job, frame):
    """Is killed when its file in the repository is partly written."""
    signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    resource.setrlimit(resource.RLIMIT_FSIZE, (1000, 1000))
    attempt(job, frame, 0)


def test_only_the_committed_attempts_are_published(cluster, staging, name):
    keys, rows = np.arange(-500, 500), rows_of(1000)
    frame = frame_of(keys, rows)
    job = cluster.begin_version(name, through="staging", like=frame, shards=4, replicas=2)
    processes = multiprocessing.get_context("spawn")
    killed = processes.Process(target=die_halfway, args=(job, frame))
    killed.start()
    killed.join()
    assert killed.exitcode == -signal.SIGXFSZ
    with processes.Pool(2) as pool:
        receipts = pool.starmap(attempt, [(job, frame, shard) for shard in (0, 1, 2, 3, 3)])
        other = pool.apply(attempt, (job, frame_of(keys, -rows), 1))
    with pytest.raises(mneme.InvalidError, match="shard 0 is in no receipt"):
        job.commit(receipts[1:])
    with pytest.raises(mneme.InvalidError, match="shard 1 is in two receipts"):
        job.commit([*receipts, other])
    done = job.commit(receipts)
    assert (done.rows, done.key_column, done.left_out) == (1000, "item_id", ["note"])
    assert (cluster.table(name).pull(keys) == rows).all()
    assert cluster.table(name).verify()["equal"]
    assert job.commit(receipts) == done
    with pytest.raises(mneme.InvalidError, match="the job has ended"):
        pickle.loads(pickle.dumps(job)).commit(receipts)
    with pytest.raises(mneme.SnapshotError, match="has ended"):
        attempt(job, frame, 0)
    assert not files_in(staging)


@pytest.mark.parametrize("later", [0, 2])
def test_a_commit_that_could_not_clean_up_does_not_publish_again(cluster, staging, name, later):
    frame = frame_of([1], rows_of(1))
    job = cluster.begin_version(name, through="staging", like=frame, shards=1)
    receipts = [job.write(frame)]
    (announcement,) = staging.glob("*.unfinished")
    text = announcement.read_text()
    # No data file is freed beside a damaged manifest.
    (staging / "bad.snapshot").touch()
    done = job.commit(receipts)
    (staging / "bad.snapshot").unlink()
    announcement.write_text(text)
    for _ in range(later):
        publish(cluster, name, frame)
    with copy.copy(job) as again:
        if later:
            pytest.raises(mneme.MnemeError, again.commit, receipts).match("may have succeeded")
        else:
            assert again.commit(receipts) == done
    assert not files_in(staging)


def test_commits_at_the_same_time_publish_once(cluster, staging, name):
    frame = frame_of([1], rows_of(1))
    before = publish(cluster, name, frame, shards=1).generation
    with cluster.begin_version(name, through="staging") as job, ThreadPoolExecutor() as pool:
        receipts = [job.write(frame)]
        commits = [pool.submit(copy.copy(job).commit, receipts) for _ in range(3)]
        if all(commit.exception() for commit in wait(commits).done):
            job.commit(receipts)
    assert cluster.table(name).rollback() == before


@pytest.mark.parametrize(("days", "stays"), [(2, True), (8, False)])
def test_prune_keeps_an_unfinished_job_for_a_week(cluster, staging, name, days, stays):
    with cluster.begin_version(name, through="staging", like=frame_of([1], rows_of(1))):
        (path,) = staging.glob("*.unfinished")
        announced = json.loads(path.read_text())
        announced["created_ms"] -= days * 86_400_000
        path.write_text(json.dumps(announced))
        cluster.snapshots("staging").prune(1)
        assert path.exists() == stays


def test_a_commit_outlives_a_node_whose_shards_have_other_copies(tmp_path):
    frame = frame_of([1], [[1.0, 2.0]])
    with Nodes(tmp_path, 2) as nodes, mneme.connect(nodes.config) as client:
        (folder := tmp_path / "staging").mkdir()
        client.repositories.add("staging", folder)
        job = client.begin_version("t", through="staging", like=frame, shards=1, replicas=2)
        receipts = [job.write(frame)]
        signal.signal(signal.SIGIO, signal.SIG_IGN)
        with ThreadPoolExecutor() as pool, next(folder.rglob("*.rows")).open() as rows:
            # The nodes cannot open the file while this process has a lease on it.
            fcntl.fcntl(rows, fcntl.F_SETLEASE, fcntl.F_WRLCK)
            commit = pool.submit(job.commit, receipts)
            while fcntl.fcntl(rows, fcntl.F_GETLEASE) == fcntl.F_WRLCK and not commit.done():
                wait([commit], 0.01)
            nodes.processes["n1"].kill()
        assert commit.result().rows == 1
        assert client.table("t").pull([1]).tolist() == [[1, 2]]


@pytest.mark.parametrize(
    "options",
    [{"key_type": "string", "cast": "bf16"}, {"quantize": "int4", "tier": "disk"}, {"dense": True}],
)
def test_a_job_gives_the_rows_of_an_import(cluster, staging, name, options, tmp_path):
    keys = np.arange(3000)
    for seed, shards in enumerate([4, 2, 16]):
        frame = frame_of(keys, rows_of(3000, 512, seed))
        pl.DataFrame(frame).write_parquet(path := tmp_path / "rows.parquet")
        same = {key: value for key, value in options.items() if key != "dense"}
        wanted = cluster.import_file(f"{name}i", path, create=not seed, seal=True, **same)
        frame = frame.take(keys[::-1])
        done = publish(cluster, name, frame, shards=shards, replace_previous=True, **options)
        assert done.quantized == (wanted.quantized and pytest.approx(wanted.quantized))
        own, imported = (pa.table(cluster.table(n)).sort_by("keys") for n in (name, f"{name}i"))
        assert own.equals(imported)


@pytest.mark.parametrize(
    ("keys", "cells", "words"),
    [
        ([0, 1, 1], [[1, 2]] * 3, "key 1 occurs several times"),
        ([0, 1, 2], [[1, 2], None, [1, 2]], "key 1 .* has a null"),
        ([0, 1, 2], [[1, 2], [1, 2], [1, None]], "key 2 .* has a null"),
        ([0, 1, 2], [[1, 2], [1], [1, 2]], "key 1 .* has 1 numbers"),
        ([0, 1], [[1], [1, 2]], "key 0 .* has 1 numbers"),
        ([0, 1], [[1, 2], [1, 1e9]], "key 1 has a value that f16 does not hold"),
        ([0, 1], [[1, 2], [1, 1e99]], "key 1: .* outside the range of float32"),
        ([0, None], [[1, 2]] * 2, "a row .* has a null"),
        ([0, -1], [[1, 2]] * 2, "key -1 .* not a valid row id of a dense table"),
        ([0, 2], [[1, 2]] * 2, "2 rows and the key 2"),
        ([], [], "no rows"),
    ],
)
def test_a_bad_row_fails_the_job_with_its_key(cluster, staging, name, keys, cells, words):
    publish(cluster, name, frame_of([0], [[5.0, 6.0]]), dense=True, cast="f16", shards=2)
    bad = pa.table({"id": keys, "embedding": pa.array(cells, pa.list_(pa.float64()))})

    def run(job):
        return next(shuffle.write(job, shuffle.split(job, [bad]))).to_pylist()

    with pytest.raises(mneme.InvalidError, match=words):
        shuffle.publish(cluster, name, False, {"through": "staging"}, None, run)
    assert cluster.table(name).pull([0]).tolist() == [[5, 6]]
    assert not files_in(staging)


@pytest.mark.parametrize("kind", [{"kind": "dense", "rows": 9000}, {"key_type": "string"}])
@pytest.mark.parametrize("form", [{}, {"cast": "f16"}, {"quantize": "int4"}])
def test_the_nodes_publish_the_rows_that_the_client_would(cluster, staging, name, kind, form):
    source = cluster.create_table(name, dim=512, shards=4, replicas=2, durability="memory", **kind)
    keys = np.arange(9000) if "rows" in kind else [f"é{at}" for at in range(900)]
    source.push(keys, rows_of(len(keys), 512), mode="assign")
    if "cast" in form:
        cluster.create_table(f"{name}n", dim=512, dtype="f16", optimizer=None, shards=8, **kind)
    cluster.publish(f"{name}c", source=source, **form)
    cluster.publish(f"{name}n", source=source, through="staging", **form)
    assert (cluster.table(f"{name}n").pull(keys) == cluster.table(f"{name}c").pull(keys)).all()
    assert not files_in(staging)
    for end in ("", "c", "n"):
        cluster.drop(name + end)


def test_a_row_that_the_nodes_refuse_costs_no_version(cluster, staging, name):
    source = cluster.create_table(name, dim=2)
    options = {"source": source, "through": "staging", "cast": "f16"}
    for value in (1, 2):
        source.push([7], [[value, 0]], mode="assign")
        cluster.publish(f"{name}n", **options)
    source.push([7], [[1e9, 0]], mode="assign")
    for replaces in (False, True):
        with pytest.raises(mneme.InvalidError, match="key 7 has a value that f16 does not hold"):
            cluster.publish(f"{name}n", replace_previous=replaces, **options)
    cluster.table(f"{name}n").rollback()
    assert cluster.table(f"{name}n").pull([7]).tolist() == [[1, 0]]
    assert not files_in(staging)


def test_a_client_publishes_with_the_grants_write(tmp_path):
    frame = frame_of([1], rows_of(1))
    with Nodes(tmp_path, 1) as nodes, mneme.connect(nodes.config) as admin:
        nodes._run("cert issue bob --authority ca --out bob")
        (folder := tmp_path / "staging").mkdir()
        admin.repositories.add("staging", folder)
        admin.repositories.grant("staging", "bob", "write")
        for name in ("red/t", "red/source"):
            publish(admin, name, frame)
            admin.grant(name, "bob", "read")
        with mneme.connect(nodes.config, identity=tmp_path / "bob") as bob:
            with pytest.raises(mneme.NotPermittedError):
                bob.begin_version("red/t", through="staging")
            admin.grant("red/t", "bob", "write")
            assert publish(bob, "red/t", frame).generation == 2
            assert bob.publish("red/t", source="red/source", through="staging") == 3
        admin.tenants.create("blue")
        nodes._run("cert issue ann --tenant blue --authority ca --out ann")
        admin.repositories.grant("staging", "blue/ann", "write")
        with mneme.connect(nodes.config, identity=tmp_path / "ann", tenant="blue") as ann:
            assert publish(ann, "own", frame).rows == 1
        assert not files_in(folder)


def test_partitions_read_one_version_or_fail(cluster, staging, name):
    keys, rows = np.arange(1000), rows_of(1000)
    publish(cluster, name, frame_of(keys, rows), shards=4)
    table = cluster.table(name)
    parts = pickle.loads(pickle.dumps(table.partitions()))

    def read_parts():
        return pa.Table.from_batches([batch for part in parts for batch in part.batches()])

    reads = [read_parts(), pa.table(table)]
    # The nodes keep the previous version.
    publish(cluster, name, frame_of(keys, -rows))
    for read in [*reads, read_parts()]:
        assert (pl.DataFrame(read).sort("keys")["values"].to_numpy() == rows).all()
    assert (pl.DataFrame(table).sort("keys")["values"].to_numpy() == -rows).all()
    publish(cluster, name, frame_of(keys, 2 * rows))
    with pytest.raises(mneme.MnemeError, match="another version"):
        parts[0].batches()
    cluster.drop(name)
    publish(cluster, name, frame_of(keys, -rows), shards=4)
    with pytest.raises(mneme.MnemeError, match="was replaced"):
        pickle.loads(pickle.dumps(parts[0])).batches()


PEAK = r"""
import re, sys, mneme
assert mneme._mneme.run(sys.argv) == 0
print(re.search(r"VmHWM:\s*(\d+)", open("/proc/self/status").read())[1])
"""


def test_commands_do_not_keep_all_keys_in_memory(own_cluster, tmp_path):
    # Rows that are read in place would count as memory of the command.
    (tmp_path / "quic.toml").write_text(own_cluster._link.config())

    def peaks_mib(count):
        (tmp_path / "ids").write_text("".join(f"{at:01000}\n" for at in range(count)))
        np.save(tmp_path / "in.npy", rows_of(count, 256))
        lines = ["import T in.npy --keys ids --create --seal", "export T out.safetensors"]
        for line in [*lines, "table publish Tp --from T"]:
            words = [*line.replace("T", f"t{count}").split(), "--config", "quic.toml"]
            printed = subprocess.check_output([sys.executable, "-c", PEAK, *words], cwd=tmp_path)
            yield int(printed.split()[-1]) >> 10

    # The further ids take 86 MiB.
    assert max(np.diff([[*peaks_mib(30_000)], [*peaks_mib(120_000)]], axis=0)[0]) < 45


def test_no_value_goes_to_another_plane(cluster, staging, name, tmp_path):
    cluster.create_table(name, planes=[("a", "f32", 2), ("b", "f32", 2)])
    frame = pl.DataFrame({"id": [1], "a": rows_of(1, 1), "b": rows_of(1, 3)})
    frame.write_parquet(path := tmp_path / "rows.parquet")
    pytest.raises(mneme.InvalidError, cluster.import_file, name, path).match("'a' has 1 values")
    with cluster.begin_version(name, through="staging") as job:
        pytest.raises(mneme.InvalidError, job.write, frame).match("the table's planes")
