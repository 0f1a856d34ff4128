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
from mneme.torch import engine
from mneme.torch.lookup import Source, by_handle, each_id
from mneme.torch.pooling import Pulled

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
def _open(name: str) -> Source:
    global _client
    _client = _client or connect()
    return Source(_client.table(name), None)


def _source(name: str, handle: str) -> Source:
    """The table of the module that was traced, if that is in this process."""
    source = by_handle.get(handle.removeprefix(_PROCESS))
    return _open(name) if source is None or source.name != name else source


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
    sources = list(map(_source, tables.split(","), handles.split(",")))
    uses = [own.plain_use() for own in sources]
    features = [each_id(at, own.ids(ids[at])) for at, own in enumerate(sources)]
    found = engine.look_up(uses, features, ids[0].new_empty(0, dtype=torch.float32), given=ids[0])
    return [rows.to(own.device).view(*own.shape, dim) for rows, own, dim in zip(found, ids, dims)]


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
        each = Pulled(rows.to(device), torch.arange(own.shape[0], device=device), None)
        if source.padding is not None and not source.pulls_padding:
            each = with_padding(each, source.padding_row, source.is_padding(own.to(torch.int64)))
        pulled.append(each)
    return pulled


def with_padding(pulled: Pulled, row: torch.Tensor, is_padding: torch.Tensor) -> Pulled:
    """Makes some ids read the padding row, which comes first."""
    rows = torch.cat([row.to(pulled.rows, non_blocking=True)[None], pulled.rows])
    return Pulled(rows, torch.where(is_padding.to(rows.device), 0, pulled.index + 1), 0)
