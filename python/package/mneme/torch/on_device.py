"""Combines distinct rows on a GPU, where that moves fewer bytes than finished outputs do.

torch's own operators pool them there, and so also sum the gradients by key before these travel.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
import torch
from torch.nn import functional

from mneme import _mneme
from mneme.torch.lookup import Feature, Use, integers
from mneme.torch.pooling import Pulled, pool
from mneme.torch.tensors import to_device

_INDEX_BYTES = 8


class Distinct(NamedTuple):
    """The rows of a lookup, each once."""

    #: A feature for each table, which selects its distinct ids and then the padding.
    features: list[Feature]
    #: The features of the lookup, with their ids as positions among those.
    indexed: list[Feature]

    @classmethod
    def of(cls, uses: list[Use], features: list[Feature], itemsize: int) -> Distinct | None:
        """Returns `None` unless these rows and their index are smaller than the outputs."""
        distinct = []
        for at, (use, keys) in enumerate(zip(uses, _mneme.keys_to_pull(uses, features))):
            if use.padding and use.padding_row is not None:
                keys = np.append(keys, np.array(use.padding[:1], keys.dtype))
            distinct.append(Feature("the input", at, "select", keys, len(keys)))
        ids = [own.ids if type(own.ids) is np.ndarray else integers(own.ids) for own in features]
        elements = sum(own.bags * uses[own.source].dim for own in features)
        saved = elements - sum(own.bags * use.dim for own, use in zip(distinct, uses))
        offsets = sum(len(own.offsets) for own in features if own.offsets is not None)
        has_empty = any(not own.size for own in ids)
        if has_empty or saved * itemsize <= _INDEX_BYTES * (offsets + sum(own.size for own in ids)):
            return None
        indexed = []
        for feature, own in zip(features, ids):
            padding, keys = uses[feature.source].padding or [], distinct[feature.source].ids
            index = keys[: len(keys) - bool(padding)].searchsorted(own.ravel())
            for key in padding:
                index[own.ravel() == key] = len(keys) - 1
            indexed.append(feature._replace(ids=index))
        return cls(distinct, indexed)

    def combine(self, uses: list[Use], rows: list[torch.Tensor], shape: Any) -> list[torch.Tensor]:
        """The output of each feature, from the outputs of `features` on the device. `shape` is
        that of the only output, if that is no matrix."""
        arrays = [own for f in self.indexed for own in (f.ids, f.offsets) if own is not None]
        joined = to_device(torch.from_numpy(np.concatenate(arrays)), rows[0].device, torch.int64)
        copies, outputs = iter(joined.split([len(own) for own in arrays])), []
        for _, at, mode, _, bags, offsets, _ in self.indexed:
            index, padding = next(copies), len(rows[at]) - 1 if uses[at].padding else None
            if mode == "select":
                outputs.append(
                    functional.embedding(index.view(shape[:-1]) if shape else index, rows[at])
                )
            elif offsets is None:
                pulled = Pulled(rows[at], index.view(bags, -1), padding)
                outputs.append(pool(pulled, None, None, mode, False))
            else:
                pulled = Pulled(rows[at], index, padding)
                outputs.append(pool(pulled, next(copies), None, mode, len(offsets) > bags))
        return outputs
