"""Reads tables into Spark, and publishes DataFrames. No row passes through the driver."""

from __future__ import annotations

import base64
import pickle
import weakref
from collections.abc import Iterator
from functools import partial
from typing import Any

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.datasource import DataSource, DataSourceReader, InputPartition
from pyspark.sql.pandas.types import from_arrow_schema

from mneme import arrow, shuffle
from mneme.client import Client
from mneme.files import Imported
from mneme.table import Table, checked_table
from mneme.versions import VersionJob

__all__ = ["read", "write"]

_CELLS = "shard int, cell binary"

#: The sessions that know `_Source`.
_sessions: weakref.WeakSet[SparkSession] = weakref.WeakSet()


class _Reader(DataSourceReader):  # type: ignore[misc, unused-ignore]
    def __init__(self, parts: list[arrow.Partition], deadline: float | None) -> None:
        self._parts, self._deadline = parts, deadline

    def partitions(self) -> list[InputPartition]:
        return [InputPartition(number) for number in range(len(self._parts))]

    def read(self, partition: InputPartition) -> Iterator[Any]:
        part = self._parts[partition.value]
        for batch in part.batches(deadline=self._deadline):
            yield batch.cast(_schema(part), safe=False)


class _Source(DataSource):  # type: ignore[misc, unused-ignore]
    """Spark takes a data source for large, so a join does not collect it in the driver."""

    @classmethod
    def name(cls) -> str:
        return "mneme_partitions"

    def reader(self, schema: Any) -> _Reader:
        return _Reader(*pickle.loads(base64.b64decode(self.options["partitions"])))


def read(spark: SparkSession, table: Table, *, deadline: float | None = None) -> DataFrame:
    """A DataFrame with a task for each of `Table.partitions`.

    Spark has no unsigned integers: keys from 2^63 on are negative, and u8 becomes `short`.
    """
    partitions = checked_table(table).partitions()
    if spark not in _sessions:
        spark.dataSource.register(_Source)
        _sessions.add(spark)
    schema = from_arrow_schema(_schema(partitions[0]))
    # Spark keeps the metadata of a column, but not those of a frame.
    schema["keys"].metadata = {arrow.NOTE: arrow.definition_of(partitions[0])}
    pickled = base64.b64encode(pickle.dumps((partitions, deadline))).decode()
    return spark.read.format(_Source.name()).schema(schema).load(partitions=pickled)


def _schema(partition: arrow.Partition) -> Any:
    return arrow.library().schema([(own.name, _signed(own.type)) for own in partition.schema])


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
    `Client.begin_version`, and with `merge=True` also `delete_keys`. A bad row or a duplicate key
    fails the job with its key, and the published version stays.
    """

    notes = [own.metadata[arrow.NOTE] for own in frame.schema if arrow.NOTE in own.metadata]

    def run(job: VersionJob) -> list[Any]:
        arrow.check_columns(name, next(iter(notes), None), job._wanted)
        cells = frame.mapInArrow(partial(shuffle.split, job), _CELLS)
        shuffled = cells.repartitionById(job.shards, "shard")
        return list(shuffled.mapInArrow(partial(shuffle.write, job), _CELLS).collect())

    def head(rows: int) -> Any:
        first = frame.limit(rows).toArrow()
        return first.replace_schema_metadata({arrow.NOTE: notes[0]}) if notes else first

    options["through"] = through
    return shuffle.publish(client, name, create, options, head, run)
