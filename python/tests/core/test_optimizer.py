"""A table that is given its optimizer after its rows."""

from __future__ import annotations

import signal

import mneme
import numpy as np
import pytest
from nodes import Nodes
from programs import freeze

KEYS = np.arange(70_000)


def filled(cluster, name, kind="dense", **options):
    rows = len(KEYS) if kind == "dense" else None
    table = cluster.create_table(name, kind, 9, rows=rows, shards=1, **options)
    table.push(KEYS, np.outer(KEYS % 7, np.ones(9)).astype(np.float32), mode="assign")
    return table


def after_steps(table, keys=KEYS):
    for gradient in (1, 3):
        table.push(keys, np.full((len(keys), 9), gradient, np.float32))
    return table.pull(keys).tobytes()


@pytest.mark.parametrize(
    ("rule", "options", "settings"),
    [
        ("sgd", {"lr": 2}, {}),
        ("adagrad", {"acc0": 5}, {"dtype": "f16", "rounding": "nearest", "replicas": 2}),
        ("adamw", {"beta1": 0.5}, {"kind": "hashed"}),
    ],
)
def test_an_added_optimizer_trains_like_one_given_at_creation(
    cluster, name, rule, options, settings
):
    late = filled(cluster, name, optimizer=None, **settings)
    early = filled(cluster, f"{name}-early", optimizer=rule, options=options, **settings)
    keys = KEYS * 2 if "kind" in settings else KEYS
    for _ in range(2):
        late.set(optimizer=rule, **options)
        assert after_steps(late, keys) == after_steps(early, keys)
    assert late.verify()["equal"]
    with pytest.raises(mneme.InvalidError, match=f"has optimizer {rule}, not adam"):
        late.set(optimizer="adam")
    for table in (late, early):
        cluster.drop(table.name)


def test_a_refusal_changes_nothing():
    with mneme.dev(memory="dram:64MiB", deadline=30) as client:
        client.tenants.create("small", max_bytes=8 << 20)
        for name, rows, error in (
            ("t", 100_000, mneme.LimitError),
            ("small/t", 16_000, mneme.QuotaError),
        ):
            table = client.create_table(name, "dense", rows=rows, optimizer=None, shards=2)
            with pytest.raises(error):
                table.set(optimizer="adam")
            for wrong in ({"optimizer": "ftrl"}, {"optimizer": "sgd", "beta1": 0}):
                with pytest.raises(mneme.InvalidError):
                    table.set(**wrong)
            assert table.describe()["optimizer"]["name"] == "none"
            table.set(optimizer="rowwise_adagrad")


@pytest.mark.parametrize("by_nodes", [False, True])
def test_snapshots_cross_the_change_in_both_directions(cluster, name, tmp_path, by_nodes):
    if by_nodes:
        cluster.repositories.add(name, str(tmp_path))
    snapshots = cluster.snapshots(name if by_nodes else tmp_path)
    table, other = (filled(cluster, own, optimizer=None) for own in (name, f"{name}-other"))
    before = snapshots.create([name]).name
    table.set(optimizer="adagrad", acc0=5)
    trained = after_steps(table)
    snapshots.restore(snapshots.create([name]).name, rename={name: other.name}, replace=True)
    assert after_steps(other) == after_steps(table)
    snapshots.restore(before, replace=True)
    assert after_steps(table) == trained


def test_state_counts_against_the_limit_of_a_table(cluster, name, tmp_path):
    table = filled(cluster, name, "hashed", optimizer=None, max_bytes=8 << 20)
    with pytest.raises(mneme.LimitError, match="max.bytes"):
        table.set(optimizer="adam")
    snapshots = cluster.snapshots(tmp_path)
    saved = snapshots.create([filled(cluster, f"{name}-adam", "hashed", optimizer="adam").name])
    with pytest.raises(mneme.InvalidError, match="its optimizer"):
        snapshots.restore(saved.name, rename={f"{name}-adam": name}, replace=True)
    table.set(evict="lru")
    with pytest.raises(mneme.InvalidError, match=f"of its {len(KEYS)} rows"):
        table.set(optimizer="adam", max_bytes=(8 << 20) - 4096)
    table.set(optimizer="adam", yes=True)


def test_a_table_that_was_just_filled_does_not_count_as_empty(cluster, name, tmp_path):
    snapshots = cluster.snapshots(tmp_path)
    saved = snapshots.create([filled(cluster, f"{name}-adam", "hashed", optimizer="adam").name])
    for own in (f"{name}-{at}" for at in range(3)):  # a heartbeat may come between
        cluster.create_table(own, dim=9, optimizer=None).push([1], [[1.0] * 9], mode="assign")
        with pytest.raises(mneme.InvalidError, match="its optimizer"):
            snapshots.restore(saved.name, rename=own, replace=True)


def test_a_node_that_was_away_and_lacks_room_serves_its_rows(tmp_path):
    with (
        Nodes(tmp_path, 2, "dram:64MiB") as nodes,
        mneme.connect(nodes.config, deadline=20) as client,
    ):
        nodes.kill("n1")
        nodes.memory = "dram:256MiB"
        nodes.start("n1")
        options = {"kind": "dense", "optimizer": None, "shards": 1, "replicas": 2}
        table = client.create_table("t", rows=50_000, **options)
        client.create_table("other", rows=130_000, **options)
        freeze(nodes.processes["n0"])
        assert table.set(max_bytes=1 << 30) == ["n0"]
        table.set(optimizer="adam", lr=1)
        nodes.kill("n1")
        nodes.processes["n0"].send_signal(signal.SIGCONT)
        table.push([0], [[3.0] * 64], mode="assign")
        with pytest.raises(mneme.LimitError):
            table.set(optimizer="adam")
        client.drop("other")
        table.set(optimizer="adam")
        table.push([0], [[1.0] * 64])
        assert table.pull([0])[0, 0] == pytest.approx(2)


@pytest.mark.parametrize(("rule", "options"), [("sgd", {"momentum": 0.5}), ("adam", {})])
def test_rows_catch_up_alike_on_all_copies_and_after_a_restore(
    cluster, name, tmp_path, rule, options
):
    options = {"step": "catch_up", **options}
    early = cluster.create_table(name, dim=1, optimizer=rule, options=options, replicas=2)
    late = cluster.create_table(f"{name}-late", dim=1, optimizer=None)
    late.set(optimizer=rule, **options)
    with pytest.raises(mneme.InvalidError, match="has step catch_up"):
        late.set(optimizer=rule)
    with pytest.raises(mneme.InvalidError, match="step=catch_up: give"):
        early.push([1], [[1]])
    for table in early, late:
        table.push([1, 2], [[1], [1]], step=1)
    cluster.snapshots(tmp_path).create(early)
    cluster.snapshots(tmp_path).restore(rename=f"{name}-restored")
    for table in early, late, cluster.table(f"{name}-restored"):
        assert table.describe()["optimizer"]["options"].items() >= options.items()
        table.push([1], [[0]], step=2)
        table.push([2], [[0]], step=30)
        assert table.pull([1, 2]).tolist() == early.pull([1, 2]).tolist()
        assert table.pull([2]) < table.pull([1])
    assert early.verify()["equal"]


def test_a_restore_fills_a_longer_table_and_can_leave_the_state_out(cluster, name, tmp_path):
    cluster.create_table(name, "dense", 1, rows=2).push([0, 1], [[1], [1]])
    snapshots, rows = cluster.snapshots(tmp_path), cluster.table(name).pull([0, 1]).tolist()
    snapshots.create(name)
    other = cluster.create_table(f"{name}-2", "dense", 1, "f32", "adam", rows=3, init="constant:7")
    with pytest.raises(mneme.InvalidError, match="optimizer.*rows.only"):
        snapshots.restore(rename=other.name, replace=True)
    with pytest.warns(UserWarning, match="longer"):
        snapshots.restore(rename=other.name, replace=True, rows_only=True)
    assert other.pull([0, 1, 2]).tolist() == [*rows, [7]]
    assert other.describe()["optimizer"]["name"] == "adam"
