"""A table: `mneme._mneme.Table`, extended by the calls that are not on the data path."""

from __future__ import annotations

import contextlib
import datetime
import functools
import json
import os
import warnings
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Literal, overload

import numpy as np
import numpy.typing as npt

from mneme import _mneme, arrays, arrow, device, words, writes
from mneme.arrays import Array
from mneme.calls import Call
from mneme.errors import MnemeError, OutOfRangeError, UnavailableError
from mneme.files import Exported, Imported
from mneme.frames import export_dataframe, import_dataframe
from mneme.status import Status
from mneme.views import View

if TYPE_CHECKING:
    from mneme._mneme import Missing, Mode, Statuses
    from mneme.client import Client

#: Each is called after this process has reset or restored a table.
after_reset: list[Callable[[], None]] = []


#: The internal methods of `mneme.Table`, which `dir` hides.
_INNER = frozenset({"begin_pull", "begin_scan", "locate"})


def _finish_pull(
    out: Any, return_status: bool, default: Any, default_rows: Any, brought: tuple[Array, Array]
) -> Any:
    """The result of a background pull that has brought rows and their statuses."""
    rows, status = brought
    if default is not None or default_rows is not None:
        arrays.fill_defaults(rows, status, default, default_rows)
    result = rows if out is None else out
    return (result, status) if return_status else result


def checked_table(given: object) -> Table:
    """Returns an argument that is a `Table`, and raises `TypeError` for any other."""
    if not isinstance(given, Table):
        raise TypeError(f"{given!r:.60} is not a mneme.Table: open one with client.table(name)")
    return given


class Table(_mneme.Table):
    """A table of a cluster: `Client.table` opens one.

    **Keys** are arrays of integers of any shape and strides, or lists of ints. Negative ones count
    as their two's complement: -1 is key 2^64 - 1 (and out of range of a dense table). Floats, bools
    and ints that fit no 64 bits are refused. A table of `key_type="string"` takes arrays or lists
    of strings instead.

    **Rows** have the keys' shape and one axis more, `dim` long, in the table's dtype: float32,
    float16, int8, uint8, or bfloat16, float8_e4m3fn, float8_e5m2 of `ml_dtypes`. A table whose
    planes differ gives structured arrays with a field for each plane. A quantized table gives its
    decoded values as float32.

    **Tensors** in host memory, of torch or any library with DLPack, are taken as keys, values and
    `out`, and their memory is used in place. For planes that differ, a tensor is uint8 with the
    bytes of each row, or float32 with all planes' elements; values may be a dict of planes.

    `len(table)` is the number of its rows and `key in table` whether it has that one: both ask the
    nodes.

    Threads may share a table; no call holds the interpreter's lock while it works. Ctrl-C ends a
    call that waits. A forked child and an unpickled copy make connections of their own.
    """

    _client: Client
    _is_of_bundle = False
    #: Whether only the steps of `mneme.torch` push through it.
    _is_of_step = False

    def __new__(
        cls,
        client: Client,
        name: str,
        now: bool = True,
        _max_staleness: float | None = None,
        _like: Table | None = None,
        _fence: int | None = None,
    ) -> Table:
        table: Table = super().__new__(cls, client._link, name, now, _max_staleness, _like, _fence)
        table._client = client
        return table

    def __reduce__(self) -> tuple[Any, ...]:
        bound = self.max_staleness or 0
        return type(self), (self._client, self.name, False, bound, None, self._fence)

    def __dir__(self) -> list[str]:
        return [name for name in super().__dir__() if name not in _INNER]

    def __len__(self) -> int:
        described = self.describe()
        if described["kind"] == "hashed" and "out_of_service" in described:
            raise UnavailableError(described["out_of_service"][0]["why"])
        if described["kind"] == "hashed" and "uncounted" in described:
            name, nodes = f"{described['tenant']}/{described['name']}", described["uncounted"]
            raise UnavailableError(f"the rows of '{name}' on {', '.join(nodes)} cannot be counted")
        return int(described["rows"])

    def __bool__(self) -> bool:
        return True  # also without rows: `if table:` asks whether there is one

    def __contains__(self, key: object) -> bool:
        wanted: list[Any] = [key if self.key_type == "string" else arrays.key(key)]
        try:
            _, status = self.pull(wanted, return_status=True)
        except OutOfRangeError:
            return False
        return bool(status[0] == Status.FOUND)

    def with_max_staleness(self, seconds: float | None) -> Table:
        """Another handle, whose pulls of mutable rows any copy may answer.

        They go on through a fail-over and a short outage of the catalogue. They see every push that
        was acknowledged more than `seconds` (1 to 30) before, and may miss later ones, even those
        of this client. `None` turns that off. Lookups that train, `missing="init"`, scans, exports
        and checkpoints ignore it.
        """
        return Table(
            self._client, self.name, True, 0 if seconds is None else seconds, self, self._fence
        )

    def fenced(self) -> Table:
        """Another handle, whose pushes the nodes refuse once the table has been reset or restored.

        They then raise `FencedError`, so a job that was paused cannot change the rows of the job
        that has replaced it. The steps of `mneme.torch` are always fenced.
        """
        self._client.table(super()._checked_name())  # refreshes the map that all handles share
        return self._fenced_at(self._last_reset())

    @functools.cached_property
    def _short_name(self) -> str:
        return writes.short_name(self)

    def _fenced_at(self, reset: int) -> Table:
        return Table(self._client, self.name, True, self.max_staleness or 0, self, reset)

    def _checked_name(self) -> str:
        """The name for a call on the whole table, which follows the client's background pushes."""
        self._client._pushes.wait([self.name])
        return super()._checked_name()

    def _shape(self) -> dict[str, Any]:
        """`describe` without the counts. A bundle's table is fixed, so that needs no request."""
        return dict(json.loads(self._settings())) if self._is_of_bundle else self.describe()

    def _without_staleness(self) -> Table:
        return self if self._current is None else self._current

    @functools.cached_property
    def _current(self) -> Table | None:
        return None if self.max_staleness is None else self.with_max_staleness(None)

    def delete(self, keys: npt.ArrayLike, deadline: float | None = None) -> _mneme.Pushed:
        """Deletes rows and their optimizer state. Keys without a row are fine."""
        return self.push(keys, mode="delete", deadline=deadline)

    def pull_to_device(
        self,
        keys: Any,
        out: Any,
        missing: Missing = "default",
        deadline: float | None = None,
    ) -> device.DevicePull:
        """Pulls into a CUDA tensor, and says which way the rows took. `keys` may be on a GPU too.

        The network card writes stored rows of a sealed dense table itself, if `out` is part of a
        tensor that `Client.register` has registered. The call then first waits for the current
        stream. All other rows go through pinned memory. Later work on the current stream sees them.
        """
        return device.pull(self, keys, out, missing, deadline)[0]

    @overload
    def pull_async(
        self,
        keys: npt.ArrayLike,
        out: Array | None = None,
        missing: Missing = "default",
        deadline: float | None = None,
        return_status: Literal[False] = False,
        *,
        default: npt.ArrayLike | None = None,
        default_rows: npt.ArrayLike | None = None,
    ) -> Call[Array]: ...

    @overload
    def pull_async(
        self,
        keys: npt.ArrayLike,
        out: Array | None = None,
        missing: Missing = "default",
        deadline: float | None = None,
        *,
        return_status: Literal[True],
        default: npt.ArrayLike | None = None,
        default_rows: npt.ArrayLike | None = None,
    ) -> Call[tuple[Array, Statuses]]: ...

    @overload
    def pull_async(
        self,
        keys: npt.ArrayLike,
        out: Array | None = None,
        missing: Missing = "default",
        deadline: float | None = None,
        return_status: bool = False,
        *,
        default: npt.ArrayLike | None = None,
        default_rows: npt.ArrayLike | None = None,
    ) -> Call[Any]: ...

    def pull_async(
        self,
        keys: npt.ArrayLike,
        out: Array | None = None,
        missing: Missing = "default",
        deadline: float | None = None,
        return_status: bool = False,
        *,
        default: npt.ArrayLike | None = None,
        default_rows: npt.ArrayLike | None = None,
    ) -> Call[Any]:
        """`pull` in the background: await it, or take its `result()`.

        With `out` the rows are copied there once they have arrived, so that a pull that is
        cancelled never writes.
        """
        policy = None if missing == "default" else missing
        if default is None and default_rows is None and not return_status:
            return Call(self.begin_pull(keys, policy, deadline, out, False))
        finish = functools.partial(_finish_pull, out, return_status, default, default_rows)
        return Call(self.begin_pull(keys, policy, deadline, out, True), finish)

    def push(
        self,
        keys: npt.ArrayLike,
        values: npt.ArrayLike | None = None,
        mode: Mode = "gradient",
        step: int | None = None,
        deadline: float | None = None,
        *,
        lr: float | None = None,
    ) -> _mneme.Pushed:
        deadline = self._client._pushes.deferred.wait(self._client._link, [self.name], deadline)
        try:
            return super().push(keys, values, mode, step, deadline, lr=lr)
        finally:
            if writes.counts:
                writes.note([self])

    push.__doc__ = _mneme.Table.push.__doc__

    def push_async(
        self,
        keys: npt.ArrayLike,
        values: npt.ArrayLike | None = None,
        mode: Mode = "gradient",
        step: int | None = None,
        deadline: float | None = None,
        *,
        lr: float | None = None,
    ) -> Call[_mneme.Pushed]:
        """`push` in the background: await it, take its `result()`, or `flush` later.

        The arrays are copied first: they may be changed at once. While 64 MiB of earlier pushes to
        the table have not ended, it first waits for them, which also holds up an event loop.
        """
        return self._client._begin_pushes([(self, keys, values, mode, step, lr)], deadline)[0]

    def flush(self, timeout: float | None = None) -> None:
        """Waits until all background pushes to this table have ended.

        Raises the first error that was not reported yet; `DeadlineError` after `timeout` seconds.
        """
        self._client._pushes.flush(self.name, timeout)

    def scan(
        self, rows_max: int = 4096, deadline: float | None = None, *, partial: bool = False
    ) -> Iterator[tuple[Array, Array]]:
        """All rows, in pieces of `rows_max` at most: `(keys, rows)`, in no particular order.

        Of a sealed table it sees one version whole; of another each row as it is when its turn
        comes. `deadline` is that of each piece, in seconds. With `partial` it leaves out the shards
        that are lost, out of service or on dead nodes; `describe` shows these.
        """
        self._client._pushes.wait([self.name])
        yield from self._pieces(self.begin_scan(deadline, partial), rows_max)

    def _pieces(self, scan: _mneme.Scan, rows_max: int) -> Iterator[tuple[Array, Array]]:
        dtype = self.dtype
        decoder = self._decoder()
        while (piece := scan.next(rows_max)) is not None:
            keys, ids, rows = piece
            if decoder is not None:
                rows = decoder.decode(rows)
            shape = (len(keys),) if dtype.fields is not None else (len(keys), self.dim)
            yield np.array(ids, dtype=object) if ids else keys, rows.view(dtype).reshape(shape)

    def partitions(self) -> list[arrow.Partition]:
        """A part for each shard, which other processes can read side by side. It needs pyarrow.

        All parts of a sealed table read the version that is published now, or fail once it is no
        longer kept as the previous one. Their columns are those of `export_dataframe`. The table
        itself is an Arrow stream with these columns, so `polars.DataFrame(table)` and DuckDB read
        it directly.
        """
        self._client._pushes.wait([self.name])
        schema = arrow.schema_of(self)
        return [arrow.Partition(at, schema, self, own) for at, own in enumerate(self._partitions())]

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        self._client._pushes.wait([self.name])
        self._partitions()  # refuses a table that is half restored
        schema = arrow.schema_of(self)
        batches = arrow.batches(schema, self.scan(arrow.BATCH_ROWS))
        reader = arrow.library().RecordBatchReader.from_batches(schema, batches)
        return reader.__arrow_c_stream__(requested_schema)

    def view(self, *, partial: bool = False) -> View:
        """The published version of a sealed dense table, read-only and without a copy.

        Its shards must be on this host, or on a device that it shares; `partial` leaves the others
        out. Raises `InvalidError` for any other table, and for one in a `dax:` pool without
        `trust=shared`.
        """
        return View(_mneme.Mapping(self, partial))

    def views(self, *, force: bool = False) -> list[dict[str, Any]]:
        """Who holds views of the table: as `mneme table views --json`. It needs the grant `admin`.

        `force` makes the views invalid.
        """
        holders = _mneme.view_holders(self._client._link, self._checked_name(), force)
        return list(json.loads(holders))

    def access(self) -> list[dict[str, Any]]:
        """Each "principal" that has access, with its "level" and the "reason".

        These are the entries of `mneme table access --json`. It needs the grant `admin`.
        """
        report = _mneme.table_access(self._client._link, self._checked_name())
        return list(json.loads(report)["access"])

    def where(self, key: int | str) -> dict[str, Any]:
        """Where a key's row is, and what every path to it costs: as `mneme where --json`."""
        if isinstance(key, str) and self.key_type == "string":
            return {**self.where(_mneme.string_key(key)), "key": key}
        super()._checked_name()
        found: dict[str, Any] = json.loads(self.locate(arrays.key(key)))
        return {**found, "key": int(found["key"])}

    def describe(self) -> dict[str, Any]:
        """The table's settings in effect, its rows and bytes: see `Client.describe`."""
        return self._client.describe(self._checked_name())

    def set(self, **options: float | str | Sequence[str] | datetime.timedelta | None) -> list[str]:
        """Changes the learning rate or limits while pushes run: `table.set(lr=0.01)`.

        `optimizer` gives a table that has none its optimizer, with that one's options as further
        keywords: `table.set(optimizer="adagrad", eps=1e-8)`.

        `max_rows` and `max_bytes` (of memory) refuse pushes that would add more; `None` lifts them.
        `durability` is "memory" or "disk"; with "disk" the call returns when all rows are on disk.
        `rdma_reads=False` forbids one-sided RDMA READs. With `protect=True` the table cannot be
        dropped, reset, sealed or replaced by another version. A shard refuses pushes while it has
        fewer than `min_replicas` copies. Copies are made, removed or moved in the background for
        another number of `replicas` or another `tier`; `Client.cluster.wait` waits for that.

        A sealed table with `tier="disk"` is served from its files. With `previous_on_disk=True`
        only the version that is kept for a rollback is.

        With `protect="drop"` a sealed table still takes new versions, and a restore still works.
        `signed_keys=True` has exports and data frames give ids as int64. `columns` names each
        element of a row, so that imports take columns by name. Neither changes a row.

        `padded` says whether each row holds a length and a Redis value; it changes no row.
        `admit_after`, `sketch_bytes`, `ttl` and `evict` are those of `Client.create_table`; `None`
        switches one off. A change that would remove rows raises `InvalidError` with their number,
        unless `yes=True` confirms it.

        It returns when each node has confirmed the change or has lost its lease, so every later
        push uses it. The result names the nodes that were not reached; usually it is empty.
        """
        with writes.changing([self]):
            return self._client._link.set_table(self._checked_name(), words.table_options(options))

    def compact(self, *, wait: bool = False) -> None:
        """Gives back the memory of deleted rows, while pulls and pushes go on.

        The nodes copy the rows into new regions in the background; `wait` waits for that.
        """
        self.set(relocate=True)
        if wait:
            _mneme.ClusterLink(self._client._link).wait("relocation", self.name)

    def export_file(
        self,
        path: str | os.PathLike[str],
        *,
        state: bool = False,
        min_count: int = 0,
        raw: bool = False,
        partial: bool = False,
        cast: object | None = None,
        deadline: float | None = None,
    ) -> Exported:
        """Writes the rows to a .safetensors, .npy, .npz or .parquet file, as `mneme export` does.

        `Client.import_file` reads it back. A file that is there is replaced once the new one is
        complete. `state` adds the optimizer state. `min_count` leaves out the rows that were pushed
        to fewer times; the table must have `admit_after`, `ttl` or `evict`. A quantized table is
        written as float32, or with `raw` as its codes, scales and biases. `partial` leaves out
        shards that are out of service and rows in bad blocks on disk, with a warning. `cast` rounds
        the values to a float dtype. A .safetensors or .parquet file also describes the table; the
        result's `not_kept` says what another format lacks.

        `deadline` is that of each step, in seconds. Raises `FileError`.
        """
        link, name = self._client._link, self._checked_name()
        dtype = None if cast is None else words.dtype(cast)
        report = _mneme.export_file(
            link, name, os.fspath(path), state, min_count, raw, partial, dtype, deadline
        )
        exported = Exported(**json.loads(report))
        shards, rows = len(exported.missing_shards), exported.lost_rows
        if shards or rows:
            line = f"the export of '{name}' lacks {shards} shards, and {rows} rows in bad blocks"
            warnings.warn(line, stacklevel=2)
        return exported

    def import_dataframe(
        self,
        frame: Any,
        *,
        keys: str | None = None,
        no_keys: bool = False,
        values: str | Sequence[str] | None = None,
        skip_bad_rows: bool = False,
        dry_run: bool = False,
        deadline: float | None = None,
    ) -> Imported:
        """Assigns the rows of a pandas or polars DataFrame, or of an Arrow table.

        Keys and values are found as `Client.import_file` finds them. `keys` and `values` name
        other columns; with `no_keys` the position of a row is its id. A named index of pandas is a
        column, too. A table of several planes takes a column for each, by its name.

        A null is refused, and so is the NaN by which pandas marks one; `skip_bad_rows` leaves such
        rows out. `dry_run` checks everything, stores nothing and returns the first rows.

        Raises `InvalidError`, `TypeError` or `OverflowError` for a frame that does not fit, which
        changes nothing. Rows go in several pushes with a `deadline` each: one that fails leaves
        those before it.
        """
        wanted = {"keys": keys, "no_keys": no_keys, "values": values}
        return import_dataframe(self, frame, wanted, skip_bad_rows, dry_run, deadline)

    def export_dataframe(
        self, library: Literal["pandas", "polars"] = "pandas", *, deadline: float | None = None
    ) -> Any:
        """All rows as a DataFrame of this library, in order of their keys.

        Its columns are `keys` and one for each plane, `values` in a table without named ones.
        `deadline` is that of each step, in seconds.
        """
        return export_dataframe(self, library, deadline)

    from_dataframe = import_dataframe
    to_dataframe = export_dataframe

    def seal(self, *, deadline: float | None = None) -> int:
        """Makes the rows final, and returns the number of this version. Pushes are refused then.

        Background pushes are waited for first, as `flush` does.
        """
        self.flush()
        return self._client._link.seal_table(self._checked_name(), deadline)

    def publish(
        self,
        *,
        min_rows: int = 0,
        force: bool = False,
        if_version: int | None = None,
        deadline: float | None = None,
    ) -> int:
        """Publishes the version that an import with `no_publish` left, at once for all readers.

        Returns its number. With `if_version` the table must have published that version.

        Raises `TableStateError` if none waits. Raises `InvalidError` if it fails the checks of
        `Client.publish`, or is older than the published version, unless `force` is given.
        """
        with writes.changing([self]):
            generation, lines = self._client._link.publish_table(
                self._checked_name(), min_rows, bool(force), if_version, deadline
            )
        for line in lines:
            warnings.warn(words.in_python(line), stacklevel=2)
        return generation

    def rollback(self, *, deadline: float | None = None, to_mutable: bool = False) -> int:
        """Switches to the version that was published before; a second call switches back.

        If there is none, or with `to_mutable=True`, it goes back to the mutable table that the
        first version replaced, with its rows and optimizer state. That needs the grant `admin`.

        Returns the version's number, 0 for the mutable table. Raises `TableStateError` if there is
        nothing to go back to.
        """
        with writes.changing([self]):
            name = self._checked_name()
            return self._client._link.rollback_table(name, bool(to_mutable), deadline)

    def release(
        self, *, mutable: bool = False, previous: bool = False, staged: bool = False
    ) -> None:
        """Deletes rows that the table keeps beside those that it serves.

        `mutable` is the mutable table that a sealed version replaced, `previous` the version before
        the published one, and `staged` the versions that are loaded and not published.
        """
        if not (mutable or previous or staged):
            raise ValueError("say what to release: mutable=True, previous=True or staged=True")
        self._client._link.release(self._checked_name(), mutable, previous, staged)

    def erase(
        self,
        keys: npt.ArrayLike,
        *,
        hash_ids: bool = False,
        dry_run: bool = False,
        release_mutable: bool = False,
        release_previous: bool = False,
        only_named: bool = False,
        deadline: float | None = None,
    ) -> dict[str, Any]:
        """Erases rows from this table and all its versions: see `Client.erase`."""
        flags = {"hash_ids": hash_ids, "dry_run": dry_run, "release_mutable": release_mutable}
        flags |= {"release_previous": release_previous, "only_named": only_named}
        return self._client.erase(self, keys, deadline=deadline, **flags)

    def recover(
        self, *, accept_loss: bool = False, deadline: float | None = None
    ) -> dict[str, Any]:
        """Brings lost and damaged shards back with the rows that can still be read.

        Other shards keep their rows. Without `accept_loss` nothing changes. Returns what each shard
        keeps and loses, as `mneme table recover --json`. A sealed table raises `TableStateError`.
        """
        with writes.changing([self]):
            report = self._client._link.recover_table(self._checked_name(), accept_loss, deadline)
        return dict(json.loads(report))

    def verify(self, *, deadline: float | None = None) -> dict[str, Any]:
        """Compares the copies of each shard: keys, rows, optimizer state and string ids.

        Returns what `mneme table verify --json` prints; its "equal" is the result. Copies are
        compared at one log position, so pushes must pause for a moment within `deadline` seconds.
        """
        return dict(json.loads(self._client._link.verify_table(self._checked_name(), deadline)))

    def scrub(self, *, deadline: float | None = None) -> dict[str, Any]:
        """Checks the table's files on all nodes, and writes the damaged ones again.

        Returns what `mneme table scrub --json` prints; its "intact" is the result. The call takes
        as long as the nodes need: `deadline` bounds only the seconds for which one may be silent.
        """
        return dict(json.loads(self._client._link.scrub_table(self._checked_name(), deadline)))

    def reset(self) -> None:
        """Removes all rows of a mutable table, or of one that is lost, which can be used again."""
        with contextlib.suppress(MnemeError):  # the reset removes their rows in any case
            self.flush()
        with writes.changing([self]):
            self._client._link.reset_table(self._checked_name())
        for call in after_reset:
            call()
