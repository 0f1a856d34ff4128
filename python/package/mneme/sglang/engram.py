"""SGLang's Engram storage, filled by a sealed dense table that outlives the engine."""

from __future__ import annotations

import contextlib
import hashlib
import inspect
import json
import time
import warnings
import weakref
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from sglang.srt.mem_cache.hicache_storage import HiCacheEngramStorage
from sglang.srt.model_executor.runner_backend_utils.breakable_cuda_graph import (
    breakable_cuda_graph as graphs,
)

from mneme import _mneme, gpu, plugins, qwen4, salts
from mneme.adapters import log
from mneme.client import Client, connect
from mneme.errors import (
    InvalidError,
    NoTableError,
    OutOfRangeError,
    TableExistsError,
    TableStateError,
)
from mneme.sglang import without_rows
from mneme.table import Table

Bytes = npt.NDArray[np.uint8]

#: Without `verify`, about this many bytes are compared with the engine's own rows.
_COMPARED_BYTES = 1 << 30
_PULLED_BYTES = 16 << 20

#: How long another engine's load of the same table is waited for, and how often it is polled.
_LOAD_SECONDS = 3600.0
_POLL_SECONDS = 0.1

#: The ids of one lookup on a stream. More take several, which bounds its pinned memory.
_IDS_MAX = 1 << 18

#: For a lookup on the host. Prefill graphs of the default kind, `breakable`, do not capture it.
_NO_GRAPHS = "--disable-decode-cuda-graph"
_BREAKABLE = "--cuda-graph-backend-decode breakable"

#: The storages of this process that are not closed.
storages: weakref.WeakSet[EngramStorage] = weakref.WeakSet()


def name_of(table: str, layer: int, rank: int = 0, ranks: int = 1) -> str:
    """The table of a layer, or of one rank's part of it."""
    name = f"{table}.layer{layer}" if layer else table
    return f"{name}.rank{rank}of{ranks}" if ranks > 1 else name


def from_options(options: Mapping[str, Any]) -> EngramStorage:
    """The storage of the JSON object of `--hi-engram-config`."""
    known = set(inspect.signature(EngramStorage).parameters)
    if unknown := sorted(set(options) - known):
        raise InvalidError(f"--hi-engram-config: unknown options {unknown}; known: {sorted(known)}")
    return EngramStorage(**options)


class EngramStorage(HiCacheEngramStorage):
    """The rows of one layer on one tensor-parallel rank.

    If `table` is an Engram table, it has the rows of all layers and ranks. Otherwise layer N after
    the first has the table `TABLE.layerN`. Ranks share their layer's table if it exists; if not,
    each makes `TABLE.rankRofN`. With `first_row`, id 0 is that row of `table` itself.

    With `load_rows=False` the engine neither allocates nor reads its own rows, and `table` must be
    an Engram table.
    """

    def __init__(
        self,
        table: str = "engram",
        *,
        load_rows: bool = True,
        verify: bool = False,
        first_row: int | None = None,
        replicas: int = 1,
        config: str | None = None,
        client: Mapping[str, Any] | None = None,
        deadline: float | None = None,
    ) -> None:
        if first_row is not None and first_row < 0:
            raise InvalidError(f"first_row: {first_row} is negative")
        if not isinstance(load_rows, bool):
            raise InvalidError(f"load_rows: {load_rows!r} is neither true nor false")
        if not load_rows and (verify or first_row is not None or replicas != 1):
            raise InvalidError(
                "verify, first_row and replicas need the engine's own rows: leave them out, or "
                "set load_rows to true"
            )
        self._name, self._verify, self._replicas = table, verify, replicas
        self._first_row, self._deadline = first_row, deadline
        module, embedding = _callers()
        self._layer = 0 if module is None else int(module.ple_layer_index)
        self._module: Any = module and weakref.proxy(module)
        self._embedding: Any = embedding and weakref.proxy(embedding)
        # With one client, the GPU registers the memory of a table once for all layers.
        self._settings = json.dumps([config, client], sort_keys=True, default=str)
        peers = (own._client for own in storages if own._settings == self._settings)
        self._client: Client = next(peers, None) or connect(config, **(client or {}))
        #: The table, its row for id 0, and the number of ids.
        self._rows: tuple[Table, int, int] | None = None
        #: It is empty until the first ids on a GPU, and has `None` if the host must look them up.
        self._lookups: dict[torch.device, gpu.Lookup | None] = {}
        self._imported = None if load_rows else qwen4.ModelTable(self._client.table(table))
        if self._imported is not None:
            if module is None or embedding is None:
                raise InvalidError("load_rows=false is for the n-gram embeddings of Qwen4 models")
            if qwen4.is_nvfp4(self._imported.planes):
                raise InvalidError(f"table '{table}' has NVFP4 rows: serve it with vLLM")
            self._imported.check_config(module.config)
            without_rows.mark(embedding, self._check_loaded)
        storages.add(self)

    def initialize(self, rows: torch.Tensor) -> None:
        """Publishes `rows` unless the table has a version. That version wins, and is compared."""
        if self._imported is not None:
            self._check_loaded()  # not every loader calls the model's `load_weights`
            return
        if rows.dtype != torch.uint8 or rows.ndim != 2 or rows.device.type != "cpu":
            found = f"{tuple(rows.shape)} of {rows.dtype} on {rows.device}"
            raise InvalidError(f"rows are {found}: expected (rows, bytes) of uint8 on the CPU")
        own = np.ascontiguousarray(rows.numpy())
        name, first, count, is_shared = self._place()
        is_loaded = not is_shared and self._load(name, own)
        table = self._client.table(name)
        count = len(table) - first if count is None else count
        # SGLang pads a shared table's last rank with rows that no id names.
        fits = count > 0 if is_shared else count == len(own)
        if not fits or _row_bytes(table) != own.shape[1]:
            raise InvalidError(
                f"table '{name}' has {max(count, 0)} rows of {_row_bytes(table)} B for this rank, "
                f"and the model has {len(own)} of {own.shape[1]} B"
            )
        if not is_loaded:
            self._compare(table, first, own[:count])
        self._rows = (table, first, min(count, len(own)))

    def lookup(self, ids: torch.Tensor) -> torch.Tensor:
        """The rows of `ids`, on their device; zeros for -1.

        A failure on the host is an exception. One on a GPU is raised by `check`, or traps.
        """
        if ids.dtype not in (torch.int32, torch.int64):
            raise TypeError(f"ids have dtype {ids.dtype}: give int32 or int64")
        if self._on_stream(ids) is not None:
            table, _, _ = self._rows or self._open()
            return self._enqueue(ids, _row_bytes(table), torch.uint8)
        # With this setting Qwen4 looks rows up on a side stream, where a graph cannot break.
        is_captured = self._module and graphs.get_breakable_capture_recorder() is not None
        if is_captured and self._module.config.ple_offload_embedding:
            raise InvalidError(f"with mneme, {_BREAKABLE} needs --no-ple-offload-embedding")
        return self._read(ids)

    def check(self) -> None:
        """Raises if a lookup on a GPU has failed. It does not wait for the GPU."""
        for lookup in filter(None, self._lookups.values()):
            plugins.check(lookup)

    def follow(self, version: salts.Version) -> None:
        """Makes the next lookup read the scheduler's version or a later one."""
        if self._imported is not None or self._rows is not None:
            table, _, _ = self._rows or self._open()
            salts.catch_up(table, version)

    def _on_stream(self, ids: torch.Tensor) -> gpu.Lookup | None:
        """The lookup that serves these ids without the host."""
        if ids.is_cuda and ids.device not in self._lookups:
            from mneme.sglang.scheduler import is_checked

            table, first, count = self._rows or self._open()
            source = gpu.Source(table, rows=range(first, first + count), padding_id=-1)
            self._lookups[ids.device] = plugins.stream_lookup(
                [source], _IDS_MAX, device=ids.device, deadline=self._deadline, checked=is_checked()
            )
        return self._lookups.get(ids.device)

    def _enqueue(self, ids: torch.Tensor, width: int, dtype: torch.dtype) -> torch.Tensor:
        """Padded lanes need no mask: both models reduce any token to a row of the layer."""
        lookup, out = self._lookups[ids.device], ids.new_empty((*ids.shape, width), dtype=dtype)
        assert lookup is not None
        if 0 < ids.numel() <= _IDS_MAX and ids.ndim:
            lookup([ids], [out])
        elif ids.numel():
            for own, rows in zip(
                ids.flatten().split(_IDS_MAX), out.view(-1, width).split(_IDS_MAX)
            ):
                lookup([own], [rows])
        return out

    def _new_rows(self, ids: torch.Tensor) -> torch.Tensor:
        """The buffer that each replay of a breakable graph fills."""
        table, _, _ = self._rows or self._open()
        return torch.empty(*ids.shape, _row_bytes(table), dtype=torch.uint8, device=ids.device)

    @graphs.eager_on_graph(output_factory=_new_rows)
    def _read(self, ids: torch.Tensor) -> torch.Tensor:
        if ids.is_cuda and torch.cuda.is_current_stream_capturing():
            raise InvalidError(
                f"mneme cannot capture a lookup on this GPU: use {_NO_GRAPHS} or {_BREAKABLE}, and "
                "no other --cuda-graph-backend-prefill than breakable"
            )
        table, first, count = self._rows or self._open()
        local = ids.cpu().numpy().reshape(-1).astype(np.int64)
        wrong = local[(local < -1) | (local >= count)]
        if wrong.size:
            raise OutOfRangeError(f"id {wrong[0]} is outside the {count} rows of '{table.name}'")
        shape = (local.size, _row_bytes(table))
        out = torch.empty(shape, dtype=torch.uint8, device="cpu", pin_memory=ids.is_cuda)
        rows, is_own = out.numpy(), local >= 0
        if is_own.all():
            into = rows if table.dtype.fields is not None else rows.view(table.dtype)
            table.pull(local + first, into, "error", self._deadline)
        else:
            rows[~is_own] = 0
            rows[is_own] = self._pull(table, local[is_own] + first)
        return out.to(ids.device, non_blocking=True).reshape(*ids.shape, shape[1])

    def close(self) -> None:
        """Ends the connections, unless another layer uses them. The table stays."""
        storages.discard(self)
        for lookup in filter(None, self._lookups.values()):
            lookup.close()
        if all(own._client is not self._client for own in storages):
            self._client.close()

    def _check_loaded(self) -> None:
        """Compares an imported table with what only the checkpoint decides."""
        if self._imported is not None:
            self._imported.check_buffers(self._layer, self._module)
            self._imported.check_planes([self._embedding.weight])

    def _open(self) -> tuple[Table, int, int]:
        """Opens a table that has its rows already."""
        name, first, count, _ = self._place()
        table = self._client.table(name)
        self._rows = (table, first, len(table) - first if count is None else count)
        return self._rows

    def _describe(self, name: str) -> dict[str, Any] | None:
        try:
            return self._client.describe(name)
        except NoTableError:
            return None

    def _place(self) -> tuple[str, int, int | None, bool]:
        """The table, the row of id 0, the number of ids if it ends before the table does, and
        whether the table has other rows than this storage's."""
        if self._first_row is not None:
            return self._name, self._first_row, None, True
        ranks = getattr(self._embedding, "tp_size", 1)
        part: Any = self._embedding.shard_indices if ranks > 1 else None
        start = part.org_vocab_start_index if ranks > 1 else 0
        if numbers := (self._describe(self._name) or {}).get("engram"):
            sizes = [layer["rows"] for layer in numbers["layers"]]
            if self._layer >= len(sizes):
                raise InvalidError(f"table '{self._name}' has no Engram layer {self._layer}")
            return self._name, sum(sizes[: self._layer]) + start, sizes[self._layer] - start, True
        name = name_of(self._name, self._layer)
        if ranks == 1:
            return name, 0, None, False
        if self._describe(name) is not None:
            return name, start, None, True
        rank = part.padded_org_vocab_start_index // part.num_org_elements_padded
        return name_of(self._name, self._layer, rank, ranks), 0, None, False

    def _load(self, name: str, rows: Bytes) -> bool:
        """Gives a table without a version these rows. Returns whether this call did that."""
        link, until = self._client._link, time.monotonic() + _LOAD_SECONDS
        if self._describe(name) is None:
            with contextlib.suppress(TableExistsError):
                _mneme.create_to_load(link, name, len(rows), rows.shape[1], self._replicas)
        if self._client.describe(name)["state"] == "loading":
            log.warning(
                "table '%s' has no version, so SGLang's first forward pass waits for its upload: "
                "import a large table first, or raise --watchdog-timeout and SGLANG_WARMUP_TIMEOUT",
                name,
            )
        while self._client.describe(name)["state"] == "loading":
            table = self._client.table(name)
            if (len(table), _row_bytes(table)) != rows.shape:
                break
            try:
                _mneme.load_sealed(link, name, rows)
                return True
            except TableStateError:
                # Another engine loads the same rows.
                if time.monotonic() > until:
                    raise
                time.sleep(_POLL_SECONDS)
        return False

    def _pull(self, table: Table, keys: npt.NDArray[np.int64]) -> Bytes:
        rows = table.pull(keys, None, "error", self._deadline)
        return rows.reshape(-1).view(np.uint8).reshape(len(keys), _row_bytes(table))

    def _compare(self, table: Table, first: int, own: Bytes) -> None:
        step = max(1, _PULLED_BYTES // own.shape[1])
        skip = 1 if self._verify else max(1, own.nbytes // _COMPARED_BYTES)
        theirs, ours = hashlib.sha256(), hashlib.sha256()
        for start in range(0, len(own), step * skip):
            part = own[start : start + step]
            ours.update(part.data)
            theirs.update(self._pull(table, np.arange(len(part)) + first + start).data)
        if theirs.digest() == ours.digest():
            return
        line = (
            f"table '{table.name}' has rows with the digest {theirs.hexdigest()[:16]}, "
            f"and the model has {ours.hexdigest()[:16]}"
        )
        if self._verify:
            raise InvalidError(line)
        warnings.warn(f"{line}: the table's rows are used", RuntimeWarning, stacklevel=3)


def _row_bytes(table: Table) -> int:
    return table.dtype.itemsize * (1 if table.dtype.fields is not None else table.dim)


def _callers() -> tuple[Any, Any]:
    """The n-gram module and its embedding that are being built. SGLang passes neither on."""
    embedding = None
    for caller in _selves():
        if embedding is None and hasattr(type(caller), "_embed_local_shard"):
            embedding = caller
        if "ple_layer_index" in getattr(caller, "__dict__", ()):
            return caller, embedding
    return None, embedding


def _selves() -> Iterator[Any]:
    """The objects whose constructors are running, the innermost first."""
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_code.co_name == "__init__":
            yield frame.f_locals.get("self")
        frame = frame.f_back
