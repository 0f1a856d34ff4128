"""`mneme.feast` under Feast's own `FeatureStore`, beside its SQLite store."""

import contextlib
import datetime
import importlib.util
import json
import os
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import mneme
import pytest

if importlib.util.find_spec("feast") is None:
    pytest.skip("Feast is not installed: run with FEAST=1", allow_module_level=True)

# Feast and its dependencies use deprecated calls, and leave files open.
pytestmark = pytest.mark.filterwarnings("ignore")
with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    import feast
    import pandas as pd
    from feast import types
    from mneme.feast import MnemeOnlineStore

NOW = datetime.datetime.now(datetime.UTC).replace(microsecond=0)
HOUR = datetime.timedelta(hours=1)
FIELDS = {
    "trips": types.Int64,
    "rate": types.Float32,
    "city": types.String,
    "vector": types.Array(types.Float32),
}


def drivers(ids, time, trips=0):
    return pd.DataFrame(
        {
            "driver": ids,
            "trips": [trips + id for id in ids],
            "rate": [None if id % 7 == 0 else id / 4 for id in ids],
            "city": ["Zürich" * (id % 3) for id in ids],
            "vector": [[0.5] * (id % 5) for id in ids],
            "time": time,
        }
    )


def open_store(folder, project, online_store):
    folder.mkdir()
    registry = str(folder / "registry.db")
    config = feast.RepoConfig(
        project=project, provider="local", registry=registry, online_store=online_store
    )
    return feast.FeatureStore(repo_path=str(folder), config=config)


def apply(store, file, fields):
    entity = feast.Entity(name="driver", value_type=feast.ValueType.INT64)
    schema = [feast.Field(name=name, dtype=FIELDS[name]) for name in fields]
    source = feast.FileSource(name="source", path=str(file), timestamp_field="time")
    view = feast.FeatureView(name="stats", entities=[entity], schema=schema, source=source)
    store.apply([entity, view])


def read(store, fields):
    entities = [{"driver": id} for id in [*range(310), 5, 5]]
    features = store.get_online_features([f"stats:{name}" for name in fields], entities)
    return repr(sorted(features.to_dict(include_event_timestamps=True).items()))


def test_the_answers_are_those_of_sqlite(cluster, name, tmp_path):
    file = tmp_path / "drivers.parquet"
    frames = [drivers(range(300), NOW - 3 * HOUR), drivers(range(50), NOW - 2 * HOUR, 1000)]
    pd.concat(frames, ignore_index=True).to_parquet(file)
    answers = []
    for kind, online_store in {
        "sqlite": {"type": "sqlite", "path": str(tmp_path / "online.db")},
        "mneme": {"type": "mneme.feast.MnemeOnlineStore", "config": cluster.config},
    }.items():
        store, own = open_store(tmp_path / kind, name, online_store), []
        for fields in (["trips", "rate"], list(FIELDS)):
            apply(store, file, fields)
            own.append(read(store, fields))
            store.materialize(NOW - 9 * HOUR, NOW)
            own.append(read(store, fields))
        store.write_to_online_store("stats", drivers([1, 305], NOW, 5000))
        answers.append([*own, read(store, FIELDS)])
        store.teardown()
    assert answers[0] == answers[1]
    assert "5305" in answers[1][-1]
    assert not [table for table in cluster.list() if table["name"].startswith(f"feast.{name}.")]


def test_late_events_are_skipped_and_long_rows_refused(cluster, name, tmp_path):
    file = tmp_path / "drivers.parquet"
    drivers([1], NOW).to_parquet(file)
    options = {"type": "mneme.feast.MnemeOnlineStore", "config": cluster.config, "row_bytes": 128}
    store = open_store(tmp_path / "store", name, options)
    apply(store, file, FIELDS)
    store.write_to_online_store("stats", drivers([1], NOW))
    before = read(store, FIELDS)
    store.write_to_online_store("stats", drivers([1], NOW - HOUR, 1000))
    with pytest.raises(mneme.InvalidError, match="raise row_bytes"):
        store.write_to_online_store("stats", drivers([1, 2], NOW).assign(city=["", "x" * 99]))
    assert read(store, FIELDS) == before


def test_versions_have_their_own_features_and_config_is_relative(cluster, name, tmp_path):
    file = tmp_path / "drivers.parquet"
    (tmp_path / "cluster").symlink_to(os.path.dirname(cluster.config))

    def reopen(has_versions):
        registry = {"path": "registry.db", "enable_online_feature_view_versioning": has_versions}
        config = f"cluster/{os.path.basename(cluster.config)}"
        online_store = {"type": "mneme.feast.MnemeOnlineStore", "config": config}
        keys = {"project": name, "provider": "local", "registry": registry}
        (tmp_path / "feature_store.yaml").write_text(
            json.dumps({**keys, "online_store": online_store})
        )
        return feast.FeatureStore(str(tmp_path))

    def feature(reference):
        found = store.get_online_features([reference], [{"driver": 1}]).to_dict()
        return found[reference.split(":")[1]][0]

    def materialize(trips, **options):
        drivers([1], NOW - HOUR, trips).to_parquet(file)
        store.materialize(NOW - 2 * HOUR, NOW, ["stats"], **options)

    drivers([1], NOW).to_parquet(file)
    store = reopen(False)
    apply(store, file, ["trips"])
    materialize(10)
    store = reopen(True)
    apply(store, file, ["trips", "rate"])
    assert feature("stats:trips") == 11
    materialize(20)
    materialize(30, version="v0")
    assert [*map(feature, ["stats:trips", "stats:rate", "stats@v0:trips"])] == [21, 0.25, 31]
    apply(store, file, ["rate"])
    apply(store, file, ["trips"])
    assert feature("stats:trips") != 11


def test_threads_share_one_client(monkeypatch):
    both = threading.Barrier(2)

    def connect(_):
        with contextlib.suppress(threading.BrokenBarrierError):
            both.wait(0.5)
        return object()

    monkeypatch.setattr("mneme.feast.connect", connect)
    with ThreadPoolExecutor(2) as pool:
        first, second = pool.map(MnemeOnlineStore()._connect, [mock.Mock(repo_path=None)] * 2)
    assert first is second
