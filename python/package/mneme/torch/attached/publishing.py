"""`publish`: a sealed version of each of a model's tables."""

from __future__ import annotations

import contextlib
import warnings
from typing import Any

import torch

from mneme.client import Client
from mneme.errors import InvalidError, TableStateError
from mneme.table import Table
from mneme.torch import fence, filling, modules, naming, places
from mneme.torch.attached.stores import Rows
from mneme.torch.attached.weight import rows_of


def publish(model: torch.nn.Module, prefix: str, **options: Any) -> dict[str, int]:
    """Publishes a model's attached tables under another prefix, for `attach(serve=True)`.

    Returns each table's name and new version. `options` are those of `Client.publish_all`, such as
    `cast` and `quantize`. Call it between two steps, on one rank.

    All tables of a client switch at once or none does, also if this process is killed. Readers
    learn of each table separately, so one may briefly see old and new ones, and they keep their
    dense weights. `publish_bundle` avoids both.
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
    has_versions = [_check_target(rows, name) for name, rows in tables.items()]
    if any(has_versions) and any(
        own.requires_grad and not rows_of(own) for own in model.parameters()
    ):
        warnings.warn(
            f"the servers of '{prefix}' get these rows and keep their old dense weights: ship "
            "both together, with mneme.torch.publish_bundle and serve",
            stacklevel=2,
        )
    for name, rows in tables.items():
        by_client.setdefault(rows.attachment.client, {})[name] = rows.table()
    versions: dict[str, int] = {}
    for client, sources in by_client.items():
        fence.check_now(rows.source for rows in paths)  # `publish_all` refuses a later reset
        versions |= client.publish_all(sources, **options)
    return versions


def _check_target(rows: Rows, name: str) -> bool:
    """Returns whether the table has a version."""
    with contextlib.suppress(*filling.ABSENT):
        found = rows.attachment.client.describe(name)
        if not found["generation"] and found["state"] != "loading":
            raise TableStateError(
                f"table '{name}' is mutable, and a version would end its training: publish under "
                "another prefix"
            )
        if found["generation"] and found["kind"] == "dense" and found["rows"] != rows.count:
            raise InvalidError(
                f"table '{name}' has {found['rows']} rows, and its servers could not use a version "
                f"of {rows.count}: publish under another prefix"
            )
        return bool(found["generation"])
    return False
