"""The tables of a run of faults, and what its clients and its driver tell each other.

Each table has counters and registers. Client `c` adds 1 to column `c` of counters, and assigns or
deletes registers of its own. A table that a fault may lose is dropped and made again: its next
*life*. The figures are in files that all processes map.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any, Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

Figures = NDArray[np.float64]

#: The host of each client. The last one shares that of a node, and so reads in place.
CLIENTS = ["c0", "c1", "n1"]
COUNTERS = 64
REGISTERS = 16
LIVES_MAX = 256
SEALED_ROWS = 2000
PAUSED = -1


class TableKind(NamedTuple):
    name: str
    replicas: int
    durability: str
    options: str = ""

    def keys(self, numbers: Iterable[int]) -> Any:
        if "--key-type string" in self.options:
            return [f"id-{number}" for number in numbers]
        return np.array(list(numbers), np.uint64)


TABLES = [
    TableKind("d2", 2, "disk"),
    TableKind("d3", 3, "disk", "--min-replicas 2 --key-type string"),
    TableKind("m2", 2, "memory", "--ttl 1d"),
    TableKind("m3", 3, "memory"),
    TableKind("d1", 1, "disk"),
]

#: The sealed table's place in the arrays, behind the mutable tables.
SEALED = len(TABLES)


class Ledger:
    """Shared figures. Each element has one writer."""

    def __init__(self, folder: Path, mode: Literal["r+", "w+"] = "r+") -> None:
        def shared(name: str, *shape: int) -> Figures:
            return np.memmap(folder / f"{name}.figures", np.float64, mode, shape=shape)

        clients = len(CLIENTS)
        # By table, life, counter and column: the additions that were sent, and acknowledged.
        self.sent = shared("sent", len(TABLES), LIVES_MAX, COUNTERS, clients)
        self.acknowledged = shared("acknowledged", *self.sent.shape)
        # By client, and then as above: the highest values that it has read.
        self.seen = shared("seen", clients, *self.sent.shape)
        # By table: its life, or PAUSED.
        self.life = shared("life", len(TABLES))
        # By client and table: whether a call may be running, the monotonic time of its last
        # success, and the numbers of calls that have succeeded and failed.
        self.is_busy = shared("busy", clients, len(TABLES))
        self.served_at = shared("served", clients, SEALED + 1)
        self.succeeded = shared("succeeded", clients, SEALED + 1)
        self.failed = shared("failed", clients, SEALED + 1)

    def least(self, table: int, life: int) -> Figures:
        """What a read of the counters that begins now must at least return."""
        least: Figures = np.maximum(
            self.acknowledged[table, life], self.seen[:, table, life].max(0)
        )
        return least

    def most(self, table: int, life: int) -> Figures:
        """What a read that has ended may at most have returned."""
        return np.array(self.sent[table, life])


def out_of_bounds(rows: NDArray[Any], least: Figures, most: Figures) -> str | None:
    """Describes the first counter that is wrong."""
    wrong = np.argwhere(~((least <= rows) & (rows <= most)))
    if len(wrong) == 0:
        return None
    at = tuple(wrong[0])
    return f"counter {at[0]}, column {at[1]} is {rows[at]}, not in {least[at]}..{most[at]}"
