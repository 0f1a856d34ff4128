"""Pools rows on a GPU with torch's own operators, which also sum the gradients by key there."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
import torch
from torch.nn import functional

from mneme import _mneme
from mneme.torch import streams
from mneme.torch.lookup import Feature, Use, each_id, integers, on_host
from mneme.torch.pooling import Pulled, pool_feature
from mneme.torch.prefetches import pools_at_nodes
from mneme.torch.tensors import to_device

_INDEX_BYTES = 8

#: With fewer ids for a table, finding the distinct ones on the GPU costs more than it can save.
UNIQUE_IDS_MIN = 1024


class Indexed(NamedTuple):
    """A lookup whose ids are positions among some rows of each table."""

    #: A feature for each table, which selects those rows.
    selected: list[Feature]
    #: The features of the lookup, with one-dimensional positions and offsets on the GPU.
    features: list[Feature]
    #: The position of each table's padding.
    padding: list[int | None]

    def combine(self, rows: list[torch.Tensor], shape: Any) -> list[torch.Tensor]:
        """The output of each feature, from those rows on the GPU. `shape` is that of the only
        output, if that is no matrix."""
        outputs = []
        for feature in self.features:
            index, at = feature.ids, feature.source
            if feature.mode == "select":
                index = index.view(shape[:-1]) if shape else index
                outputs.append(functional.embedding(index, rows[at]))
            else:
                outputs.append(pool_feature(Pulled(rows[at], index, self.padding[at]), feature))
        return outputs


def _saves_bytes(uses: list[Use], features: Any, rows: list[int], itemsize: int, ids: int) -> bool:
    """Whether so many rows of each table and so many more ids are smaller than the outputs."""
    elements = sum(own.bags * uses[own.source].dim for own in features)
    saved = elements - sum(count * use.dim for count, use in zip(rows, uses))
    return bool(saved * itemsize > ids * _INDEX_BYTES)


def distinct_on_host(uses: list[Use], features: list[Feature], like: Any) -> Indexed | None:
    """The distinct rows of ids in host memory, if they and their index are fewer bytes."""
    keys = _mneme.keys_to_pull(uses, features)
    for at, use in enumerate(uses):
        if use.padding and use.padding_row is not None:
            keys[at] = np.append(keys[at], np.array(use.padding[:1], keys[at].dtype))
    ids = [
        own.ids if type(own.ids) is np.ndarray else integers(own.ids).ravel() for own in features
    ]
    offsets = [own.offsets for own in features if own.offsets is not None]
    sizes = [len(own) for own in (*ids, *offsets)]
    is_smaller = _saves_bytes(uses, features, [*map(len, keys)], like.dtype.itemsize, sum(sizes))
    if not is_smaller or 0 in sizes:
        return None
    indexes = []
    for feature, own in zip(features, ids):
        padding, distinct = uses[feature.source].padding or [], keys[feature.source]
        indexes.append(distinct[: len(distinct) - bool(padding)].searchsorted(own))
        for key in padding:
            indexes[-1][own == key] = len(distinct) - 1
    joined = torch.from_numpy(np.concatenate([*indexes, *offsets]))
    copies = to_device(joined, like.device, torch.int64).split(sizes)
    starts = iter(copies[len(ids) :])
    indexed = [
        own._replace(ids=index, offsets=None if own.offsets is None else next(starts))
        for own, index in zip(features, copies)
    ]
    last = [len(own) - 1 if use.padding else None for use, own in zip(uses, keys)]
    return Indexed([each_id(at, own) for at, own in enumerate(keys)], indexed, last)


def _by_table(uses: list[Use], features: list[Feature]) -> list[torch.Tensor]:
    """All ids of each table, with the first of its ids for padding in place of the others."""
    found = []
    for at, use in enumerate(uses):
        parts = [own.ids for own in features if own.source == at]
        ids = torch.cat([own.reshape(-1) for own in parts]) if parts[1:] else parts[0]
        for other in (padding := use.padding or [])[1:]:
            ids = ids.long().masked_fill(ids.long() == other, padding[0])
        found.append(ids)
    return found


def _with_indexes(features: list[Feature], indexes: list[torch.Tensor]) -> list[Feature]:
    """Gives each feature its part of its table's index."""
    indexed, rest = [], [own.reshape(-1) for own in indexes]
    for feature in features:
        index, count = rest[feature.source], feature.ids.numel()
        indexed.append(feature._replace(ids=index[:count]))
        rest[feature.source] = index[count:]
    return indexed


def distinct_on_gpu(uses: list[Use], features: list[Feature], like: Any) -> Indexed | None:
    """The distinct rows of ids on the GPU, if they and their ids are fewer bytes."""
    if (count := sum(own.ids.numel() for own in features)) < UNIQUE_IDS_MIN * len(uses):
        return None
    keys, indexes = zip(*[own.unique(return_inverse=True) for own in _by_table(uses, features)])
    rows = [len(own) for own in keys]
    if not _saves_bytes(uses, features, rows, like.dtype.itemsize, sum(rows) - count):
        return None
    selected = on_host([each_id(at, own) for at, own in enumerate(keys)])
    padding: list[int | None] = [None] * len(uses)
    for at, (use, own) in enumerate(zip(uses, selected)):
        if use.padding and use.padding[0] in own.ids:
            padding[at] = int(own.ids.searchsorted(use.padding[0]))
    return Indexed(selected, _with_indexes(features, list(indexes)), padding)


def on_stream(
    uses: list[Use], features: list[Feature], like: Any, at_nodes: bool, shape: Any
) -> Any:
    """The outputs of a served lookup, for which the host does not wait. `None` if it must."""
    if not streams.can_read(uses, pools_at_nodes(features, at_nodes)):
        return None
    ids = _by_table(uses, features)
    if (found := streams.read(uses, ids)) is None:
        return None
    rows, indexes, padding = [], [], []
    for use, own, values in zip(uses, ids, found):
        index = torch.arange(len(values), device=like.device)
        if use.padding and use.padding_row is not None:
            row = values.new_zeros(1, use.dim)
            if use.padding_row.any():
                row = to_device(torch.from_numpy(use.padding_row)[None], like.device, row.dtype)
            index = index.masked_fill(own.reshape(-1).long() == use.padding[0], len(values))
            values = torch.cat([values, row])
        rows.append(values.to(like.dtype))
        indexes.append(index)
        padding.append(None if use.padding_row is None else len(values) - 1)
    return Indexed([], _with_indexes(features, indexes), padding).combine(rows, shape)
