"""Quantized tables: every way to read them, their versions, files and snapshots, and refusals."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import mneme
import numpy as np
import pytest
from numpy.testing import assert_array_equal

KEYS = np.arange(50)
ROWS = np.random.default_rng(0).normal(size=(50, 6)).astype(np.float32)
both = pytest.mark.parametrize("to", ["int8", "int4"])


def train(cluster: mneme.Client, name: str, keys: Any = KEYS, **options: Any) -> mneme.Table:
    table = cluster.create_table(f"{name}-train", dim=6, shards=2, **options)
    table.push(keys, ROWS, mode="assign")
    return table


def publish(cluster: mneme.Client, name: str, source: mneme.Table, **options: Any) -> mneme.Table:
    cluster.publish(name, source=source, **options)
    return cluster.table(name)


def saved(folder: Path, rows: Any) -> Path:
    np.save(folder / "rows.npy", rows)
    return folder / "rows.npy"


@both
@pytest.mark.parametrize("key_type", ["u64", "string"])
def test_every_read_decodes(cluster: mneme.Embedded, name: str, to: Any, key_type: str) -> None:
    asked = np.arange(100, 151).astype(str if key_type == "string" else int)
    source = train(cluster, name, asked[:-1], key_type=key_type, default=0.1)
    table = publish(cluster, name, source, quantize=to)
    assert (table.dim, table.dtype, table.describe()["quantize"]) == (6, np.float32, to)
    rows = table.pull(asked)
    step = np.ptp(ROWS, axis=1, keepdims=True) / {"int8": 255, "int4": 15}[to]
    assert (abs(rows[:-1] - ROWS) <= 0.51 * step).all()
    assert (rows[-1] == np.float32(0.1)).all()
    assert (table.pull(asked, default=7)[-1] == 7).all()
    with pytest.raises(mneme.MissingKeysError):
        table.pull(asked, missing="error")

    assert_array_equal(table.pull(asked.reshape(3, 17)), rows.reshape(3, 17, 6))
    assert_array_equal(table.pull_async(asked, out=np.empty_like(rows)).result(), rows)
    assert_array_equal(cluster.pull_many({name: asked})[name], rows)
    assert_array_equal(cluster.pull_many_async({name: asked}).result()[name], rows)
    assert_array_equal(np.stack(table.export_dataframe()["values"]), rows[:-1])
    assert table.pull([]).shape == table.pull_async([]).result().shape == (0, 6)
    assert table.pull_raw(asked).shape == (51, {"int8": 14, "int4": 7}[to])
    with pytest.raises(mneme.TableStateError, match="quantized"):
        table.push(asked, rows, mode="assign")


@both
def test_an_import_reports_its_error(
    cluster: mneme.Embedded, name: str, to: Any, tmp_path: Path
) -> None:
    file = saved(tmp_path, ROWS.astype(np.float64))
    options: Any = {"seal": True, "quantize": to, "cast": "f32"}
    dry = cluster.import_file(name, file, create=True, dry_run=True, **options)
    done = cluster.import_file(name, file, create=True, **options)
    rows = cluster.table(name).pull(KEYS)
    errors = abs(rows - ROWS)
    wanted = {"to": to, "max_error": errors.max(), "mean_error": pytest.approx(errors.mean())}
    assert dry.quantized == done.quantized == wanted
    assert (done.dim, done.bytes) == (6, cluster.table(name).pull_raw(KEYS).size)
    assert_array_equal(np.float32(dry.first_rows[0]["values"]), rows[0])
    assert cluster.import_file(name, file, **options).generation > done.generation


def test_all_versions_have_one_quantization(
    cluster: mneme.Embedded, name: str, tmp_path: Path
) -> None:
    source = train(cluster, name, kind="dense", rows=50, padding_key=3)
    file = saved(tmp_path, ROWS)
    table = publish(cluster, name, source, quantize="int8")
    first = table.pull(KEYS)
    assert not first[3].any()
    other: Any
    for other in (None, "int4"):
        with pytest.raises(mneme.InvalidError, match='give quantize="int8"'):
            cluster.publish(name, source=source, quantize=other)
        with pytest.raises(mneme.InvalidError, match='give quantize="int8"'):
            cluster.import_file(name, file, seal=True, quantize=other)
    with pytest.raises(mneme.InvalidError, match="created with `quantize`"):
        cluster.import_file(source.name, file, seal=True, quantize="int8")
    with pytest.raises(mneme.InvalidError, match="needs seal"):
        cluster.import_file(name, file, quantize="int8")
    with pytest.raises(mneme.InvalidError, match="only one"):
        cluster.publish(name, source=source, quantize="int8", cast="f16")

    cluster.import_file(name, saved(tmp_path, ROWS * 2), seal=True, quantize="int8")
    assert_array_equal(table.pull(KEYS), first * 2)
    table.rollback()
    assert_array_equal(table.pull(KEYS), first)


def test_a_quantized_source_is_copied_or_decoded(cluster: mneme.Embedded, name: str) -> None:
    table = publish(cluster, name, train(cluster, name), quantize="int8")
    for same in (None, "int8"):
        copy = publish(cluster, f"{name}-copy", table, quantize=same)
        assert_array_equal(copy.pull_raw(KEYS), table.pull_raw(KEYS))
    floats = publish(cluster, f"{name}-floats", table, cast="f32")
    assert_array_equal(floats.pull_raw(KEYS).view(np.float32), table.pull(KEYS))
    direct = publish(cluster, f"{name}-4", table, quantize="int4").pull(KEYS)
    assert_array_equal(publish(cluster, f"{name}-4", floats, quantize="int4").pull(KEYS), direct)


@pytest.mark.parametrize(
    ("to", "row", "why"),
    [
        ("int8", [0, np.nan], "NaN"),
        ("int4", [np.nan, np.nan], "NaN"),
        ("int4", [0, -np.inf], "infinity"),
        ("int8", [-3e38, 3e38], "overflows f32"),
        ("int4", [0, 1e6], "overflows f16"),
        ("int4", [7e4, 7e4], "overflows f16"),
    ],
)
def test_a_bad_row_is_named_and_leaves_no_table(
    cluster: mneme.Embedded, name: str, tmp_path: Path, to: Any, row: list[float], why: str
) -> None:
    file = saved(tmp_path, np.array([[1, 2], row], np.float32))
    with pytest.raises(mneme.InvalidError, match=f"key 1 of .*rows.npy .*{why}"):
        cluster.import_file(name, file, create=True, seal=True, quantize=to)
    assert name not in [table["name"] for table in cluster.list()]


def test_a_bad_row_costs_no_version(cluster: mneme.Embedded, name: str) -> None:
    source = train(cluster, name)
    first = cluster.publish(name, source=source, quantize="int4")
    cluster.publish(name, source=source, quantize="int4")
    source.push([41], [[1e9] * 6], mode="assign")
    with pytest.raises(mneme.InvalidError, match="key 41 of table"):
        cluster.publish(name, source=source, quantize="int4", replace_previous=True)
    assert cluster.table(name).rollback() == first


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({"dim": 3}, "even width"),
        ({"dim": 4, "dtype": "u8"}, "one plane of f32"),
        ({"planes": [("a", "f32", 2), ("b", "f32", 2)]}, "one plane of f32"),
    ],
)
def test_other_rows_are_refused(cluster: mneme.Embedded, name: str, options: Any, why: str) -> None:
    source = cluster.create_table(f"{name}-train", optimizer=None, shards=1, **options)
    with pytest.raises(mneme.InvalidError, match=why):
        cluster.publish(name, source=source, quantize="int4")


@pytest.mark.parametrize("suffix", ["npz", "safetensors", "parquet"])
def test_exports(cluster: mneme.Embedded, name: str, tmp_path: Path, suffix: str) -> None:
    table = publish(cluster, name, train(cluster, name), quantize="int4")
    stored = table.pull_raw(KEYS)
    file = tmp_path / f"rows.{suffix}"
    assert table.export_file(file).bytes == ROWS.nbytes
    cluster.import_file(f"{name}-floats", file, create=True)
    assert_array_equal(cluster.table(f"{name}-floats").pull(KEYS), table.pull(KEYS))
    assert table.export_file(file, raw=True).bytes == stored.size
    with pytest.raises(mneme.InvalidError, match=r"codes@int4|has quantized rows"):
        cluster.import_file(f"{name}-codes", file, create=True)
    cluster.import_file(name, file, seal=True)
    assert_array_equal(table.pull_raw(KEYS), stored)


def test_snapshots_and_deltas(cluster: mneme.Embedded, name: str, tmp_path: Path) -> None:
    source = train(cluster, name, default=0.1)
    table = publish(cluster, name, source, quantize="int4")
    place = cluster.snapshots(tmp_path)
    place.create([table, source], name="a")
    # Earlier releases refuse this format.
    assert json.loads((tmp_path / "a.snapshot").read_text())["format"] == 2
    place.restore("a", tables=[name], rename=f"{name}-copy")
    copy = cluster.table(f"{name}-copy")
    assert_array_equal(copy.pull(range(60)), table.pull(range(60)))
    with pytest.raises(mneme.MnemeError, match="has rows of 6 x f32"):
        place.restore("a", tables=[name], rename=source.name, replace=True)

    source.push([1, 55], ROWS[:2] * 3, mode="assign")
    cluster.publish(name, source=source, quantize="int4")
    place.create([table, source], name="b", since="a")
    delta = tmp_path / "delta.safetensors"
    place.export_delta(source, delta, since="a")
    with pytest.raises(mneme.InvalidError, match="has no digest"):
        cluster.import_file(copy.name, delta, delta=True)
    place.export_delta(table, delta, since="a")
    assert cluster.import_file(copy.name, delta, delta=True).rows == 2
    assert_array_equal(copy.pull(range(60)), table.pull(range(60)))
