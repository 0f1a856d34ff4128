"""Creates a table with a module's weights exactly once, whichever processes try it and when.

Only the process whose `create_table` succeeds fills the table. Until it is done the table has a
`max_bytes` that no cluster reaches. That mark is set together with the table, so no other `offload`
can take a table for whole that is still being filled, or whose filler has died. For all other
clients the table is `restoring`, so the nodes refuse to read it.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterable
from typing import Any, Callable

from mneme.client import Client
from mneme.errors import MnemeError, NoTableError, TableExistsError, TableStateError
from mneme.table import Table

#: The `max_bytes` of a table that is being filled. The filler counts it up to show its progress.
#: The range has none of the round numbers that a user might give for "no limit".
UNFILLED = range(0x4D4E_454D << 32, 0x4D4E_454E << 32)

#: The seconds between two such signs, and those without one after which the filler counts as dead.
PROGRESS_INTERVAL_S = 5.0
SILENCE_MAX_S = 60.0

_POLL_INTERVAL_S = 0.1


def open_or_fill(
    client: Client, name: str, options: dict[str, Any], fill: Callable[[Table], Iterable[int]]
) -> tuple[Table, bool]:
    """The table, and whether this call has created it. `fill` yields after each piece."""
    with contextlib.suppress(NoTableError):  # also if its filler has just given up
        return _when_filled(client, name), False
    unfilled = {"max_bytes": UNFILLED.start, "protect": False, "exist_ok": False}
    try:
        table = client.create_table(name, **{**options, **unfilled})
    except TableExistsError:
        return _when_filled(client, name), False
    own, marks = table.describe()["id"], iter(UNFILLED[1:])
    try:
        table.set(restoring=True)
        shown = time.monotonic()
        for _ in fill(table):
            if time.monotonic() - shown > PROGRESS_INTERVAL_S:
                table.set(max_bytes=next(marks))
                shown = time.monotonic()
        protect = bool(options.get("protect"))
        table.set(max_bytes=options.get("max_bytes"), restoring=False, protect=protect)
    except BaseException:
        with contextlib.suppress(MnemeError):  # if it stays, it keeps its mark
            found = client.describe(name)
            if found["id"] == own and (found["max_bytes"] or 0) in UNFILLED:
                client.drop(name)
        raise
    return table, True


def _when_filled(client: Client, name: str) -> Table:
    progress, since = None, time.monotonic()
    while (mark := client.describe(name)["max_bytes"] or 0) in UNFILLED:
        if mark != progress:
            progress, since = mark, time.monotonic()
        elif time.monotonic() - since > SILENCE_MAX_S:
            raise TableStateError(
                f"table '{name}' was left half filled by another offload: if that process has "
                f"ended, run `mneme table drop {name}` and start again"
            )
        time.sleep(_POLL_INTERVAL_S)
    return client.table(name)
