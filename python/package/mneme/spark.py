"""Reads tables into Spark, and publishes DataFrames. No row passes through the driver."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any, Optional

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.pandas.types import from_arrow_schema

from mneme import arrow, shuffle
from mneme.client import Client
from mneme.files import Imported
from mneme.table import Table
from mneme.versions import VersionJob

__all__ = ["read", "write"]

_CELLS = "shard int, cell binary"


def read(spark: SparkSession, table: Table, *, deadline: Optional[float] = None) -> DataFrame:
    """A DataFrame with a task for each of `Table.partitions`.

    Spark has no unsigned integers: keys from 2^63 on are negative, and u8 becomes `short`.
    """
    pa = arrow.library()
    partitions = shuffle.partitions(table)
    schema = pa.schema([(own.name, _signed(own.type)) for own in partitions[0].schema])

    def batches(numbers: Iterable[Any]) -> Iterator[Any]:
        for number in (number for some in numbers for number in some["id"].to_pylist()):
            for batch in partitions[number].batches(deadline=deadline):
                yield batch.cast(schema, safe=False)

    numbers = spark.range(len(partitions), numPartitions=len(partitions))
    return numbers.mapInArrow(batches, from_arrow_schema(schema))


def _signed(own: Any) -> Any:
    pa = arrow.library()
    if pa.types.is_fixed_size_list(own):
        return pa.list_(_signed(own.value_type))
    return {pa.uint64(): pa.int64(), pa.uint8(): pa.int16()}.get(own, own)


def write(
    frame: DataFrame,
    client: Client,
    name: str,
    *,
    through: str,
    create: bool = False,
    **options: Any,
) -> Imported:
    """Publishes a DataFrame as a sealed version of the table `name`, through a repository.

    With `create` a table that does not exist is created. `options` are those of
    `Client.begin_version`. A bad row or a duplicate key fails the job with its key, and the
    published version stays.
    """

    def run(job: VersionJob) -> list[Any]:
        cells = frame.mapInArrow(partial(shuffle.split, job), _CELLS)
        shuffled = cells.repartitionById(job.shards, "shard")
        return list(shuffled.mapInArrow(partial(shuffle.write, job), _CELLS).collect())

    options["through"] = through
    return shuffle.publish(client, name, create, options, lambda n: frame.limit(n).toArrow(), run)
