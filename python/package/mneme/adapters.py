"""What the adapters for the KV caches of inference engines have in common."""

from __future__ import annotations

import hashlib
import json
import logging
import secrets
import threading
from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar

import numpy as np
import numpy.typing as npt

from mneme._mneme import Registration
from mneme.caches import Cache, Name
from mneme.client import connect
from mneme.errors import InvalidError, MnemeError, NoTableError, TableExistsError

Buffers = Sequence[npt.NDArray[np.uint8]]
T = TypeVar("T")

log = logging.getLogger("mneme")

#: How many blocks' predecessors an adapter remembers. That covers the prompts under way.
_PREDECESSORS_MAX = 1 << 16

#: The longest wait for the touch of a prompt's earlier blocks, which may be on a silent node.
_TOUCH_SECONDS = 0.5


class Prompts:
    """The order of the blocks in recent prompts.

    An engine looks a prompt up as a whole, but stores it in several calls. The cache would then
    treat the blocks of the last call as the most recently used.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._predecessors: OrderedDict[Name, Name] = OrderedDict()

    def add(self, names: Sequence[Name]) -> None:
        """Remembers that these blocks follow one another."""
        with self._lock:
            for predecessor, name in zip(names, names[1:]):
                self._predecessors[name] = predecessor
                self._predecessors.move_to_end(name)
            while len(self._predecessors) > _PREDECESSORS_MAX:
                self._predecessors.popitem(last=False)

    def with_prefixes(self, names: Sequence[Name]) -> list[Name]:
        """The blocks, each once, and each after all that are known to precede it."""
        ordered: list[Name] = []
        seen: set[Name] = set()
        with self._lock:
            for name in names:
                chain = []
                while name not in seen:
                    seen.add(name)
                    chain.append(name)
                    name = self._predecessors.get(name, name)
                ordered += reversed(chain)
        return ordered


class Store:
    """A cache as an engine uses it. Once it is open, every failure is a miss, and the first of each
    kind is logged.

    `engine_layout` is what the engine says of its blocks, and `layout` adds to it or overrides it.
    Each field of the cache's own layout must agree. Names begin with a digest of the whole, so
    engines that differ in a field which the cache leaves open never read each other's values.
    Without a `revision` the weights are unknown, so no other adapter gets this one's names.
    """

    def __init__(
        self,
        engine_layout: Mapping[str, Any],
        cache: str,
        *,
        layout: Mapping[str, Any] | None = None,
        bytes: int | str | None = None,
        config: str | None = None,
        client: Mapping[str, Any] | None = None,
        deadline: float | None = None,
    ) -> None:
        given = json.loads(json.dumps({**engine_layout, **(layout or {})}))
        self._prefix = _digest([engine_layout, layout or {}]) if engine_layout else b""
        self._deadline = deadline
        self._lock = threading.Lock()
        self._failures = 0
        self._logged: set[str] = set()
        self.prompts = Prompts()
        self._registered: list[Registration] = []
        self.client = connect(config, **(client or {}))
        try:
            self.cache = self._open(cache, given, bytes)
            # If the engine gives no layout, the operator supplies all of it.
            if engine_layout:
                _check(self.cache, given)
            elif layout is not None:
                stated = dict(given)
                if "revision" in stated and "revision" not in self.cache.layout:
                    self._prefix = _digest(stated.pop("revision"))
                self.cache = self.client.cache(cache, stated)
            self._value_bytes_max = self.cache.value_bytes_max
        except BaseException:
            self.client.close()
            raise
        if {**self.cache.layout, **given}.get("revision") in (None, ""):
            self._prefix = secrets.token_bytes(16)
            log.warning(
                "cache '%s': the adapter's layout has no \"revision\", so no other engine and no "
                "later run finds its KV blocks: add one, and change it with the weights",
                cache,
            )

    def _open(self, name: str, layout: Mapping[str, Any], size: int | str | None) -> Cache:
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
            self._fail(fits.count(False), "too_large", why)
            names = [name for name, fit in zip(names, fits) if fit]
            values = [value for value, fit in zip(values, fits) if fit]
        stored = iter(self._use(names, False, self.cache.put, values))
        return [fit and next(stored) for fit in fits]

    def get(
        self, names: Sequence[Name], into: Sequence[Buffers], allow_short: bool = False
    ) -> list[bool]:
        """Whether each value was read, and has the length of its buffers."""
        lengths = self._use(names, None, self.cache.get, into)
        done = [
            found is not None and (allow_short or found == length(buffers))
            for found, buffers in zip(lengths, into)
        ]
        if done.count(False) > lengths.count(None):
            self._fail(0, "too_short", "a value is shorter than its buffers")
        return done

    def exists(self, names: Sequence[Name]) -> list[bool]:
        """Whether each name has a value. The names are blocks of one prompt, in its order."""
        self.prompts.add(names)
        return self._use(names, False, self.cache.exists)

    def delete(self, names: Sequence[Name]) -> list[bool]:
        """Whether each name had a value."""
        return self._call(names, False, self.cache.delete)

    def missed(self, count: int, error: Exception) -> list[bool]:
        """Counts and logs a failure of `count` names, and returns their misses."""
        kind = type(error).__name__
        self._fail(count, kind, f"{kind}: {error}")
        return [False] * count

    def close(self) -> None:
        """Ends the connections."""
        while self._registered:
            self._registered.pop().close()
        self.client.close()

    def _use(
        self, names: Sequence[Name], miss: T, call: Callable[..., list[T]], *more: object
    ) -> list[T]:
        """Makes a call, and leaves the blocks that precede its names as more recently used."""
        results = self._call(names, miss, call, *more)
        # Blocks behind a miss are of no use.
        used = list(names[: results.index(miss)] if miss in results else names)
        if (ordered := self.prompts.with_prefixes(used)) != used:
            self._call(ordered, False, self._touch)
        return results

    def _touch(self, names: Sequence[Name], deadline: float | None) -> list[bool]:
        return self.cache.touch(names, deadline=min(deadline or _TOUCH_SECONDS, _TOUCH_SECONDS))

    def _call(
        self, names: Sequence[Name], miss: T, call: Callable[..., list[T]], *more: object
    ) -> list[T]:
        try:
            whole = [self._prefix + (n.encode() if isinstance(n, str) else n) for n in names]
            results = call(whole, *more, deadline=self._deadline)
            if miss in results:
                for kind, message in self.cache.last_failures.items():
                    self._fail(0, kind, message)
            return results
        except Exception as error:  # it would end one of the engine's threads
            self.missed(len(names), error)
            return [miss] * len(names)

    def _fail(self, count: int, kind: str, message: str) -> None:
        with self._lock:
            self._failures += count
            if kind in self._logged:
                return
            self._logged.add(kind)
        log.warning("cache '%s': %s; such failures count as misses", self.cache.name, message)


def length(buffers: Buffers) -> int:
    """The bytes of a value."""
    return sum(buffer.nbytes for buffer in buffers)


def _digest(value: object) -> bytes:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).digest()[:16]


def _check(cache: Cache, layout: Mapping[str, Any]) -> None:
    for field, value in cache.layout.items():
        if field not in layout or layout[field] != value:
            own = json.dumps(layout[field]) if field in layout else "none"
            raise InvalidError(
                f"layout of cache '{cache.name}': its '{field}' is {json.dumps(value)}, "
                f"and the engine has {own}"
            )
