"""A client of a cluster, and its tables."""

from __future__ import annotations

import datetime
import json
import os
import warnings
import weakref
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Literal, TypeVar

from mneme import (
    _mneme,
    deferred,
    files,
    green,
    many,
    notices,
    shutdown,
    versions,
    views,
    words,
    writes,
)
from mneme.bundles import Bundles
from mneme.caches import Caches
from mneme.calls import Call, Pushes, not_confirmed, outcome, raise_first
from mneme.cluster import Cluster
from mneme.device import Registrations
from mneme.errors import InvalidError, MnemeError, TableStateError
from mneme.files import Imported, keys_to_delete, version_options
from mneme.many import PerTable, Target
from mneme.snapshots import Repositories, Snapshots, finish_snapshots
from mneme.table import Table
from mneme.tenants import Tenants

C = TypeVar("C", bound="Client")
Level = Literal["read", "write", "admin"]


class _Default(str):
    """An argument's default, which can be told apart from the same string given by the caller."""


_ADAGRAD = _Default("adagrad")


#: The `max_bytes` of a table that `mneme.torch` is filling, which counts it up as it goes.
#: The range has none of the round numbers that a user might give for "no limit".
_UNFILLED = range(0x4D4E_454D << 32, 0x4D4E_454E << 32)


def connect(config: str | os.PathLike[str] | None = None, **options: Any) -> Client:
    """Connects to a cluster.

    `config` is a `client.toml`, as `mneme dev` writes it. Without one it is the file that
    `MNEME_CONFIG` names, else that of the last `mneme dev`. `options` are keys of that file and
    override it. With `catalogue=["host:7400"]` and `identity="certs/me"` no file is needed at
    all; others are `tenant`, `deadline` and `connect_timeout` (in seconds), `path` ("auto",
    "local", "rdma", "tcp" or "quic"), `tcp` ("tls", "clear" or "off"), `cache_bytes` (for hot rows
    of sealed tables), `rdma` ("auto", "off" or a device), `rdma_hints`, `coalesce_us`,
    `busy_poll_us`, `segmentation_offload`, and `io_threads`: threads that carry the connections to
    nodes, where one core is too slow for all rows of a process.
    `devices` lists where shared CXL pools are sought, if not on all DAX devices. `max_staleness`
    is that of all tables: see `Table.with_max_staleness`. A call that takes `slow_after` seconds
    (0.1), or fails, leaves a record of the level INFO in the logger `mneme`. With
    `shed_load=False`, pulls are sent even while their nodes answer too late for their deadline.

    Raises `ConfigError` naming an unusable setting; `UnavailableError` if no member of the
    catalogue answers.
    """
    return Client(_mneme.Link(_configuration(config, options), True))


def _configuration(config: str | os.PathLike[str] | None, options: Mapping[str, Any]) -> str:
    lines = [f"{name} = {_toml(name, value)}" for name, value in options.items()]
    return _mneme.configuration(None if config is None else os.fspath(config), "\n".join(lines))


def _toml(name: str, value: Any) -> str:
    value = 0 if name == "max_staleness" and value is None else words.number(value)
    is_time = name in ("deadline", "connect_timeout", "max_staleness", "slow_after")
    if is_time and isinstance(value, (int, float)):
        return json.dumps(f"{round(value * 1e6)}us")
    if isinstance(value, os.PathLike):
        value = os.fspath(value)
    return json.dumps(value, ensure_ascii=False)


def _nodes(nodes: int | None) -> int | None:
    return None if nodes is None else _copies("nodes", nodes)


def _copies(name: str, given: object) -> int:
    """A number of copies or nodes. The extension checks it against the limits."""
    count = words.number(given)
    if isinstance(count, bool) or not isinstance(count, int) or not 0 <= count < 2**32:
        what = "nodes" if name == "nodes" else "copies"
        raise InvalidError(f"{name}: {given!r} is not a number of {what}")
    return count


class Client(Bundles, Caches):
    """A client of one cluster: `mneme.connect` makes one. Use it in a `with`, or `close` it.

    Make one for all threads of a process: every client costs each node a connection. A forked
    child makes connections of its own with its first call. Pickled, it is its configuration, and
    connects with the first call where it is unpickled.
    """

    def __init__(self, link: _mneme.Link) -> None:
        self._link = link
        self._pushes = Pushes()
        self._on_device = Registrations()
        self._bundles = {}
        green.watch()
        shutdown.clients.add(self)
        # Its pushes outlive it, and their failures must still be reported.
        weakref.finalize(self, shutdown.leave, self._pushes).atexit = False

    def __enter__(self: C) -> C:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        try:
            self.close()
        except MnemeError as failure:
            if kind is None:
                raise
            shutdown.fail(failure)  # raising it would hide the block's own exception

    def __reduce__(self) -> tuple[Any, ...]:
        return _again, (self._link.config(),)

    def __repr__(self) -> str:
        return f"<mneme.{type(self).__name__} of {self._link.about()}>"

    def close(self, *, force: bool = False) -> None:
        """Ends all connections; calls under way fail. Calling it again has no effect.

        It first waits for background pushes, each until its deadline, and for snapshots that were
        begun. It then raises the first of their errors that was not reported yet. With `force` it
        gives unfinished pushes up at once, and only warns with a `RuntimeWarning`.
        """
        try:
            if not force:
                self._pushes.wait()
            errors: list[Any] = finish_snapshots(self._link)
            calls = self._pushes.take_unconfirmed()
            if force:
                for why in errors + ([not_confirmed(calls)] if calls else []):
                    warnings.warn(str(why), RuntimeWarning, stacklevel=2)
            else:
                raise_first(
                    [own for own in map(outcome, calls) if isinstance(own, Exception)] + errors
                )
        finally:
            self._link.close()
            shutdown.clients.discard(self)
            shutdown.leave(self._pushes)  # after Ctrl-C, the exit reports them

    def flush(self, timeout: float | None = None) -> None:
        """Waits until all background pushes (`Table.push_async`) have ended.

        Raises the first error that was not reported yet; `DeadlineError` after `timeout` seconds.
        """
        self._pushes.flush(None, timeout)

    def register(
        self, array: Any, *, dma_buf: tuple[int, int] | None = None
    ) -> _mneme.Registration:
        """Pins an array for the RDMA device, for as long as the result is kept and not closed.

        Rows that `pull(keys, out=...)` fetches by READ then land in the array, or in a slice of it,
        without a copy. The array cannot be resized meanwhile. Without a device pulls fill it as any
        other, and the result's `fault` says why.

        A CUDA tensor is registered for `Table.pull_to_device`. It is exported as a dma-buf, or else
        needs a peer memory driver. `dma_buf` gives your own descriptor, and the tensor's offset.

        Raises `InvalidError` for an array that is not C-contiguous and writeable.
        """
        if getattr(array, "is_cuda", False):
            return self._on_device.add(self._link, array, dma_buf)
        if dma_buf is not None:
            raise InvalidError("dma_buf needs a CUDA tensor, but this array is in host memory")
        return self._link.register(array)

    def stats(self) -> dict[str, Any]:
        """Counts this process's calls since the client connected. It does no I/O.

        `["tables"][name]` has `version`, `pulls` and `pushes`. The last two have `calls`, `keys`,
        `missing_keys`, `failures`, `slow_calls`, `seconds`, `p50_us`, `p99_us` and `latencies_ns`.
        `["nodes"][name]` has `path`, `quic_requests`, `retries` and `slow_calls`.
        `mneme.prometheus.Collector` exports them.
        """
        return dict(json.loads(self._link.stats()))

    def rdma_stats(self) -> dict[str, int]:
        """Counts `rows_read`, `rows_rejected`, `frames` and `fallbacks` of this process's calls."""
        return dict(json.loads(self._link.rdma_stats()))

    def cache_stats(self) -> dict[str, int]:
        """Counts `hits` and `misses` of the cache of hot rows, and the `bytes` it may fill."""
        return dict(json.loads(self._link.cache_stats()))

    def table(self, name: str) -> Table:
        """Opens a table. Raises `NoTableError`."""
        return Table(self, name)

    def pull_many(
        self,
        keys: Mapping[Target, Any],
        *,
        out: Mapping[Target, Any] | None = None,
        missing: PerTable[str] = "default",
        deadline: float | None = None,
        offsets: Mapping[Target, Any] | None = None,
    ) -> dict[Target, Any]:
        """Pulls from several tables at once: `pull_many({users: [7], items: [1, 2]})`.

        The tables' requests to a node share frames. Returns the rows by table. A table is one that
        this client has opened, or a name. The client keeps the tables of the last 4,096 names open,
        and opens one anew if it was made again. `out` and `missing` are those of `Table.pull`, as
        dicts by table; one `missing` counts for all.

        A table in `offsets` gives the float32 sum of each bag of its keys. A bag has the keys from
        its offset to the next, as in torch's `EmbeddingBag`. The nodes add up large bags.

        Raises the error of the first table that failed; its `others` has the rest.
        """
        bags = None if offsets is None else many.offsets(offsets, keys)
        return _mneme.pull_many(self._link, *many.pulls(keys, out, missing), deadline, bags)

    def pull_many_async(
        self,
        keys: Mapping[Target, Any],
        *,
        out: Mapping[Target, Any] | None = None,
        missing: PerTable[str] = "default",
        deadline: float | None = None,
        offsets: Mapping[Target, Any] | None = None,
    ) -> Call[dict[Target, Any]]:
        """`pull_many` in the background: await it, or take its `result()`."""
        bags = None if offsets is None else many.offsets(offsets, keys)
        return Call(_mneme.begin_pulls(self._link, *many.pulls(keys, out, missing), deadline, bags))

    def push_many(
        self,
        pushes: Mapping[Target, tuple[Any, Any]],
        *,
        mode: PerTable[str] = "gradient",
        step: PerTable[int | None] = None,
        lr: PerTable[float | None] = None,
        deadline: float | None = None,
    ) -> dict[Target, _mneme.Pushed]:
        """Pushes to several tables at once: `push_many({users: (keys, values), ...})`.

        The tables' requests to a node share frames and waits for its disk. Returns what each push
        did. `mode`, `step` and `lr` are those of `Table.push`: one for all, or a dict by table.

        The call is not atomic. It raises the error of the first table that failed, whose `others`
        has the rest; each has its `table` and its own `resume()`. All other tables are applied.
        But nothing is sent if a table cannot be opened, or an array has the wrong type or shape.
        """
        return self._push_all(pushes, many.pushes(pushes, mode, step, lr), deadline)

    def _push_all(
        self, tables: Iterable[Target], pushes: list[Any], deadline: float | None
    ) -> dict[Target, _mneme.Pushed]:
        names = [deferred.name(own[0]) for own in pushes]
        deadline = self._pushes.deferred.wait(self._link, names, deadline)
        try:
            return many.collect(tables, _mneme.push_many(self._link, pushes, deadline))
        finally:
            if writes.counts and pushes and not _is_step(pushes):
                writes.note([own[0] for own in pushes])

    def push_many_async(
        self,
        pushes: Mapping[Target, tuple[Any, Any]],
        *,
        mode: PerTable[str] = "gradient",
        step: PerTable[int | None] = None,
        lr: PerTable[float | None] = None,
        deadline: float | None = None,
    ) -> Call[dict[Target, _mneme.Pushed]]:
        """`push_many` in the background: await it, take its `result()`, or `flush` later.

        The arrays are copied first: they may be changed at once. It waits for room as
        `Table.push_async` does.
        """
        wanted = many.pushes(pushes, mode, step, lr)
        return many.Calls(pushes, self._begin_pushes(wanted, deadline))

    def _begin_pushes(
        self, pushes: Sequence[tuple[Any, ...]], deadline: float | None
    ) -> Sequence[Call[_mneme.Pushed]]:
        """The calls of background pushes, which `flush` waits for."""
        for table, *_ in pushes:
            self._pushes.wait_for_room(deferred.name(table))
        shutdown.watch()
        jobs = self._pushes.deferred.begin(self._link, pushes, deadline, shutdown.handles_sigterm)
        calls: list[Call[_mneme.Pushed]] = [Call(job) for job in jobs]
        for (table, *_), call in zip(pushes, calls):
            self._pushes.add(deferred.name(table), call)
            if writes.counts and not _is_step(pushes):
                call._changes = deferred.name(table)
                writes.note([table])
        return calls

    def create_table(
        self,
        name: str,
        kind: Literal["hashed", "dense"] = "hashed",
        dim: int = 64,
        dtype: object = "f32",
        optimizer: str | None = _ADAGRAD,
        options: Mapping[str, float | str] | None = None,
        rows: int | None = None,
        *,
        key_type: Literal["u64", "string"] = "u64",
        planes: Sequence[tuple[str, object, int]] | None = None,
        shards: int | None = None,
        init: str = "zeros",
        seed: int = 1,
        default: float = 0.0,
        padding_key: int | None = None,
        rounding: Literal["nearest", "stochastic"] | None = None,
        master: bool = False,
        engram: Mapping[str, Any] | None = None,
        max_rows: int | None = None,
        max_bytes: int | None = None,
        durability: Literal["memory", "disk"] = "disk",
        tier: Literal["auto", "dram", "cxl", "disk"] = "auto",
        rdma_reads: bool = True,
        protect: bool | Literal["drop"] = False,
        replicas: int = 1,
        min_replicas: int = 1,
        nodes: int | None = None,
        expected_rows: int | None = None,
        exist_ok: bool = False,
        admit_after: int | None = None,
        sketch_bytes: int | None = None,
        ttl: float | str | datetime.timedelta | None = None,
        evict: Literal["lru", "lfu"] | None = None,
        padded: bool = False,
        signed_keys: bool = False,
    ) -> Table:
        """Makes a table and opens it.

        `kind` is "hashed" (any 64-bit key, rows made on demand) or "dense" (`rows` of them, all
        there from the start). A row has `dim` elements of `dtype`: f32, f16, bf16, f8e4m3, f8e5m2,
        i8 or u8, or the dtype of numpy or torch that is meant; or `planes` of (name, dtype, width),
        one after the other. With `key_type="string"` the keys of a hashed table are strings.

        `optimizer` is what gradients do: sgd, adagrad, rowwise_adagrad, adam, adamw or ftrl, with
        `options` such as `{"lr": 0.1}`; `None` for tables that take no gradients, as those of i8
        and u8 never do. Its state takes memory beside each row.

        `init` makes new rows ("zeros", "constant:V", "uniform:A:B", "normal:MEAN:STD", with
        `seed`); `default` fills the row that an absent key reads as; `padding_key` always
        reads as zeros and ignores pushes. `rounding="stochastic"` and `master=True` keep small
        updates of rows narrower than f32. The first is the default of a new table with an optimizer
        and no master copy. Pushes that would add more than `max_rows` rows or take
        more than `max_bytes` of memory are refused. `engram` is for `mneme.engram.create_table`.
        With `durability="memory"` pushes wait for no disk, and rows end with their node's process.
        `tier` is the memory that the rows lie in. With "disk" the table waits for a sealed version.
        `rdma_reads=False` forbids one-sided RDMA READs. With `protect=True` the table cannot be
        dropped, reset or sealed; `protect="drop"` still allows restores, and new versions once it
        is sealed. With `padded=True` its rows of u8 take Redis values of any length up to 4 B less
        than a row. With `signed_keys=True` exports and data frames give its ids as int64.
        `describe` shows the settings in effect.

        `replicas` is the number of copies of each shard, each on a node of its own. With 2 or more
        the table loses no acknowledged push and is served while any one node fails. A shard refuses
        pushes while it has fewer than `min_replicas` copies. `nodes` places each copy on that many
        nodes, so that a pull asks no more; each needs free memory for four times its part.

        With `admit_after=N` a key gets its row at its Nth gradient or add push, counted in
        `sketch_bytes` of memory. `ttl` removes rows that were not pushed to for so long: seconds, a
        `timedelta`, or a text such as "7d". With `evict` the table removes the rows that were
        pushed to least recently ("lru") or least often ("lfu") instead of refusing new ones.

        `expected_rows` is the size that a hashed table will reach. It decides the table's nodes and
        shards, and is no limit. With `exist_ok=True` a table of this name is opened if it has these
        settings, so that every worker can make the same call. What `Table.set` can change is not
        compared, and stays as it is.

        Raises `InvalidError` naming what is wrong or differs, `TableExistsError`, `LimitError`.
        """
        given = [("values", dtype, dim)] if planes is None else planes
        columns = [(plane, words.dtype(of), width) for plane, of, width in given]
        whole = any(word in ("i8", "u8") for _, word, _ in columns)
        if isinstance(optimizer, _Default) and whole and not options:
            optimizer = None
        rules: dict[str, Any] = {"admit_after": admit_after, "sketch_bytes": sketch_bytes}
        rules |= {"ttl": ttl, "evict": evict}
        wanted = {
            "name": name,
            "kind": kind,
            "key_type": key_type,
            "rows": rows,
            "planes": columns,
            "optimizer": optimizer,
            "options": [(k, str(words.number(v))) for k, v in (options or {}).items()],
            "shards": shards,
            "init": init,
            "seed": seed,
            "default": default,
            "padding_key": padding_key,
            "rounding": rounding,
            "master": master,
            "durability": durability,
            "tier": tier,
            "rdma_reads": rdma_reads,
            "engram": engram,
            "max_rows": max_rows,
            "max_bytes": max_bytes,
            "retention": words.table_options(rules),
        }
        plain = {key: words.number(value) for key, value in wanted.items()}
        copies = (_copies("replicas", replicas), _copies("min_replicas", min_replicas))
        text, expected = json.dumps(plain, default=words.in_json), words.number(expected_rows)
        if isinstance(protect, str) and protect != "drop":
            raise InvalidError(f'protect: {protect!r} is not True, False or "drop"')
        flags = [bool(protect) and protect != "drop", protect == "drop", bool(signed_keys)]
        flags += [bool(padded), type(max_bytes) is int and max_bytes in _UNFILLED]
        self._link.create_table(text, flags, (*copies, _nodes(nodes)), expected, bool(exist_ok))
        return self.table(name)

    def publish(
        self,
        name: str,
        *,
        source: Table | str,
        through: str | None = None,
        cast: object | None = None,
        quantize: Literal["int8", "int4"] | None = None,
        tier: Literal["auto", "dram", "cxl", "disk"] | None = None,
        nodes: int | None = None,
        replace_previous: bool = False,
        min_rows: int = 0,
        force: bool = False,
        no_publish: bool = False,
        shards: int | None = None,
        if_version: int | None = None,
        deadline: float | None = None,
    ) -> int:
        """Publishes the rows of `source` as a new sealed version of the table `name`.

        It does what `mneme table publish NAME --from SOURCE` does, and returns the version's
        number. The table is created if it does not exist. `source` takes pushes meanwhile, and each
        row has the value that it had when it was read. `cast` rounds the rows to a float dtype.
        `quantize` stores each value in 8 or 4 bits instead, which pulls decode to float32.
        With `through`, the name of a repository, no row passes through this process.
        `tier`, `nodes` and `shards` are those of a new table, by default the source's; the size of
        a sealed or dense source decides its shards. A table that exists must have them.
        `replace_previous` first releases the version that is kept for a rollback. `deadline` is
        that of each step, in seconds.

        A version is refused if it is empty, has under half the rows of the table, or brings NaN or
        infinity. `min_rows` takes the place of the half, and `force` accepts any version.
        With `no_publish` the version is only staged, for `Table.publish`. If the table gets another
        version meanwhile, this one replaces it with a warning; with `if_version` it is published
        only over that version.

        Raises `InvalidError` if the tables or values do not fit, `NoTableError`, `LimitError`, and
        `TableStateError` if `name` is being trained. The table then serves what it served before.
        """
        version = version_options(
            cast=cast,
            quantize=quantize,
            shards=shards,
            min_rows=min_rows,
            force=force,
            if_version=if_version,
            no_publish=no_publish,
            replace_previous=replace_previous,
        )
        return self._publish({name: source}, through, tier, nodes, version, deadline)[name]

    def publish_all(
        self,
        sources: Mapping[str, Table | str],
        *,
        through: str | None = None,
        cast: object | None = None,
        quantize: Literal["int8", "int4"] | None = None,
        tier: Literal["auto", "dram", "cxl", "disk"] | None = None,
        nodes: int | None = None,
        replace_previous: bool = False,
        min_rows: int = 0,
        force: bool = False,
        shards: int | None = None,
        deadline: float | None = None,
    ) -> dict[str, int]:
        """`publish` for several tables, each from its source: all switch at once, or none does.

        Returns each table's new version. Readers learn of each table separately, so one may briefly
        see old and new ones: a bundle avoids that.
        """
        version = version_options(
            cast=cast,
            quantize=quantize,
            shards=shards,
            min_rows=min_rows,
            force=force,
            if_version=None,
            no_publish=False,
            replace_previous=replace_previous,
        )
        return self._publish(sources, through, tier, nodes, version, deadline)

    def _publish(
        self,
        sources: Mapping[str, Table | str],
        through: str | None,
        tier: str | None,
        nodes: int | None,
        version: dict[str, Any],
        deadline: float | None,
    ) -> dict[str, int]:
        pairs = [
            (to, of if isinstance(of, str) else of._checked_name()) for to, of in sources.items()
        ]
        self._pushes.wait(name for pair in pairs for name in pair)
        for _, origin in pairs:
            self._pushes.flush(origin, None)
        options: dict[str, Any] = {"through": through, "tier": tier, "nodes": _nodes(nodes)}
        options |= {"version": version, "deadline": deadline}
        with writes.changing(sources):
            reports = json.loads(_mneme.publish_from(self._link, pairs, options))
        for report in reports:
            prefix = f"table '{report['table']}': " if len(reports) > 1 else ""
            for line in report.get("warnings", ()):
                warnings.warn(prefix + words.in_python(line), stacklevel=3)
        return {report["table"]: report["generation"] for report in reports}

    def begin_version(
        self,
        name: str,
        *,
        through: str,
        like: Any = None,
        keys: str | None = None,
        values: str | Sequence[str] | None = None,
        cast: object | None = None,
        quantize: Literal["int8", "int4"] | None = None,
        key_type: Literal["u64", "string"] | None = None,
        dense: bool = False,
        shards: int | None = None,
        replicas: int | None = None,
        tier: Literal["auto", "dram", "cxl", "disk"] | None = None,
        replace_previous: bool = False,
        min_rows: int = 0,
        force: bool = False,
        merge: bool = False,
        if_version: int | None = None,
        no_publish: bool = False,
        deadline: float | None = None,
    ) -> versions.VersionJob:
        """Begins a sealed version that many processes write into the repository `through`.

        If the table does not exist, the commit creates it for rows like those of the frame `like`.
        `cast`, `quantize`, `key_type`, `replicas` and `tier` are as in `import_file`, and with
        `dense` the keys are the row ids from 0 on. A table that exists must agree with these.
        `keys` and `values` name columns, where the rule of `import_file` would take others.

        `shards` is the number of shards of the job and of a new table, a power of two. By default
        the job has as many as the table, or 16 for each node. `replace_previous`, `min_rows`,
        `force`, `if_version`, `no_publish` and `deadline` are those of `publish`, and apply to the
        commit.

        With `merge` the version is made from the one that the table has now: the job's rows replace
        those of their keys, or are added. They pass through the process that commits, which is
        refused if the table has got another version meanwhile.

        Raises `InvalidError`, `NoTableError`, `NotPermittedError`, and `TableStateError` if the
        table is protected or is being trained.
        """
        options = {
            "through": through,
            "key_type": key_type,
            "dense": dense,
            "replicas": None if replicas is None else _copies("replicas", replicas),
            "tier": tier,
            "merge": merge,
            "version": version_options(
                cast=cast,
                quantize=quantize,
                shards=shards,
                min_rows=min_rows,
                force=force,
                if_version=if_version,
                no_publish=no_publish,
                replace_previous=replace_previous,
            ),
            "deadline": deadline,
        }
        self._pushes.wait([name])
        return versions.begin(self, name, like, keys, values, options)

    def import_file(
        self,
        name: str,
        path: str | os.PathLike[str],
        *,
        tensor: str | None = None,
        keys: str | os.PathLike[str] | None = None,
        no_keys: bool = False,
        dtype: object | None = None,
        cast: object | None = None,
        quantize: Literal["int8", "int4"] | None = None,
        tier: Literal["auto", "dram", "cxl", "disk"] | None = None,
        key_type: Literal["u64", "string"] | None = None,
        state: bool = False,
        create: bool = False,
        seal: bool = False,
        no_publish: bool = False,
        min_rows: int = 0,
        force: bool = False,
        on_duplicate: Literal["refuse", "first", "last"] = "refuse",
        values: str | Sequence[str] | None = None,
        skip_bad_rows: bool = False,
        replace: bool = False,
        dry_run: bool = False,
        replicas: int | None = None,
        min_replicas: int | None = None,
        nodes: int | None = None,
        delta: bool = False,
        match: str | None = None,
        prefix: str | None = None,
        padded: bool = False,
        merge: bool = False,
        delete_keys: Any = None,
        if_version: int | None = None,
        replace_previous: bool = False,
        shards: int | None = None,
        deadline: float | None = None,
    ) -> Imported:
        """Brings the rows of a file or folder into a table, as `mneme import` does.

        The file is .safetensors, .npy, .npz, .parquet, or what else the command reads; it is
        checked as a whole before the first row is stored. `tensor` is the tensor or column with the
        rows, where there are several.

        The keys are the column that is named like ids (`id`, `key`, `*_id`, `sku`, `uuid`). `keys`
        names another column, or a .npy file; with `no_keys` the position of a row is its id. The
        values are one vector column, else the numbered columns of one stem, else all numeric
        columns; `values` names them outright. The result says what was taken and what was left out.

        `skip_bad_rows` leaves out rows with a null or an unreadable cell. `replace` replaces all
        rows of a mutable table, with the checks of a version. If it fails, the table gets its old
        rows back, at once or by `Table.rollback`. `dry_run` checks everything, stores nothing and
        returns the first rows.

        `create` makes the table, hashed where there are keys. `seal` publishes the rows as one new
        version; with `no_publish` it waits for `mneme table publish`. `dtype` says what bytes
        without a type are, `on_duplicate` which row of a key counts: "refuse", "first" or "last".
        `min_rows`, `force`, `if_version` and `replace_previous` are those of `publish`. With
        `merge` the version is made from the published one: the file's rows replace those of their
        keys or are added, and the keys `delete_keys` are deleted. It is refused if the table gets
        another version meanwhile.

        `deadline` is that of each step, in seconds. `shards`, `replicas`, `min_replicas` and
        `nodes` are those of `create_table`, and need `create`. `tier` is that of a new table, and a
        later sealed version may repeat it; "disk" needs `seal`.

        `cast` converts the values to a dtype: "f32" for the float64 of pandas. Ids that are strings
        make a table of string ids, unless `key_type` says otherwise. `state` sets the optimizer
        state too, from a file of `Table.export_file(state=True)`. `quantize` stores each value in
        8 or 4 bits, and needs `seal`; the result has the error.

        `delta` applies a file of `Snapshots.export_delta`. `path` may be an "s3://" URL, or a
        "redis://" URL with `match`, the pattern of its keys; `prefix` and `padded` go with that.

        Raises `InvalidError` for a file that the table does not take, `FileError`, `NoTableError`,
        `TableExistsError`, `TableStateError`, `OutOfRangeError`, `LimitError`. A file that is
        refused has changed nothing.
        """
        options = {
            "tensor": tensor,
            "keys": None if keys is None else os.fspath(keys),
            "no_keys": no_keys,
            "dtype": None if dtype is None else words.dtype(dtype),
            "key_type": key_type,
            "state": state,
            "create": create,
            "seal": seal,
            "merge": merge,
            "version": version_options(
                cast=cast,
                quantize=quantize,
                shards=shards,
                min_rows=min_rows,
                force=force,
                if_version=if_version,
                no_publish=no_publish,
                replace_previous=replace_previous,
            ),
            "replicas": None if replicas is None else _copies("replicas", replicas),
            "min_replicas": None if min_replicas is None else _copies("min_replicas", min_replicas),
            "nodes": _nodes(nodes),
            "on_duplicate": on_duplicate,
            "values": files.names(values),
            "skip_bad_rows": skip_bad_rows,
            "replace": replace,
            "dry_run": dry_run,
            "delta": delta,
            "match": match,
            "prefix": prefix,
            "padded": padded,
            "tier": tier,
            "deadline": deadline,
        }
        self._pushes.wait([name])
        deleted = keys_to_delete(delete_keys)
        with writes.changing():
            text = _mneme.import_file(self._link, name, os.fspath(path), options, deleted)
        report = json.loads(text)
        report["warnings"] = files.warn(report.get("warnings", ()), stacklevel=3)
        return Imported(**report)

    def snapshots(
        self, place: str | os.PathLike[str], *, deadline: float | None = None
    ) -> Snapshots:
        """The snapshots in a place: to take, restore, list, verify and delete them.

        `place` is a directory on this host, as a `Path` or a string with a "/", or else the name of
        a repository. `deadline` is that of each step, in seconds.
        """
        shutdown.watch()
        return Snapshots(self._link, place, deadline, self._pushes)

    @property
    def repositories(self) -> Repositories:
        """The cluster's repositories, in which the nodes keep snapshots."""
        return Repositories(self._link)

    def list(self) -> Sequence[dict[str, Any]]:
        """The tables that this client may read: as `mneme table list --json`."""
        self._pushes.wait()
        return [*json.loads(self._link.list_tables())]

    def describe(self, name: str) -> dict[str, Any]:
        """A table's settings in effect, its rows and bytes: as `mneme table describe --json`.

        Raises `NoTableError`.
        """
        self._pushes.wait([name])
        return dict(json.loads(self._link.describe(name)))

    def status(self) -> dict[str, Any]:
        """The cluster's members, nodes and tables: as `mneme status --json`."""
        return dict(json.loads(self._link.status()))

    @property
    def cluster(self) -> Cluster:
        """Repairs, drains, rebalancing and upgrades."""
        return Cluster(self._link)

    @property
    def tenants(self) -> Tenants:
        """The cluster's tenants, with their limits and their use."""
        return Tenants(self._link)

    def drop(self, name: str, *, force: bool = False, timeout: float | None = None) -> None:
        """Removes a table and its rows, or a cache. Raises `NoTableError`.

        It waits `timeout` seconds, or the client's deadline, for the table's views to be closed,
        and then raises an error that names their holders. `force` makes the views invalid.
        """
        self._pushes.wait([name])
        with writes.changing([name]):
            views.drop(self._link, name, force, timeout)

    def erase(
        self,
        tables: str | Table | Sequence[str | Table],
        keys: Any,
        *,
        hash_ids: bool = False,
        dry_run: bool = False,
        release_mutable: bool = False,
        release_previous: bool = False,
        only_named: bool = False,
        deadline: float | None = None,
    ) -> dict[str, Any]:
        """Erases rows from tables and all their versions. Returns what `table erase --json` prints.

        Name each table before those that are published from it. "BUNDLE:TABLE" stands for that
        table in all versions of a bundle. A previous version is rewritten like the published one,
        or deleted with `release_previous`. The mutable rows that a sealed version replaced are
        deleted only with `release_mutable`. It needs the grant admin, and passes the protection.
        With `hash_ids`, the keys are string ids, and the tables have their rows under their
        `string_keys`, as the hashed tables of `mneme.torch.attach` do.

        Raises `TableStateError` while anything in the cluster may still hold the rows. Do what it
        says, and call it again. A dry run lists that under `remaining` instead. With `only_named`,
        rows in tables that are not named, or under the other form of an id, only cause a warning.
        """
        if keys is None:
            raise TypeError("keys: give an array or a list of keys")
        self._pushes.wait()  # the name of a bundle stands for many tables
        given = [tables] if isinstance(tables, (str, Table)) else tables
        names = [own._checked_name() if isinstance(own, Table) else own for own in given]
        flags = {"hash_ids": hash_ids, "dry_run": dry_run, "release_mutable": release_mutable}
        flags |= {"release_previous": release_previous, "only_named": only_named}
        with writes.changing():
            text = _mneme.erase(self._link, names, keys_to_delete(keys, "keys"), flags, deadline)
        report = json.loads(text)
        notices.of_each(report["warnings"])
        if report["remaining"] and not dry_run:
            remaining = words.in_python("; ".join(report["remaining"]))
            raise TableStateError(
                f"the rows may not be gone yet; erase them again after this: {remaining}"
            )
        return dict(report)

    def grant(
        self,
        name: str,
        principal: str,
        level: Level | None,
        *,
        hard: bool = False,
        force: bool = False,
    ) -> Sequence[str]:
        """Lets another client "read", "write" or "admin" a table, by the name in its certificate.

        "red/ann" stands for that name in one tenant only, and "tenant:red" for all clients of a
        tenant. `None` takes the grant away, for a bare name also within every tenant; the logger
        `mneme` then says what access remains. Raises `NotPermittedError` unless this client may. It
        waits for the table's nodes as `Table.set` does, and returns those that were not reached.

        With `hard`, taking a grant away also moves the rows out of the regions that the former
        reader may still have mapped, and waits for that. It then waits for their views, or with
        `force` ends them, as `drop` does.
        """
        if hard and level is not None:
            raise InvalidError("hard=True only applies to a revocation: give level=None")
        self._pushes.wait([name])
        unreached = self._link.grant(name, principal, level)
        if hard:
            self.table(name).compact(wait=True)
            views.wait_for_old_regions(self._link, name, force)
        notices.of_remaining(self._link, "table", name, principal, level)
        return unreached

    def _abandon(self) -> None:
        """Ends at exit without closing the connections, since the peers do not answer."""


def _is_step(pushes: Sequence[tuple[Any, ...]]) -> bool:
    """Whether these are of a step of `mneme.torch`, which tells `writes` their keys itself."""
    return getattr(pushes[0][0], "_is_of_step", False)


def _again(config: str) -> Client:
    """Recreates a pickled client. Stored pickles name this function."""
    return Client(_mneme.Link(config, False))
