"""Writes the files of this folder with the defaults of real programs.

usage: pip install pandas polars pyarrow duckdb datasets && python write.py

Each file in `same` holds the three rows of `ROWS` under the keys of `IDS`. `src/tests/programs.rs`
reads them, and lists why each file in `refused` is refused.
"""

from __future__ import annotations

import decimal
import json
import os
import pathlib
import shutil
import uuid
from typing import Any

import datasets
import duckdb
import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pyarrow.parquet as pq

IDS = [7, 22, 9]
ROWS = np.array([[0.5, 0, -2], [1.5, -1.25, 0], [3, 4.5, 8]], np.float32)
PRICES = [9.99, 5.0, 1.25]
TITLES = ['a "b", c', "two\nlines", "d"]
ELEMENTS = {"emb_10": ROWS[:, 2], "emb_1": ROWS[:, 0], "emb_2": ROWS[:, 1]}
FLOATS = pa.list_(pa.float32())


def items(embedding: Any, ids: Any = IDS, key: str = "item_id") -> Any:
    """A table with a vector column among others."""
    return pa.table({"title": TITLES, key: ids, "price": PRICES, "embedding": embedding})


def with_pandas() -> None:
    frame = pd.DataFrame({"item_id": IDS, "title": TITLES, "price": PRICES})
    for name, cells in {
        "arrays": list(ROWS),
        "scalars": [list(row) for row in ROWS],
        "reprs": [repr(row) for row in ROWS],
    }.items():
        frame.assign(embedding=cells).to_csv(f"same/pandas_{name}.csv")
    frame.assign(embedding=list(ROWS)).to_parquet("same/pandas.parquet")
    frame.assign(embedding=list(ROWS)).to_parquet("same/pandas.parquet.gzip", compression="gzip")
    as_json = [json.dumps(row) for row in ROWS.tolist()]
    frame.assign(embedding=as_json).to_parquet("same/pandas_json.parquet")
    wide = frame.assign(**ELEMENTS)
    wide.to_csv("same/pandas_wide.csv.gz", compression={"method": "gzip", "mtime": 0})
    wide.to_csv("same/pandas_bom.csv", encoding="utf-8-sig", sep=";", decimal=",", index=False)
    pd.read_csv("same/pandas_wide.csv.gz").to_csv("same/pandas_twice.tsv", sep="\t")
    wide.astype({"item_id": float}).to_csv("same/pandas_float_ids.csv", index=False)
    wide.assign(day=[1, 2, 1]).to_parquet(
        "same/pandas_hive", partition_cols=["day"], basename_template="part-{i}.parquet"
    )
    pd.DataFrame(ROWS, index=pd.Index(IDS, name="movie")).to_parquet("same/pandas_index.parquet")
    pd.DataFrame(ROWS, index=IDS).to_csv("same/pandas_index.csv")
    np.savez("same/columns.npz", sku=IDS, price=PRICES, **ELEMENTS)
    np.savez("same/float_ids.npz", ids=np.array(IDS, float), vectors=ROWS)
    np.savez("refused/pickled_ids.npz", ids=np.array(["a", "b", "c"], object), vectors=ROWS)
    ids, values = np.zeros(1 << 21, "S1"), np.zeros((1 << 21, 1), np.uint8)
    np.savez_compressed("refused/repeated_ids.npz", ids=ids, values=values)
    frame.assign(embedding=list(np.ones((3, 1536)))).to_csv("refused/shortened.csv")
    wide.assign(emb_2=[0, None, 4.5]).to_parquet("refused/null.parquet")


def with_polars() -> None:
    frame = pl.DataFrame({"category_id": [1, 1, 2], "sku": IDS, "embedding": ROWS})
    frame.write_parquet("same/polars.parquet")
    structs = frame.with_columns(pl.col("embedding").arr.to_struct())
    structs.write_parquet("same/polars_struct.parquet")
    structs.unnest("embedding").with_row_index().write_csv("same/polars.csv")


def with_pyarrow() -> None:
    vectors = pa.array(ROWS.tolist(), FLOATS)
    pq.write_table(items(vectors), "same/brotli.parquet", compression="brotli")
    pq.write_table(items(vectors.cast(pa.list_(pa.float16(), 3))), "same/halves.parquet")
    decimals = pa.array([decimal.Decimal(key) for key in IDS], pa.decimal128(38, 0))
    pq.write_table(items(vectors, decimals), "same/decimal_ids.parquet")
    pq.write_table(
        items(["{" + ",".join(map(str, row)) + "}" for row in ROWS], [str(key) for key in IDS]),
        "same/delta_encoded.parquet",
        use_dictionary=False,
        data_page_version="2.0",
        column_encoding={"item_id": "DELTA_BYTE_ARRAY", "embedding": "DELTA_LENGTH_BYTE_ARRAY"},
    )
    fields = {"type": pa.int8(), "size": pa.int32(), "indices": pa.list_(pa.int32())}
    spark = [
        {"type": 0, "size": 3, "indices": [0, 2], "values": [0.5, -2]},
        *({"type": 1, "values": row} for row in ROWS[1:].tolist()),
    ]
    spark = pa.array(spark, pa.struct({**fields, "values": pa.list_(pa.float64())}))
    table = pa.table({"id": IDS, "label": [0.0, 1.0, 0.0], "features": spark})
    pq.write_table(table, "same/spark_struct.parquet")
    pq.write_table(items([{"values": row} for row in ROWS]), "same/wrapped.parquet")
    pq.write_table(items([[row] * 2 for row in ROWS.tolist()]), "refused/matrix.parquet")
    pq.write_table(items([row.tobytes() for row in ROWS]), "refused/blob.parquet")
    pq.write_table(items(["AAAAPwAAAAAAAADA"] * 3), "refused/base64.parquet")
    binary = [uuid.UUID(int=key).bytes for key in IDS]
    pq.write_table(items(vectors, binary, "uuid"), "refused/binary_ids.parquet")
    pq.write_table(items(vectors, [1.5, 2.0, 3.0]), "refused/fraction_ids.parquet")
    repeats = pa.DictionaryArray.from_arrays(np.zeros(1 << 20, np.int32), ["x" * 1000])
    table = pa.table({"id": repeats, "x": np.zeros(1 << 20, np.float32)})
    pq.write_table(
        table, "refused/repeated_ids.parquet", compression="zstd", max_rows_per_page=1 << 20
    )
    endless = pa.ListArray.from_arrays([0, 1 << 24], np.zeros(1 << 24, np.float32))
    pq.write_table(pa.table({"embedding": endless}), "refused/endless_list.parquet")
    nulls = pa.table({"x": pa.nulls(1 << 22, pa.uint8())})
    pq.write_table(nulls, "refused/endless_nulls.parquet", max_rows_per_page=1 << 22)
    rivals = pa.table({"id": [7], "features": ["[0.5, 1.5]"], "box": [[1.0, 2.0]]})
    pq.write_table(rivals, "refused/text_beside_list.parquet")


def with_duckdb() -> None:
    db = duckdb.connect()
    db.register("items", items(pa.array(ROWS.tolist(), FLOATS)))
    db.sql("copy items to 'same/duckdb.parquet'")
    db.sql("copy items to 'same/duckdb.csv'")
    db.sql("copy items to 'same/duckdb_hive' (format parquet, partition_by (item_id))")
    literals = "(7, [0.5, 0, -2]), (22, [1.5, -1.25, 0]), (9, [3, 4.5, 8])"
    db.sql(f"copy (from (values {literals}) t(id, v)) to 'same/duckdb_decimals.parquet'")


def with_datasets() -> None:
    columns = {"id": IDS, "text": TITLES, "input_ids": [[1], [2, 3], [4]], "emb": ROWS.tolist()}
    dataset = datasets.Dataset.from_dict(columns)
    dataset.to_csv("same/datasets.csv")
    for at in range(2):
        dataset.shard(2, at).to_parquet(f"same/datasets/train-{at:05}-of-00002.parquet")


if __name__ == "__main__":
    os.chdir(pathlib.Path(__file__).parent)
    for folder in ("same", "refused"):
        shutil.rmtree(folder, ignore_errors=True)
        os.mkdir(folder)
    for write in (with_pandas, with_polars, with_pyarrow, with_duckdb, with_datasets):
        write()
