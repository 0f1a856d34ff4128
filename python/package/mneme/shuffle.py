"""What `mneme.spark` and `mneme.ray` share: the steps before and after an engine's shuffle.

The engine shuffles a few large cells, each with rows of one shard, and never sees single rows.
"""

from __future__ import annotations

import contextlib
import pickle
import warnings
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np

from mneme import arrow
from mneme.client import Client
from mneme.columns import SAMPLE_ROWS
from mneme.errors import InvalidError, MnemeError
from mneme.files import Imported, keys_to_delete
from mneme.versions import MISSING, Rows, VersionJob

#: Rows are gathered up to this size before they are split, so that cells are large.
SPLIT_BYTES = 16 << 20


def split(job: VersionJob, batches: Iterable[Any]) -> Iterator[Any]:
    """Checks the user's batches, and returns batches with the columns `shard` and `cell`."""
    held, size = [], 0
    for rows in job._rows(batches):
        held.append(rows)
        size += rows.keys.nbytes + rows.values.nbytes
        if size >= SPLIT_BYTES:
            yield _by_shard(job, held)
            held, size = [], 0
    if held:
        yield _by_shard(job, held)


def _by_shard(job: VersionJob, held: list[Rows]) -> Any:
    keys = np.concatenate([rows.keys for rows in held])
    values = np.concatenate([rows.values for rows in held])
    choices = frozenset(choice for rows in held for choice in rows.choices)
    of_rows = job.shard_of(keys).astype(np.uint16)  # which numpy sorts by radix
    order = np.argsort(of_rows, kind="stable")
    shards, starts = np.unique(of_rows[order], return_index=True)
    return _cells(
        shards, [Rows(keys[at], values[at], choices) for at in np.split(order, starts[1:])]
    )


def _cells(shards: Any, contents: list[Any]) -> Any:
    pa = arrow.library()
    cells = pa.array([pickle.dumps(content, 5) for content in contents], pa.binary())
    return pa.record_batch({"shard": pa.array(shards, pa.int32()), "cell": cells})


def write(job: VersionJob, batches: Iterable[Any]) -> Iterator[Any]:
    """Writes all cells of some shards, and returns a cell with the receipt for each shard."""
    shards: set[int] = set()

    def pieces() -> Iterator[Rows]:
        for batch in batches:
            shards.update(batch["shard"].to_pylist())
            yield from (pickle.loads(cell.as_buffer()) for cell in batch["cell"])

    receipt = job._write(pieces())
    yield _cells([*shards], [receipt] * len(shards))


def publish(
    client: Client,
    name: str,
    create: bool,
    options: dict[str, Any],
    head: Callable[[int], Any],
    run: Callable[[VersionJob], list[Any]],
) -> Imported:
    """Begins a job, has the engine `run` it, and commits it. `head` gives the first rows."""
    deleted = keys_to_delete(options.pop("delete_keys", None))
    if len(deleted) and not options.get("merge"):
        raise InvalidError("delete_keys needs merge=True")
    try:
        client.table(name)
    except MISSING as error:
        if not create:
            raise type(error)(f"{error}; create=True creates a table") from None
        if options.get("like") is None:
            options["like"] = head(SAMPLE_ROWS)
    with contextlib.ExitStack() as aborting:
        job = aborting.enter_context(client.begin_version(name, **options))
        written = run(job)
        # All tasks have succeeded, so the other shards have no rows.
        empty = set(range(job.shards)) - {row["shard"] for row in written}
        receipts = [job.write([], shards=empty), *(pickle.loads(row["cell"]) for row in written)]
        job._wanted["deleted"] = deleted  # also for a commit that is repeated
        try:
            return job.commit(receipts)
        except MnemeError as error:
            if job._needs_force or not isinstance(error, InvalidError):
                aborting.pop_all()
                vars(error).update(job=job, receipts=receipts)
                commit = f"error.job.commit(error.receipts{', force=True' * job._needs_force})"
                line = f"the job's files are kept: `{commit}` tries again"
                warnings.warn(f"{line}, and `error.job.abort()` removes them", stacklevel=3)
            raise
