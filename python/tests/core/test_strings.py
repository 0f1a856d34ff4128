"""Tables of string ids."""

from __future__ import annotations

import collections
import json
import pathlib
from typing import Any

import mneme
import numpy as np
import pandas as pd
import polars as pl
import pytest

GOLDEN = pathlib.Path(__file__).parents[3] / "proto/golden/string_ids.json"


def test_keys_are_those_of_every_client() -> None:
    for text, key in json.loads(GOLDEN.read_text("utf-8")):
        assert mneme.string_key(text) == int(key)


def test_every_call_takes_strings(cluster: mneme.Embedded, name: str) -> None:
    table = cluster.create_table(name, dim=1, key_type="string", init="constant:1")
    table.push_async(["ü", ""], [[1], [2]], mode="add")
    table.push(np.array(["ü"]), [[3]], mode="add")
    table.flush()
    assert table.pull([["ü", "x"], ["", "ü"]]).tolist() == [[[5], [0]], [[3], [5]]]
    assert table.pull_async(pd.Series(["new"]), missing="init").result().tolist() == [[1]]
    assert table.delete([""]).rows == 1
    assert ("ü" in table, "" in table, table.where("ü")["key"]) == (True, False, "ü")
    assert sorted(key for keys, _ in table.scan() for key in keys) == ["new", "ü"]
    with pytest.raises(mneme.MissingKeysError) as missing:
        table.pull(["ü", "x"], missing="error")
    assert (missing.value.key, missing.value.keys) == ("x", ["x"])
    for wrong in ("ü", [1], ["a", None]):
        with pytest.raises(TypeError):
            table.pull(wrong)


@pytest.mark.parametrize("library", [pd, pl], ids=["pandas", "polars"])
def test_data_frames(cluster: mneme.Embedded, name: str, library: Any) -> None:
    table = cluster.create_table(name, dim=2, key_type="string")
    table.from_dataframe(library.DataFrame({"sku": ["b", "a"], "v": [[1.0, 2.0], [3.0, 4.0]]}))
    back = table.to_dataframe(library.__name__)
    assert (list(back["keys"]), list(back["values"][0])) == (["a", "b"], [3, 4])


def test_a_folder_of_float64(cluster: mneme.Embedded, name: str, tmp_path: pathlib.Path) -> None:
    frame = pl.DataFrame({"id": ["a", "b", "c"], "v": [[0.5], [1.5], [2.5]]})
    for number, part in enumerate((frame[:0], frame[:2], frame[2:])):
        part.write_parquet(tmp_path / f"part-{number}.parquet")
    with pytest.raises(mneme.InvalidError, match='cast="f32"'):
        cluster.import_file(name, tmp_path, create=True)
    cluster.import_file(name, tmp_path, create=True, cast=np.float16)
    assert cluster.table(name).pull(["c", "a"]).tolist() == [[2.5], [0.5]]


def test_any_sequences_nest_and_one_string_of_numpy_is_no_array() -> None:
    nested = [collections.deque(["a", "b"]), np.array(["c", "d"]), ("e", "f")]
    assert np.array_equal(
        mneme.string_keys(nested),
        mneme.string_keys(list("abcdef")).reshape(3, 2),
    )
    with pytest.raises(TypeError, match="list of str"):
        mneme.string_keys(np.str_("ab"))


def test_tables_that_get_new_ids_in_one_call_share_frames(cluster, name) -> None:
    options = {"dim": 1, "key_type": "string", "shards": 1, "durability": "memory"}
    names = [cluster.create_table(f"{name}-{at}", **options).name for at in range(12)]
    with mneme.connect(cluster.config, path="quic") as client:

        def requests_after(new: str) -> int:
            client.pull_many(dict.fromkeys(names, (new,)), missing="init")
            return sum(node["quic_requests"] for node in client.stats()["nodes"].values())

        assert -requests_after("first") + requests_after("second") < len(names) * 3 // 2
    assert [len(cluster.table(own)) for own in names] == [2] * len(names)
