"""Reads tables into Ray Data, and publishes Datasets. No row passes through the driver."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any

from ray.data import Dataset, Datasource, ReadTask, read_datasource
from ray.data.block import BlockMetadata

from mneme import arrays, arrow, shuffle
from mneme.client import Client
from mneme.files import Imported
from mneme.table import Table, checked_table
from mneme.versions import VersionJob

__all__ = ["read", "write"]


def _blocks(partition: arrow.Partition, deadline: float | None) -> Iterator[Any]:
    return map(arrow.library().table, partition.batches(deadline=deadline))


class _MnemeDatasource(Datasource):
    def __init__(self, table: Table, deadline: float | None) -> None:
        super().__init__()
        self.partitions = checked_table(table).partitions()
        self._deadline = deadline

    def estimate_inmemory_data_size(self) -> None:
        return None

    def get_read_tasks(self, *_: Any, **__: Any) -> list[ReadTask]:
        unknown = BlockMetadata(num_rows=None, size_bytes=None, input_files=None, exec_stats=None)
        return [
            ReadTask(partial(_blocks, partition, self._deadline), unknown, partition.schema)
            for partition in self.partitions
        ]


def read(table: Table, *, deadline: float | None = None) -> Dataset:
    """A Dataset with a task for each of `Table.partitions`."""
    source = _MnemeDatasource(table, deadline)
    return read_datasource(source, override_num_blocks=len(source.partitions))


def write(
    dataset: Dataset,
    client: Client,
    name: str,
    *,
    through: str,
    create: bool = False,
    **options: Any,
) -> Imported:
    """Publishes a Dataset as a sealed version of the table `name`, through a repository.

    With `create` a table that does not exist is created. `options` are those of
    `Client.begin_version`, and with `merge=True` also `delete_keys`. A bad row or a duplicate key
    fails the job with its key, and the published version stays.
    """
    if dataset.context.max_errored_blocks != 0:
        raise arrays.invalid("max_errored_blocks would let the version lack rows: set it to 0")

    def head(rows: int) -> Any:
        return next(iter(dataset.limit(rows).iter_batches(batch_format="pyarrow")), [])

    def run(job: VersionJob) -> list[Any]:
        write_cells = partial(shuffle.write, job)

        def split_by_shard(block: Any) -> Iterator[Any]:
            batches = block.to_batches(arrow.BATCH_ROWS)
            for cells in shuffle.split(job, batches):
                # The cells of a shard may have more than 2 GiB.
                large = cells[1].cast("large_binary")
                yield arrow.library().table(cells).set_column(1, "cell", large)

        def write_shards(block: Any) -> Any:
            return arrow.library().table(next(write_cells([block])))

        cells = dataset.map_batches(split_by_shard, batch_size=None, batch_format="pyarrow")
        # Each block then has whole shards. `map_groups` sorts them, which fails for empty ones.
        blocks = cells.repartition(job.shards, keys=["shard"])
        return list(
            blocks.map_batches(write_shards, batch_size=None, batch_format="pyarrow").take_all()
        )

    options["through"] = through
    return shuffle.publish(client, name, create, options, head, run)
