"""Clients: configuration, tables, grants, errors."""

from __future__ import annotations

import os
import pathlib
import signal

import ml_dtypes
import mneme
import numpy as np
import pytest


def test_configuration(cluster: mneme.Embedded, monkeypatch: pytest.MonkeyPatch) -> None:
    """A file, the environment, or arguments alone; arguments come first."""
    with mneme.connect(pathlib.Path(cluster.config), deadline=2.5) as client:
        assert 'deadline = "2500ms"' in client._link.config()
    monkeypatch.setenv("MNEME_CONFIG", cluster.config)
    with mneme.connect() as client:
        address = client._link.config().split('"')[1]
    monkeypatch.setenv("MNEME_CONFIG", "/nowhere")
    identity = pathlib.Path(cluster.config).parent / "certs" / "client"
    with mneme.connect(catalogue=[address], identity=identity) as client:
        assert client.status()["nodes"]


def test_configuration_that_cannot_be_used(cluster: mneme.Embedded) -> None:
    for options, says in (
        ({"dedline": 5}, "dedline"),
        ({"deadline": 0}, "deadline"),
        ({"catalogue": []}, "catalogue"),
        ({"identity": "/nowhere"}, "nowhere"),
    ):
        with pytest.raises(mneme.ConfigError, match=says):
            mneme.connect(cluster.config, **options)
    with pytest.raises(mneme.ConfigError, match="/nowhere"):
        mneme.connect("/nowhere")


def test_what_is_missing_is_named(monkeypatch: pytest.MonkeyPatch, tmp_path: pathlib.Path) -> None:
    """The error names the missing setting if no file supplies it."""
    monkeypatch.delenv("MNEME_CONFIG", raising=False)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with pytest.raises(mneme.ConfigError, match="identity is missing: .*key.pem"):
        mneme.connect(catalogue=["127.0.0.1:1"])
    with pytest.raises(mneme.ConfigError, match="catalogue is missing"):
        mneme.connect(identity=tmp_path)


def test_connect_fails_if_no_member_answers(cluster: mneme.Embedded) -> None:
    with pytest.raises(mneme.UnavailableError) as caught:
        mneme.connect(cluster.config, catalogue=["127.0.0.1:1"], connect_timeout=0.3)
    assert isinstance(caught.value, ConnectionError)


def test_tables_are_created_listed_and_dropped(cluster: mneme.Embedded, name: str) -> None:
    table = cluster.create_table(name, "dense", 4, rows=100, optimizer="sgd", options={"lr": 0.5})
    with pytest.raises(mneme.TableExistsError) as caught:
        cluster.create_table(name)
    assert caught.value.table == name
    assert name in [line["name"] for line in cluster.list()]
    table.set(lr=0.25)
    described = table.describe()
    assert (described["rows"], described["dim"]) == (100, 4)
    assert described["optimizer"]["options"]["lr"] == 0.25
    where = table.where(99)
    assert (where["key"], where["table"]) == (99, name)
    assert any(path["chosen"] for path in where["paths"])
    cluster.grant(name, "ann", "read")
    assert table.describe()["grants"] == {"ann": "read"}
    cluster.grant(name, "ann", None)
    cluster.drop(name)
    for call in (cluster.table, cluster.describe, cluster.drop):
        with pytest.raises(mneme.NoTableError) as gone:
            call(name)
        assert isinstance(gone.value, LookupError)


def test_arguments_may_be_numpy_scalars(cluster: mneme.Embedded, name: str) -> None:
    """Scalars of numpy, and its dtypes."""
    ids = np.array([3, 8], np.uint64)
    table = cluster.create_table(
        name,
        "dense",
        np.int32(2),
        np.dtype("f2"),
        "adagrad",
        {"lr": np.float64(0.25)},
        ids.max() + 1,
        shards=np.int64(2),
        seed=np.uint8(7),
    )
    described = table.describe()
    assert [described[key] for key in ("rows", "shards", "seed")] == [9, 2, 7]
    assert described["planes"][0]["dtype"] == "f16"
    assert described["optimizer"]["options"]["lr"] == 0.25
    table.set(lr=np.float64(0.125))
    assert table.describe()["optimizer"]["options"]["lr"] == 0.125
    table.pull([np.int64(3)], deadline=np.float32(5))
    planes = [("codes", ml_dtypes.float8_e4m3fn, np.int64(6)), ("scale", "float32", 1)]
    mixed = cluster.create_table(
        f"{name}-planes", planes=planes, optimizer=None, default=np.float32(0.5)
    )
    described = mixed.describe()
    assert [plane["dtype"] for plane in described["planes"]] == ["f8e4m3", "f32"]
    assert described["default"] == 0.5
    with mneme.connect(cluster.config, deadline=np.float32(2.5)) as client:
        assert 'deadline = "2500ms"' in client._link.config()


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"kind": "sparse"}, "kind"),
        ({"kind": "dense"}, "rows"),
        ({"rows": 5}, "rows"),
        ({"dtype": "f64"}, "dtype: 'f64' is unknown"),
        ({"dim": 0}, "dim"),
        ({"dim": -1}, "create_table"),
        ({"options": {"lr": float("nan")}}, "lr"),
        ({"options": {"rho": 1}}, "rho"),
        ({"optimizer": None, "options": {"lr": 1}}, "lr"),
        ({"optimizer": "adamax"}, "adamax"),
        ({"dtype": "u8", "optimizer": "adagrad"}, "adagrad needs float planes"),
        ({"shards": 3}, "power of two"),
        ({"init": "ones"}, "init"),
    ],
)
def test_options_are_refused_by_name(
    cluster: mneme.Embedded, name: str, options: dict[str, object], says: str
) -> None:
    with pytest.raises(mneme.InvalidError, match=says):
        cluster.create_table(name, **options)  # type: ignore[arg-type]


def test_a_closed_client_refuses_calls(cluster: mneme.Embedded, name: str) -> None:
    cluster.create_table(name, dim=1)
    with mneme.connect(cluster.config) as client:
        table = client.table(name)
        call = table.pull_async([1])
        call.result()
    client.close()
    for again in (
        lambda: table.pull([1]),
        lambda: client.table(name),
        lambda: table.pull_async([1]),
    ):
        with pytest.raises(mneme.MnemeError, match="closed"):
            again()


def test_modes_and_deadlines_are_checked(cluster: mneme.Embedded, name: str) -> None:
    table = cluster.create_table(name, dim=1)
    with pytest.raises(mneme.InvalidError, match="gradient, add, assign, delete"):
        table.push([1], [1], mode="set")
    for deadline in (0, -1, float("nan"), 1e9):
        with pytest.raises(mneme.InvalidError, match="deadline"):
            table.pull([1], deadline=deadline)


def test_tables_name_their_tier(tmp_path: pathlib.Path) -> None:
    """A file stands in for a CXL device, and is the cluster's only memory."""
    (tmp_path / "pool").write_bytes(bytes(8 << 20))
    with mneme.dev(nodes=1, memory=f"dax:{tmp_path}/pool") as client:
        assert client.create_table("far", dim=1, tier="cxl").describe()["tier"] == "cxl"
        with pytest.raises(mneme.InvalidError, match="tier dram"):
            client.create_table("near", dim=1, tier="dram")


def test_a_directory_keeps_its_tables(tmp_path: pathlib.Path) -> None:
    """An embedded cluster started again over the same data has all but rows in memory."""
    with mneme.dev(memory="dram:256MiB", data=tmp_path) as client:
        assert not client.list()
        client.create_table("empty", dim=1)
        client.create_table("trained", dim=1).push([1], [[1.0]], mode="assign")
        for name in ("volatile", "saved"):
            client.create_table(name, dim=1, durability="memory").push([1], [[1.0]], mode="assign")
        client.table("saved").set(durability="disk")
    with mneme.dev(memory="dram:256MiB", data=tmp_path) as client:
        states = {table["name"]: table["state"] for table in client.list()}
        assert states.pop("volatile") == "lost"
        assert states == dict.fromkeys(("empty", "trained", "saved"), "mutable")
        for name in ("trained", "saved"):
            assert client.table(name).pull([1]).tolist() == [[1.0]]
    assert os.path.exists(tmp_path / "client.toml")


def test_an_added_node_is_killed_and_comes_back_with_its_rows(tmp_path: pathlib.Path) -> None:
    with mneme.dev(memory="dram:64MiB", data=tmp_path, path="tcp", deadline=60) as client:
        node = client.start_node("second")
        table = client.create_table("t", dim=1, shards=4)
        table.push(range(100), np.ones((100, 1)), "assign")
        assert client.start_node("second") is node
        for name, why in (
            ("node-1", "reserved"),
            ("../up", "letter"),
            ("-x", "letter"),
            ("y" * 64, "31"),
        ):
            with pytest.raises(mneme.InvalidError, match=why):
                client.start_node(name)
        node.kill()
        node.wait()
        with pytest.raises(mneme.UnavailableError, match="second"):
            table.pull(range(100), deadline=0.5)
        node = client.start_node("second")
        assert table.pull(range(100)).all()
    assert node.returncode == 0
    with mneme.dev(memory="dram:64MiB", data=tmp_path, deadline=60) as client:
        assert client.table("t").pull(range(100)).all()


def test_added_nodes_have_their_own_folders_of_a_pool(tmp_path: pathlib.Path) -> None:
    with mneme.dev(memory=f"file:{tmp_path},size=64MiB") as client:
        for name in "ab":
            client.start_node(name)
    assert sorted(os.listdir(tmp_path)) == ["a", "b", "node-1"]


def test_an_added_node_does_not_keep_its_cluster_from_starting(tmp_path: pathlib.Path) -> None:
    """A table waits for the node, and the node's certificate is of no use any more."""
    with mneme.dev(memory="dram:64MiB", data=tmp_path) as client:
        node = client.start_node("second")
        node.send_signal(signal.SIGSTOP)
        with mneme.connect(client.config, deadline=1) as hasty, pytest.raises(mneme.MnemeError):
            hasty.create_table("t", dim=1, replicas=2)
        node.kill()
    (tmp_path / "added/second/cert/key.pem").unlink()
    with mneme.dev(memory="dram:64MiB", data=tmp_path, deadline=60) as client:
        assert client.create_table("u", dim=1, replicas=2).pull([1]).tolist() == [[0.0]]


def test_an_embedded_cluster_that_cannot_start() -> None:
    with pytest.raises(mneme.MnemeError, match="did not start: .*memory"):
        mneme.dev(memory="nonsense")
