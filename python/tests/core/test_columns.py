"""One rule chooses keys and values in every format, and in data frames."""

from __future__ import annotations

import decimal
import os
import pathlib
import random
from collections.abc import Callable
from typing import Any

import mneme
import numpy as np
import pandas as pd
import polars as pl
import pytest

ROWS = 6

#: `make soak` runs more.
FRAMES = int(os.environ.get("MNEME_FRAMES", "25"))

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")


def random_frame(rng: random.Random) -> tuple[Any, list[Any], Any, bool]:
    """A frame, its ids, its rows, and whether it has a fault for which it must be refused."""
    numbers: list[Any] = rng.sample(range(1, 1000), ROWS)
    ids = rng.choice([numbers, [f"k{number}" for number in numbers]])
    dim = rng.choice([2, 3, 12])
    rows = np.array([[rng.randrange(-99, 99) + 0.25 for _ in range(dim)] for _ in ids], np.float32)
    columns: dict[str, Any] = {rng.choice(["id", "item_id", "sku", "uuid", "movieId"]): ids}
    form = rng.choice(["vector", "text", "numbered", "plain"])
    if form in ("vector", "text"):
        names = [rng.choice(["embedding", "v", "features"])]
        columns[names[0]] = [row if form == "vector" else str(row) for row in rows.tolist()]
    else:
        stem = rng.choice(["e", "emb_", ""])
        names = [f"{stem}{at}" if form == "numbered" else "abcdefghijkl"[at] for at in range(dim)]
        columns.update(zip(names, rows.T.tolist()))
    extras = {
        "title": ['a, "b"', "two\nlines", "c", None, "d", "e"],
        "category_id": [1, 1, 2, 2, 3, 3],
        "label": [0, 1, 0, 1, 0, 1],
        "Unnamed: 0": list(range(ROWS)),
        "active": [True, False] * 3,
        "created": pd.date_range("2024-01-01", periods=ROWS),
        "tags": [[1], [2, 3], [4], [5], [6], [7]],
        "meta": [{"colour": "red"}] * ROWS,
    }
    if form != "plain":
        extras.update(price=[9.99, None, 1.5, 2.5, 3.5, 4.5], year=list(range(2000, 2006)))
    columns.update(rng.sample(sorted(extras.items()), rng.randrange(len(extras))))
    has_fault = rng.random() < 0.25
    if has_fault:
        columns[rng.choice(names)][rng.randrange(ROWS)] = None
    order = rng.sample(list(columns), len(columns))
    if form == "plain":
        in_order = iter(names)
        order = [next(in_order) if name in names else name for name in order]
    return pd.DataFrame({name: columns[name] for name in order}), ids, rows, has_fault


@pytest.mark.parametrize("seed", range(FRAMES))
def test_every_format_gives_the_same_table(
    cluster: mneme.Embedded, name: str, tmp_path: pathlib.Path, seed: int
) -> None:
    frame, ids, rows, has_fault = random_frame(random.Random(seed))
    frame.to_csv(tmp_path / "x.csv", index=False)
    frame.to_csv(tmp_path / "x.tsv", sep="\t")
    frame.to_parquet(tmp_path / "x.parquet")
    (tmp_path / "parts").mkdir()
    frame[:2].to_parquet(tmp_path / "parts/0.parquet", index=False)
    frame[2:][frame.columns[::-1]].to_parquet(tmp_path / "parts/1.parquet", index=False)
    key_type: Any = "string" if isinstance(ids[0], str) else "u64"
    table = cluster.create_table(name, dim=rows.shape[1], key_type=key_type, shards=1)

    def from_file(file: str) -> Callable[..., mneme.Imported]:
        return lambda **options: cluster.import_file(name, tmp_path / file, cast="f32", **options)

    def from_frame(frame: Any) -> Callable[..., mneme.Imported]:
        return lambda **options: table.import_dataframe(frame, **options)

    sources = [from_file(file) for file in ("x.csv", "x.tsv", "x.parquet", "parts")]
    sources += [from_frame(frame), from_frame(pl.read_parquet(tmp_path / "x.parquet"))]
    tables = []
    for run in sources:
        if has_fault:
            with pytest.raises(mneme.InvalidError, match="null.*skip_bad_rows"):
                run()
        imported = run(skip_bad_rows=has_fault)
        assert (imported.rows, imported.skipped_rows) == (ROWS - has_fault, has_fault)
        tables.append(table.pull(ids).tolist())
        table.delete(ids)
    assert all(found == tables[0] for found in tables)
    assert sum(a != b for a, b in zip(tables[0], rows.tolist())) == has_fault


def test_a_dry_run_stores_nothing(
    cluster: mneme.Embedded, name: str, tmp_path: pathlib.Path
) -> None:
    frame = pd.DataFrame({"sku": [-7], "price": [9.5], "e1": [1.5], "e0": [0.5]})
    frame.to_csv(tmp_path / "x.csv", index=False)
    table = cluster.create_table(name, dim=2)
    for found in (
        cluster.import_file(name, tmp_path / "x.csv", dry_run=True),
        table.import_dataframe(frame, dry_run=True),
    ):
        assert (found.value_columns, found.left_out, found.dim) == (["e0", "e1"], ["price"], 2)
        assert found.first_rows == [{"key": "-7", "values": [0.5, 1.5]}]
    assert len(table) == 0
    table.push([1], [[1, 2]], mode="assign")
    cluster.import_file(name, tmp_path / "x.csv", values=["price", "e1"], replace=True)
    assert (len(table), table.pull([-7]).tolist()) == (1, [[9.5, 1.5]])


def test_positions_beside_text_come_with_a_warning(cluster: mneme.Embedded, name: str) -> None:
    table = cluster.create_table(name, "dense", 1, rows=2)
    with pytest.warns(UserWarning, match="name it by `keys`: word"):
        table.import_dataframe(pd.DataFrame({"word": ["a", "b"], "x": [0.5, 1.5]}))
    with pytest.raises(mneme.OutOfRangeError, match="key -1 is"):
        table.import_dataframe(pd.DataFrame({"id": [-1, 0], "x": [0.5, 1.5]}))


@pytest.mark.parametrize("library", [pd, pl], ids=["pandas", "polars"])
def test_cells_of_all_kinds(cluster: mneme.Embedded, name: str, library: Any) -> None:
    table = cluster.create_table(name, dim=2)
    sparse = {"type": 0, "size": 2, "indices": [1], "values": [1.5]}
    for cell in (sparse, {"f1": 1.5, "f0": 0.0}, {"values": [0.0, 1.5]}, "[0. 1.5]"):
        columns = {"id": [decimal.Decimal(7)], "price": [9.5], "embedding": [cell]}
        table.import_dataframe(library.DataFrame(columns))
        assert table.pull([7]).tolist() == [[0, 1.5]]
        table.delete([7])
    for other, says in (
        ([None, 1.5], "null"),
        ([[0.5], [1.5]], "not a list"),
        ("abc", "no number"),
    ):
        columns = {"id": [7], "x": [9.5], "y": [9.5], "embedding": [other]}
        with pytest.raises(mneme.InvalidError, match=f"'embedding'.*{says}"):
            table.import_dataframe(library.DataFrame(columns))


def test_an_unknown_table_names_the_tenant(cluster: mneme.Embedded) -> None:
    with pytest.raises(mneme.NoTableError, match="in tenant 'default'"):
        cluster.table("absent")
