"""Spark and Ray, with two worker processes each, publish and read tables."""

import os
import pathlib
import signal
import socket
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import duckdb
import mneme
import numpy as np
import pyarrow as pa
import pytest
from mneme import shuffle

if [name for _, name in socket.if_nameindex()] != ["lo"] or "PYSPARK_PYTHON" not in os.environ:
    pytest.skip("the engines run only through scripts/bulk_python", allow_module_level=True)

ROWS = int(os.environ.get("MNEME_BULK_ROWS", 10_000_000))


class Spark:
    def __init__(self):
        import mneme.spark
        from pyspark.sql import SparkSession

        builder = SparkSession.builder.master("local-cluster[2,1,2048]")
        builder = builder.config("spark.executorEnv.PYTHONPATH", os.environ["PYTHONPATH"])
        self.session = builder.config("spark.ui.enabled", "false").getOrCreate()
        self.write, self.stop = mneme.spark.write, self.session.stop

    def make(self, rows, convert):
        numbers = self.session.range(rows, numPartitions=4)
        return numbers.mapInArrow(lambda own: map(convert, own), "id long, embedding array<float>")

    def read(self, table):
        return mneme.spark.read(self.session, table).toArrow()


class Ray:
    def __init__(self):
        import mneme.ray
        import ray

        # Without this file, Ray asks the metadata addresses of clouds where it runs.
        self._home = tempfile.TemporaryDirectory()
        pathlib.Path(self._home.name, "ray_bootstrap_config.yaml").write_text("{}\n")
        self._environment = mock.patch.dict(
            os.environ, HOME=self._home.name, RAY_USAGE_STATS_ENABLED="0"
        )
        self._environment.start()
        ray.init("local", num_cpus=2, include_dashboard=False, object_store_memory=4 << 30)
        self.write, self._shutdown, self.range = mneme.ray.write, ray.shutdown, ray.data.range

    def stop(self):
        self._shutdown()
        self._environment.stop()
        self._home.cleanup()

    def make(self, rows, convert):
        numbers = self.range(rows, override_num_blocks=4)
        return numbers.map_batches(lambda own: pa.table(convert(own)), batch_format="pyarrow")

    def read(self, table):
        blocks = mneme.ray.read(table).iter_batches(batch_size=None, batch_format="pyarrow")
        return pa.concat_tables(blocks)


@pytest.fixture(scope="module", params=[Spark, Ray])
def engine(request):
    engine = request.param()
    yield engine
    engine.stop()


@pytest.fixture
def client(tmp_path):
    with mneme.dev(nodes=2, deadline=120, busy_poll_us=0) as client:
        (tmp_path / "staging").mkdir()
        client.repositories.add("staging", tmp_path / "staging")
        yield client


def version(number, key_of=lambda ids: ids - 5):
    """Returns what makes a batch of numbers into rows. Each has its number and the version's."""

    def convert(numbers):
        ids = numbers["id"].to_numpy()
        rows = np.stack([ids, np.full(len(ids), number)] * 2, 1).astype(np.float32)
        cells = pa.FixedSizeListArray.from_arrays(rows.ravel(), 4).cast(pa.list_(pa.float32()))
        return pa.record_batch({"id": key_of(ids), "embedding": cells})

    return convert


def with_faults(folder):
    """A task's last step, in which one process dies amid its rows, and one when it has written."""

    def die_once(when):
        try:
            os.mkdir(folder / when)
        except FileExistsError:
            return
        os.kill(os.getpid(), signal.SIGKILL)

    def write(job, batches):
        def feed():
            for batch in batches:
                yield batch
                die_once("amid")

        written = list(shuffle.write(job, feed()))  # which is not replaced in the workers
        die_once("after")
        return iter(written)

    return write


def test_a_reader_sees_whole_versions_while_tasks_die(engine, client, tmp_path, monkeypatch):
    engine.write(
        engine.make(1000, version(1)), client, "t", through="staging", create=True, shards=8
    )
    table, done = client.table("t"), threading.Event()

    def watch():
        seen = set()
        while (2,) not in seen and not done.wait(0.01):
            seen.add(tuple(np.unique(table.pull(range(-5, 995))[:, 1])))
        return seen

    monkeypatch.setattr(shuffle, "write", with_faults(tmp_path))
    with ThreadPoolExecutor() as pool:
        seen = pool.submit(watch)
        try:
            report = engine.write(engine.make(ROWS, version(2)), client, "t", through="staging")
            assert seen.result(60) == {(1,), (2,)}
        finally:
            done.set()
    assert report.rows == ROWS
    assert (tmp_path / "amid").exists() and (tmp_path / "after").exists()
    assert not list((tmp_path / "staging/data").iterdir())
    wanted = pa.table(version(2)(pa.table({"id": np.arange(ROWS)})))
    read = engine.read(table).rename_columns(wanted.column_names).cast(wanted.schema, safe=False)
    assert read.sort_by("id").equals(wanted)


def test_partitions_may_be_empty(engine, client):
    def rows_from(first):
        convert = version(1)
        return engine.make(8000, lambda own: convert(own.filter(own["id"].to_numpy() >= first)))

    options = {"through": "staging", "create": True, "shards": 16}
    assert engine.write(rows_from(6000), client, "t", **options).rows == 2000
    with pytest.raises(mneme.InvalidError, match="no rows"):
        engine.write(rows_from(8000), client, "t", **options)


def test_a_duplicate_fails_the_job_with_its_key(engine, client):
    engine.write(
        engine.make(10, version(1)), client, "t", through="staging", create=True, shards=16
    )
    twice = engine.make(100, version(2, lambda ids: np.where(ids == 99, 17, ids)))
    with pytest.raises(Exception, match="key 17 occurs several times"):
        engine.write(twice, client, "t", through="staging")
    assert duckdb.from_arrow(client.table("t")).sum('"values"[2]').fetchall() == [(10,)]
    assert not client.snapshots("staging").list()


def test_a_merge_changes_and_deletes_rows(engine, client):
    engine.write(engine.make(10, version(1)), client, "t", through="staging", create=True, shards=2)
    changes = engine.make(2, version(2))
    engine.write(changes, client, "t", through="staging", merge=True, delete_keys=[0])
    assert client.table("t").pull([-5, -4, -3, 0])[:, 1].tolist() == [2, 2, 1, 0]
    assert engine.read(client.table("t"))["keys"].type == pa.int64()
