"""The tables that one optimizer trains, and their gradients between two steps.

Synchronous ranks may have different tables. Each rank then lists those of all ranks, in one order,
so that all have the same parameter groups and the same `state_dict`.
"""

from __future__ import annotations

import math
import operator
import warnings
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch

from mneme.torch import places, private
from mneme.torch.gradients import Gradient, SparseRows
from mneme.torch.lookup import Source
from mneme.torch.modules import TableModule, table_modules
from mneme.torch.pushes import Pusher
from mneme.torch.ranks import Ranks, Shared
from mneme.torch.watch import Watch, parameters_of

_steps_of: Callable[[Source], int] = operator.attrgetter("steps")


class Placeholder(torch.nn.Parameter):
    """An empty parameter in `param_groups` whose `grad` is computed when it is read."""

    read: Callable[[], torch.Tensor | None]

    @classmethod
    def of(cls, read: Callable[[], torch.Tensor | None]) -> Placeholder:
        """A placeholder whose `grad` is the result of `read`."""
        placeholder = cls(torch.empty(0, device="cpu"))
        placeholder.read = read
        return placeholder

    @property
    def grad(self) -> torch.Tensor | None:
        return self.read()


class _WarnsOfNorm(torch.Tensor):
    """A gradient in `param_groups`, which among ranks have only those of this rank's keys."""

    @classmethod
    def __torch_function__(
        cls, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        if getattr(function, "__name__", "").endswith("norm"):
            warnings.warn(
                "a norm over param_groups lacks the gradients that other ranks have of the tables: "
                "call clip_grad_norm_ of the mneme.torch.Optimizer, or use the trainer's adapter",
                stacklevel=1,
            )
        with private.no_torch_function():
            return function(*args, **(kwargs or {}))


class TrainedTable:
    """A table with all its uses in the model. One that only other ranks have has no uses."""

    def __init__(self, tables: TrainedTables, shared: Shared, group: tuple[int, float]) -> None:
        self.shared = shared
        #: The index of the group that the optimizer was given, and the first rate.
        self.group = group
        self.modules: list[TableModule] = []
        self.sources: list[Source] = []
        self.placeholder = Placeholder.of(lambda: tables.read(self))
        self.gradient = Gradient(tables.pusher, tables.watch, self.placeholder)

    @property
    def values(self) -> torch.Tensor | None:
        """The rows of the summed gradient."""
        return None if self.gradient.total is None else self.gradient.total.values

    @property
    def steps(self) -> int:
        """The steps that the table has taken."""
        if not self.sources:
            return self.gradient.pusher.steps[self.shared.name]
        return max(map(_steps_of, self.sources))

    @steps.setter
    def steps(self, steps: int) -> None:
        self.gradient.pusher.steps[self.shared.name] = steps
        for source in self.sources:
            source.steps = steps


class TrainedTables:
    """The tables in `groups`, which are those that the optimizer was given."""

    def __init__(
        self, groups: Sequence[dict[str, Any]], lr: float | None, pusher: Pusher, group: Any
    ) -> None:
        models = [given["params"] for given in groups]
        devices = [device for model in models for device in places.devices(model)]
        self.device = devices[0] if devices else torch.device("cpu")
        self.ranks = Ranks.of(group, devices) if pusher.is_synchronous else None
        self.pusher = pusher
        self.watch = Watch([own for model in models for own in parameters_of(model)])
        self._tables = self._own_tables(groups, lr)
        trains = any(not module.freeze for table in self for module in table.modules)
        if self.ranks is not None:
            self._meet(self.ranks, models)
            trains = any(self.ranks.gather(trains))
        if not self._tables:
            raise ValueError("the model has no mneme module of a mutable table with an optimizer")
        if not trains:
            raise ValueError(
                "all tables of the model are frozen, perhaps by a parent's requires_grad_(False): "
                "call requires_grad_(True) on the mneme modules that are to be trained"
            )
        for table in self:
            for source in table.sources:
                source.gradient = table.gradient
                self.pusher.fence.add(source)
        self._is_settled, self.ranks_are_finite = False, True

    def __iter__(self) -> Iterator[TrainedTable]:
        return iter(self._tables)

    def _own_tables(self, groups: Any, lr: float | None) -> list[TrainedTable]:
        tables: dict[object, TrainedTable] = {}
        for at, given in enumerate(groups):
            for module, source in _trainable(given["params"]):
                if source.identity not in tables:
                    rate = given.get("lr", lr)
                    group = at, source.options["lr"] if rate is None else rate
                    shared = Shared(source.table.name, source.dim, source.has_strings, [])
                    tables[source.identity] = TrainedTable(self, shared, group)
                table = tables[source.identity]
                if table.group[0] != at:
                    raise ValueError(f"table '{source.table.name}' is in two parameter groups")
                table.modules.append(module)
                table.sources.append(source)
        return list(tables.values())

    def _meet(self, ranks: Ranks, models: Sequence[torch.nn.Module]) -> None:
        """Learns the tables of the other ranks, and which ranks have each table."""
        entries = [entry for model in models for entry in places.entries(model)]
        told = ranks.gather(([(table.shared, table.group) for table in self], entries))
        self.pusher.entries = [theirs for _, theirs in told]
        self.pusher.learn(self.pusher.entries)
        if not self._tables:
            places.without_tables.update(dict.fromkeys(models, self.pusher))
        own = dict(zip(_keys([table.shared for table in self]), self))
        tables: dict[object, TrainedTable] = {}
        for rank, (theirs, _) in enumerate(told):
            for key, (shared, group) in zip(_keys([shared for shared, _ in theirs]), theirs):
                if key not in tables:
                    tables[key] = own.get(key) or TrainedTable(self, shared, group)
                tables[key].shared.ranks.append(rank)
        self._tables = list(tables.values())

    def settle(self) -> None:
        """Sums up the new gradients. Synchronous ranks exchange them, so all must come here."""
        if self._is_settled and all(table.gradient.new.is_empty() for table in self):
            return
        self._is_settled = True
        new = [table.gradient.take_parts() for table in self]
        if self.ranks is not None:
            new, are_finite = self.ranks.average([table.shared for table in self], new)
            self.ranks_are_finite &= are_finite
        for table, rows in zip(self, new):
            table.gradient.add(rows)

    def read(self, table: TrainedTable) -> torch.Tensor | None:
        """The gradient of a table, for whoever may change it in place."""
        self.settle()
        self.watch.on_handled()
        # The sums are made and pushed on the host, so only a reader has them cross the bus.
        device = table.modules[0]._like.device if table.modules else self.device
        if (total := table.gradient.total) is not None:
            table.gradient.total = SparseRows(total.keys, total.values.to(device))
        return table.values

    def values(self) -> list[torch.Tensor]:
        """The gradients of the tables that have one, to be changed in place."""
        self.settle()
        self.watch.on_handled()
        return [table.values for table in self if table.values is not None]

    def overflow(self) -> torch.Tensor:
        """Zero, or NaN if the gradients of any rank are not finite."""
        self.settle()
        found = torch.tensor([0.0 if self.ranks_are_finite else math.nan], device=self.device)
        warns = self.ranks is not None and private.no_torch_function
        return found.as_subclass(_WarnsOfNorm) if warns else found

    def clear(self) -> None:
        """Forgets all gradients."""
        self._is_settled, self.ranks_are_finite = False, True
        self.watch.on_clear()
        for table in self:
            table.gradient.clear()


def _keys(tables: Sequence[Shared]) -> list[tuple[str, int]]:
    """What makes the tables of two ranks the same. A name may occur in several clusters."""
    names = [table.name for table in tables]
    return [(name, names[:at].count(name)) for at, name in enumerate(names)]


def _trainable(model: torch.nn.Module) -> Iterator[tuple[TableModule, Source]]:
    for _, module in table_modules(model):
        for source in (source for source in module.sources if not source.is_sealed):
            if source.options:
                yield module, source
            elif not module.freeze:
                raise ValueError(
                    f"table '{source.table.name}' has no optimizer: create it with one, or give "
                    "its module freeze=True"
                )
