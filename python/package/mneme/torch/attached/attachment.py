"""What the tables of one `attach` have in common: its options, and the ranks of its job."""

from __future__ import annotations

import dataclasses
import logging
import os
from typing import Any

from mneme.client import Client
from mneme.errors import MnemeError
from mneme.table import Table
from mneme.torch.ranks import Ranks, is_distributed


class AttachError(MnemeError, RuntimeError):
    """An attached table cannot do this. The message says what works."""


@dataclasses.dataclass(eq=False)
class Attachment:
    """The fields without a comment are arguments of `attach`."""

    client: Client
    prefix: str
    limit: float
    fresh: bool
    overwrite: bool
    serve: bool
    save_rows: bool
    process_group: Any
    is_hashed: bool
    #: The arguments of `create_table`, with the optimizer.
    table_options: dict[str, Any]
    overlap: bool = False
    pool_at_nodes: bool = False
    #: The tables of a bundle's version that it serves, by their names.
    opened: dict[str, Table] = dataclasses.field(default_factory=dict)
    #: The `Rows` of its tables.
    tables: list[Any] = dataclasses.field(default_factory=list)
    #: The handles of hooks on parameters, which `detach` removes.
    hooks: list[Any] = dataclasses.field(default_factory=list)
    #: Whether a backward pass has made gradients that are not averaged yet.
    is_average_due: bool = False
    #: Whether the last forward pass was under `no_sync`.
    defers_average: bool = False
    #: Whether the ranks have compared their tables.
    has_met: bool = False
    #: The notices for the first step, unless a checkpoint is loaded before it.
    unless_loaded: list[str] = dataclasses.field(default_factory=list)
    _said: set[str] = dataclasses.field(default_factory=set)

    @property
    def weights(self) -> list[Any]:
        """The parameters that are still attached."""
        return [rows.weight for rows in self.tables if rows.weight is not None]

    def ranks(self) -> Ranks | None:
        """The ranks, looked up at each use because a trainer may make its process group late."""
        if not is_distributed():
            return None
        return Ranks.of(self.process_group, (weight.device for weight in self.weights))

    def awaits_rank_zero(self) -> bool:
        """Whether a launcher has started this process as a later rank, with no group so far."""
        names = ["RANK", "LOCAL_RANK", "NODE_RANK"] if _number("WORLD_SIZE") > 1 else []
        # Tasks of Slurm need not be ranks, but none may drop what another has created.
        names += ["SLURM_PROCID"] if self.fresh else []
        return not (is_distributed() or self.serve) and any(map(_number, names))

    def say_once(self, line: str) -> None:
        """Logs a notice."""
        if line not in self._said:
            self._said.add(line)
            logging.getLogger("mneme").warning(line)


def some_of(names: list[str]) -> str:
    """The first few tables of a notice."""
    return ", ".join(names[:2]) + f" and {len(names) - 2} more" * (len(names) > 2)


def is_restarted() -> bool:
    """Whether a launcher has started this process in the place of one that has ended."""
    return any(map(_number, ("TORCHELASTIC_RESTART_COUNT", "SLURM_RESTART_COUNT")))


def _number(variable: str) -> int:
    text = os.environ.get(variable, "")
    return int(text) if text.isdecimal() else 0
