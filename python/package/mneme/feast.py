"""An online store for Feast: `online_store: {type: mneme.feast.MnemeOnlineStore}`.

Each feature view has a table, and each entity one row. The row's key is the first 8 bytes of the
SHA-256 of the entity's key. A row holds the next 16 bytes of that digest, the event time, and the
features: each a hash of its name, its length and its protobuf. Features can thus be added to a view
and removed from it without a new table. If the registry keeps versions online, the version is part
of the digest, so each version has its own rows.
"""

from __future__ import annotations

import contextlib
import datetime
import functools
import hashlib
import os
import re
import struct
import threading
import warnings
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Literal, NamedTuple, TypeVar

import numpy as np
from feast.infra.key_encoding_utils import serialize_entity_key
from feast.infra.online_stores.online_store import OnlineStore
from feast.protos.feast.types.Value_pb2 import Value
from feast.repo_config import FeastConfigBaseModel

from mneme.client import Client, connect
from mneme.errors import InvalidError, NoTableError, TableExistsError
from mneme.table import Table

__all__ = ["MnemeOnlineStore", "MnemeOnlineStoreConfig"]

T = TypeVar("T")

#: The tag by which a feature view chooses its own `row_bytes`.
ROW_BYTES_TAG = "mneme.row_bytes"

#: The entities of one pull and push.
ENTITIES_AT_ONCE = 8192

#: The start of a row: the entity's digest, the event time in microseconds, the number of features.
_HEAD = struct.Struct("<16sqH")
#: The start of a feature: the hash of its name, and the length of its value.
_FEATURE = struct.Struct("<4sH")

_EPOCH = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
_MICROSECOND = datetime.timedelta(microseconds=1)


class MnemeOnlineStoreConfig(FeastConfigBaseModel):
    """The keys of `online_store` in `feature_store.yaml`."""

    type: Literal["mneme.feast.MnemeOnlineStore"] = "mneme.feast.MnemeOnlineStore"
    #: The cluster's `client.toml`, relative to the repository. By default `mneme.connect` finds it.
    config: str | None = None
    #: The row size of a new table. An entity takes 26 B, and each feature 6 B and its value.
    row_bytes: int = 512
    #: The copies of each shard of a new table.
    replicas: int = 1
    #: The durability of a new table.
    durability: Literal["memory", "disk"] = "disk"


class _Row(NamedTuple):
    digest: bytes
    event_us: int
    #: The protobuf of each feature, by the hash of its name.
    values: dict[bytes, bytes]
    #: Whether it is the row from before versions were on.
    is_inherited: bool = False

    @classmethod
    def read(cls, row: bytes) -> _Row | None:
        """Returns `None` for the zeros that answer a missing key."""
        digest, event_us, count = _HEAD.unpack_from(row)
        values, at = {}, _HEAD.size
        for _ in range(count):
            name, length = _FEATURE.unpack_from(row, at)
            at += _FEATURE.size + length
            values[name] = row[at - length : at]
        return cls(digest, event_us, values) if any(digest) else None

    def size(self) -> int:
        return _HEAD.size + sum(_FEATURE.size + len(value) for value in self.values.values())

    def write(self, row_bytes: int) -> bytes:
        head = _HEAD.pack(self.digest, self.event_us, len(self.values))
        features = (_FEATURE.pack(name, len(value)) + value for name, value in self.values.items())
        return b"".join([head, *features]).ljust(row_bytes, b"\0")


@functools.lru_cache(maxsize=4096)
def _hash(feature: str) -> bytes:
    return hashlib.sha256(feature.encode()).digest()[:4]


def _by_hash(view: Any, others: Iterable[str] = ()) -> dict[bytes, str]:
    """The names of a view's features and of `others`, by their hashes."""
    names: dict[bytes, str] = {}
    for name in (*(feature.name for feature in view.features), *others):
        if (first := names.setdefault(_hash(name), name)) != name:
            raise InvalidError(f"the features {first!r} and {name!r} hash alike: rename one")
    return names


def _table_name(project: str, view: str) -> str:
    """`feast.PROJECT.VIEW`. A hash takes the place of what a name cannot hold."""
    name = f"feast.{project}.{view}"
    if re.fullmatch(r"feast\.[\w-]+\.[\w-]+", name, re.ASCII) and len(name) <= 128:
        return name
    start = re.sub(r"[^\w.-]", "_", name, flags=re.ASCII)[:100]
    return f"{start}.{hashlib.sha256(repr((project, view)).encode()).hexdigest()[:16]}"


def _microseconds(time: datetime.datetime) -> int:
    """A time without a zone is in UTC, as everywhere in Feast."""
    aware = time if time.tzinfo else time.replace(tzinfo=datetime.UTC)
    return (aware - _EPOCH) // _MICROSECOND


def _version(config: Any, view: Any) -> int | None:
    """The version of a view that is meant, or `None` if the registry keeps no versions online."""
    if not getattr(config.registry, "enable_online_feature_view_versioning", False):
        return None
    asked: int | None = view.projection.version_tag
    return asked if asked is not None else view.current_version_number or 0


def _find(table: Table, digests: Sequence[bytes]) -> list[_Row | None]:
    rows = table.pull(np.array([_key(digest) for digest in digests], np.uint64))
    return [_Row.read(row.tobytes()) for row in rows]


def _of_version(digest: bytes, version: int) -> bytes:
    return hashlib.sha256(b"%s@v%d" % (digest, version)).digest()


def _key(digest: bytes) -> int:
    return int.from_bytes(digest[:8], "little")


def _pull(
    table: Table, config: Any, view: Any, entities: Iterable[Any]
) -> tuple[list[int], list[bytes], list[_Row | None]]:
    """The key of each entity's row, the digest that tells it from others of that key, and the row.

    Until a version or an earlier one has a row for an entity, it has the one from before versions
    were on.
    """
    form, version = config.entity_key_serialization_version, _version(config, view)
    plain = own = [hashlib.sha256(serialize_entity_key(key, form)).digest() for key in entities]
    if version is not None:
        own = [_of_version(digest, version) for digest in plain]
    rows = _find(table, own)
    if version is not None and (absent := [at for at, row in enumerate(rows) if row is None]):
        found = zip(absent, _find(table, [plain[at] for at in absent]))
        old = {at: row for at, row in found if row is not None and row.digest == plain[at][8:24]}
        for earlier in range(version):
            if old:
                newer = _find(table, [_of_version(plain[at], earlier) for at in old])
                old = {at: row for (at, row), new in zip(old.items(), newer) if new is None}
        for at, row in old.items():
            rows[at] = row._replace(digest=own[at][8:24], is_inherited=True)
    return [_key(digest) for digest in own], [digest[8:24] for digest in own], rows


def _config_file(config: Any) -> str | None:
    """A relative path starts at the repository, or else at the working directory."""
    given: str | None = config.online_store.config
    if given is None or config.repo_path is None:
        return given
    found = os.path.join(config.repo_path, given)
    return given if os.path.exists(given) and not os.path.exists(found) else found


def _write(table: Table, config: Any, view: Any, data: Sequence[Any]) -> None:
    table = table._without_staleness()
    keys, digests, found = _pull(table, config, view, (entity for entity, *_ in data))
    known = _by_hash(view, {name for _, values, *_ in data for name in values})
    rows, changed = dict(zip(keys, found)), {}
    for key, digest, (entity, values, time, _) in zip(keys, digests, data):
        event_us, before = _microseconds(time), rows[key]
        if before is not None and before.digest != digest:
            raise InvalidError(
                f"view '{view.name}': another entity has the same row key as {entity}"
            )
        kept = {k: v for k, v in before.values.items() if k in known} if before else {}
        new = {_hash(name): value.SerializeToString() for name, value in values.items()}
        if before is None or before.event_us <= event_us:
            row = _Row(digest, event_us, {**kept, **new})
        elif before.is_inherited:
            row = _Row(digest, before.event_us, {**new, **kept})
        else:
            continue
        rows[key] = changed[key] = row
        if row.size() > table.dim:
            raise InvalidError(
                f"view '{view.name}': an entity's features take {row.size()} B, and a row of table "
                f"'{table.name}' has {table.dim} B: drop the table, raise row_bytes or the view's "
                f"tag {ROW_BYTES_TAG}, then apply and materialize again"
            )
    if changed:
        payload = b"".join(row.write(table.dim) for row in changed.values())
        records = np.frombuffer(payload, np.uint8).reshape(-1, table.dim)
        table.push(np.array(list(changed), np.uint64), records, mode="assign")


class MnemeOnlineStore(OnlineStore):
    """Keeps the features of each view in a table named `feast.PROJECT.VIEW`."""

    #: Tells Feast that references such as `view@v1:feature` can be read.
    _versioned_read_supported = True

    def __init__(self) -> None:
        self._client: Client | None = None
        self._tables: dict[str, Table] = {}
        # A lock for each process, because one that is held at a fork stays held in the child.
        self._connecting: dict[int, threading.Lock] = {}

    def __reduce__(self) -> tuple[Any, ...]:
        """Workers that get a copy connect by themselves."""
        return type(self), ()

    def _connect(self, config: Any) -> Client:
        with self._connecting.setdefault(os.getpid(), threading.Lock()):
            if self._client is None:
                self._client = connect(_config_file(config))
            return self._client

    def _on_table(self, config: Any, view: Any, call: Callable[[Table], T]) -> T:
        """Calls with the view's table. Another process may have dropped it and made a new one."""
        name = _table_name(config.project, view.name)
        if (table := self._tables.get(name)) is not None:
            with contextlib.suppress(NoTableError):
                return call(table)
        table = self._connect(config).table(name)
        self._check(table)
        self._tables[name] = table
        return call(table)

    @staticmethod
    def _check(table: Table) -> None:
        if table.dtype != np.uint8 or table.dim < _HEAD.size or table.key_type != "u64":
            raise InvalidError(f"table '{table.name}' was not made by Feast: rename it or the view")

    def online_write_batch(
        self, config: Any, table: Any, data: Sequence[Any], progress: Callable[[int], Any] | None
    ) -> None:
        """Stores the features of entities, unless their rows have a later event time."""
        for first in range(0, len(data), ENTITIES_AT_ONCE):
            piece = data[first : first + ENTITIES_AT_ONCE]
            write = functools.partial(_write, config=config, view=table, data=piece)
            self._on_table(config, table, write)
            if progress:
                progress(len(piece))

    def online_read(
        self,
        config: Any,
        table: Any,
        entity_keys: Sequence[Any],
        requested_features: Sequence[str] | None = None,
    ) -> list[tuple[datetime.datetime | None, dict[str, Any] | None]]:
        """The event time and the features of each entity, or `(None, None)` if it has none."""
        _, digests, rows = self._on_table(
            config, table, lambda own: _pull(own, config, table, entity_keys)
        )
        wanted = requested_features or [feature.name for feature in table.features]
        names = {_hash(name): name for name in wanted}
        found: list[tuple[datetime.datetime | None, dict[str, Any] | None]] = []
        for digest, row in zip(digests, rows):
            if row is None or row.digest != digest or not row.values:
                found.append((None, None))
                continue
            values = {names[k]: Value.FromString(v) for k, v in row.values.items() if k in names}
            found.append((_EPOCH + row.event_us * _MICROSECOND, values))
        return found

    def update(
        self,
        config: Any,
        tables_to_delete: Sequence[Any],
        tables_to_keep: Sequence[Any],
        entities_to_delete: Sequence[Any],
        entities_to_keep: Sequence[Any],
        partial: bool,
    ) -> None:
        """Creates the tables of new views, and drops those of deleted ones."""
        client, options = self._connect(config), config.online_store
        kept = {view.name for view in tables_to_keep}
        self.teardown(config, [view for view in tables_to_delete if view.name not in kept], [])
        for view in (view for view in tables_to_keep if getattr(view, "online", True)):
            _by_hash(view)
            name = _table_name(config.project, view.name)
            row_bytes = int((view.tags or {}).get(ROW_BYTES_TAG, options.row_bytes))
            if row_bytes < _HEAD.size:
                raise InvalidError(f"view '{view.name}': row_bytes must be at least {_HEAD.size}")
            with contextlib.suppress(TableExistsError):
                client.create_table(
                    name,
                    dim=row_bytes,
                    dtype="u8",
                    replicas=options.replicas,
                    durability=options.durability,
                )
            table = client.table(name)
            self._check(table)
            self._tables[name] = table
            if table.dim != row_bytes:
                line = f"table '{name}' keeps its rows of {table.dim} B until it is dropped"
                warnings.warn(line, stacklevel=2)

    def teardown(self, config: Any, tables: Sequence[Any], entities: Sequence[Any]) -> None:
        """Drops the tables of these views."""
        for view in tables:
            name = _table_name(config.project, view.name)
            self._tables.pop(name, None)
            with contextlib.suppress(NoTableError):
                self._check(self._connect(config).table(name))
                self._connect(config).drop(name)
