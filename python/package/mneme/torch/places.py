"""Which mutable table is at which place of a model, in this process and on other ranks."""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from typing import Any

import torch

from mneme.errors import PushError
from mneme.torch.attached import weight
from mneme.torch.attached.stores import Rows
from mneme.torch.lookup import Source
from mneme.torch.modules import table_modules
from mneme.torch.pushes import Pusher, unfinished
from mneme.torch.wrappers import embeddings, plain_name

#: What a checkpoint says of a table at one place: "place", "name", "steps" and "padding_row".
#: An attached table also has its "rows", and "is_loaded" if no optimizer has used its loaded state.
Entry = dict[str, Any]

#: The pusher of a model that has no tables on this rank, but on others.
without_tables: weakref.WeakKeyDictionary[torch.nn.Module, Pusher] = weakref.WeakKeyDictionary()


def place(model: torch.nn.Module, module: str, position: object) -> str:
    """The place of a table: its module's name, and its position in that module."""
    return f"{plain_name(model, module)}[{position}]"


def attached(model: torch.nn.Module) -> dict[str, Rows]:
    """The attached tables, by the plain names of their embeddings."""
    found = {
        name: rows
        for name, module in embeddings(model)
        for _, rows in weight.attached(module)
        if rows.weight is getattr(module, "weight", None)
    }
    # A parametrization, or a part of a model, may have the parameter without its embedding.
    for name, rows in weight.attached(model):
        if rows not in found.values():
            found[plain_name(model, name)] = rows
    return found


def sources(model: torch.nn.Module, *, sealed: bool = False) -> dict[str, Source]:
    """The mutable tables by place, or the sealed ones."""
    return {
        place(model, name, at): source
        for name, module in table_modules(model)
        for at, source in enumerate(module.sources)
        if source.is_sealed == sealed
    } | {
        f"{name}[0]": own.source for name, own in attached(model).items() if own.is_served == sealed
    }


def entries(model: torch.nn.Module) -> list[Entry]:
    """An entry for each place of a mutable table."""
    more = {
        f"{name}[0]": {"rows": own.count, "is_loaded": bool(own.loaded_from) and own.rule is None}
        for name, own in attached(model).items()
    }
    return [
        {"place": at, "name": own.table.name, "steps": own.steps, "padding_row": own.padding_row}
        | more.get(at, {})
        for at, own in sources(model).items()
    ]


def pushers(model: torch.nn.Module) -> set[Pusher]:
    """The pushers of the optimizers that train the model."""
    found = {own.gradient.pusher for own in sources(model).values() if own.gradient is not None}
    return found | {without_tables[part] for part in model.modules() if part in without_tables}


def flush(model: torch.nn.Module) -> None:
    """Waits until the model's tables have taken a step that was made with `overlap=True`.

    Lookups, `save` and publishing do that too. Call it before you read a table in another way.
    """
    for source in sources(model).values() if unfinished else ():
        source.wait_for_step()


def finish_steps(model: torch.nn.Module, action: str) -> None:
    """Waits for all pushes of the model's optimizers. Refuses to `action` after half a step."""
    flush(model)
    for rows in attached(model).values():
        rows.check_finished()
    for pusher in pushers(model):
        if pusher.is_synchronous and pusher.has_failed:
            raise PushError(f"the last step has failed: call step() again before you {action}")
        pusher.flush()


def devices(model: torch.nn.Module) -> Iterator[torch.device]:
    """The devices of the model's tables."""
    yield from (module._like.device for _, module in table_modules(model))
    yield from (rows.weight.device for _, rows in weight.attached(model))
