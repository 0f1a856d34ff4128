"""The status of each key of a pull."""

from __future__ import annotations

import enum


class Status(enum.IntEnum):
    """The values of a pull's status array: `status == mneme.Status.FOUND` is a mask."""

    #: The key's own row.
    FOUND = 1
    #: The key has no row: the table's default row, or the call's.
    DEFAULT = 2
    #: No row, and none was made up.
    MISSING = 3
