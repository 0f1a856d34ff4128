"""Tenants: the teams that share a cluster, with their quotas and their admins."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any, Literal

from mneme import _mneme, notices, words
from mneme.errors import InvalidError

#: A new limit, `None` for no limit, or "keep".
Limit = int | Literal["keep"] | None


class Tenants:
    """What `mneme tenant` does; `Client.tenants` is one.

    Changes need a certificate of the role admin, and return when the nodes have them. A client
    sees its own tenant and those that it administers.
    """

    def __init__(self, link: _mneme.Link) -> None:
        self._client = link
        self._link = _mneme.TenantLink(link)

    def create(
        self,
        name: str,
        *,
        max_bytes: int | None = None,
        max_tables: int | None = None,
        rows_per_s: int | None = None,
        bytes_per_s: int | None = None,
        weight: int = 1,
        admins: Sequence[str] = (),
    ) -> None:
        """Creates a tenant. From then on, only its own clients and its admins create tables in it.

        `max_bytes` and `max_tables` limit its own tables, with replicas and versions. `rows_per_s`
        and `bytes_per_s` limit what its clients ask of all nodes. `weight`, from 1 to 1000, is its
        share of a busy node. `admins` are names of clients, as "red/ann" for one tenant's only.
        Raises `InvalidError` if it exists.
        """
        limits = _limits(max_bytes, max_tables, rows_per_s, bytes_per_s)
        self._link.change(name, True, limits, _whole("weight", weight, 32), _admins(admins, True))

    def set(
        self,
        name: str,
        *,
        max_bytes: Limit = "keep",
        max_tables: Limit = "keep",
        rows_per_s: Limit = "keep",
        bytes_per_s: Limit = "keep",
        weight: int | None = None,
        admins: Sequence[str] = (),
        remove_admins: Sequence[str] = (),
    ) -> None:
        """Changes the settings that are given. `None` removes a limit, and `admins` are added.

        A limit below the present use deletes nothing. The logger `mneme` says what access remains
        to removed admins.
        """
        limits = _limits(max_bytes, max_tables, rows_per_s, bytes_per_s)
        weight = None if weight is None else _whole("weight", weight, 32)
        changed = _admins(admins, True) + _admins(remove_admins, False)
        self._link.change(name, False, limits, weight, changed)
        for admin, _ in _admins(remove_admins, False):
            notices.of_remaining(self._client, "tenant", name, admin)

    def list(self) -> Sequence[dict[str, Any]]:
        """The tenants that this client may see, each as `describe` returns it."""
        return [*json.loads(self._link.list())]

    def describe(self, name: str) -> dict[str, Any]:
        """A tenant's admins, limits and use: as `mneme tenant describe --json`."""
        return dict(json.loads(self._link.describe(name)))

    def drop(self, name: str) -> None:
        """Removes a tenant that has no tables, and all grants to it."""
        self._link.remove(name)
        notices.of_remaining(self._client, "tenant", name, None)


def _whole(name: str, given: Any, bits: int) -> int:
    number = words.number(given)
    if isinstance(number, float) and number.is_integer():
        number = int(number)
    if isinstance(number, bool) or not isinstance(number, int) or not 0 <= number < 2**bits:
        raise InvalidError(f"{name}: {given!r} is not a whole number from 0 to 2**{bits} - 1")
    return number


def _limits(*given: Limit) -> list[tuple[str, int | None]]:
    names = ("max_bytes", "max_tables", "rows_per_s", "bytes_per_s")
    return [
        (name.replace("_", "-"), None if limit is None else _whole(name, limit, 64))
        for name, limit in zip(names, given)
        if limit != "keep"
    ]


def _admins(names: Sequence[str], is_admin: bool) -> list[tuple[str, bool]]:
    return [(name, is_admin) for name in ([names] if isinstance(names, str) else names)]
