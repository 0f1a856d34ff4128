"""Caches: values of any size, put once by name and evicted by least recent use."""

from __future__ import annotations

import json
import warnings
from collections.abc import Iterable, Mapping
from typing import Any, Literal

from mneme import _mneme, words

Name = str | bytes
Layout = Mapping[str, Any]


class Cache:
    """A cache of a cluster: `Client.cache` opens one.

    A **name** is bytes of any length, or a string, which counts as its UTF-8. A **value** is a
    buffer, or a list of buffers that follow one another. A **buffer** is contiguous host memory:
    bytes, a memoryview, a numpy array or a tensor.

    A get returns all bytes of one finished put of that name, or a miss. A node that does not answer
    within `deadline` seconds causes misses for its own names, which `failures` counts. A permanent
    failure raises, such as `UnavailableError` for a revoked certificate.

    The names of one call count as used together, the first most recently. So a prompt whose blocks
    are named in order loses its last blocks first.

    Threads may share a cache. A forked child and an unpickled copy make connections of their own.
    """

    def __init__(self, client: Caches, name: str, layout: Layout | None = None) -> None:
        self._arguments = (client, name, None if layout is None else dict(layout))
        self._link = _mneme.CacheLink(client._link, name, None if layout is None else _json(layout))

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), self._arguments

    def __repr__(self) -> str:
        return f"<mneme.Cache '{self.name}'>"

    @property
    def name(self) -> str:
        """The cache's name."""
        return self._arguments[1]

    @property
    def layout(self) -> dict[str, Any]:
        """The layout that the cache was created with."""
        return dict(json.loads(self._link.settings()[0]))

    @property
    def value_bytes_max(self) -> int:
        """The length of the largest value."""
        return self._link.settings()[1]

    @property
    def failures(self) -> int:
        """The names for which no node gave an answer, in the calls of this object."""
        return self._link.failures()

    @property
    def last_failures(self) -> dict[str, str]:
        """The last message of each kind of failure that was returned as a miss or as False."""
        return self._link.last_failures()

    def put(
        self, names: Iterable[Name], values: Iterable[Any], deadline: float | None = None
    ) -> list[bool]:
        """Stores values. A name that has a value keeps it.

        The result is True for a name that was stored, had a value, or is being put by another call.
        Raises `LimitError` for a value over `value_bytes_max`, before anything is stored.
        """
        return self._link.put(_names(names), values, deadline)

    def get(
        self, names: Iterable[Name], into: Iterable[Any], deadline: float | None = None
    ) -> list[int | None]:
        """Reads each value into its buffers, and returns its length.

        The result is None for a miss, and for a value that is longer than its buffers. Their
        contents are undefined then. Nothing touches the buffers after the call has ended.
        """
        return self._link.get(_names(names), into, deadline)

    def exists(self, names: Iterable[Name], deadline: float | None = None) -> list[bool]:
        """Whether each name has a value. This counts as a use of the value."""
        return self._link.exists(_names(names), deadline)

    def touch(self, names: Iterable[Name], deadline: float | None = None) -> list[bool]:
        """Like `exists`, but counts no hits or misses.

        After a put of further blocks of a prompt, touch all its blocks, so that the earlier ones
        outlast the new ones.
        """
        return self._link.touch(_names(names), deadline)

    def locate(
        self, names: Iterable[Name], deadline: float | None = None
    ) -> list[dict[str, Any] | None]:
        """For each value its `length`, `node` and `tier`, and the `path` and `predicted_us` of a
        get by this client; None for a miss. The prediction leaves out a read from tier `disk`."""
        return list(json.loads(self._link.locate(_names(names), deadline)))

    def delete(self, names: Iterable[Name], deadline: float | None = None) -> list[bool]:
        """Deletes values, and returns whether each name had one."""
        return self._link.delete(_names(names), deadline)

    def describe(self) -> dict[str, Any]:
        """Settings, contents and counts: as `mneme cache describe --json`."""
        return dict(json.loads(self._link.describe()))


class Caches:
    """The calls of `Client` that concern caches."""

    _link: _mneme.Link

    def cache(self, name: str, layout: Layout | None = None) -> Cache:
        """Opens a cache. `layout` is the one that this program expects; None accepts any.

        Raises `NoTableError`, and `InvalidError` naming the field if the cache has another layout.
        """
        cache = Cache(self, name, layout)
        cache._link.settings()
        return cache

    def create_cache(
        self,
        name: str,
        bytes: int | str,
        layout: Layout | None = None,
        *,
        disk_bytes: int | str | None = None,
        piece: int | str = "64KiB",
        shards: int | None = None,
        tier: Literal["auto", "dram", "cxl"] = "auto",
        exist_ok: bool = False,
    ) -> Cache:
        """Makes a cache of `bytes`, such as "512GiB", and opens it. It takes its memory at once.

        `layout` says what the values are, and never changes. Values take whole pieces of `piece`
        bytes. With `exist_ok=True` a cache of this name and layout is opened, whatever its size.
        `Client.drop` removes it.

        `disk_bytes`, at least `bytes`, is room for cold values on nodes with a `--cache-dir`.

        Raises `InvalidError`, `TableExistsError`, `LimitError`.
        """
        new = {
            "bytes": str(words.number(bytes)),
            "disk_bytes": str(words.number(disk_bytes or 0)),
            "layout": _json({} if layout is None else layout),
            "piece": str(words.number(piece)),
            "shards": shards,
            "tier": tier,
            "exist_ok": bool(exist_ok),
        }
        _mneme.create_cache(self._link, name, new)
        cache = self.cache(name, layout)
        if exist_ok and disk_bytes and not cache.describe()["disk_bytes"]:
            why = "drop it and create it again to give it one"
            warnings.warn(f"cache '{name}' exists without a disk: {why}", stacklevel=2)
        return cache

    def caches(self) -> list[dict[str, Any]]:
        """The caches that this client may read: as `mneme cache list --json`."""
        return list(json.loads(_mneme.list_caches(self._link)))


def _json(layout: Layout) -> str:
    if not isinstance(layout, Mapping):
        raise TypeError(f"layout has type {type(layout).__name__}: give a dict")
    return json.dumps(dict(layout), default=words.in_json)


def _names(names: Iterable[Name]) -> list[bytes]:
    if isinstance(names, (str, bytes, bytearray)):
        raise TypeError("names: a single name is not a list of names; write [name]")
    # A memoryview refuses a number, of which `bytes` would make zeros.
    return [n.encode() if isinstance(n, str) else bytes(memoryview(n)) for n in names]
