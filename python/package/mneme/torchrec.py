"""An `EmbeddingBagCollection` of tables for TorchRec's models, and what `attach` must know of
TorchRec's own collections."""

from __future__ import annotations

import types
from collections.abc import Callable, Sequence
from typing import Any

import torch
import torchrec
from torchrec.modules import embedding_modules
from torchrec.modules.embedding_configs import pooling_type_to_str
from torchrec.sparse.tensor_dict import maybe_td_to_kjt

from mneme.table import Table
from mneme.torch import collection

__all__ = ["EmbeddingBagCollection"]


class EmbeddingBagCollection(
    collection.EmbeddingBagCollection, embedding_modules.EmbeddingBagCollectionInterface
):
    """TorchRec's module of this name, with the rows of each of `configs` in one of `tables`.

    It pulls all tables in one call. `options` are those of `mneme.torch.EmbeddingBagCollection`.
    """

    def __init__(
        self,
        configs: Sequence[torchrec.EmbeddingBagConfig],
        tables: Sequence[Table],
        is_weighted: bool = False,
        **options: Any,
    ) -> None:
        # A feature that several tables look up has the names "feature@table".
        names = embedding_modules.get_embedding_names_by_table(configs)
        by_name, modes, keys = {}, {}, {}
        for config, table, own in zip(configs, tables, names):
            for name, key in zip(own, config.feature_names):
                by_name[name], keys[name] = table, key
                modes[name] = pooling_type_to_str(config.pooling)
        super().__init__(by_name, mode=modes, joined=False, **options)
        self._configs, self._is_weighted, self._key_of = list(configs), is_weighted, keys

    def forward(self, features: torchrec.KeyedJaggedTensor) -> torchrec.KeyedTensor:
        """The pooled rows of all features, in f32."""
        pooled = super().forward(maybe_td_to_kjt(features, None))
        return torchrec.KeyedTensor(
            keys=list(pooled),
            values=torch.cat([own.float() for own in pooled.values()], 1),
            length_per_key=[source.dim for source in self._source_of.values()],
        )

    def _jagged(self, features: Any) -> collection.Jagged:
        weights = features.weights() if self._is_weighted else None
        return super()._jagged(features)._replace(weights=weights)

    def embedding_bag_configs(self) -> list[torchrec.EmbeddingBagConfig]:
        """The configuration of each table."""
        return self._configs

    def is_weighted(self) -> bool:
        """Whether the input has a weight for each id."""
        return self._is_weighted

    @property
    def device(self) -> torch.device:
        """The device of the output."""
        return self._like.device

    @property
    def embedding_bags(self) -> dict[str, Any]:
        """For each configuration's name a `weight` that has `device`, `dtype` and `shape`."""
        like = {"device": self.device, "dtype": self._like.dtype}
        shapes = {own.name: (own.num_embeddings, own.embedding_dim) for own in self._configs}
        return {
            name: types.SimpleNamespace(weight=types.SimpleNamespace(shape=torch.Size(own), **like))
            for name, own in shapes.items()
        }


def _embeddings(module: torch.nn.Module) -> list[tuple[Any, torch.nn.Module]] | None:
    """The configuration and the module of each table of a collection."""
    if isinstance(module, torchrec.EmbeddingBagCollection):
        return [(own, module.embedding_bags[own.name]) for own in module.embedding_bag_configs()]
    if isinstance(module, torchrec.EmbeddingCollection):
        return [(own, module.embeddings[own.name]) for own in module.embedding_configs()]
    return None


def initializers(model: torch.nn.Module) -> dict[torch.nn.Module, Callable[[Any], Any]]:
    """The function that initializes each embedding inside the model's collections."""
    tables = (table for module in model.modules() for table in _embeddings(module) or ())
    return {own: config.init_fn for config, own in tables}


def inputs_of(module: torch.nn.Module, features: Any) -> list[tuple[Any, ...]] | None:
    """The embedding, ids, offsets and weights of each feature of a collection. `None` for any other
    module."""
    if (embeddings := _embeddings(module)) is None:
        return None
    by_key = maybe_td_to_kjt(features, None).to_dict()
    is_weighted = getattr(module, "is_weighted", bool)()
    return [
        (own, given.values(), given.offsets(), given.weights() if is_weighted else None)
        for config, own in embeddings
        for name in config.feature_names
        if (given := by_key.get(name)) is not None
    ]


def is_collection(module: torch.nn.Module) -> bool:
    """Whether a call of the module looks up exactly the ids of `inputs_of`."""
    kinds = torchrec.EmbeddingBagCollection, torchrec.EmbeddingCollection
    return type(module).forward in [own.forward for own in kinds]


def bag_names(module: torch.nn.Module) -> list[str]:
    """The names within a collection of the bags whose tables `EmbeddingBagCollection` would have,
    in its order. There are none for any other module."""
    if not isinstance(module, torchrec.EmbeddingBagCollection):
        return []
    names: dict[int, str] = {}
    for name, bag in module.embedding_bags.items():
        names.setdefault(id(bag.weight), f"embedding_bags.{name}")
    return list(names.values())
