"""Restores the snapshot of a checkpoint into tables that may differ from the saved ones."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import math
import time
import warnings
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

from mneme import files
from mneme.client import Client
from mneme.errors import InvalidError, MnemeError, TableStateError
from mneme.table import Table
from mneme.torch import places
from mneme.torch.attached.stores import Rows
from mneme.torch.gradients import Keys
from mneme.torch.places import Entry

#: How a restore ends its refusal of a table that differs. That remedy is wrong for a wrong folder.
_DROP_IT = ": drop it, or restore with"

#: The settings in which a table may differ if only its rows are loaded.
_OF_TRAINING = ("optimizer", "initializer", "rounding", "master copy")


@dataclasses.dataclass(frozen=True)
class Erased:
    """What a load does if its checkpoint is older than an erasure. See `mneme.torch.load`."""

    keys: Any = None
    is_allowed: bool = False
    #: When a list for later loads was given, in ms since 1970. It lacks the keys of later erasures.
    given_ms: float = math.inf

    @classmethod
    def for_later(cls, keys: Any, is_allowed: bool) -> Erased:
        """For all loads of a trainer. A function is asked for its list at each."""
        is_fixed = keys is not None and not callable(keys)
        return cls(keys, is_allowed, time.time() * 1000 if is_fixed else math.inf)

    def check_current(self, table: Table) -> None:
        """Raises if the list is older than the table's last erasure."""
        if self.given_ms < math.inf and not self.is_allowed and table._erased_ms() > self.given_ms:
            raise TableStateError(
                f"rows were erased from table '{table.name}' after erased_keys was given, and the "
                "checkpoint would bring them back: give a function that returns the current list"
            )

    def listed(self) -> Erased:
        """The same with the keys as they are now, by the names of their tables."""
        keys = self.keys() if callable(self.keys) else self.keys
        return dataclasses.replace(self, keys=files.keys_by_table(keys))

    def of_each(self, models: Sequence[torch.nn.Module]) -> list[Erased]:
        """Leaves each model the keys that do not belong to another's table."""
        listed = self.listed().keys
        owned = [
            {own.table.name.rpartition("/")[2] for own in places.sources(model).values()}
            for model in models
        ]
        every = set[str]().union(*owned)
        if None in listed and len(every) > 1:
            raise InvalidError(f"erased_keys needs the table of its keys: name one of {every}")
        shares = []
        for own in owned:
            others = every - own
            keys = {
                name: keys
                for name, keys in listed.items()
                if own and (name or "").rpartition("/")[2] not in others
            }
            shares.append(dataclasses.replace(self, keys=keys))
        return shares

    def options(self, names: dict[str, str]) -> dict[str, Any]:
        """The options of a restore that gives tables these new names."""
        restored = {None, *(own.rpartition("/")[2] for own in names.values())}
        keys = {
            name: own
            for name, own in (self.keys or {}).items()
            if (name and name.rpartition("/")[2]) in restored
        }
        return {"erased_keys": keys, "hash_ids": True, "allow_erased": self.is_allowed}


@dataclasses.dataclass
class Saved:
    """The snapshot of the checkpoint in `folder`."""

    client: Client
    folder: object
    place: Any
    snapshot: str
    #: Whether the model has looked up rows, so that the tables' reader may be this process.
    has_read: bool = False
    erased: Erased = Erased()

    def check_not_erased(self, names: dict[str, str]) -> None:
        """Raises what `restore` would because of an erasure. Changes nothing."""
        snapshots = self.client.snapshots(self.place)
        snapshots._checks_erasures = True
        snapshots.restore(
            self.snapshot, tables=[*names], rename=names, **self.erased.options(names)
        )

    def restore(self, names: dict[str, str], attached: dict[Rows, Entry], rows_only: bool) -> bool:
        """Restores tables under new names. Returns whether their state was left out."""
        kept = {rows: _beyond(rows, entry) for rows, entry in attached.items()}
        # These were created a moment ago, with an optimizer that the checkpoint may not have.
        untrained = [rows for rows in attached if _may_get_optimizer_later(rows)]
        are_long_enough = all(
            entry.get("rows", 0) <= rows.count for rows, entry in attached.items()
        )
        is_unused = sum(own.get("is_loaded", False) for own in attached.values()) == len(names)
        while isinstance(found := self._try(names, rows_only), str):
            is_optimizer = found.endswith("optimizer") and are_long_enough
            named = [rows for rows in untrained if f"/{rows.name.rpartition('/')[2]}'" in found]
            if is_optimizer and not rows_only and is_unused:
                rows_only = True  # no step was made with the state in this checkpoint
            elif is_optimizer and named:
                named[0].create_again(optimizer=None, options=None)
                untrained.remove(named[0])
            else:
                remedy = "the right checkpoint"
                if found.endswith(_OF_TRAINING):
                    remedy = "it with rows_only=True, which drops its optimizer state"
                raise InvalidError(
                    f"{self.folder} does not fit the model: {found}. The rows are unchanged, but "
                    f"the parameters and state are now those of this checkpoint: load {remedy}"
                )
        for rows, (keys, values) in kept.items():
            rows.reopen()
            _put_back(rows, found[rows.name.rpartition("/")[2]], keys, values)
        return rows_only

    def _try(self, names: dict[str, str], rows_only: bool) -> Any:
        """The number of rows that each table has got, or how one differs from the saved one."""
        options: dict[str, Any] = {"tables": list(names), "rename": names, "rows_only": rows_only}
        options |= self.erased.options(names)
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", ".* is longer than the snapshot")
            if self.has_read:
                warnings.filterwarnings("ignore", ".* is being read")
            try:
                report = self.client.snapshots(self.place).restore(
                    self.snapshot, replace=True, **options
                )
            except InvalidError as error:
                cause, is_misfit, _ = str(error).partition(_DROP_IT)
                if not is_misfit:
                    raise
                return cause
        return {own["table"].rpartition("/")[2]: own["rows"] for own in report["tables"]}

    def allow_reload(self, rows: Rows, entry: Entry) -> None:
        """Notes that a table holds this snapshot, so that it can still get another optimizer."""
        erased_ms = rows.table()._erased_ms() if self.erased.keys else 0
        rows.reload = functools.partial(self._reload, rows, entry, erased_ms), rows.version

    def _reload(self, rows: Rows, entry: Entry, erased_ms: int) -> None:
        self.client.snapshots(self.place).verify(self.snapshot)
        if self.erased.keys and rows.table()._erased_ms() != erased_ms:
            self.erased = Erased(None, self.erased.is_allowed)  # the list lacks the newest keys
        self.check_not_erased({entry["name"]: rows.name})
        keys, values = _beyond(rows, entry)
        rows.create_again(optimizer=None, options=None)
        found = self._try({entry["name"]: rows.name}, rows_only=True)
        if isinstance(found, str):
            raise InvalidError(f"{self.folder} does not fit the model: {found}")
        _put_back(rows, found.popitem()[1], keys, values, is_quiet=True)


def _may_get_optimizer_later(rows: Rows) -> bool:
    options: dict[str, Any] = rows.created_with or {}
    is_plain = options.get("optimizer") not in (None, "none", "ftrl") and not options.get("master")
    return is_plain and rows.rule is None


def _beyond(rows: Rows, entry: Entry) -> tuple[Keys, torch.Tensor]:
    """The rows that the checkpoint may lack, and that the table cannot draw again.

    These are the extra rows that came from the model's own weights, or else just its padding row.
    """
    keys = np.array([] if rows.padding_idx is None else [rows.padding_idx], np.int64)
    if not (rows.is_from_meta or rows.is_hashed) and "rows" in entry:
        with contextlib.suppress(MnemeError):  # the table may be lost or half restored
            tail = np.arange(entry["rows"], rows.count)
            return tail, rows.read(tail)
    return keys, torch.zeros(len(keys), rows.dim, device="cpu")


def _put_back(rows: Rows, restored: int, keys: Keys, values: Any, is_quiet: bool = False) -> None:
    if rows.is_hashed or restored >= rows.count:
        return
    rows.table().push(keys[keys >= restored], values.numpy()[keys >= restored], mode="assign")
    if not is_quiet:
        are_own = len(keys) == rows.count - restored
        warnings.warn(
            f"table '{rows.name}' is longer than the checkpoint's {restored} rows: the others "
            + ("keep their values" if are_own else "are drawn anew, by the init of attach"),
            stacklevel=5,
        )
