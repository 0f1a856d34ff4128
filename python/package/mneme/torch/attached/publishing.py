"""`publish`: a sealed version of each of a model's tables."""

from __future__ import annotations

import contextlib
from typing import Any

import torch

from mneme.client import Client
from mneme.errors import InvalidError, TableStateError
from mneme.table import Table
from mneme.torch import filling, modules, naming, places
from mneme.torch.attached.stores import Rows


def publish(model: torch.nn.Module, prefix: str, **options: Any) -> dict[str, int]:
    """Publishes a model's attached tables under another prefix, for `attach(serve=True)`.

    Returns each table's name and new version. `options` are those of `Client.publish_all`, such as
    `cast` and `quantize`. Call it between two steps, on one rank.

    All tables of a client switch at once or none does, also if this process is killed. Readers
    learn of each table separately, so one may briefly see old and new ones. A new prefix avoids
    that.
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
    by_client: dict[Client, dict[str, Table]] = {}
    for name, rows in tables.items():
        _check_target(rows, name)
        by_client.setdefault(rows.attachment.client, {})[name] = rows.table()
    versions: dict[str, int] = {}
    for client, sources in by_client.items():
        versions |= client.publish_all(sources, **options)
    return versions


def _check_target(rows: Rows, name: str) -> None:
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
