"""Lookups of an Engram module on CUDA streams, and the prefetches that are under way there.

Nothing here waits for a GPU, so nothing here may depend on the values of a tensor.
"""

from __future__ import annotations

import contextlib
import os
import threading
import weakref
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch

from mneme import arrays, engram, gpu
from mneme.errors import OutOfRangeError, UnsupportedError
from mneme.torch import private, streams

#: A new lookup object tests itself, which takes long. So even the first has room for these tokens.
_TOKENS_MIN = 256

#: Each lookup object has a thread and pinned memory. Further streams take turns with these.
_STREAMS_MAX = 4

#: A prefetch keeps old versions in memory. It is given up after one to two such periods.
_PERIOD_SECONDS = 5


class Settings(NamedTuple):
    """What is fixed in a lookup object."""

    device: torch.device
    layers: tuple[int, ...]
    eos: int | None
    deadline: float | None


class Request(NamedTuple):
    """One call of the module. `shape` is that of a layer's rows."""

    tokens: torch.Tensor
    layers: Sequence[int]
    shape: tuple[int, ...]
    dtype: torch.dtype
    settings: Settings

    def empty(self, *layers: int) -> torch.Tensor:
        return torch.empty(*layers, *self.shape, dtype=self.dtype, device=self.settings.device)

    def texts(self) -> torch.Tensor:
        ids = self.tokens if self.tokens.dtype is torch.int32 else self.tokens.long()
        return ids if ids.dim() == 2 else ids[None]

    def for_sources(self, by_layer: Sequence[torch.Tensor]) -> list[Any]:
        """An entry for each source of the lookup object: `None` unless its layer is wanted."""
        given = dict(zip(self.layers, by_layer))
        return [given.get(layer) for layer in self.settings.layers]

    def ids(self) -> list[Any]:
        return self.for_sources([self.texts()] * len(self.layers))

    def outputs(self, by_layer: Sequence[torch.Tensor]) -> list[Any]:
        return self.for_sources([own if own.dim() == 4 else own[None] for own in by_layer])


@dataclass(eq=False)
class _Slot:
    """A lookup object. It serves one lookup at a time, so one stream has it at a time."""

    lookup: gpu.Lookup
    settings: Settings
    tokens_max: int
    #: The stream whose lookups begin here, and the one that has the slot's latest launch.
    stream: torch.cuda.Stream
    latest: torch.cuda.Stream
    #: A graph may be replayed at any time, so its slot serves no eager call and no other stream.
    is_captured: bool
    #: The prefetch that has begun and not finished.
    step: Step | None = None
    #: The smaller lookup objects before this one, whose lookups may yet fail.
    outgrown: list[gpu.Lookup] = field(default_factory=list)

    def hand_to(self, stream: torch.cuda.Stream) -> None:
        """Frees it for a lookup on this stream. A prefetch that is still wanted keeps its rows."""
        if (step := self.step) is not None:
            if step.left and step.can_go_on(stream):
                step.move_to(stream)
                step.finish()
            else:
                step.cancel()
        if self.latest != stream and _capture_of(self.latest) == _capture_of(stream):
            stream.wait_stream(self.latest)
        self.stream = self.latest = stream


@dataclass(eq=False)
class Step:
    """A prefetch, whose rows each layer takes once."""

    request: Request
    #: What shows that the tokens are unchanged, or else `request` has a copy of them.
    stamp: tuple[int, int] | None
    #: The stream that has the prefetch, or its rows once they are gathered.
    stream: torch.cuda.Stream
    capture: int | None
    pending: Any
    slot: _Slot | None
    left: set[int]
    rows: dict[int, torch.Tensor] = field(default_factory=dict)
    is_old: bool = False

    def can_go_on(self, stream: torch.cuda.Stream) -> bool:
        """Work from outside a graph is not replayed with it, so no step enters or leaves one."""
        is_near = stream == self.stream or _capture_of(self.stream) == self.capture
        return is_near and _capture_of(stream) == self.capture

    def move_to(self, stream: torch.cuda.Stream) -> None:
        if stream != self.stream:
            stream.wait_stream(self.stream)
            for tensor in self.request.tokens, *self.rows.values():
                tensor.record_stream(stream)
            self.stream = stream

    def finish(self, by_layer: Sequence[torch.Tensor] | None = None) -> None:
        """Gathers the rows of all layers, unless that is done."""
        if self.slot is None:
            return
        if by_layer is None:
            # A later layer may run outside inference mode.
            with torch.inference_mode(False):
                by_layer = [self.request.empty() for _ in self.request.layers]
        self.slot.latest = self.stream
        try:
            self.pending.finish(self.request.outputs(by_layer), stream=self.stream)
        except BaseException:
            self.cancel()
            raise
        self.rows = dict(zip(self.request.layers, by_layer))
        self.slot.step = self.slot = self.pending = None

    def cancel(self) -> None:
        self.left.clear()
        if self.slot is not None:
            pending = self.pending
            self.slot.step = self.slot = self.pending = None
            pending.cancel()


class Lookups:
    """The lookup objects of one module. Threads share them."""

    def __init__(self, rows: engram.Engram) -> None:
        self._engram = rows
        self._start()

    def _start(self) -> None:
        self._pid, self._lock = os.getpid(), threading.RLock()
        self._slots: list[_Slot] = []
        #: Every lookup object. `check` takes no lock, so the list is replaced and never changed.
        self._all: list[gpu.Lookup] = []
        self._past_failures, self._has_timer = 0, False
        self._unsupported: set[torch.device] = set()

    def check(self) -> None:
        """Raises the error of a lookup that has failed. Each call of the module begins here."""
        if self._pid != os.getpid():
            self._start()
        for lookup in self._all:
            with _errors_of_the_host():
                lookup.check()

    def failures(self) -> int:
        """The number of failed lookups, even of those whose error has been raised."""
        with self._lock:
            return self._past_failures + sum(own.stats()["failures"] for own in self._all)

    def begin(self, request: Request, *, is_trusted: bool) -> Step | None:
        """Begins a prefetch, or returns `None` if the GPU cannot look these rows up."""
        with self._lock, _errors_of_the_host():
            if (slot := self._slot(request)) is None:
                return None
            stamp = _stamp(request.tokens)
            if stamp is None and not is_trusted:
                request = request._replace(tokens=request.tokens.clone())
            stream, left = slot.stream, set(request.layers)
            pending = slot.lookup.begin(request.ids(), last=request.shape[-3], stream=stream)
            slot.step = Step(request, stamp, stream, _capture_of(stream), pending, slot, left)
            self._expire_later()
            return slot.step

    def _expire_later(self) -> None:
        if not self._has_timer:
            expire = weakref.WeakMethod(self._expire)
            timer = threading.Timer(_PERIOD_SECONDS, lambda: (own := expire()) and own())
            timer.daemon = self._has_timer = True
            timer.start()

    def _expire(self) -> None:
        """Cancels the prefetches that no call has come for. It has a thread of its own."""
        with self._lock:
            self._has_timer = False
            for step in [slot.step for slot in self._slots if slot.step and not slot.is_captured]:
                torch.cuda.set_stream(step.stream)
                if step.is_old and not torch.cuda.is_current_stream_capturing():
                    step.cancel()
                else:
                    step.is_old = True
                    self._expire_later()

    def abandon(self, step: Step) -> None:
        """Gives a prefetch up. If a capture has begun or ended since, its slot's next use does."""
        with self._lock:
            step.left.clear()
            if step.slot in self._slots and step.can_go_on(step.stream):
                step.cancel()

    def rows(self, request: Request, step: Step | None, *, is_trusted: bool) -> torch.Tensor | None:
        """The rows of a call, or `None` if the GPU cannot look them up.

        They are those of `step` if it has the same tokens, as it does if the caller `is_trusted`.
        """
        with self._lock, _errors_of_the_host():
            if step is None or not _may_match(step, request, is_trusted):
                return self._fetch(request)
            tokens, known = request.tokens, step.request.tokens
            if is_trusted or (tokens is known and step.stamp is not None):
                return _take(step, request).to(tokens.device)
            rows = _take(step, request)
            differs = (request.texts() != step.request.texts()).any()
            own = self._fetch(request, count=differs * len(request.texts()))
            return None if own is None else torch.where(differs, own, rows)

    def _fetch(self, request: Request, count: torch.Tensor | None = None) -> torch.Tensor | None:
        if (slot := self._slot(request)) is None:
            return None
        rows, by_layer = _result(request)
        ids, outputs = request.ids(), request.outputs(by_layer)
        slot.lookup(ids, outputs, count=count, last=request.shape[-3], stream=slot.stream)
        return rows

    def _slot(self, request: Request) -> _Slot | None:
        """A free slot on the current stream, with room for the request."""
        settings, tokens = request.settings, torch.Size(request.shape[:-2]).numel()
        if settings.device in self._unsupported:
            return None
        stream = torch.cuda.current_stream(settings.device.index)
        is_captured = _capture_of(stream) is not None
        slot = self._used_slot(settings, stream, is_captured)
        if slot is not None:
            slot.hand_to(stream)
            self._drop_outgrown(slot)
        if slot is None or slot.tokens_max < tokens:
            tokens_max = max(_TOKENS_MIN, 1 << (tokens - 1).bit_length())
            if (lookup := self._create(settings, tokens_max)) is None:
                return None
            if slot is None:
                slot = _Slot(lookup, settings, tokens_max, stream, stream, is_captured)
                self._slots.append(slot)
            else:
                slot.outgrown.append(slot.lookup)
                slot.lookup, slot.tokens_max = lookup, tokens_max
        return slot

    def _drop_outgrown(self, slot: _Slot) -> None:
        """Outside graphs they have ended all their lookups once their successor has ended one."""
        while slot.outgrown and not slot.is_captured and slot.lookup.stats()["lookups"]:
            old = slot.outgrown.pop()
            self._past_failures += old.stats()["failures"]
            self._all = [own for own in self._all if own is not old]
            old.check()

    def _used_slot(
        self, settings: Settings, stream: torch.cuda.Stream, is_captured: bool
    ) -> _Slot | None:
        """The stream's own slot, or one that it takes over because there are enough."""
        kind = settings, is_captured
        alike = [slot for slot in self._slots if (slot.settings, slot.is_captured) == kind]
        for slot in alike:
            if slot.stream == stream:
                return slot
        if is_captured or len(alike) < _STREAMS_MAX:
            return None
        return next((slot for slot in reversed(alike) if _capture_of(slot.latest) is None), None)

    def _create(self, settings: Settings, tokens_max: int) -> gpu.Lookup | None:
        sources = [gpu.Source(self._engram, layer=own, eos=settings.eos) for own in settings.layers]
        options: dict[str, Any] = {"device": settings.device, "deadline": settings.deadline}
        try:
            lookup = gpu.Lookup(sources, tokens_max, checked=True, **options)
        except UnsupportedError:
            lookup = None
        if lookup is None or not all(lookup.decodes):
            self._unsupported.add(settings.device)
            return None
        self._all = [*self._all, lookup]
        return lookup


@contextlib.contextmanager
def _errors_of_the_host() -> Iterator[None]:
    """A wrong token raises the same class on every device."""
    try:
        yield
    except OutOfRangeError as error:
        raise arrays.invalid(f"a token is outside the vocabulary: {error}") from None


def _may_match(step: Step, request: Request, is_trusted: bool) -> bool:
    """Whether a call is that of a prefetch, as far as the host can see."""
    asked = step.request
    has_rows = (asked.shape, asked.dtype) == (request.shape, request.dtype)
    if not has_rows or not step.left.issuperset(request.layers):
        return False
    if not is_trusted:
        if (asked.tokens.shape, asked.tokens.device) != (
            request.tokens.shape,
            request.tokens.device,
        ):
            return False
        if step.stamp not in (None, _stamp(asked.tokens)):
            return False
    return step.can_go_on(torch.cuda.current_stream(asked.settings.device.index))


def _take(step: Step, request: Request) -> torch.Tensor:
    step.move_to(torch.cuda.current_stream(step.request.settings.device.index))
    step.left.difference_update(request.layers)
    if step.slot is not None and not step.left:
        rows, by_layer = _result(step.request)
        step.finish(by_layer)
        return rows
    step.finish()
    by_layer = [step.rows.pop(layer) for layer in request.layers]
    return by_layer[0] if len(by_layer) == 1 else torch.stack(by_layer)


def _result(request: Request) -> tuple[torch.Tensor, Sequence[torch.Tensor]]:
    """An empty result, and its part for each layer."""
    if len(request.layers) == 1:
        return (rows := request.empty()), [rows]
    return (rows := request.empty(len(request.layers))), rows.unbind()


def _stamp(tokens: torch.Tensor) -> tuple[int, int] | None:
    return None if tokens.is_inference() else (private.version(tokens), tokens.data_ptr())


def _capture_of(stream: torch.cuda.Stream) -> int | None:
    return streams.capture_of(stream)[0]
