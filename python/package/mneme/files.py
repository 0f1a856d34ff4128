"""The results of imports and exports, and the arguments that they have in common."""

from __future__ import annotations

import os
import pathlib
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from mneme import _mneme, arrays, words


@dataclass(frozen=True)
class Imported:
    """What an import stored, as `mneme import --json` prints it.

    `==` compares the fields up to `left_out`.
    """

    table: str
    rows: int
    bytes: int
    #: "mutable", "sealed", "waiting" for its publication, or "dry run".
    state: str
    #: The version's number; 0 for a mutable table.
    generation: int
    #: The column of the file that the keys were taken from. Without one row ids are positions, or
    #: the keys came from a file of their own.
    key_column: str | None
    #: The columns that are neither keys nor values.
    left_out: list[str]
    #: The columns or tensors of the values, in the order of a row.
    value_columns: Sequence[str] = field(default=(), compare=False)
    #: The elements in a row.
    dim: int = field(default=0, compare=False)
    #: The files that were read.
    files: Sequence[str] = field(default=(), compare=False)
    #: Files of the folder that were not read, and are not hidden.
    left_out_files: Sequence[str] = field(default=(), compare=False)
    #: Bad rows that were skipped.
    skipped_rows: int = field(default=0, compare=False)
    #: Why the first of them is bad.
    first_skipped: str | None = field(default=None, compare=False)
    #: Rows that were left out because another row has their key.
    duplicate_rows: int = field(default=0, compare=False)
    #: Whether the table was emptied first, or would be.
    emptied: bool = field(default=False, compare=False)
    #: The rows of the mutable table that a sealed version replaced. A rollback brings them back.
    replaced_rows: int | None = field(default=None, compare=False)
    #: The seed of the initializer that the table took from the file.
    row_seed: str | None = field(default=None, compare=False)
    #: What the caller should check. Each is also issued as a `UserWarning`.
    warnings: Sequence[str] = field(default=(), compare=False)
    #: The first rows of a dry run, each with its "key" and its "values".
    first_rows: Sequence[dict[str, Any]] = field(default=(), compare=False)
    #: The snapshot that a delta leads to.
    snapshot: str | None = field(default=None, compare=False)
    #: The keys that a delta or a merge deleted.
    deleted_rows: int = field(default=0, compare=False)
    #: Whether the table held the result of a delta before, so that nothing was stored.
    already_applied: bool = field(default=False, compare=False)
    #: With `quantize`: that word as "to", and the absolute "max_error" and "mean_error".
    quantized: dict[str, Any] | None = field(default=None, compare=False)
    #: Of a merge: its "base", the "replaced_rows", "added_rows" and "deleted_rows", and all "rows".
    merged: dict[str, int] | None = field(default=None, compare=False)
    #: Whether the replaced table had shards that were lost or on dead nodes, and so no rollback.
    replaced_incomplete: bool = field(default=False, compare=False)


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
    #: The table's tenant.
    tenant: str = field(default="default", compare=False)
    #: The shards that a partial export left out.
    missing_shards: list[int] = field(default_factory=list)
    #: The rows in bad blocks that a partial export left out.
    lost_rows: int = 0
    #: What a table that is created from the file alone would lack, such as "default value".
    not_kept: Sequence[str] = field(default=(), compare=False)


def version_options(
    *,
    cast: object | None,
    quantize: str | None,
    shards: int | None,
    min_rows: int,
    force: bool,
    if_version: int | None,
    no_publish: bool,
    replace_previous: bool,
) -> dict[str, Any]:
    """The options that every source of a sealed version has."""
    shards = words.number(shards)
    if isinstance(shards, int) and not 0 < shards < 2**32:
        raise arrays.invalid(f"shards: {shards} is not a number of shards")
    return {
        "cast": None if cast is None else words.dtype(cast),
        "quantize": quantize,
        "shards": shards,
        "min_rows": min_rows,
        "force": bool(force),
        "if_version": if_version,
        "no_publish": no_publish,
        "replace_previous": replace_previous,
    }


def keys_to_delete(given: Any, argument: str = "delete_keys") -> Any:
    """The keys of an argument: integers as an array, or string ids as a list."""
    if isinstance(given, (str, bytes, os.PathLike)):
        raise TypeError(f"{argument}: give an array or a list of keys")
    if hasattr(given, "to_numpy"):
        given = given.to_numpy()
    keys = given if hasattr(given, "shape") else list(() if given is None else given)
    if len(keys) and isinstance(keys[0], str):
        return arrays.strings(keys)[0]
    return arrays.keys(keys if len(keys) else []).ravel()


def keys_by_table(given: Any) -> dict[str | None, Any]:
    """The argument `erased_keys`. The keys of the only table are under `None`."""
    by_table = given if isinstance(given, Mapping) else {} if given is None else {None: given}
    return {
        getattr(table, "name", table): keys_to_delete(keys, "erased_keys")
        for table, keys in by_table.items()
    }


def names(given: str | Sequence[str] | None) -> list[str]:
    """One name or several as a list."""
    return [given] if isinstance(given, str) else [str(name) for name in given or ()]


def warn(lines: Sequence[str], stacklevel: int = 4) -> list[str]:
    """Issues a report's warnings with Python's names for options, and returns them."""
    lines = [words.in_python(line) for line in lines]
    for line in lines:
        warnings.warn(line, stacklevel=stacklevel)
    return lines


def local_path(name: str, given: str | os.PathLike[str]) -> pathlib.Path:
    """The path of the argument `name`. A URL is refused, since it would become a local folder."""
    fault = _mneme.fault_of_path(os.fspath(given))
    if fault is not None:
        raise arrays.invalid(f"{name}: {fault}")
    return pathlib.Path(given)
