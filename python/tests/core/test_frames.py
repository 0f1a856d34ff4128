"""Data frames of pandas and polars, into tables and back."""

from __future__ import annotations

import pathlib
from typing import Any

import mneme
import numpy as np
import pandas as pd
import polars as pl
import pytest

LIBRARIES = pytest.mark.parametrize("library", [pd, pl], ids=["pandas", "polars"])


@LIBRARIES
def test_vectors_come_under_the_ids_of_the_frame(
    cluster: mneme.Embedded, name: str, library: Any
) -> None:
    """Columns are chosen as `mneme import` does, and the rows come back unchanged."""
    table = cluster.create_table(name, dim=2)
    frame = library.DataFrame(
        {"item_id": [7, -9, 5], "year": [1, 2, 3], "vector": [[1.0, 2.0], [3.0, 4.0], [5.0, 6.0]]}
    )
    imported = table.import_dataframe(frame)
    assert imported == mneme.Imported(name, 3, 24, "mutable", 0, "item_id", ["year"])
    assert table.pull([-9, 7]).tolist() == [[3, 4], [1, 2]]
    assert table.import_dataframe(frame, keys="year").key_column == "year"
    assert table.import_dataframe(frame, no_keys=True).key_column is None
    assert table.pull([0, 3]).tolist() == [[1, 2], [5, 6]]
    back = table.export_dataframe(library.__name__)
    assert isinstance(back, library.DataFrame)
    assert list(back.columns) == ["keys", "values"]
    assert list(back["keys"]) == [-9, 0, 1, 2, 3, 5, 7]
    again = cluster.create_table(f"{name}-again", dim=2)
    again.import_dataframe(back)
    assert again.pull([-9, 7]).tolist() == [[3, 4], [1, 2]]


@LIBRARIES
def test_columns_of_numbers_are_rows(cluster: mneme.Embedded, name: str, library: Any) -> None:
    """The values are all remaining numeric columns, or the named ones."""
    table = cluster.create_table(name, "dense", 2, rows=3)
    frame = library.DataFrame({"id": [2, 0], "x": [1.0, 2.0], "y": [3.0, 4.0], "z": [5.0, 6.0]})
    with pytest.raises(
        mneme.InvalidError, match="3 of numbers; a row has 2: name the columns with values="
    ):
        table.import_dataframe(frame)
    assert table.import_dataframe(frame, values=["x", "z"]).left_out == ["y"]
    assert table.pull([0, 1, 2]).tolist() == [[2, 6], [0, 0], [1, 5]]
    table.import_dataframe(frame[["id", "y", "z"]])
    assert table.pull([0, 1, 2]).tolist() == [[4, 6], [0, 0], [3, 5]]


@LIBRARIES
def test_planes_are_columns(cluster: mneme.Embedded, name: str, library: Any) -> None:
    planes = [("codes", "u8", 2), ("scale", "bf16", 1)]
    table = cluster.create_table(name, planes=planes, optimizer=None)
    frame = library.DataFrame({"scale": [0.5, 2.0], "codes": [[1, 2], [3, 255]], "ids": [4, 3]})
    table.import_dataframe(frame)
    back = table.export_dataframe(library.__name__)
    assert [list(codes) for codes in back["codes"]] == [[3, 255], [1, 2]]
    assert list(back["scale"]) == [2, 0.5]


@pytest.mark.parametrize(
    ("columns", "options", "says"),
    [
        ({"user_id": [1], "item_id": [2]}, {}, 'user_id, item_id; say which by keys="NAME"'),
        ({"item_id": [1.5]}, {}, "keys are integers"),
        ({"year": [1]}, {}, "name one with keys="),
        ({"id": [1]}, {"keys": "sku"}, "no column 'sku'"),
        ({"id": [1]}, {"keys": "id", "no_keys": True}, "only one"),
        ({"id": [1]}, {"values": "vec"}, "no column 'vec'"),
        ({"id": [1], "other": [[1, 2]]}, {}, "by `values`: vector, other"),
    ],
)
def test_what_is_unclear_is_refused(
    cluster: mneme.Embedded, name: str, columns: Any, options: Any, says: str
) -> None:
    table = cluster.create_table(name, dim=2)
    with pytest.raises(mneme.InvalidError, match=says):
        table.import_dataframe(pd.DataFrame({"vector": [[1, 2]], **columns}), **options)
    assert len(table) == 0


def test_frames_of_pandas_have_an_index(cluster: mneme.Embedded, name: str) -> None:
    """A named index holds the keys, as a column of that name would."""
    table = cluster.create_table(name, dim=1)
    frame = pd.DataFrame({"item_id": [4, 5], "x": [1.0, 2.0]}).set_index("item_id")
    table.import_dataframe(frame)
    assert table.pull([5, 4]).tolist() == [[2], [1]]
    twice = pd.concat([frame, frame])
    with pytest.raises(mneme.InvalidError, match="key 4 occurs several times"):
        table.import_dataframe(twice)
    with pytest.raises(TypeError, match="type list: give a DataFrame"):
        table.import_dataframe([1, 2])


def test_an_empty_table(cluster: mneme.Embedded, name: str) -> None:
    table = cluster.create_table(name, dim=2)
    frame = table.export_dataframe()
    assert (list(frame.columns), len(frame)) == (["keys", "values"], 0)
    assert frame["keys"].dtype == np.uint64


@pytest.mark.parametrize("label", ["id", "sku", None])
@pytest.mark.parametrize("ids", [range(1, 4), range(30, 0, -10), [10, 20, 35]], ids=str)
def test_the_index_of_a_parquet_file_gives_its_ids(
    cluster: mneme.Embedded, name: str, tmp_path: pathlib.Path, label: Any, ids: Any
) -> None:
    """pandas writes no column for a range. An index without a name must be asked for."""
    path, rows = tmp_path / "t.parquet", np.arange(6, dtype=np.float32).reshape(3, 2)
    pd.DataFrame({"v": list(rows)}, index=pd.Index(ids, name=label)).to_parquet(path)
    keys = None if label else "__index_level_0__"
    assert cluster.import_file(name, path, create=True, keys=keys).key_column == (label or keys)
    assert cluster.table(name).pull(list(ids)).tolist() == rows.tolist()
