"""`EmbeddingBagCollection`: the bags of many features in one call."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple, Optional, Union

import numpy as np
import torch

from mneme.table import Table
from mneme.torch import operators
from mneme.torch.gradients import Keys
from mneme.torch.lookup import Source
from mneme.torch.modules import TableModule, eager, set_retention
from mneme.torch.pooling import Pulled, checked_mode, pool
from mneme.torch.tensors import to_host

_UNEVEN = "the input must have equally many lengths for each key, and their values"


class Jagged(NamedTuple):
    """The input of all keys, one after the other, as a `KeyedJaggedTensor` has it."""

    values: Any
    lengths: Any
    weights: Optional[torch.Tensor]
    #: The number of bags of each key, if they differ.
    bags: Optional[list[int]]


class _Bags(NamedTuple):
    """The input of one feature: all its ids in a row, and the number of ids in each bag."""

    ids: Keys
    lengths: Keys
    weights: Optional[torch.Tensor]


class EmbeddingBagCollection(TableModule):
    """An `EmbeddingBag` for each feature of `tables`, with one pull for all of them.

    Features may share a table. `mode` is that of all features, or a dict by feature. `padding_idx`
    counts for all tables. The other options are those of `Embedding`.
    """

    #: The key in the input of each feature that has another name.
    _key_of: Mapping[str, str] = {}

    def __init__(
        self,
        tables: Mapping[str, Table],
        *,
        mode: Union[str, Mapping[str, str]] = "sum",
        padding_idx: Union[int, str, None] = None,
        freeze: bool = False,
        device: Union[torch.device, str, None] = None,
        dtype: Optional[torch.dtype] = None,
        **retention: Any,
    ) -> None:
        modes = mode if isinstance(mode, Mapping) else dict.fromkeys(tables, mode)
        if set(modes) != set(tables):
            raise ValueError(f"mode has the features {list(modes)}, tables has {list(tables)}")
        shared: dict[object, Source] = {}
        features = {}
        for feature, table in tables.items():
            source = Source(table, padding_idx)
            features[feature] = shared.setdefault(source.identity, source)
        sources = [set_retention(source, retention) for source in shared.values()]
        super().__init__(sources, freeze, device, dtype)
        self._source_of = features
        #: The features of each table by mode. Those of one list are pooled in one operation.
        self._groups: dict[Source, dict[str, list[str]]] = {source: {} for source in self.sources}
        for feature, source in features.items():
            self._groups[source].setdefault(checked_mode(modes[feature]), []).append(feature)

    def forward(self, features: Any) -> dict[str, torch.Tensor]:
        """The pooled rows of each feature, in the order of `tables`.

        `features` is like TorchRec's `KeyedJaggedTensor`: it has `keys()`, `values()`, `lengths()`
        and perhaps `weights_or_none()`. Or it is a dict by feature, of two-dimensional ids or of
        the tuple of arguments that `EmbeddingBag` takes: ids, offsets and perhaps weights.
        """
        arguments = self._traced_arguments(features) if self._takes_operator() else None
        return self._forward(features) if arguments is None else self._by_operator(arguments)

    def _traced_arguments(self, features: Any) -> Optional[dict[str, tuple[Any, ...]]]:
        """Each feature's ids, offsets and weights. `None` if the operator cannot take them."""
        keys = self._keys(features)
        if isinstance(features, Mapping):
            given = {key: _arguments(features[key]) for key in keys.values()}
        else:
            names, jagged = list(features.keys()), self._jagged(features)
            # `jit.trace` would keep the numbers of ids that its example has.
            if torch.jit.is_tracing() or not self._takes_operator(jagged.values, jagged.lengths):
                return None
            given = dict(zip(names, _split_tensors(jagged, len(names))))
        arguments = {name: given[key] for name, key in keys.items()}
        return arguments if self._takes_operator(*[own[0] for own in arguments.values()]) else None

    def _by_operator(self, arguments: Mapping[str, tuple[Any, ...]]) -> dict[str, torch.Tensor]:
        modes = [
            [(name, mode) for mode, names in groups.items() for name in names]
            for groups in self._groups.values()
        ]
        ids = [torch.cat([arguments[name][0].reshape(-1) for name, _ in own]) for own in modes]
        pooled = {}
        for own, found in zip(modes, operators.pull(self.sources, ids, self._like.device)):
            indexes = found.index.split([arguments[name][0].numel() for name, _ in own])
            for (name, mode), index in zip(own, indexes):
                given, offsets, weights = arguments[name]
                pulled = Pulled(found.rows, index.view_as(given), found.padding_idx)
                pooled[name] = pool(pulled, offsets, weights, mode, False).to(self._like.dtype)
        return {feature: pooled[feature] for feature in self._source_of}

    @eager
    def _forward(self, features: Any) -> dict[str, torch.Tensor]:
        self._refuse_tracing(features)
        bags = self._bags(features)
        pulled = self._pull(self._ids(bags))
        pooled: dict[str, torch.Tensor] = {}
        for source, groups in self._groups.items():
            first = 0
            for mode, names in groups.items():
                own = [bags[name] for name in names]
                offsets = np.concatenate([[0], *(part.lengths for part in own)]).cumsum()
                index = pulled[source].index[first : first + offsets[-1]]
                first += len(index)
                group = pulled[source]._replace(index=index)
                rows = pool(group, torch.from_numpy(offsets), _weights(own), mode, True)
                rows = rows.to(self._like.dtype)
                sizes = [len(part.lengths) for part in own]
                pooled.update(zip(names, rows.split(sizes) if len(own) > 1 else [rows]))
        return {feature: pooled[feature] for feature in self._source_of}

    def prefetch(self, features: Any) -> None:
        """Begins to pull the rows of a later `forward` in the background.

        The rows are stale: they may lack every step that ends after this call.
        """
        self._prefetch(self._ids(self._bags(features)))

    def extra_repr(self) -> str:
        return ", ".join(f"{name}='{own.table.name}'" for name, own in self._source_of.items())

    def _keys(self, features: Any) -> dict[str, str]:
        """The key in the input of each feature."""
        if not (isinstance(features, Mapping) or hasattr(features, "lengths")):
            raise TypeError(f"features are {type(features).__name__}: a dict by feature is wanted")
        names = list(features.keys())
        keys = {name: self._key_of.get(name, name) for name in self._source_of}
        if absent := [key for key in keys.values() if key not in names]:
            raise ValueError(f"the input lacks the features {absent}: it has {names}")
        return keys

    def _bags(self, features: Any) -> dict[str, _Bags]:
        keys = self._keys(features)
        if isinstance(features, Mapping):
            return {
                name: _of_arguments(name, own, features[keys[name]])
                for name, own in self._source_of.items()
            }
        names = list(features.keys())
        parts = dict(zip(names, _split(self._jagged(features), len(names))))
        return {
            name: parts[keys[name]]._replace(ids=own.ids(parts[keys[name]].ids))
            for name, own in self._source_of.items()
        }

    def _jagged(self, features: Any) -> Jagged:
        if getattr(features, "variable_stride_per_key", bool)():
            raise ValueError(_UNEVEN)
        weights = getattr(features, "weights_or_none", lambda: None)()
        return Jagged(features.values(), features.lengths(), weights, None)

    def _ids(self, bags: Mapping[str, _Bags]) -> dict[Source, Keys]:
        """The ids of each table, in the order in which its features are pooled."""
        return {
            source: np.concatenate([bags[name].ids for names in groups.values() for name in names])
            for source, groups in self._groups.items()
        }


def _integers(given: Any) -> Keys:
    return np.asarray(to_host(given) if isinstance(given, torch.Tensor) else given, np.int64)


def _arguments(given: Any) -> tuple[Any, ...]:
    """The ids, offsets and weights in a dict's entry."""
    return (*given, None, None)[:3] if isinstance(given, tuple) else (given, None, None)


def _of_arguments(feature: str, source: Source, given: Any) -> _Bags:
    ids, offsets, weights = _arguments(given)
    ids = source.ids(ids)
    if ids.ndim != (2 if offsets is None else 1):
        raise ValueError(
            f"feature '{feature}' has ids of shape {ids.shape}: give two dimensions, or one and "
            "offsets"
        )
    if offsets is None:
        return _Bags(ids.ravel(), np.full(len(ids), ids.shape[1]), weights)
    lengths = np.diff(_integers(offsets), append=len(ids))
    if lengths.sum() != len(ids) or (lengths < 0).any():
        raise ValueError(f"feature '{feature}': offsets must ascend from 0 to at most {len(ids)}")
    return _Bags(ids, lengths, weights)


def _split(jagged: Jagged, keys: int) -> Iterator[_Bags]:
    """The bags of each key, with their ids as they were given."""
    values, lengths, weights = jagged.values, _integers(jagged.lengths), jagged.weights
    bags = jagged.bags or [len(lengths) // keys] * keys
    if sum(bags) != len(lengths) or lengths.sum() != len(values):
        raise ValueError(_UNEVEN)
    values = to_host(values) if isinstance(values, torch.Tensor) else values
    first = 0
    for own in np.split(lengths, np.cumsum(bags[:-1], dtype=np.int64)):
        end = first + int(own.sum())
        yield _Bags(values[first:end], own, None if weights is None else weights[first:end])
        first = end


def _split_tensors(jagged: Jagged, keys: int) -> list[tuple[Any, ...]]:
    """The ids, offsets and weights of each key, by operators that a compiler can trace."""
    lengths = jagged.lengths
    lengths = lengths.split(jagged.bags) if jagged.bags else lengths.view(keys, -1).unbind()
    counts = torch.stack([own.sum() for own in lengths]).tolist()
    weights = [None] * keys if jagged.weights is None else jagged.weights.split(counts)
    offsets = [own.cumsum(0) - own for own in lengths]
    return list(zip(jagged.values.split(counts), offsets, weights))


def _weights(features: Sequence[_Bags]) -> Optional[torch.Tensor]:
    """The weights of features that are pooled together. One without weights gets ones."""
    given = next((bags.weights for bags in features if bags.weights is not None), None)
    if given is None:
        return None
    ones = torch.as_tensor(given).new_ones
    each = [ones(len(b.ids)) if b.weights is None else torch.as_tensor(b.weights) for b in features]
    if any(own.numel() != len(bags.ids) for own, bags in zip(each, features)):
        raise ValueError("a feature must have one weight for each of its ids")
    return torch.cat([own.flatten() for own in each])
