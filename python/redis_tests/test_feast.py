"""`mneme.feast` under Feast's own `FeatureStore`, beside its SQLite store."""

import datetime
import importlib.util
import warnings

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

NOW = datetime.datetime.now(datetime.timezone.utc).replace(microsecond=0)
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
