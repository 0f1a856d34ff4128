"""`EmbeddingBagCollection`: the bags of many features in one call."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch

from mneme.table import Table
from mneme.torch import operators
from mneme.torch.lookup import Feature, Source, bags_of, integers
from mneme.torch.modules import TableModule, eager, set_retention
from mneme.torch.pooling import Pulled, checked_mode, pool
from mneme.torch.prefetches import pools_at_nodes
from mneme.torch.tensors import shared_array, to_host

_UNEVEN = "the input must have equally many lengths for each key, and their values"


class Jagged(NamedTuple):
    """The input of all keys, one after the other, as a `KeyedJaggedTensor` has it."""

    values: Any
    lengths: Any
    weights: torch.Tensor | None
    #: The number of bags of each key, if they differ.
    bags: list[int] | None


class EmbeddingBagCollection(TableModule):
    """An `EmbeddingBag` for each feature of `tables`, with one pull for all of them.

    Features may share a table. `mode` is that of all features, or a dict by feature. `padding_idx`
    counts for all tables. With `joined=True` the output is one tensor, in which the features lie
    side by side; that is faster than `torch.cat`. The other options are those of `EmbeddingBag`.
    """

    #: The key in the input of each feature that has another name.
    _key_of: Mapping[str, str] = {}
    _is_joined = False

    def __init__(
        self,
        tables: Mapping[str, Table],
        *,
        mode: str | Mapping[str, str] = "sum",
        padding_idx: int | str | None = None,
        joined: bool = False,
        pool_at_nodes: bool = False,
        freeze: bool = False,
        device: torch.device | str | None = None,
        dtype: torch.dtype | None = None,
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
        self._source_of, self._is_joined, self.pool_at_nodes = features, joined, pool_at_nodes
        positions = {source: at for at, source in enumerate(self.sources)}
        #: The position of each feature's table, and its mode.
        self._pooling = {
            name: (positions[own], checked_mode(modes[name])) for name, own in features.items()
        }

    def __setstate__(self, state: dict[str, Any]) -> None:
        if "_groups" in state:  # a pickle of 0.3.0 has the features of each table by mode
            groups = enumerate(state.pop("_groups").values())
            found = {name: (at, mode) for at, own in groups for mode in own for name in own[mode]}
            state["_pooling"] = {name: found[name] for name in state["_source_of"]}
        super().__setstate__(state)

    def forward(self, features: Any) -> Any:
        """The pooled rows of each feature, in the order of `tables`: a dict, unless `joined`.

        `features` is like TorchRec's `KeyedJaggedTensor`: it has `keys()`, `values()`, `lengths()`
        and perhaps weights, a batch size for each key, and inverse indices. Or it is a dict by
        feature, of two-dimensional ids or of the tuple of arguments that `EmbeddingBag` takes: ids,
        offsets and perhaps weights.
        """
        arguments = self._traced_arguments(features) if self._takes_operator() else None
        inverse = getattr(features, "inverse_indices_or_none", lambda: None)()
        if arguments is None:
            pooled = self._forward(features, self._is_joined and inverse is None)
        else:
            pooled = self._by_operator(arguments)
        if inverse is not None:  # the input has each distinct bag once
            indices = dict(zip(inverse[0], inverse[1].to(self._like.device).unbind()))
            keys = [self._key_of.get(name, name) for name in self._pooling]
            pooled = [own.index_select(0, indices[key]) for own, key in zip(pooled, keys)]
        if not self._is_joined:
            return dict(zip(self._pooling, pooled))
        return pooled[0] if len(pooled) == 1 else torch.cat(pooled, 1)

    def _traced_arguments(self, features: Any) -> dict[str, tuple[Any, ...]] | None:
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

    def _by_operator(self, arguments: Mapping[str, tuple[Any, ...]]) -> list[torch.Tensor]:
        modes: list[list[tuple[str, str]]] = [[] for _ in self.sources]
        for name, (at, mode) in self._pooling.items():
            modes[at].append((name, mode))
        ids = [torch.cat([arguments[name][0].reshape(-1) for name, _ in own]) for own in modes]
        pooled = {}
        for own, found in zip(modes, operators.pull(self.sources, ids, self._like.device)):
            indexes = found.index.split([arguments[name][0].numel() for name, _ in own])
            for (name, mode), index in zip(own, indexes):
                given, offsets, weights = arguments[name]
                pulled = Pulled(found.rows, index.view_as(given), found.padding_idx)
                pooled[name] = pool(pulled, offsets, weights, mode, False).to(self._like.dtype)
        return [pooled[feature] for feature in self._source_of]

    @eager
    def _forward(self, features: Any, is_joined: bool) -> list[torch.Tensor]:
        self._refuse_tracing(features)
        found = self._features(features)
        if is_joined and len({own.bags for own in found}) != 1:
            bags = {name: own.bags for name, own in zip(self._pooling, found)}
            raise ValueError(f"joined features need equally many bags, and these have {bags}")
        return self._look_up(found, is_joined=is_joined)

    def prefetch(self, features: Any) -> None:
        """Begins to pull the rows of a later `forward` in the background.

        That lookup pulls the rows again that this job has changed meanwhile.
        """
        self._prefetch(features)

    def _features_to_prefetch(self, input: Any) -> list[Feature]:
        features = self._features(input)
        return [] if pools_at_nodes(features, self.pool_at_nodes) else features

    def extra_repr(self) -> str:
        return ", ".join(f"{name}='{own.table.name}'" for name, own in self._source_of.items())

    def _keys(self, features: Any) -> dict[str, str]:
        """The key in the input of each feature."""
        if not (isinstance(features, Mapping) or hasattr(features, "lengths")):
            raise TypeError(f"features are {type(features).__name__}: give a dict by feature")
        names = dict.fromkeys(features.keys())
        keys = {name: self._key_of.get(name, name) for name in self._source_of}
        if absent := [key for key in keys.values() if key not in names]:
            raise ValueError(f"the input lacks the features {absent}: it has {list(names)}")
        return keys

    def _features(self, features: Any) -> list[Feature]:
        keys, is_jagged = self._keys(features), not isinstance(features, Mapping)
        if is_jagged:
            names = list(features.keys())
            jagged = self._jagged(features)
            # TorchRec's input knows its numbers of ids, so the host need not wait for the GPU.
            if getattr(jagged.values, "is_cuda", False) and hasattr(features, "length_per_key"):
                parts, is_jagged = (
                    _split_tensors(jagged, len(names), features.length_per_key()),
                    False,
                )
            else:
                parts = list(_split(jagged, len(names)))
            features = dict(zip(names, parts))
        found = []
        for name, (at, mode) in self._pooling.items():
            ids, offsets, weights = _arguments(features[keys[name]])
            ids = self.sources[at].ids(ids)
            found.append(bags_of(f"feature '{name}'", at, mode, ids, offsets, weights, is_jagged))
        return found

    def _jagged(self, features: Any) -> Jagged:
        is_uneven = getattr(features, "variable_stride_per_key", lambda: False)()
        weights = getattr(features, "weights_or_none", lambda: None)()
        bags = features.stride_per_key() if is_uneven else None
        return Jagged(features.values(), features.lengths(), weights, bags)


def _arguments(given: Any) -> tuple[Any, ...]:
    """The ids, offsets and weights in a dict's entry."""
    return (*given, None, None)[:3] if isinstance(given, tuple) else (given, None, None)


def _split(jagged: Jagged, keys: int) -> Iterator[tuple[Any, ...]]:
    """The ids, offsets and weights of each key. The offsets include the end of the last bag."""
    values, lengths, weights = jagged.values, integers(jagged.lengths), jagged.weights
    bags = jagged.bags or [len(lengths) // keys] * keys
    offsets = np.concatenate([[0], lengths.cumsum()])
    if sum(bags) != len(lengths) or offsets[-1] != len(values) or lengths.min(initial=0) < 0:
        raise ValueError(_UNEVEN)
    values = shared_array(to_host(values)) if isinstance(values, torch.Tensor) else values
    edges = [0, *itertools.accumulate(bags)]
    starts = offsets[edges].tolist()
    for first, end, ids in zip(edges, edges[1:], map(slice, starts, starts[1:])):
        own = offsets[first : end + 1] - ids.start
        yield values[ids], own, None if weights is None else weights[ids]


def _split_tensors(jagged: Jagged, keys: int, counts: Any = None) -> list[tuple[Any, ...]]:
    """The ids, offsets and weights of each key, by operators that a compiler can trace."""
    lengths = jagged.lengths
    lengths = lengths.split(jagged.bags) if jagged.bags else lengths.view(keys, -1).unbind()
    counts = counts or torch.stack([own.sum() for own in lengths]).tolist()
    weights = [None] * keys if jagged.weights is None else jagged.weights.split(counts)
    offsets = [own.cumsum(0) - own for own in lengths]
    return list(zip(jagged.values.split(counts), offsets, weights))
