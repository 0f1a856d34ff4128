"""What type checkers make of calls: `scripts/lint_python` has mypy read this, nobody runs it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import mneme
import mneme.torch
import numpy as np
import numpy.typing as npt
import torch

if TYPE_CHECKING:
    from typing import assert_type

Array = npt.NDArray[Any]
Both = tuple[Array, npt.NDArray[np.uint8]]


def pulled(table: mneme.Table, either: bool) -> None:
    """Rows, and their statuses where they are asked for."""
    assert_type(table.pull([1]), Array)
    assert_type(table.pull([1], return_status=True), Both)
    rows = table.pull([1], return_status=either)
    assert isinstance(rows, tuple)
    assert_type(rows, Both)


async def awaited(table: mneme.Table) -> None:
    """The result types of background calls."""
    assert_type(await table.pull_async([1]), Array)
    assert_type(await table.pull_async([1], return_status=True), Both)
    assert_type(await table.push_async([1], [2], mode="add"), mneme.Pushed)


def refused(table: mneme.Table) -> None:
    """Option values that the type checker must reject."""
    table.push([1], [2], mode="set")  # type: ignore[arg-type]
    table.pull_async([1], missing="zeros")  # type: ignore[call-overload]


class Ranker(torch.nn.Module):  # type: ignore[misc]
    """A model."""


def served(client: mneme.Client) -> None:
    """A served model has its class, and a publish knows its options."""
    with mneme.torch.serve(Ranker, client, "ranker") as ranker:
        assert_type(ranker.current().model, Ranker)
    mneme.torch.publish_bundle(Ranker(), "ranker", quantize="int8")
    mneme.torch.publish_bundle(Ranker(), "ranker", quantise="int8")  # type: ignore[call-arg]
