"""Broken rows replace no good ones, and nobody takes a part of a table for the whole."""

from __future__ import annotations

import contextlib
import itertools
import shutil
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import mneme
import numpy as np
import programs
import pyarrow as pa
import pytest
from nodes import MNEME, Nodes

ROWS = 1000
#: The rows, the value of the last one and of the others, and what the refusal says.
BROKEN = {
    "empty": (0, 2, 2, "would have 0 rows"),
    "cut": (3, 2, 2, "under half of its 1000"),
    "nan": (ROWS, np.nan, 2, "NaN or infinity in 1 row"),
}


def save(path, rows, value=1, last=None, dim=2):
    values = np.full((rows, dim), value, np.float32)
    values[rows - 1 :] = value if last is None else last
    np.savez(path, keys=np.arange(rows, dtype="u8"), values=values)
    return path


def until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.002)


def start(config, *words):
    line = [*MNEME, "--config", config, *map(str, words)]
    return subprocess.Popen(line, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


@pytest.fixture
def shared(cluster, name, tmp_path):
    (tmp_path / "shared").mkdir()
    cluster.repositories.add(name, tmp_path / "shared")
    return name


@pytest.mark.filterwarnings("ignore:.*(NaN|force)")
@pytest.mark.parametrize("source", ["file", "staged", "table", "through", "snapshot", "replace"])
@pytest.mark.parametrize("fault", BROKEN)
def test_no_source_publishes_a_broken_version(cluster, name, shared, tmp_path, source, fault):
    rows, last, value, says = BROKEN[fault]
    if (source, fault) == ("replace", "empty"):
        pytest.skip("`table reset` empties a table")
    good, bad = save(tmp_path / "good.npz", ROWS), save(tmp_path / "bad.npz", rows, value, last)
    cluster.import_file(name, good, create=True, seal=source != "replace")
    other = cluster.create_table(f"{name}-other", dim=2, optimizer=None)
    cluster.import_file(other.name, bad)
    snapshots = cluster.snapshots(tmp_path / "snapshots")
    if source == "staged":
        cluster.import_file(name, bad, seal=True, no_publish=True, force=True)
    elif source == "snapshot":
        snapshots.create([other.name])
    load = {
        "file": lambda **more: cluster.import_file(name, bad, seal=True, **more),
        "staged": lambda **more: cluster.table(name).publish(**more),
        "table": lambda **more: cluster.publish(name, source=other, **more),
        "through": lambda **more: cluster.publish(name, source=other, through=shared, **more),
        "snapshot": lambda **more: snapshots.restore(rename=name, replace=True, seal=True, **more),
        "replace": lambda **more: cluster.import_file(name, bad, replace=True, **more),
    }[source]
    with pytest.raises(mneme.InvalidError, match=f"{says}.*force=True"):
        load()
    assert cluster.table(name).pull([500]).tolist() == [[1, 1]]
    load(**({"min_rows": 3} if fault == "cut" else {"force": True}))
    assert len(cluster.table(name)) == rows


def test_a_first_version_is_compared_with_the_mutable_rows(cluster, name, tmp_path):
    cluster.import_file(name, save(tmp_path / "good.npz", ROWS), create=True)
    for more in {}, {"no_publish": True}, {"dry_run": True}:
        with pytest.raises(mneme.InvalidError, match="under half"):
            cluster.import_file(name, save(tmp_path / "cut.npz", 3), seal=True, **more)


def test_nan_is_refused_before_the_previous_version_is_deleted(cluster, name, tmp_path):
    good, bad = save(tmp_path / "good.npz", ROWS), save(tmp_path / "bad.npz", ROWS, last=np.nan)
    cluster.import_file(name, good, create=True, seal=True)
    cluster.import_file(name, good, seal=True)
    for more in {}, {"merge": True}:
        with pytest.raises(mneme.InvalidError, match="NaN"):
            cluster.import_file(name, bad, seal=True, replace_previous=True, **more)
    assert cluster.table(name).rollback() == 1


def test_deleted_keys_and_rollbacks_are_exempt(cluster, name, tmp_path):
    cluster.import_file(name, save(tmp_path / "good.npz", ROWS), create=True, seal=True)
    table, none = cluster.table(name), save(tmp_path / "none.npz", 0)
    cluster.import_file(
        name, none, seal=True, merge=True, delete_keys=range(1, ROWS), no_publish=True
    )
    assert [table.publish(), table.rollback(), table.rollback(), len(table)] == [2, 1, 2, 1]


def test_a_refused_job_keeps_its_files(cluster, name, shared, tmp_path):
    cluster.import_file(name, save(tmp_path / "good.npz", ROWS), create=True, seal=True)
    frame = pa.table({"id": range(3), "embedding": pa.array([[2, 2]] * 3, pa.list_(pa.float32()))})
    with (
        pytest.raises(mneme.InvalidError, match="under half"),
        cluster.begin_version(name, through=shared) as job,
    ):
        receipts = [job.write(frame, shards=range(job.shards))]
        job.commit(receipts)
    with pytest.warns(UserWarning, match="allowed by force"):
        assert job.commit(receipts, force=True).rows == 3


@contextlib.contextmanager
def replacing(nodes, client, path):
    """An import of `t` that has stored a part of its rows, and waits for its rate limit."""
    client.tenants.set("default", rows_per_s=4000)
    with start(nodes.config, "import", "t", path, "--replace") as job:
        try:
            until(lambda: (now := client.describe("t")).get("restoring") and now["rows"] > 0)
            yield job
        finally:
            job.kill()
            client.tenants.set("default", rows_per_s=None)


def trained(client, **options):
    table = client.create_table("t", dim=256, optimizer="adam", shards=4, **options)
    table.push(range(ROWS), np.random.default_rng(1).random((ROWS, 256)), mode="gradient")
    return table


def with_state(table, path):
    table.export_file(path, state=True)
    return {name: array.tobytes() for name, array in np.load(path).items()}


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"replicas": 2},
        {"durability": "memory"},
        {"kind": "dense", "rows": 40_000, "init": "normal:0:1"},
    ],
    ids=["plain", "replicas", "memory", "dense"],
)
def test_a_killed_replacement_rolls_back(tmp_path, options):
    path = save(tmp_path / "new.npz", 40_000, 2, dim=256)
    with Nodes(tmp_path, 2) as nodes, mneme.connect(nodes.config, deadline=60) as client:
        table = trained(client, **options)
        before = with_state(table, tmp_path / "rows.npz")
        for _ in range(2):
            with replacing(nodes, client, path):
                pass
        for read in lambda: table.pull([1]), lambda: list(table.scan()), table.seal:
            with pytest.raises(mneme.TableStateError, match="table rollback"):
                read()
        nodes.kill("n0")
        nodes.start("n0")
        assert table.rollback() == 0
        assert with_state(table, tmp_path / "rows.npz") == before
        table.push([1], np.ones((1, 256)), mode="assign")
        if "durability" not in options:
            for name in "n0", "n1":
                nodes.kill(name)
                nodes.start(name)
        assert table.pull([1])[0, 0] == 1 and table.pull([2]).any()
        client.import_file("t", path, replace=True)
        until(lambda: not list(tmp_path.glob("n*.data/tables/*/replaced/*")))
        with pytest.raises(mneme.TableStateError, match="no version to go back to"):
            table.rollback()


@pytest.mark.parametrize("replicas", [1, 2])
def test_a_rollback_takes_no_empty_copy_for_a_lost_file(tmp_path, replicas):
    path = save(tmp_path / "new.npz", 40_000, 2, dim=256)
    with Nodes(tmp_path, 2) as nodes, mneme.connect(nodes.config, deadline=60) as client:
        table = trained(client, replicas=replicas)
        before = with_state(table, tmp_path / "rows.npz")
        with replacing(nodes, client, path):
            pass
        nodes.kill("n0")
        shutil.rmtree(next(tmp_path.glob("n0.data/tables/*/replaced")))
        nodes.start("n0")
        if replicas == 1:
            with pytest.raises(mneme.TableStateError, match="no file"):
                table.rollback()
        else:
            table.rollback()
            assert with_state(table, tmp_path / "rows.npz") == before


def test_no_command_drops_the_rows_of_a_dead_node_or_kept_ones(tmp_path):
    path, small = save(tmp_path / "new.npz", 40_000, 2, dim=256), tmp_path / "small.npz"
    with Nodes(tmp_path, 2) as nodes, mneme.connect(nodes.config, deadline=60) as client:

        def refused_while_n0_is_dead(why, **options):
            nodes.kill("n0")
            until(lambda: any(node["state"] == "dead" for node in client.status()["nodes"]))
            with pytest.raises(mneme.MnemeError, match=why):
                client.import_file("t", path, replace=True, **options)
            nodes.start("n0")

        table = trained(client)
        before = with_state(table, tmp_path / "rows.npz")
        refused_while_n0_is_dead("'n0' does not answer")
        assert with_state(table, tmp_path / "rows.npz") == before
        with replacing(nodes, client, path):
            pass
        refused_while_n0_is_dead("dead nodes have its earlier rows", force=True)
        with pytest.raises(mneme.TableStateError, match="table rollback"):
            client.import_file("t", path, seal=True)
        table.rollback()
        assert with_state(table, tmp_path / "rows.npz") == before

        with replacing(nodes, client, path):
            pass
        nodes.kill("n0")
        shutil.rmtree(next(tmp_path.glob("n0.data/tables/*/replaced")))
        nodes.start("n0")
        with pytest.raises(mneme.MnemeError, match="cannot be counted"):
            client.import_file("t", save(small, 3, dim=256), replace=True)


def test_a_stopped_replacement_gives_the_old_rows_back(cluster, name, tmp_path):
    cluster.import_file(name, save(tmp_path / "old.npz", ROWS), create=True)
    table, path = cluster.table(name), save(tmp_path / "new.npz", 2_000_000, 2)
    with start(cluster.config, "import", name, path, "--replace") as job:
        until(lambda: cluster.describe(name).get("restoring"))
        job.send_signal(signal.SIGTERM)
        said = job.communicate()[1]
    if "table rollback" in said:
        table.rollback()
    assert job.returncode == 1 and len(table) == ROWS and table.pull([999])[0, 0] == 1, said


def test_no_stale_pull_sees_a_part_of_an_import(cluster, name, tmp_path):
    path = save(tmp_path / "rows.npz", ROWS)
    cluster.import_file(name, path, create=True, replicas=2, shards=4)
    imports = lambda: [cluster.import_file(name, path, replace=True) for _ in range(20)]  # noqa: E731
    with (
        mneme.connect(cluster.config, path="tcp", max_staleness=10) as one,
        mneme.connect(cluster.config, path="tcp", max_staleness=10) as other,
        ThreadPoolExecutor() as pool,
    ):
        tables = itertools.cycle([one.table(name), other.table(name)])
        importing = pool.submit(imports)
        while not importing.done():
            with contextlib.suppress(mneme.TableStateError, mneme.UnavailableError):
                assert next(tables).pull(range(ROWS)).all()
        importing.result()


def test_a_scan_does_not_go_on_in_other_rows(cluster, name, tmp_path):
    path = save(tmp_path / "rows.npz", ROWS)
    cluster.import_file(name, path, create=True, shards=2)
    pieces = iter(cluster.table(name).scan())
    next(pieces)
    cluster.import_file(name, path, replace=True)
    with pytest.raises(mneme.MnemeError, match="was reset while it was read"):
        list(pieces)


def test_a_signal_ends_a_publish_at_a_silent_node(tmp_path):
    with Nodes(tmp_path, 1) as nodes, mneme.connect(nodes.config, deadline=60) as client:
        client.import_file("t", save(tmp_path / "rows.npz", 40_000, dim=256), create=True)
        client.tenants.set("default", rows_per_s=4000)
        with start(nodes.config, "table", "publish", "live", "--from", "t") as job:
            try:
                until(lambda: list(tmp_path.glob("n0.data/tables/*"))[1:])
                nodes.processes["n0"].send_signal(signal.SIGSTOP)
                job.send_signal(signal.SIGTERM)
                assert "interrupted" in job.communicate(timeout=20)[1]
            finally:
                job.kill()


@pytest.mark.skipif(not shutil.which("strace"), reason="strace kills the export")
@pytest.mark.parametrize("rename", [1, 2, 3])
def test_a_killed_export_pairs_no_rows_with_other_keys(cluster, name, tmp_path, rename):
    table, path = cluster.create_table(name, dim=1), tmp_path / "rows.npy"
    table.push([1, 2], [[1], [2]], mode="assign")
    table.export_file(path)
    table.delete([1])
    table.push([3], [[3]], mode="assign")
    calls = "rename,renameat,renameat2"
    kill = f"inject={calls}:signal=KILL:error=EIO:when={rename}"
    line = ["strace", "-f", "-e", f"trace={calls}", "-e", kill, *MNEME, "export", name, path]
    environment = programs.environment(cluster) | {"PYTHONDONTWRITEBYTECODE": "1"}
    subprocess.run(line, env=environment, capture_output=True)
    if path.exists():
        assert np.load(path).ravel().tolist() == np.load(tmp_path / "rows.keys.npy").tolist()


def test_the_warnings_of_an_import_go_to_stderr(cluster, name, tmp_path):
    path = save(tmp_path / "rows.npz", 2, last=np.nan)
    out, err = start(cluster.config, "import", name, path, "--create").communicate()
    assert "warning: NaN" in err and "warning" not in out


@pytest.mark.parametrize("cell", ["\u22121.25", "1.25-", "\u22121.25e\u22123", "[1.0 \u22121.25]"])
def test_the_advice_for_a_negative_number_drops_no_row(cluster, name, tmp_path, cell):
    good = "[1.0 1.5]" if "[" in cell else "1.5"
    (path := tmp_path / "rows.csv").write_text(f"id,x\n1,{good}\n2,{good}\n3,{cell}\n", "utf-8")
    with pytest.raises(mneme.InvalidError, match="minus sign '-' in front$"):
        cluster.import_file(name, path, create=True)
