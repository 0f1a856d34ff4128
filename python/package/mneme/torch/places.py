"""Which mutable table is at which place of a model, in this process and on other ranks."""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from typing import Any

import torch

from mneme.torch.lookup import Source
from mneme.torch.modules import table_modules
from mneme.torch.pushes import Pusher
from mneme.torch.wrappers import plain_name

#: What a checkpoint says of a table at one place: "place", "name", "steps" and "padding_row".
Entry = dict[str, Any]

#: The pusher of a model that has no tables on this rank, but on others.
without_tables: weakref.WeakKeyDictionary[torch.nn.Module, Pusher] = weakref.WeakKeyDictionary()


def place(model: torch.nn.Module, module: str, position: object) -> str:
    """The place of a table: its module's name, and its position in that module."""
    return f"{plain_name(model, module)}[{position}]"


def sources(model: torch.nn.Module, *, sealed: bool = False) -> dict[str, Source]:
    """The mutable tables by place, or the sealed ones."""
    return {
        place(model, name, at): source
        for name, module in table_modules(model)
        for at, source in enumerate(module.sources)
        if source.is_sealed == sealed
    }


def entries(model: torch.nn.Module) -> list[Entry]:
    """An entry for each place of a mutable table."""
    return [
        {"place": at, "name": own.table.name, "steps": own.steps, "padding_row": own.padding_row}
        for at, own in sources(model).items()
    ]


def pushers(model: torch.nn.Module) -> set[Pusher]:
    """The pushers of the optimizers that train the model."""
    found = {own.gradient.pusher for own in sources(model).values() if own.gradient is not None}
    return found | {without_tables[part] for part in model.modules() if part in without_tables}


def devices(model: torch.nn.Module) -> Iterator[torch.device]:
    """The devices of the model's modules of tables."""
    return (module._like.device for _, module in table_modules(model))
