"""What the adapters for the KV caches of inference engines have in common."""

from __future__ import annotations

import hashlib
import json
import logging
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Optional, TypeVar, Union

import numpy as np
import numpy.typing as npt

from mneme._mneme import Registration
from mneme.caches import Cache, Name
from mneme.client import connect
from mneme.errors import InvalidError, MnemeError, NoTableError, TableExistsError

Buffers = Sequence[npt.NDArray[np.uint8]]
T = TypeVar("T")

log = logging.getLogger("mneme")


class Store:
    """A cache as an engine uses it. Once it is open, every failure is a miss, and is counted.

    `engine_layout` is what the engine says of its blocks, and `layout` adds to it or overrides it.
    Each field of the cache's own layout must agree. Names begin with a digest of the whole, so
    engines that differ in a field which the cache leaves open never read each other's values.
    """

    def __init__(
        self,
        engine_layout: Mapping[str, Any],
        cache: str,
        *,
        layout: Optional[Mapping[str, Any]] = None,
        bytes: Union[int, str, None] = None,
        config: Optional[str] = None,
        client: Optional[Mapping[str, Any]] = None,
        deadline: Optional[float] = None,
    ) -> None:
        given = json.loads(json.dumps({**engine_layout, **(layout or {})}))
        whole = json.dumps([engine_layout, layout or {}], sort_keys=True).encode()
        self._prefix = hashlib.sha256(whole).digest()[:16] if engine_layout else b""
        self._deadline = deadline
        self._lock = threading.Lock()
        self._failures = 0
        self._told: set[type] = set()
        self._registered: list[Registration] = []
        self.client = connect(config, **(client or {}))
        try:
            self.cache = self._open(cache, given, bytes)
            # An engine that says nothing leaves the whole layout to its operator.
            if engine_layout:
                _check(self.cache, given)
            elif layout is not None:
                self.cache = self.client.cache(cache, given)
            self._value_bytes_max = self.cache.value_bytes_max
        except BaseException:
            self.client.close()
            raise

    def _open(self, name: str, layout: Mapping[str, Any], size: Union[int, str, None]) -> Cache:
        try:
            return self.client.cache(name)
        except NoTableError:
            if size is None:
                raise
        try:
            return self.client.create_cache(name, size, layout, exist_ok=True)
        except TableExistsError:
            return self.client.cache(name)

    @property
    def failures(self) -> int:
        """The names whose transfer failed, and became a miss."""
        try:
            return self._failures + self.cache.failures
        except MnemeError:
            return self._failures

    def register(self, pool: npt.NDArray[Any]) -> None:
        """Lets an RDMA device write into the engine's host pool, where there is one."""
        self._registered.append(self.client.register(pool))

    def put(self, names: Sequence[Name], values: Sequence[Buffers]) -> list[bool]:
        """Whether each value is stored now."""
        fits = [length(value) <= self._value_bytes_max for value in values]
        if not all(fits):
            why = f"the largest value has {self._value_bytes_max} B: use fewer or larger shards"
            self._fail(fits.count(False), InvalidError(why))
            names = [name for name, fit in zip(names, fits) if fit]
            values = [value for value, fit in zip(values, fits) if fit]
        stored = iter(self._call(names, False, self.cache.put, values))
        return [fit and next(stored) for fit in fits]

    def get(
        self, names: Sequence[Name], into: Sequence[Buffers], allow_short: bool = False
    ) -> list[bool]:
        """Whether each value was read, and has the length of its buffers."""
        lengths = self._call(names, None, self.cache.get, into)
        return [
            found is not None and (allow_short or found == length(buffers))
            for found, buffers in zip(lengths, into)
        ]

    def exists(self, names: Sequence[Name]) -> list[bool]:
        """Whether each name has a value."""
        return self._call(names, False, self.cache.exists)

    def delete(self, names: Sequence[Name]) -> list[bool]:
        """Whether each name had a value."""
        return self._call(names, False, self.cache.delete)

    def close(self) -> None:
        """Ends the connections."""
        while self._registered:
            self._registered.pop().close()
        self.client.close()

    def _call(
        self, names: Sequence[Name], miss: T, call: Callable[..., list[T]], *more: object
    ) -> list[T]:
        whole = [self._prefix + (n.encode() if isinstance(n, str) else n) for n in names]
        try:
            return call(whole, *more, deadline=self._deadline)
        except MnemeError as error:
            self._fail(len(names), error)
            return [miss] * len(names)

    def _fail(self, count: int, error: MnemeError) -> None:
        with self._lock:
            self._failures += count
            if type(error) not in self._told:
                self._told.add(type(error))
                log.warning("cache '%s': %s; such failures count as misses", self.cache.name, error)


def length(buffers: Buffers) -> int:
    """The bytes of a value."""
    return sum(buffer.nbytes for buffer in buffers)


def _check(cache: Cache, layout: Mapping[str, Any]) -> None:
    for field, value in cache.layout.items():
        if field not in layout or layout[field] != value:
            own = json.dumps(layout[field]) if field in layout else "none"
            raise InvalidError(
                f"layout of cache '{cache.name}': its '{field}' is {json.dumps(value)}, "
                f"and the engine has {own}"
            )
