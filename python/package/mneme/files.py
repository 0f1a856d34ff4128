"""Files of rows into tables and back: what `mneme import` and `mneme export` do, from Python."""

from __future__ import annotations

import json
import os
from dataclasses import dataclass
from typing import Any, Optional, Union

from mneme import _mneme, words


@dataclass(frozen=True)
class Imported:
    """What an import stored, as `mneme import --json` prints it."""

    table: str
    rows: int
    bytes: int
    #: "mutable", "sealed", or "waiting" for its publication.
    state: str
    #: The version's number; 0 for a mutable table.
    generation: int
    #: The column of the file that the keys were taken from. Without one row ids are positions, or
    #: the keys came from a file of their own.
    key_column: Optional[str]
    #: Other columns with a number for each row, which are neither keys nor part of the rows.
    left_out: list[str]


@dataclass(frozen=True)
class Exported:
    """What an export wrote, as `mneme export --json` prints it."""

    table: str
    rows: int
    bytes: int
    #: The file, and that of the keys where it has one.
    files: list[str]
    #: The table has optimizer state, and the file has not.
    state_left_out: bool = False


def import_file(
    link: _mneme.Link, name: str, path: Union[str, os.PathLike[str]], options: dict[str, Any]
) -> Imported:
    """See `Client.import_file`."""
    if options["keys"] is not None:
        options["keys"] = os.fspath(options["keys"])
    for option in ("dtype", "cast"):
        if options[option] is not None:
            options[option] = words.dtype(options[option])
    return Imported(**json.loads(_mneme.import_file(link, name, os.fspath(path), options)))


def export_file(
    link: _mneme.Link,
    name: str,
    path: Union[str, os.PathLike[str]],
    state: bool,
    deadline: Optional[float],
) -> Exported:
    """See `Table.export_file`."""
    return Exported(**json.loads(_mneme.export_file(link, name, os.fspath(path), state, deadline)))
