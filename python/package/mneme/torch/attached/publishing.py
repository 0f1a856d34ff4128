"""`publish`: a sealed version of each of a model's tables."""

from __future__ import annotations

import contextlib
import warnings
from typing import Any, Optional

import torch

from mneme.client import Client
from mneme.errors import InvalidError, MnemeError, TableStateError
from mneme.torch import filling, modules, naming, places
from mneme.torch.attached.stores import Rows


def publish(model: torch.nn.Module, prefix: str, **options: Any) -> dict[str, int]:
    """Publishes a model's attached tables under another prefix, for `attach(serve=True)`.

    Returns each table's name and new version. `options` are those of `Client.publish`, such as
    `cast` and `quantize`. Call it between two steps, on one rank.

    All tables are staged before the first switches, and a failure rolls all back. They switch one
    after the other, so a reader may briefly see old and new ones. A new prefix avoids that.
    """
    paths: dict[Rows, str] = {}
    for path, rows in places.attached(model).items():
        rows.check_finished()
        naming.check_arguments(rows.attachment.client, prefix, None)
        paths.setdefault(rows, path)
    if not paths or not all(own._is_sealed() for _, own in modules.table_modules(model)):
        raise ValueError(
            "publish takes a model whose tables are attached: for the table of a module, call "
            "client.publish"
        )
    tables = dict(zip(naming.table_names(prefix, list(paths.values())), paths))
    before = {name: _target(rows, name) for name, rows in tables.items()}
    staged: dict[str, int] = {}
    try:
        for name, rows in tables.items():
            client = rows.attachment.client
            staged[name] = client.publish(name, source=rows.table(), no_publish=True, **options)
        for name, rows in tables.items():
            rows.attachment.client.table(name).publish(deadline=options.get("deadline"))
    except BaseException:
        for name, version in staged.items():
            _undo(tables[name].attachment.client, name, version, before[name])
        raise
    return staged


def _target(rows: Rows, name: str) -> Optional[dict[str, Any]]:
    with contextlib.suppress(*filling.ABSENT):
        found = rows.attachment.client.describe(name)
        if not found["generation"] and found["state"] != "loading":
            raise TableStateError(
                f"table '{name}' is mutable, and a version would end its training: publish under "
                "another prefix"
            )
        if found["generation"] and found["rows"] != rows.count:
            raise InvalidError(
                f"table '{name}' has {found['rows']} rows, and its servers could not use a version "
                f"of {rows.count}: publish under another prefix"
            )
        return found
    return None


def _undo(client: Client, name: str, version: int, before: Optional[dict[str, Any]]) -> None:
    try:
        if before is None:
            client.drop(name)
        elif client.describe(name)["generation"] == version:
            client.table(name).rollback()
        elif "staged_generation" not in before:  # those are somebody else's
            client.table(name).release(staged=True)
    except MnemeError as error:
        line = f"table '{name}' may keep version {version} of the publish that has failed"
        warnings.warn(f"{line}: publish again ({error})", RuntimeWarning, stacklevel=3)
