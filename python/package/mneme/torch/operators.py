"""The operator `mneme::lookup`, for lookups that create no rows and need no gradient.

It gives a row for each id. Padding and pooling are torch's own operators around it, so a compiler
sees them, and all shapes follow from those of the ids.
"""

from __future__ import annotations

import functools
import uuid
from collections.abc import Sequence
from typing import Any

import torch

from mneme.client import Client, connect
from mneme.table import Table
from mneme.torch.lookup import Source, by_handle
from mneme.torch.pooling import Pulled
from mneme.torch.tensors import staging, to_host

#: It precedes the handles in a program that may be saved, where they must match no other process's.
#: `torch.compile` does without, so that its cache is used again.
_PROCESS = f"{uuid.uuid4().hex}:"

_client: Client | None = None


def use_client(client: Client | None) -> None:
    """Sets the client through which loaded programs open their tables by name.

    These are programs of `torch.export` and `torch.jit.trace`. Without a client, or with `None`,
    their first lookup calls `mneme.connect()`.
    """
    global _client
    _client = client
    _open.cache_clear()


@functools.cache
def _open(name: str) -> Table:
    global _client
    _client = _client or connect()
    return _client.table(name)


def _table(name: str, handle: str) -> Table:
    """The table of the module that was traced, if that is in this process."""
    source = by_handle.get(handle.removeprefix(_PROCESS))
    if source is None or source.name != name:
        return _open(name)
    source.wait_for_step()
    return source.table


@torch.library.custom_op(
    "mneme::lookup",
    mutates_args=(),
    schema="(Tensor[] ids, str tables, str handles, int[] dims) -> Tensor[]",
    tags=(torch.Tag.cudagraph_unsafe,),
)
def _lookup(
    ids: list[torch.Tensor], tables: str, handles: str, dims: list[int]
) -> list[torch.Tensor]:
    """`tables` and `handles` are joined by commas, because `jit.trace` takes no list of strings."""
    opened = map(_table, tables.split(","), handles.split(","))
    calls: dict[Client, tuple[dict[Table, Any], dict[Table, Any]]] = {}
    buffers = [staging(own.numel(), dim, own.device) for own, dim in zip(ids, dims)]
    for table, own, buffer in zip(opened, ids, buffers):
        keys, out = calls.setdefault(table._client, ({}, {}))
        keys[table], out[table] = to_host(own).reshape(-1), buffer.numpy()
    for client, (keys, out) in calls.items():
        client.pull_many(keys, out=out)
    return [
        buffer.to(own.device, non_blocking=True).view(*own.shape, buffer.shape[1])
        for own, buffer in zip(ids, buffers)
    ]


@_lookup.register_fake
def _shapes(ids: Any, tables: Any, handles: Any, dims: Any) -> list[torch.Tensor]:
    return [own.new_empty((*own.shape, dim), dtype=torch.float32) for own, dim in zip(ids, dims)]


@_lookup.register_vmap
def _batched(info: Any, in_dims: Any, *arguments: Any) -> tuple[Any, Any]:
    return _lookup(*arguments), in_dims[0]


def pull(
    sources: Sequence[Source], ids: Sequence[torch.Tensor], device: torch.device
) -> list[Pulled]:
    """The rows of one-dimensional ids in each of these different tables, with one call."""
    is_kept = torch.compiler.is_exporting() or torch.jit.is_tracing()
    names = ",".join([own.name for own in sources])
    handles = ",".join([_PROCESS + own.handle if is_kept else own.handle for own in sources])
    found = _lookup(list(ids), names, handles, [own.dim for own in sources])
    pulled = []
    for source, own, rows in zip(sources, ids, found):
        rows, index = rows.to(device), torch.arange(own.shape[0], device=device)
        pads = source.padding is not None and not source.pulls_padding
        if pads:
            rows = torch.cat([source.padding_row.to(rows)[None], rows])
            index = torch.where(source.is_padding(own.to(device, torch.int64)), 0, index + 1)
        pulled.append(Pulled(rows, index, 0 if pads else None))
    return pulled
