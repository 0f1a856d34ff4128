"""Data frames of pandas and polars into tables and back.

Keys and values are chosen by the rule of `mneme import`. The package imports neither library.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

import numpy as np

from mneme import _mneme, arrays, arrow, errors, files
from mneme.arrays import Array
from mneme.columns import Column, Faults, columns_of

if TYPE_CHECKING:
    from mneme.table import Table


#: Rows of a data frame go to the cluster in pushes of so many bytes: enough to be fast, and a
#: deadline is for one of them.
PUSH_BYTES = 16 << 20

#: Rows that a dry run returns.
PREVIEW_ROWS = 5


def import_dataframe(
    table: Table,
    frame: Any,
    wanted: dict[str, Any],
    skip_bad_rows: bool,
    dry_run: bool,
    deadline: float | None,
) -> files.Imported:
    """See `Table.import_dataframe`."""
    if wanted["no_keys"] and wanted["keys"] is not None:
        raise arrays.invalid("keys and no_keys: only one can be given", table.name)
    columns, described = columns_of(frame), table.describe()
    planes = {plane["name"]: plane["width"] for plane in arrays.pulled_planes(described)}
    strings = table.key_type == "string"
    wanted.update(values=files.names(wanted["values"]), strings=strings, planes=[*planes.items()])
    wanted["columns"] = described.get("columns", [])
    arrow.check_columns(table.name, arrow.definition_of(frame), wanted)
    kinds = [(column.name, column.kind, column.is_index) for column in columns]
    key, values, left_out, warnings, names = _mneme.choose_columns(kinds, wanted)
    chosen = [columns[at] for at in values]
    faults = Faults(len(frame), skip_bad_rows, table.name)
    if key is None:
        ids = _positions(len(frame), described, wanted["no_keys"])
    else:
        ids = columns[key].keys(strings, faults)
    parts = [column.matrix(faults) for column in chosen]
    skipped = int(faults.is_bad.sum())
    if skipped == len(frame) > 0:
        line = f"none of the data frame's rows can be read: {faults.first}"
        raise arrays.invalid(line, table.name)
    if skipped:
        ids, parts = ids[~faults.is_bad], [part[~faults.is_bad] for part in parts]
    rows = rows_of(table.name, table.dtype, chosen, parts, planes) if len(ids) else np.empty(0)
    _check_keys(ids, described)
    keys = ids if strings else arrays.keys(ids)
    is_signed = not strings and has_negative(ids)
    is_whole = described["rows"] in (0, len(ids) if described["kind"] == "dense" else 0)
    if (is_signed or names) and is_whole and not (dry_run or described["generation"]):
        link = table._client._link
        warnings += filter(None, [_mneme.record_meaning(link, table.name, is_signed, names)])
    count = max(1, PUSH_BYTES // described["row_bytes"])
    for first in range(0, 0 if dry_run else len(rows), count):
        piece = slice(first, first + count)
        table.push(keys[piece], rows[piece], mode="assign", deadline=deadline)
    if "evicted_rows" in described and not dry_run:
        warnings += table._client._link.removal_warnings(table.name, described["evicted_rows"])
    first_rows = [
        {"key": str(ids[at]), "values": [value for part in parts for value in part[at].tolist()]}
        for at in range(min(len(ids), PREVIEW_ROWS if dry_run else 0))
    ]
    return files.Imported(
        table=table.name,
        rows=len(rows),
        bytes=len(rows) * described["row_bytes"],
        state="dry run" if dry_run else "mutable",
        generation=0,
        key_column=None if key is None else columns[key].name,
        left_out=left_out,
        value_columns=[column.name for column in chosen],
        dim=described["dim"],
        skipped_rows=skipped,
        first_skipped=faults.first,
        warnings=files.warn(warnings),
        first_rows=first_rows,
    )


def has_negative(ids: Array) -> bool:
    """Whether a column of integer keys has one below 0."""
    return ids.dtype.kind != "u" and bool((ids < 0).any())


def _positions(rows: int, described: dict[str, Any], no_keys: bool) -> Array:
    """The ids of a frame without keys, if positions may stand for them."""
    name = described["name"]
    if described["kind"] == "dense" and rows != described["rows"]:
        line = f"the data frame has {rows} rows, but table '{name}' has {described['rows']}"
        raise arrays.invalid(f"{line}: name their id column with keys=", name)
    if described["kind"] != "dense" and not no_keys:
        line = "the data frame has no key column (id, key, *_id, sku): name one with keys="
        raise arrays.invalid(f"{line}, or give no_keys=True", name)
    return np.arange(rows, dtype=np.uint64)


def rows_of(
    table: str,
    dtype: np.dtype[Any],
    columns: list[Column],
    parts: list[Array],
    planes: dict[str, int],
) -> Array:
    """The rows that the numbers of these columns make up."""
    widths, dim = [part.shape[1] for part in parts], sum(planes.values())
    names = ", ".join(column.name for column in columns[:10])
    if sum(widths) != dim:
        has = f"no column of vectors, and {len(parts)} of numbers"
        has = has if max(widths) == 1 else f"{sum(widths)} numbers a row in {names}"
        line = f"the data frame has {has}; a row has {dim}: name the columns with values="
        raise arrays.invalid(line, table)
    if (len(parts) == len(planes) or dtype.fields) and widths != [*planes.values()]:
        line = f"the columns {names} have {widths} numbers a row, the table's planes {planes}"
        raise arrays.invalid(f"{line}: name a column for each plane with values=", table)
    if dtype.fields is None:
        whole = parts[0] if len(parts) == 1 else np.concatenate(parts, axis=1)
        return arrays.numbers(whole, dtype, table)
    rows = np.zeros(len(parts[0]), dtype)
    for name, part in zip(planes, parts):
        rows[name] = arrays.numbers(part, dtype[name].base, table)
    return rows


def _check_keys(ids: Array, described: dict[str, Any]) -> None:
    """Refuses keys that repeat, or that are no rows of a dense table, before a row is stored."""
    name = described["name"]
    known, counts = np.unique(ids, return_counts=True)
    if len(known) < len(ids):
        line = f"key {known[counts > 1][0]} occurs several times in the data frame"
        raise arrays.invalid(f"{line}: leave one row of each, or name other keys", name)
    if described["kind"] == "dense" and len(known):
        for key in (int(known[0]), int(known[-1])):
            if not 0 <= key < described["rows"]:
                line = f"key {key} is out of range: table '{name}' has {described['rows']} rows"
                error = errors.OutOfRangeError(line)
                raise error._with(table=name, key=arrays.key(key), limit=described["rows"])


def export_dataframe(table: Table, library: str, deadline: float | None) -> Any:
    """See `Table.export_dataframe`."""
    make = importlib.import_module(library).DataFrame
    pieces = list(table.scan(deadline=deadline))
    empty = table.pull(np.empty(0, np.uint64))
    keys = np.concatenate([np.empty(0, np.uint64), *(keys for keys, _ in pieces)])
    rows = np.concatenate([empty, *(rows for _, rows in pieces)])
    described = table.describe()
    if described.get("signed_keys"):
        keys = keys.view(np.int64)
    # In order; a key that was removed and made again meanwhile may have been seen twice.
    keys, order = np.unique(keys, return_index=True)
    rows, first = rows[order], 0
    columns: dict[str, Any] = {"keys": keys}
    for plane in arrays.pulled_planes(described):
        name, end = plane["name"], first + plane["width"]
        part: Array = rows[name] if rows.dtype.fields is not None else rows[:, first:end]
        if part.dtype.kind not in "iu":
            part = part.astype(np.float32)  # data frames know no narrower floats
        columns[name], first = part[:, 0] if plane["width"] == 1 else list(part), end
    return make(columns)
