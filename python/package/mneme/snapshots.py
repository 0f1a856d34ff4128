"""Snapshots: checkpoints of training, backups, and deltas for serving.

snapshots = client.snapshots("./checkpoints")
pending = snapshots.begin(["users", "items"], name="step-100", since="latest")
...  # training goes on
pending.wait()
"""

from __future__ import annotations

import json
import os
import threading
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from mneme import _mneme, files, notices, words, writes
from mneme.calls import Pushes
from mneme.errors import DeadlineError, InvalidError, MnemeError
from mneme.table import Table, after_reset

#: How long a wait blocks before Python's signal handlers run, in seconds.
_WAIT_STEP_S = 0.05

Tables = str | Table | Sequence[str | Table]


@dataclass(frozen=True)
class Created:
    """A snapshot that was taken, as `mneme snapshot create --json` prints it."""

    #: The snapshot as PLACE@NAME.
    snapshot: str
    name: str
    tables: list[str]
    rows: int
    #: The snapshot that the rows were compared with.
    since: str | None
    #: The rows that were written. The others equal those of the base snapshot.
    written_rows: int
    #: The size of the new files, including the list of all keys with their hashes.
    written_bytes: int
    #: How long `begin` took, in milliseconds.
    begin_ms: float
    #: Why tables were written in full although `since` was given, and why it was taken again.
    warnings: list[str]


class PendingSnapshot:
    """A snapshot whose points are fixed, and whose files are being written.

    Closing the client waits for it, and raises its error if no `wait` has raised that.
    """

    def __init__(self, link: _mneme.Link, native: _mneme.PendingSnapshot) -> None:
        self._link = link
        self._native = native
        self._process = os.getpid()
        self._lock = threading.Lock()
        self._outcome: Created | MnemeError | None = None
        self._is_cancelled = False
        _unreported.add(self)

    @property
    def name(self) -> str:
        """The snapshot's name."""
        return self._native.name

    def done(self) -> bool:
        """Whether `wait` would return or raise at once."""
        return self._native.wait_for(0)

    def cancel(self) -> None:
        """Gives the snapshot up, unless it is nearly complete. Its files are removed."""
        self._is_cancelled = True
        self._native.cancel()

    def wait(self, timeout: float | None = None) -> Created:
        """Waits until the files are durable and the snapshot can be restored.

        Raises `SnapshotError` if it was aborted. Raises `DeadlineError` after `timeout` seconds;
        the snapshot then goes on.
        """
        until = time.monotonic() + (float("inf") if timeout is None else timeout)
        while not self._native.wait_for(min(_WAIT_STEP_S, until - time.monotonic())):
            if time.monotonic() >= until:
                raise DeadlineError(f"snapshot '{self.name}' is not complete after {timeout} s")
        with self._lock:
            if self._outcome is None:
                try:
                    self._outcome = Created(**json.loads(self._native.take()))
                except MnemeError as error:
                    self._outcome = error
                _unreported.discard(self)
        if isinstance(self._outcome, MnemeError):
            raise self._outcome
        return self._outcome


#: The snapshots whose outcome `wait` has not returned or raised yet.
_unreported: set[PendingSnapshot] = set()


def finish_snapshots(link: _mneme.Link | None) -> list[MnemeError]:
    """Waits for the unreported snapshots of one client or of all, and returns their errors."""
    errors = []
    for snapshot in list(_unreported):
        if snapshot._process == os.getpid() and link in (None, snapshot._link):
            try:
                snapshot.wait()
            except MnemeError as error:
                if not snapshot._is_cancelled:
                    errors.append(error)
    return errors


def _names(tables: Tables | None) -> list[str]:
    listed = [tables] if isinstance(tables, (str, Table)) else tables or ()
    return [table if isinstance(table, str) else table._checked_name() for table in listed]


def _group(given: str | int | None) -> str | None:
    return None if given is None else str(given)


def _count(name: str, given: Any) -> int:
    count = words.number(given)
    if isinstance(count, bool) or not isinstance(count, int) or not 0 < count < 2**32:
        raise InvalidError(f"{name}: {given!r} is not a whole number of at least 1")
    return count


def _every(given: int | None) -> int | None:
    return None if given is None else _count("full_every", given)


class Snapshots:
    """The snapshots in one place. `Client.snapshots` makes one.

    The name "latest" stands for the newest complete snapshot. All calls raise `SnapshotError` if
    the place fails, a file is damaged, or a name is taken or unknown.
    """

    def __init__(
        self,
        link: _mneme.Link,
        place: str | os.PathLike[str],
        deadline: float | None,
        _pushes: Pushes | None = None,
    ) -> None:
        if not isinstance(place, str):
            place = os.path.join(os.path.abspath(files.local_path("place", place)), "")
        self._native = _mneme.Snapshots(link, place, deadline)
        #: The options of the bundle's version that `restore` makes, for `Client.publish_bundle`.
        self._into: dict[str, Any] | None = None
        #: Whether `restore` only checks the erasures, for `mneme.torch.load`.
        self._checks_erasures = False
        self._link, self._pushes = link, _pushes or Pushes()

    def __repr__(self) -> str:
        return f"<mneme.Snapshots in {self._native.place()}>"

    def begin(
        self,
        tables: Tables,
        *,
        name: str | None = None,
        since: str | None = None,
        group: str | int | None = None,
        full_every: int | None = None,
    ) -> PendingSnapshot:
        """Begins a snapshot, and returns as soon as the point of every shard is fixed.

        It has every push that was acknowledged before the call, and none that is made afterwards.
        The client's background pushes are waited for first. `name` must be new; by default it
        is made from the time. With `since` only the rows that differ from that snapshot are
        written; "latest" gives a full snapshot if there is none yet, and every `full_every`-th time
        (14), so that deleted rows go with the snapshots before it.

        Files in a directory are private to their owner. `group` shares the directory with a group
        of users, who may then read, add and delete its snapshots, also later ones.
        """
        self._pushes.wait(_names(tables))
        begun = self._native.begin(_names(tables), name, since, _group(group), _every(full_every))
        return PendingSnapshot(self._link, begun)

    def create(
        self,
        tables: Tables,
        *,
        name: str | None = None,
        since: str | None = None,
        group: str | int | None = None,
        full_every: int | None = None,
    ) -> Created:
        """Takes a snapshot with the options of `begin`, and waits until it is complete.

        It is taken again, up to four times, if pushes had to wait for it too long, or if a node
        fails or a shard moves meanwhile. The result's `warnings` say so.
        """
        self._pushes.wait(_names(tables))
        report = self._native.create(_names(tables), name, since, _group(group), _every(full_every))
        return Created(**json.loads(report))

    def create_all(
        self,
        *,
        name: str | None = None,
        since: str | None = None,
        group: str | int | None = None,
        full_every: int | None = None,
        keep: int | None = None,
    ) -> dict[str, Any]:
        """Takes a snapshot of all tables, and returns what `snapshot create --all --json` prints.

        An admin takes those of all tenants, and a backup of the catalogue. `keep` verifies the
        snapshot, and then deletes all but the caller's newest `keep` snapshots of all tables.

        If a table cannot be taken, the snapshot has the others, and `SnapshotError` names it.
        """
        kept = None if keep is None else _count("keep", keep)
        self._pushes.wait()
        report = self._native.create_all(name, since, _group(group), _every(full_every), kept)
        return dict(json.loads(report))

    def restore(
        self,
        name: str = "latest",
        *,
        all: bool = False,
        tables: Tables | None = None,
        rename: str | Mapping[str, str] | None = None,
        replace: bool = False,
        replace_previous: bool = False,
        seal: bool = False,
        shards: int | None = None,
        replicas: int | None = None,
        nodes: int | None = None,
        tier: Literal["auto", "dram", "cxl", "disk"] | None = None,
        cast: object | None = None,
        quantize: Literal["int8", "int4"] | None = None,
        min_rows: int = 0,
        force: bool = False,
        if_version: int | None = None,
        no_publish: bool = False,
        grants: bool = False,
        rows_only: bool = False,
        refuse_erased: bool = False,
        dry_run: bool = False,
        erased_keys: Any = None,
        hash_ids: bool = False,
        allow_erased: bool = False,
    ) -> dict[str, Any]:
        """Restores a snapshot's tables, and returns what `mneme snapshot restore --json` prints.

        `tables` chooses some of them. `rename` is the new name of the only table, or maps old names
        to new ones. `replace` replaces the rows of tables that exist, and `replace_previous` first
        releases the version that a sealed table keeps for a rollback. `seal` makes sealed versions
        for serving. `shards`, `replicas` and `tier` of new tables are by default the snapshot's.
        `nodes` places each copy of a new table on that many nodes. `rows_only` leaves the optimizer
        state and the ages of rows out, so that a table that is replaced may have another optimizer.
        `dry_run` makes the checks, and changes nothing.

        A snapshot that is older than an erasure of one of its tables raises `TableStateError`,
        unless `erased_keys` lists all keys that were erased from that table. Their rows are left
        out. It maps names of tables to keys, or is the keys of the only table; `hash_ids` is as in
        `Client.erase`. `allow_erased` brings the rows back, with a warning, unless `refuse_erased`
        overrides it.

        All sealed versions are published at once, or none is. `cast`, `quantize`, `min_rows`,
        `force`, `if_version` and `no_publish` apply to them as in `Client.publish`. `grants` gives
        the tables their grants from a snapshot of `create_all`, and needs the role `admin`.

        With `all`, "latest" is the caller's newest snapshot of `create_all`. For an admin, a
        cluster that has never had a table first gets its tenants, quotas, grants and repositories.

        Raises `TableExistsError`, `TableStateError`, `InvalidError` or `LimitError` before anything
        has changed.
        """
        options = {
            "all": all,
            "tables": _names(tables),
            "names": [(None, rename)] if isinstance(rename, str) else [*(rename or {}).items()],
            "replace": replace,
            "seal": seal,
            "grants": grants,
            "rows_only": rows_only,
            "allow_erased": allow_erased and not refuse_erased,
            "erased_keys": [*files.keys_by_table(erased_keys).items()],
            "hash_ids": hash_ids,
            "checks_erasures": self._checks_erasures,
            "dry_run": dry_run,
            "version": files.version_options(
                cast=cast,
                quantize=quantize,
                shards=None if shards is None else _count("shards", shards),
                min_rows=min_rows,
                force=force,
                if_version=if_version,
                no_publish=no_publish,
                replace_previous=replace_previous,
            ),
            "replicas": None if replicas is None else _count("replicas", replicas),
            "nodes": None if nodes is None else _count("nodes", nodes),
            "tier": tier,
        }
        self._pushes.wait()
        with writes.changing():
            text = self._native.restore(name, options, self._into)
        if self._checks_erasures:
            return {}
        report = dict(json.loads(text))
        for call in after_reset:
            call()
        files.warn(report["warnings"], stacklevel=3)
        return report

    def list(self) -> Sequence[dict[str, Any]]:
        """All snapshots, the oldest first, as `mneme snapshot list --json` prints them."""
        return [*json.loads(self._native.list())]

    def verify(self, name: str = "latest") -> dict[str, Any]:
        """Reads a whole snapshot, and checks every chunk and the hash of every row."""
        return dict(json.loads(self._native.verify(name)))

    def delete(self, *names: str) -> dict[str, Any]:
        """Deletes snapshots. Files that later snapshots need stay until those are deleted."""
        return dict(json.loads(self._native.delete([*names])))

    def prune(self, keep: int, *, dry_run: bool = False) -> dict[str, Any]:
        """Deletes all but the newest `keep` intact snapshots of each set of tables.

        It also deletes unfinished snapshots that were begun more than a day ago.
        """
        return dict(json.loads(self._native.prune(_count("keep", keep), dry_run)))

    def export_delta(
        self,
        table: str | Table,
        path: str | os.PathLike[str],
        *,
        since: str,
        until: str = "latest",
        state: bool = False,
    ) -> dict[str, Any]:
        """Writes the rows that differ between two snapshots to a .safetensors or .parquet file.

        `Client.import_file(delta=True)` applies it. `state` includes the optimizer state.
        """
        [name] = _names(table)
        report = self._native.export_delta(name, os.fspath(path), since, until, state)
        return dict(json.loads(report))


class Repositories:
    """The places for snapshots that the nodes write and read: `Client.repositories`.

    Only an admin of the cluster may add, remove and grant.
    """

    def __init__(self, link: _mneme.Link) -> None:
        self._link = link

    def add(
        self,
        name: str,
        url: str | os.PathLike[str],
        *,
        group: str | int | None = None,
        read_only: bool = False,
    ) -> None:
        """Adds a directory that all nodes share, or "s3://BUCKET/PREFIX".

        Every live node writes, reads and deletes a file there. If one cannot write, the repository
        is read-only, and the logger `mneme` says why. `read_only` makes it so without the test.
        `group` shares a directory with a group of users on the nodes' hosts. Raises
        `SnapshotError`, and adds nothing, if a live node cannot list it.
        """
        url = os.fspath(url)
        notices.of_each(_mneme.set_repository(self._link, name, url, _group(group), read_only))

    def list(self) -> Sequence[dict[str, Any]]:
        """The repositories that this client may read, as `mneme repository list --json` prints."""
        return [*json.loads(_mneme.list_repositories(self._link))]

    def remove(self, name: str) -> None:
        """Forgets a repository and its grants. Its snapshots are not deleted."""
        _mneme.set_repository(self._link, name, None, None, False)

    def grant(
        self, name: str, principal: str, level: Literal["read", "write", "admin"] | None
    ) -> None:
        """Lets a client list and restore, also create, or also delete. `None` revokes.

        `principal` is "ann", "red/ann" or "tenant:red", as for `Client.grant`.
        """
        _mneme.grant_repository(self._link, name, principal, level)
        notices.of_remaining(self._link, "repository", name, principal, level)
