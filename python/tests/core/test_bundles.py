"""Bundles from Python: writing versions, following labels, and what an idle process keeps."""

from __future__ import annotations

import pickle
import signal
import time

import mneme
import numpy as np
import pytest
from nodes import Nodes
from programs import freeze, run, start, until


def fill(client, name, value):
    table = client.create_table(name, "dense", 2, rows=4, init=f"constant:{value}")
    table.seal()


def publish(client, name, number, tables=("users", "items"), **options):
    with client.begin_bundle(name, number=number, **{"label": "live", **options}) as new:
        for short in tables:
            fill(client, f"{new.prefix}.{short}", number)


def values(client, version):
    rows = client.pull_many({version["users"]: [0], version["items"]: [3]})
    return [own[0, 0] for own in rows.values()]


def test_a_discarded_version_waits_for_its_pushes(cluster, name):
    with mneme.connect(cluster.config) as client:
        version = client.begin_bundle(name)
        table = client.create_table(f"{version.prefix}.users", dim=64, optimizer=None)
        call = table.push_async(np.arange(200_000), np.ones((200_000, 64), "f4"), mode="assign")
        version.discard()
        assert call.done() and call.result()


def test_a_label_is_followed_and_a_number_stays(cluster, name):
    publish(cluster, name, 1, note="step 1")
    live, pinned = cluster.bundle(f"{name}@live"), cluster.bundle(f"{name}@1")
    first = live.current()
    assert (first.number, first.note, [*first]) == (1, "step 1", ["items", "users"])
    assert live.current() is first and first.get("shops") is None
    with pytest.raises(mneme.NoTableError, match="no table 'shops': it has items, users"):
        first["shops"]

    publish(cluster, name, 2, ["users"], reuse="items")
    until(lambda: live.current().number == 2)
    assert values(cluster, live.current()) == [2, 1]
    assert values(cluster, first) == values(cluster, pinned.current()) == [1, 1]
    assert pickle.loads(pickle.dumps(first))["users"].pull([0])[0, 0] == 1
    assert pickle.loads(pickle.dumps(live)).current().number == 2

    assert [cluster.rollback_bundle(name, 2) for _ in range(2)] == [1, 1]
    until(lambda: live.current().number == 1)
    assert cluster.describe_bundle(name)["labels"] == {"live": 1, "previous": 2}
    assert name in [own["name"] for own in cluster.bundles()]


def test_a_version_that_fails_leaves_nothing(cluster, name):
    publish(cluster, name, 1)
    with pytest.raises(KeyboardInterrupt), cluster.begin_bundle(name, number=2) as new:
        fill(cluster, f"{new.prefix}.users", 2)
        raise KeyboardInterrupt
    with pytest.raises(mneme.InvalidError, match="lacks the table 'items' of live: .* by `reuse`"):
        publish(cluster, name, 3, ["users"])
    assert sum(own["name"].startswith(f"{name}.") for own in cluster.list()) == 2

    new = cluster.begin_bundle(name, label="canary")
    with pytest.raises(mneme.InvalidError, match="without='items'"), new:
        fill(cluster, f"{new.prefix}.users", 4)
        new.commit()
    new.commit(force=True)
    assert [*cluster.bundle(f"{name}@canary").current()] == ["users"]
    with pytest.raises(TypeError, match="all"):
        cluster.drop_bundle(name, None)
    for label in ("live", "canary"):
        cluster.label_bundle(name, label, None)
    cluster.drop_bundle(name, "all")
    with pytest.raises(mneme.NoTableError):
        cluster.bundle(name)


def test_a_snapshot_becomes_a_version(cluster, name, tmp_path):
    cluster.create_table(name, "dense", 2, rows=4, init="constant:3")
    cluster.snapshots(tmp_path).create(name)
    options = {"rename": "users", "label": "live"}
    for more, state in (({"cast": "f16"}, "sealed"), ({"mutable": True}, "mutable")):
        number = cluster.publish_bundle(f"{name}-model", tmp_path, **options, **more)
        users = cluster.bundle(f"{name}-model@{number}").current()["users"]
        assert (users.describe()["state"], users.pull([1])[0, 0]) == (state, 3)


def test_prune_keeps_what_is_pinned_and_not_what_an_idle_follower_has_left(cluster, name):
    publish(cluster, name, 1)
    pinned = cluster.bundle(f"{name}@1")
    publish(cluster, name, 2)
    idle = cluster.bundle(name)
    for number in (3, 4):
        publish(cluster, name, number)
    until(lambda: cluster.prune_bundle(name, idle=0, dry_run=True)["dropped"])
    assert cluster.prune_bundle(name, idle=0)["dropped"] == [2]
    assert values(cluster, pinned.current()) == [1, 1]
    assert values(cluster, idle.current()) == [4, 4]


def test_a_reader_says_why_it_stays_behind(cluster, name, caplog):
    publish(cluster, name, 1, label="canary")
    canary = cluster.bundle(f"{name}@canary")
    cluster.label_bundle(name, "canary", None)
    until(lambda: "stays at version 1" in caplog.text)
    assert "no label 'canary'" in canary.fault and canary.current().number == 1
    cluster.describe_bundle(name)
    assert caplog.text.count("stays at version") == 1


def test_errors_name_the_right_tenant_and_pruning(tmp_path):
    with Nodes(tmp_path, 1) as nodes, mneme.connect(nodes.config, deadline=30) as admin:
        admin.tenants.create("red", max_tables=2)
        publish(admin, "red/ranker", 1)
        with pytest.raises(mneme.QuotaError, match=r"prune_bundle\('red/ranker'\)"):
            publish(admin, "red/ranker", 2)
        with pytest.raises(mneme.NoTableError, match="name it 'red/ranker'"):
            admin.bundle("ranker@live")
        nodes._run("cert issue bob --authority ca --out bob")
        admin.grant_bundle("red/ranker", "bob", "read")
        bob = mneme.connect(nodes.config, identity=tmp_path / "bob")
        with bob, pytest.raises(mneme.NotPermittedError, match="name it 'red/ranker'"):
            bob.bundle("ranker@live")


def test_a_reader_gives_up_a_version_that_its_label_has_left(cluster, tmp_path):
    with Nodes(tmp_path, 1) as nodes, mneme.connect(nodes.config, deadline=30) as client:
        publish(client, "ranker", 1)
        publish(client, "ranker", 2, label=None)
        nodes.add("n1")
        with client.begin_bundle("ranker", number=3, reuse="items") as new:
            users = client.create_table(f"{new.prefix}.users", "dense", 2, rows=4, shards=1)
            users.seal()
        assert users.where(0)["node"] == "n1"
        program = f"""
            import os, mneme
            client = mneme.connect("{nodes.config}", path="tcp")
            live = client.bundle("ranker@live")
            for _ in range(20):  # meanwhile its watch reaches the catalogue
                client.bundle("ranker@1")
            print(live.current().number, flush=True)
            while live.current().number == 1 and live.fault is None:
                os.sched_yield()
            print(live.current().number, live.fault)
        """
        with start(cluster, program) as reader:
            assert reader.stdout.readline() == "1\n"
            # It learns of version 3 only when that is withdrawn, and its node hangs.
            freeze(reader)
            try:
                client.label_bundle("ranker", "live", 3)
                freeze(nodes.processes["n1"])
                client.label_bundle("ranker", "live", 2)
            finally:
                reader.send_signal(signal.SIGCONT)
            out, errors = reader.communicate(timeout=60)
            assert (reader.returncode, out) == (0, "2 None\n"), errors


def test_a_forked_child_keeps_a_pinned_version_that_it_has_not_used(cluster, name):
    publish(cluster, name, 1, label=None)
    publish(cluster, name, 2)
    program = f"""
        import os, sys, mneme
        version = mneme.connect(deadline=30).bundle("{name}@1").current()
        if os.fork():
            os._exit(0)
        sys.stdin.read()
        print(version["users"].pull([0])[0, 0])
    """
    with start(cluster, program) as parent:
        parent.wait()
        # Only the child can have reported a handle after the parent's end.
        ended = time.monotonic()
        until(lambda: time.monotonic() > ended + 6)
        assert cluster.prune_bundle(name, idle=5)["dropped"] == []
        assert parent.communicate()[0] == "1.0\n"


def test_a_forked_child_follows_by_itself(cluster, name):
    publish(cluster, name, 1)
    publish(cluster, name, 2, label=None)
    program = f"""
        import os, mneme
        client = mneme.connect(deadline=30)
        live = client.bundle("{name}")
        if os.fork() == 0:
            assert live.current()["users"].pull([0])[0, 0] == 1
            client.label_bundle("{name}", "live", 2)
            while live.current()["users"].pull([0])[0, 0] != 2:
                pass
        else:
            print(os.wait()[1])
    """
    assert run(cluster, program)[:2] == (0, "0\n")
