"""Repairs, drains and compaction through `Client.cluster`."""

import time

import mneme
import numpy as np
import pytest


def test_a_table_is_copied_drained_rebalanced_and_compacted():
    with mneme.dev(nodes=3) as client:
        cluster = client.cluster
        table = client.create_table("t", dim=4, shards=8)
        keys, rows = np.arange(100), np.ones((100, 4), np.float32)
        table.push(keys, rows, mode="assign")
        node = client.status()["nodes"][0]["name"]
        assert cluster.stop_obstacles(node)[0]["table"] == "t"

        cluster.set(repair_after=1.5, copy_bandwidth=1 << 24)
        assert cluster.show()["repair_after_s"] == 1.5
        assert cluster.show()["even_primaries"]
        with pytest.raises(mneme.MnemeError, match="copy-bandwidth"):
            cluster.set(copy_bandwidth=1, even_primaries=False)
        assert cluster.show()["even_primaries"]
        with pytest.raises(TypeError, match="even_primaries: 0"):
            cluster.set(even_primaries=0)
        cluster.set(even_primaries=False)
        assert not cluster.show()["even_primaries"]
        table.set(replicas=2)
        cluster.wait()
        assert cluster.stop_obstacles(node) == []

        cluster.drain(node, wait=True)
        assert client.status()["nodes"][0]["shards"] == 0
        cluster.undrain(node)
        assert node in cluster.rebalance(dry_run=True)[0]["to"]
        cluster.rebalance(wait=True)
        assert client.status()["nodes"][0]["shards"] in (5, 6)

        table.compact(wait=True)
        client.grant("t", "ann", None, hard=True)
        np.testing.assert_array_equal(table.pull(keys), rows)
        assert cluster.finalize() == 6
        with pytest.raises(mneme.InvalidError, match="no-such"):
            cluster.drain("no-such")


def test_a_backup_of_the_catalogue_replaces_only_an_earlier_one(tmp_path):
    with mneme.dev() as client:
        backup, other = tmp_path / "backup", tmp_path / "other"
        assert client.cluster.back_up(backup)["tables"] == 0
        client.create_table("t", dim=4)
        assert client.cluster.back_up(backup)["tables"] == 1
        other.write_text("notes")
        with pytest.raises(mneme.MnemeError, match="other"):
            client.cluster.back_up(other)
        assert other.read_text() == "notes"


def test_traffic_names_the_table_that_is_pulled():
    with mneme.dev() as client:
        table, deadline = client.create_table("t", dim=4), time.monotonic() + 20
        while not (traffic := client.cluster.traffic())["total"]["pulled_rows_per_s"]:
            assert time.monotonic() < deadline
            time.sleep(0.02)
            table.pull(np.arange(100))
        assert [busy["name"] for busy in traffic["tables"]] == ["t"]
