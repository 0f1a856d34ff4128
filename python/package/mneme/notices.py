"""The client's log, and the notices of successful calls about access and repositories.

Both go to the logger `mneme`, which prints warnings to stderr by default. As Python warnings these
would fail the programs that turn warnings into errors.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import Literal

from mneme import _mneme

_log = logging.getLogger("mneme")


def of_remaining(
    link: _mneme.Link,
    kind: Literal["table", "repository", "tenant"],
    name: str,
    principal: str | None,
    level: str | None = None,
) -> None:
    """Logs the access that remains after some was taken away."""
    for line in _mneme.remaining_access(link, kind, name, principal, level):
        _log.warning("access remains: %s", line)


def of_client(level: int, line: str) -> None:
    """Logs an event of the client."""
    _log.log(level, "%s", line)


def of_each(warnings: Iterable[str]) -> None:
    """Logs these warnings."""
    for line in warnings:
        _log.warning("%s", line)
