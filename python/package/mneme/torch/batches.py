"""`prefetch`: the rows of a loop's next batch travel while the present one is trained."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Generic, TypeVar

from torch import nn

from mneme.torch import prefetches
from mneme.torch.attached import lookups
from mneme.torch.lookup import Feature, Use
from mneme.torch.modules import TableModule
from mneme.torch.prefetches import Prefetch
from mneme.torch.wrappers import torchrec_adapter, unwrapped

B = TypeVar("B")

#: The ids of each module, which is given by its name in the model or by itself.
IdsByModule = Mapping[Any, Any]

#: How a module would use its tables now, and the features that have its ids.
_Wanted = tuple[Callable[[], list[Use]], list[Feature]]


def _wanted(module: nn.Module, ids: Any) -> Iterator[_Wanted]:
    """The lookups of a module for these ids. Bags that the nodes pool cannot be prefetched."""
    if isinstance(module, TableModule):
        if features := module._features_to_prefetch(ids):
            yield module._uses, features
    elif isinstance(module, (nn.Embedding, nn.EmbeddingBag)):
        yield from lookups.to_prefetch(module, ids)
    elif (adapter := torchrec_adapter()) and (bags := adapter.ids_of(module, ids)) is not None:
        for bag, own in bags:
            yield from lookups.to_prefetch(bag, own)
    else:
        raise TypeError(
            f"the ids are for a {type(module).__name__}: name the embeddings or collections in it"
        )


def add_ids(
    prefetch: Prefetch, model: nn.Module, ids: IdsByModule, is_sure: Callable[[Use], bool]
) -> None:
    """Adds the ids of some modules. Missing rows are created early only for a table of which it
    `is_sure` that all these ids are looked up."""
    if not isinstance(ids, Mapping):
        raise TypeError(f"ids has returned {ids!r:.60}: return a dict of the ids by module name")
    for name, own in ids.items():
        try:
            module = name if isinstance(name, nn.Module) else model.get_submodule(name)
        except AttributeError:
            line = f"ids has returned {name!r}, which is no module of the model"
            raise ValueError(f"{line}: use the names of its named_modules()") from None
        for make_uses, features in _wanted(unwrapped(module), own):
            uses = make_uses()
            if not all(use.source.is_in_place for use in uses):
                prefetch.add(uses, features, functools.partial(_creates, make_uses, is_sure))


def _creates(make_uses: Callable[[], list[Use]], is_sure: Callable[[Use], bool]) -> bool:
    creating = [use for use in make_uses() if use.inserts]
    return bool(creating) and all(map(is_sure, creating))


class _Batches(Generic[B]):
    def __init__(
        self, model: nn.Module, batches: Iterable[B], ids: Callable[[B], IdsByModule]
    ) -> None:
        self._model, self._batches, self._ids = model, batches, ids
        #: The tables whose lookups have created the rows of exactly the ids of the last batch.
        self._confirmed: set[object] = set()

    def __len__(self) -> int:
        return len(self._batches)  # type: ignore[arg-type]

    def __iter__(self) -> Iterator[B]:
        ahead = self._with_prefetches()
        present = next(ahead, None)
        while present is not None:
            (batch, prefetch), present, error = present, None, None
            try:
                present = next(ahead, None)
            except Exception as raised:  # without prefetching, this batch would come before it
                error = raised
            prefetch.following = present and present[1]
            prefetches.current.append(prefetch)
            try:
                yield batch
            finally:
                prefetches.current.remove(prefetch)
                self._end(prefetch)
            if error is not None:
                raise error

    def _with_prefetches(self) -> Iterator[tuple[B, Prefetch]]:
        for batch in self._batches:
            prefetch = Prefetch()
            add_ids(prefetch, self._model, self._ids(batch), self._is_confirmed)
            prefetch.watch()
            yield batch, prefetch

    def _is_confirmed(self, use: Use) -> bool:
        return use.source.identity in self._confirmed

    def _end(self, prefetch: Prefetch) -> None:
        for table, rows in prefetch.tables.items():
            if rows.was_read or not rows.inserted.all():
                self._confirmed.discard(table)
            elif len(rows.keys):
                self._confirmed.add(table)
        prefetch.close()


def prefetch(
    model: nn.Module, batches: Iterable[B], ids: Callable[[B], IdsByModule]
) -> Iterable[B]:
    """Gives the same batches, and pulls the rows of each while the one before it is trained.

    `ids(batch)` returns a dict with the ids of each embedding or collection of `model`, by the
    module's name or by the module itself. A collection takes its usual input.

    Training ends with the same bits as without it. The first lookup of a batch pulls the rows again
    that any rank has pushed meanwhile. A lookup of ids that `ids` has left out pulls by itself.
    It takes each batch from `batches` one step early.
    """
    if not isinstance(model, nn.Module) or not callable(ids):
        raise TypeError("call prefetch(model, batches, ids), where ids is a function of a batch")
    return _Batches(unwrapped(model), batches, ids)
