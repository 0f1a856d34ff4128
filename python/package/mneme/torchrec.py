"""The replacement for TorchRec's `EmbeddingBagCollection`, which `mneme.torch.offload` makes."""

from __future__ import annotations

import types
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
import torchrec
from torchrec.modules import embedding_modules
from torchrec.modules.embedding_configs import pooling_type_to_str
from torchrec.sparse.tensor_dict import maybe_td_to_kjt

from mneme.table import Table
from mneme.torch import collection, replacements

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
        features = maybe_td_to_kjt(features, None)
        pooled = super().forward(features)
        inverse = embedding_modules.reorder_inverse_indices(
            features.inverse_indices_or_none(), list(self._key_of.values())
        )
        rows = [own.float() for own in pooled.values()]
        return torchrec.KeyedTensor(
            keys=list(pooled),
            values=embedding_modules.process_pooled_embeddings(rows, inverse),
            length_per_key=[source.dim for source in self._source_of.values()],
        )

    def _jagged(self, features: Any) -> collection.Jagged:
        weights = features.weights() if self._is_weighted else None
        bags = features.stride_per_key() if features.variable_stride_per_key() else None
        return collection.Jagged(features.values(), features.lengths(), weights, bags)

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
        shapes = {
            own.name: torch.Size([own.num_embeddings, own.embedding_dim]) for own in self._configs
        }
        return {
            name: types.SimpleNamespace(weight=replacements.Weight(self, shape))
            for name, shape in shapes.items()
        }


def initializers(model: torch.nn.Module) -> dict[torch.nn.Module, Callable[[Any], Any]]:
    """The function that initializes each embedding inside the model's collections."""
    found = {}
    for module in model.modules():
        if isinstance(module, torchrec.EmbeddingBagCollection):
            configs, inner = module.embedding_bag_configs(), module.embedding_bags
        elif isinstance(module, torchrec.EmbeddingCollection):
            configs, inner = module.embedding_configs(), module.embeddings
        else:
            continue
        found.update({inner[config.name]: config.init_fn for config in configs})
    return found


def collections(
    model: torch.nn.Module, tables: Mapping[torch.nn.Module, Table]
) -> dict[torch.nn.Module, torch.nn.Module]:
    """A replacement for each collection inside the model whose bags are alike and have tables.

    Any other collection stays, and calls the replacements of its bags one after the other.
    """
    found = {}
    for old in model.modules():
        is_plain = type(old) is torchrec.EmbeddingBagCollection and not replacements.has_hooks(old)
        bags = list(old.embedding_bags.values()) if is_plain and old is not model else []
        if not bags or not all(bag in tables for bag in bags):
            continue
        options = [replacements.like(bag.weight) for bag in bags]
        if all(own == options[0] for own in options):
            own = [tables[bag] for bag in bags]
            configs, is_weighted = old.embedding_bag_configs(), old.is_weighted()
            new = EmbeddingBagCollection(configs, own, is_weighted, **options[0])
            found[old] = new.train(old.training)
    return found
