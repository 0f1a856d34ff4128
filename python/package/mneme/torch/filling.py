"""Creates a table with a module's weights exactly once, whichever processes try it and when.

Only the process whose `create_table` succeeds fills the table. Until it is done the table has a
`max_bytes` that no cluster reaches. That mark is set together with the table, so no other process
can mistake a table for complete that is still being filled, or whose filler has died. For all other
clients the table is `restoring`, so the nodes refuse to read it.
"""

from __future__ import annotations

import contextlib
import math
import secrets
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np
import torch

from mneme.client import _UNFILLED as UNFILLED
from mneme.client import Client
from mneme.errors import (
    MnemeError,
    NoTableError,
    NotPermittedError,
    TableExistsError,
    TableStateError,
)
from mneme.table import Table
from mneme.torch.modules import assign

#: The seconds between two signs of progress, and those after which a silent filler counts as dead.
PROGRESS_INTERVAL_S = 5.0
SILENCE_MAX_S = 60.0

_POLL_INTERVAL_S = 0.1

#: What a missing table raises. Only an admin of the cluster can tell it from a forbidden one.
ABSENT = NoTableError, NotPermittedError

#: The marks of one filler. They begin at a random point, by which it knows its own table.
_MARKS = 1 << 16

#: The first marks of this process's calls that were interrupted, whose tables may yet appear.
_abandoned: set[int] = set()


def open_or_fill(
    client: Client, name: str, options: dict[str, Any], fill: Callable[[Table], Iterable[int]]
) -> tuple[Table, bool]:
    """The table, and whether this call has created it. `fill` yields after each piece."""
    with contextlib.suppress(*ABSENT):  # also if its filler has just given up
        return _when_filled(client, name), False
    first = secrets.choice(UNFILLED[:-_MARKS])
    unfilled = {"max_bytes": first, "protect": False, "exist_ok": False}
    own, marks = None, iter(range(first + 1, UNFILLED.stop))
    try:
        table = client.create_table(name, **{**options, **unfilled})
        own, shown = table.describe()["id"], time.monotonic()
        for _ in fill(table):
            if time.monotonic() - shown > PROGRESS_INTERVAL_S:
                table.set(max_bytes=next(marks))
                shown = time.monotonic()
        protect = "drop" if options.get("protect") == "drop" else bool(options.get("protect"))
        table.set(max_bytes=options.get("max_bytes"), restoring=False, protect=protect)
    except TableExistsError:
        return _when_filled(client, name), False
    except BaseException:
        _abandoned.add(first)
        with contextlib.suppress(MnemeError):  # if it stays, it keeps its mark
            found = client.describe(name)
            mark = found["max_bytes"] or 0
            if mark == first or (found["id"] == own and mark in UNFILLED):
                client.drop(name)
        raise
    return table, True


def _when_filled(client: Client, name: str) -> Table:
    progress, since = None, time.monotonic()
    while (mark := (found := client.describe(name))["max_bytes"] or 0) in UNFILLED:
        if mark in _abandoned:
            client.drop(name)
        elif mark != progress or found["state"] == "creating":
            progress, since = mark, time.monotonic()
        elif time.monotonic() - since > SILENCE_MAX_S:
            raise TableStateError(
                f"table '{name}' was left half filled by another process: if that has "
                f"ended, run `mneme table drop {name}` and start again"
            )
        time.sleep(_POLL_INTERVAL_S)
    return client.table(name)


def when_created(client: Client, name: str) -> Table:
    """Opens a table that rank 0 creates, and which it may not have begun yet."""
    until = time.monotonic() + SILENCE_MAX_S
    while time.monotonic() < until:
        with contextlib.suppress(*ABSENT):
            return _when_filled(client, name)
        time.sleep(_POLL_INTERVAL_S)
    raise NoTableError(f"rank 0 has not created table '{name}': give all ranks the same prefix")


def fill(weight: torch.Tensor, padding_idx: Any, table: Table) -> Iterator[int]:
    """Gives a new table a weight. For one on the meta device it has drawn its rows itself."""
    if not weight.is_meta:
        yield from assign(table, weight)
    elif isinstance(padding_idx, (int, np.integer)) and -len(weight) <= padding_idx < len(weight):
        table.push([int(padding_idx) % len(weight)], [[0.0] * table.dim], mode="assign")


def is_same(has: Any, wanted: Any) -> bool:
    """Compares an option with that of a table, which stores numbers as f32."""
    return (
        math.isclose(has, float(wanted), rel_tol=1e-6) if isinstance(has, float) else has == wanted
    )
