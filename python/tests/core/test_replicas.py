"""Tables with several copies of each shard."""

from __future__ import annotations

import concurrent.futures
import pathlib
import pickle
import subprocess

import mneme
import numpy as np
import pytest
from nodes import MNEME, Nodes
from programs import until


def test_copies_are_made_compared_and_sealed(tmp_path: pathlib.Path) -> None:
    with mneme.dev(nodes=2) as client:
        for wrong, why in [(3, "need 3 nodes"), (0, "at least 1"), (-1, "not a number of copies")]:
            with pytest.raises(mneme.InvalidError, match=why):
                client.create_table("t", replicas=wrong)
        table = client.create_table("t", dim=4, shards=2, key_type="string", replicas=2)
        table.push(["a", "b", "c"], np.ones((3, 4), np.float32))
        table.set(min_replicas=2)
        described = table.describe()
        assert (described["replicas"], described["min_replicas"], len(table)) == (2, 2, 3)
        report = table.verify()
        assert report["equal"]
        assert [len(shard["copies"]) for shard in report["shards"]] == [2, 2]

        np.save(tmp_path / "rows.npy", np.ones((5, 4), np.float32))
        client.import_file("s", tmp_path / "rows.npy", create=True, seal=True, replicas=2)
        report = client.table("s").verify()
        assert report["equal"]
        assert [copy["rows"] for copy in report["shards"][0]["copies"]] == [5, 5]
        report = client.table("s").scrub()
        assert report["intact"]
        assert [node["files"] > 0 for node in report["nodes"]] == [True, True]


def test_max_staleness_serves_without_a_primary_or_a_catalogue(tmp_path: pathlib.Path) -> None:
    with Nodes(tmp_path, 2) as nodes:
        client = mneme.connect(nodes.config, max_staleness=30, path="tcp")
        table = client.create_table("t", dim=1, shards=8, key_type="string", replicas=2)
        keys = [str(key) for key in range(64)]
        for _ in range(2):  # the second push tells the backups that the first is committed
            table.push(keys, np.ones((64, 1), np.float32), mode="assign")
        current = table.with_max_staleness(None)
        handles = pickle.loads(pickle.dumps([table, current, table.with_max_staleness(1.5)]))
        assert [own.max_staleness for own in handles] == [30, None, 1.5]
        assert mneme.connect(nodes.config, max_staleness=None).table("t").max_staleness is None
        for wrong in 0.5, 31, -1, float("nan"):
            with pytest.raises(mneme.InvalidError, match=r"max_staleness.* is not within 1"):
                table.with_max_staleness(wrong)

        bad = pathlib.Path(nodes.config).with_name("bad.toml")
        bad.write_text("max_staleness = 10\n" + pathlib.Path(nodes.config).read_text())
        command = [*MNEME, "pull", "t", "--keys", "1", "--config", bad]
        assert b"bad.toml" in subprocess.run(command, check=False, capture_output=True).stderr

        nodes.kill("n0")
        line = f"pull t --keys {','.join(keys)} --max-staleness 30s --deadline 1s --config"
        subprocess.run([*MNEME, *line.split(), nodes.config], check=True, capture_output=True)
        nodes.kill("meta")
        with pytest.raises(mneme.UnavailableError):
            while True:
                current.pull(keys, deadline=0.2)
        assert table.pull(keys).all() and table.pull_async(keys).result().all()
        with pytest.raises(mneme.UnavailableError):
            table.pull(keys, missing="init", deadline=0.2)


def test_snapshots_begin_while_the_primaries_even_out(tmp_path: pathlib.Path) -> None:
    with Nodes(tmp_path, 2) as nodes, mneme.connect(nodes.config, deadline=60) as client:
        table = client.create_table("t", dim=1, shards=64, replicas=2, durability="memory")
        table.push(np.arange(500), np.ones((500, 1), np.float32))
        client.cluster.set(even_primaries=False)
        nodes.kill("n0")
        nodes.start("n0")
        table.push([1], [[1.0]])
        until(lambda: not client.cluster.stop_obstacles("n1"))
        snapshots = client.snapshots(tmp_path / "kept")
        with concurrent.futures.ThreadPoolExecutor() as pool:
            planned = pool.submit(client.cluster.rebalance)
            for _ in range(10):
                assert snapshots.begin("t").wait().rows == 500
        assert planned.result()


@pytest.mark.parametrize("path", ["auto", "local"])
def test_a_description_outlasts_a_killed_node_of_this_host(path) -> None:
    with mneme.dev(nodes=2, memory="dram:256MiB", deadline=60, path=path) as client:
        node = client.start_node("doomed")
        table = client.create_table("t", dim=1, replicas=2, shards=8, optimizer=None)
        table.push(range(64), [[1.0]] * 64, mode="assign")
        for _ in range(3):  # the client finds the nodes' sockets
            table.push(range(64), table.pull(range(64)), mode="assign")
            assert len(table) == 64
        node.kill()
        node.wait()
        assert len(table) == 64
