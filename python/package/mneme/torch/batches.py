"""`prefetch`: the rows of a loop's next batch travel while the present one is trained."""

from __future__ import annotations

import dataclasses
import functools
import logging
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

#: After so many batches in a row whose rows no lookup has taken, the log says so.
UNUSED_MAX = 3

#: How a module would use its tables now, the features that have its ids, and its `pool_at_nodes`.
_Wanted = tuple[Callable[[], list[Use]], list[Feature], bool]


def _wanted(module: nn.Module, ids: Any) -> Iterator[_Wanted]:
    """The lookups of a module for these ids."""
    if isinstance(module, TableModule):
        if features := module._features_to_prefetch(ids):
            yield module._uses, features, False
    elif isinstance(module, (nn.Embedding, nn.EmbeddingBag)):
        yield from lookups.to_prefetch(module, ids)
    elif (adapter := torchrec_adapter()) and (bags := adapter.inputs_of(module, ids)) is not None:
        for arguments in bags:
            yield from lookups.to_prefetch(*arguments)
    else:
        raise TypeError(
            f"the ids are for a {type(module).__name__}: name the embeddings or collections in it"
        )


def add_ids(prefetch: Prefetch, model: nn.Module, ids: IdsByModule, create_early: bool) -> None:
    """Adds the ids of some modules. `create_early` is that of `prefetch`."""
    if not isinstance(ids, Mapping):
        raise TypeError(f"ids has returned {ids!r:.60}: return a dict of the ids by module name")
    for name, own in ids.items():
        try:
            module = name if isinstance(name, nn.Module) else model.get_submodule(name)
        except AttributeError:
            line = f"ids has returned {name!r}, which is no module of the model"
            raise ValueError(f"{line}: use the names of its named_modules()") from None
        for make_uses, features, at_nodes in _wanted(unwrapped(module), own):
            uses = make_uses()
            if all(use.source.is_in_place for use in uses):
                continue
            if prefetches.pools_at_nodes(features, at_nodes):
                prefetch.pooled.append((uses, features))
            else:
                prefetch.add(uses, features, functools.partial(_creates, make_uses, create_early))


def _creates(make_uses: Callable[[], list[Use]], create_early: bool) -> bool:
    return create_early and any(use.inserts for use in make_uses())


@dataclasses.dataclass(eq=False)
class _Batches(Generic[B]):
    _model: nn.Module
    _batches: Iterable[B]
    _ids: Callable[[B], IdsByModule]
    _create_early: bool
    #: The batches in a row whose rows no lookup has taken.
    _unused = 0
    _has_warned = False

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
            add_ids(prefetch, self._model, self._ids(batch), self._create_early)
            prefetch.watch()
            yield batch, prefetch

    def _end(self, prefetch: Prefetch) -> None:
        self._unused = 0 if prefetch.is_used else self._unused + 1
        if self._unused == UNUSED_MAX and not self._has_warned:
            self._has_warned = True
            why = "no lookup has had the ids that its function `ids` has returned for that module"
            if not prefetch.tables:
                why = "its modules have no tables, read them in place, or have pool_at_nodes"
            logging.getLogger("mneme").warning("prefetch does nothing, because %s", why)
        prefetch.close()


def prefetch(
    model: nn.Module,
    batches: Iterable[B],
    ids: Callable[[B], IdsByModule],
    *,
    create_early: bool = False,
) -> Iterable[B]:
    """Gives the same batches, and pulls the rows of each while the one before it is trained.

    `ids(batch)` returns a dict with the ids of each embedding or collection of `model`, by the
    module's name or by the module itself. A collection takes its usual input.

    Training ends with the same bits as without it. The first lookup of a batch pulls the rows again
    that any rank has pushed meanwhile. A lookup of ids that `ids` has left out pulls by itself.
    It takes each batch from `batches` one step early.

    A lookup that must create rows of a hashed table pulls those by itself. With `create_early=True`
    a batch's first lookup creates them for all modules that are being trained, even for ids that
    the batch then does not look up.
    """
    if not isinstance(model, nn.Module) or not callable(ids):
        raise TypeError("call prefetch(model, batches, ids), where ids is a function of a batch")
    return _Batches(unwrapped(model), batches, ids, create_early)
