"""The lookups of a served model whose ids are on a GPU. They run on its stream: see `mneme.gpu`.

A request has its lookup objects to itself, and ends when its last lookup has. So it raises its own
errors and no others. A CUDA graph has its own too, and keeps its model for as long as it exists.
"""

from __future__ import annotations

import collections
import contextlib
import ctypes
import threading
import weakref
from collections.abc import Iterable
from typing import Any

import torch
from torch import nn

from mneme import device, gpu, green
from mneme.errors import MnemeError, UnsupportedError
from mneme.torch import guesses, requests
from mneme.torch.lookup import Feature, Source, Use

#: The most tables of one lookup object, and the ids of each table that it has room for at first.
TABLES_MAX, IDS_MIN = 64, 256

_libc = ctypes.CDLL(None)
_libc.malloc.restype = ctypes.c_void_p
_SEMAPHORE_BYTES = 64


class _Tables:
    """The tables of a model that share a lookup object."""

    def __init__(self, model: nn.Module, sources: list[Source]) -> None:
        self.model = weakref.ref(model)
        self.handles = [own.table for own in sources]
        self.last_ids = [None if own.rows is None else own.rows - 1 for own in sources]
        self.ids_max = [IDS_MIN] * len(sources)
        #: By device, the readers that no request has.
        self.idle: dict[torch.device, list[_Reader]] = collections.defaultdict(list)
        #: By method, the table and the place among the arguments of its last request's later ids.
        self.places: dict[Any, list[tuple[int, guesses.Place]]] = {}
        self.is_supported = True


#: The tables that each served source is among, and its position there.
_served: weakref.WeakKeyDictionary[Source, tuple[_Tables, int]] = weakref.WeakKeyDictionary()


def serve(model: nn.Module, sources: Iterable[Source]) -> None:
    """Lets the model's lookups of these tables run on a stream."""
    by_client = collections.defaultdict(list)
    for source in (own for own in dict.fromkeys(sources) if not own.has_strings):
        by_client[source.table._client].append(source)
    for same in by_client.values():
        for part in (same[first : first + TABLES_MAX] for first in range(0, len(same), TABLES_MAX)):
            tables = _Tables(model, part)
            _served.update({source: (tables, at) for at, source in enumerate(part)})


class _Lookup:
    """A lookup object that is made at its first launch, and replaced when it is too small."""

    def __init__(self, tables: _Tables, on: torch.device) -> None:
        self._tables, self._device = tables, on
        #: The last is in use. The lookups of the others may yet fail.
        self._made: list[gpu.Lookup] = []
        self._ids_max = [0] * len(tables.handles)

    def launch(self, ids: dict[int, Any], count: torch.Tensor | None = None) -> dict[int, Any]:
        """The row of each id in f32, by the position of its table."""
        if not self._made or any(len(own) > self._ids_max[at] for at, own in ids.items()):
            self._grow(ids)
        listed = [ids.get(at) for at in range(len(self._ids_max))]
        rows = self._made[-1](listed, dtype=torch.float32, count=count)
        return {at: rows[at] for at in ids}

    def _grow(self, ids: dict[int, Any]) -> None:
        most = self._tables.ids_max
        for at, own in ids.items():
            most[at] = max(most[at], 1 << (len(own) - 1).bit_length())
        sizes = most[:]
        sources = [gpu.Source(own, max_ids=size) for own, size in zip(self._tables.handles, sizes)]
        lookup = gpu.Lookup(sources, device=self._device, checked=True)
        if not all(lookup.decodes):
            raise UnsupportedError("the GPU cannot convert these rows")
        self._made, self._ids_max = [*self._made, lookup], sizes

    def check(self) -> None:
        """Raises the error of a lookup that has failed."""
        for lookup in reversed(self._made):
            lookup.check()

    def drop_outgrown(self) -> None:
        """Call it only when all lookups have ended, and no graph has them."""
        del self._made[:-1]


class _Reader:
    """The lookups of one request. The first also reads the ids that the later ones are expected to
    have. The GPU compares these, and reads them again only if they differ or that read has failed.

    One failed table spoils all rows of a lookup, and stops its object until the next check. So
    guesses have an object of their own, whose errors are not raised.
    """

    def __init__(self, tables: _Tables, on: torch.device) -> None:
        self._tables, self._device = weakref.proxy(tables), on
        self._needed, self._guessed = _Lookup(self._tables, on), _Lookup(self._tables, on)
        #: Follows its last lookup, unless that is captured.
        self._event: Any = None
        self._begin(None)

    def _begin(self, request: requests.Request | None) -> None:
        self._request = request
        self._arguments = guesses.tensors_on_gpu(request.arguments.roots) if request else []
        self._places: list[tuple[int, guesses.Place]] = []
        #: By table, the expected ids of each lookup, and their rows.
        self._early: dict[int, list[tuple[torch.Tensor, torch.Tensor]]] = {}
        #: The ids from the model's function, by table, and those of bags with `pool_at_nodes`.
        self._listed: dict[int, list[torch.Tensor]] = {}
        self.pooled: list[Any] = []

    def read(self, ids: dict[int, Any], is_in_place: bool, request: Any) -> dict[int, Any]:
        """The row of each id in f32, by the position of its table."""
        flat = {at: own.reshape(-1) for at, own in ids.items()}
        try:
            if request is not None and request is not self._request:
                self._begin(request)
                request.at_end.add(self.end)
                self._read_early(flat, request)
            elif not is_in_place:
                places = ((at, guesses.place_of(own, self._arguments)) for at, own in ids.items())
                self._places += [(at, place) for at, place in places if place]
            return self._take(flat)
        finally:
            if capture_of(stream := torch.cuda.current_stream(self._device))[0] is None:
                self._event = stream.record_event()

    def add(self, uses: list[Use], features: list[Feature], *_: Any) -> None:
        """Takes ids from the model's function, as a prefetch does."""
        for feature in features:
            tables, at = _served.get(uses[feature.source].source, (None, 0))
            if tables == self._tables and getattr(feature.ids, "device", None) == self._device:
                self._listed.setdefault(at, []).append(feature.ids)

    def _read_early(self, ids: dict[int, Any], request: requests.Request) -> None:
        """Reads the first lookup's ids together with the expected ones, if there are any."""
        request.add_ids(self)
        expected = {at: own for at, own in self._listed.items() if at not in ids}
        for at, place in self._tables.places.get(request.method, ()):
            found = None if at in self._listed else guesses.at_place(place, self._arguments)
            if found is not None and found.device == self._device:
                expected.setdefault(at, []).append(found)
        if not expected:
            return
        parts = {at: [own] for at, own in ids.items()}
        for at, all_ids in expected.items():
            # These are copies, since the model may change its ids. One that is out of range would
            # spoil the rows of all.
            last = self._tables.last_ids[at]
            for own in (own.reshape(-1).long() for own in all_ids):
                parts.setdefault(at, []).append(own.clone() if last is None else own.clamp(0, last))
        joined = {at: torch.cat(own) if own[1:] else own[0] for at, own in parts.items()}
        for at, rows in self._guessed.launch(joined).items():
            self._early[at] = list(zip(parts[at], rows.split([len(own) for own in parts[at]])))

    def _take(self, ids: dict[int, Any]) -> dict[int, Any]:
        early = {at: self._early[at].pop(0) for at in ids if self._early.get(at)}
        if [len(own) for own, _ in early.values()] != (sizes := [*map(len, ids.values())]):
            return self._needed.launch(ids)
        differ = [ids[at] != own for at, (own, _) in early.items()]
        have_failed = [rows[:1, 0].isnan() for _, rows in early.values()]
        is_wrong = torch.cat([*differ, *have_failed]).any()
        again = self._needed.launch(ids, is_wrong * max(sizes))
        return {at: torch.where(is_wrong, again[at], rows) for at, (_, rows) in early.items()}

    def check(self) -> None:
        """Raises the error of a lookup whose rows the model has got."""
        with contextlib.suppress(MnemeError):
            self._guessed.check()
        self._needed.check()

    def end(self) -> None:
        """Ends a request. Outside of a graph, it waits for the lookups and raises their error."""
        if self._request is not None:
            self._tables.places[self._request.method] = self._places
        self._begin(None)
        event, self._event = self._event, None
        if event is not None:
            event.synchronize()
            try:
                self.check()
            finally:
                self._guessed.drop_outgrown()
                self._needed.drop_outgrown()
                self._tables.idle[self._device].append(self)


class _Graph:
    """What a CUDA graph reads. The driver posts a semaphore once the graph is destroyed."""

    def __init__(self, handle: ctypes.c_void_p) -> None:
        self.readers: dict[Any, _Reader] = {}
        self.models: dict[_Tables, nn.Module | None] = {}
        self.semaphore, owned = ctypes.c_void_p(_libc.malloc(_SEMAPHORE_BYTES)), ctypes.c_void_p()
        _libc.sem_init(self.semaphore, 0, 0)
        one_reference, is_not_awaited, moves = 1, 1, 1
        arguments = self.semaphore, _libc.sem_post, one_reference, is_not_awaited
        if device._succeeds("cuUserObjectCreate", ctypes.byref(owned), *arguments):
            device._succeeds("cuGraphRetainUserObject", handle, owned, one_reference, moves)


#: By the id of their capture.
_graphs: dict[int, _Graph] = {}


def release_graphs() -> None:
    """Lets the models of destroyed graphs go. That waits for the GPU, which spoils a capture."""
    for number, graph in list(_graphs.items()):
        if not torch.cuda.is_current_stream_capturing() and not _libc.sem_trywait(graph.semaphore):
            del _graphs[number]


def check_graphs() -> None:
    """Raises the error of a served model's lookup that has failed in a CUDA graph, once.

    The rows of such a lookup are NaN. It waits for nothing, so call it when the results of a replay
    have reached the host, and before they leave the program.
    """
    for graph in list(_graphs.values()):
        for reader in list(graph.readers.values()):
            reader.check()
    release_graphs()


def capture_of(stream: torch.cuda.Stream) -> tuple[int | None, ctypes.c_void_p]:
    """The id and the graph of a stream's capture. torch tells only whether there is one."""
    status, number, graph = ctypes.c_int(), ctypes.c_uint64(), ctypes.c_void_p()
    if handle := ctypes.c_void_p(stream.cuda_stream):
        found = map(ctypes.byref, (status, number, graph))
        device._succeeds("cuStreamGetCaptureInfo_v2", handle, *found, None, None)
    return number.value if status.value else None, graph


def can_read(uses: list[Use], at_nodes: bool) -> bool:
    """Whether a lookup that does not train runs on the stream. Outside of a graph, the host makes
    those that a later push would reach there, or whose wait would hold other greenlets up."""
    if not all(use.source in _served and _served[use.source][0].is_supported for use in uses):
        return False
    is_better = not (at_nodes or green.is_installed()) and all(own.source.is_sealed for own in uses)
    return is_better or torch.cuda.is_current_stream_capturing()


def read(uses: list[Use], ids: list[torch.Tensor]) -> list[torch.Tensor] | None:
    """For each table, the f32 row of each id. `None` if this GPU cannot look them up."""
    on, request = ids[0].device, requests.current()
    stream = torch.cuda.current_stream(on)
    number, handle = capture_of(stream)
    if number is None:
        release_graphs()
        graph, readers = None, request.readers if request else {}
    else:
        graph = _graphs.get(number) or _graphs.setdefault(number, _Graph(handle))
        readers = graph.readers
    places, rows = [_served[use.source] for use in uses], {}
    for tables in dict.fromkeys(own for own, _ in places):
        if (reader := readers.get(key := (tables, stream, threading.get_ident()))) is None:
            reader = readers[key] = _new_reader(tables, on, graph)
        own = {at: given for (same, at), given in zip(places, ids) if same is tables}
        try:
            rows[tables] = reader.read(own, uses[0].source.is_in_place, request)
        except UnsupportedError:
            tables.is_supported = False
            return None
        finally:
            if request is None:
                reader.end()
    return [rows[tables][at] for tables, at in places]


def _new_reader(tables: _Tables, on: torch.device, graph: _Graph | None) -> _Reader:
    if graph is not None:
        graph.models[tables] = tables.model()
        return _Reader(tables, on)
    try:
        return tables.idle[on].pop()
    except IndexError:
        return _Reader(tables, on)
