"""Ties the names of an engine's KV blocks to the versions of its Engram tables.

The engine's scheduler gives each request a salt, which enters the hashes of its blocks. Two rules
keep withdrawn rows out of later answers:

* A salt names one switch, and not only a version. A request that runs during a switch stores mixed
  blocks under its old salt, and no rollback brings that salt back.
* The ranks have the version of a salt, or a later one, before they compute a request with it.
"""

from __future__ import annotations

import hashlib
import os
import secrets
from collections.abc import Sequence
from typing import NamedTuple

from mneme.adapters import log
from mneme.errors import InvalidError
from mneme.table import Table

#: With "1", an engine starts although some of its KV blocks cannot follow the table's version.
ACCEPT_STALE = "MNEME_ENGRAM_ACCEPT_STALE_KV"


class Version(NamedTuple):
    """What a scheduler knows of its tables, and tells its ranks."""

    #: Each table's cluster, id and generation, and the catalogue's revision at its last switch.
    terms: tuple[tuple[int, ...], ...]
    #: `None` if a table is mutable, so that no blocks may be shared.
    salt: str | None


class Watch:
    """The version of some tables in this process. It does no I/O."""

    def __init__(self, tables: Sequence[Table]) -> None:
        self._tables, self._version = tables, Version((), None)

    def version(self) -> Version:
        """The same object until a table switches."""
        terms = tuple(table._term() for table in self._tables)
        if terms != self._version.terms:
            self._version = Version(terms, self._salt(terms))
        return self._version

    def _salt(self, terms: tuple[tuple[int, ...], ...]) -> str | None:
        name = self._tables[0].name
        if not all(generation for _, _, generation, _ in terms):
            log.warning("table '%s' is not sealed, so requests share no KV blocks", name)
            return None
        if all(switched for *_, switched in terms):
            return _digest(repr(terms))
        log.warning(
            "table '%s' got its version before cluster version 6, so no other engine and no later "
            "run finds this one's KV blocks: finalize the upgrade, and publish it again",
            name,
        )
        return secrets.token_hex(16)


def catch_up(table: Table, version: Version) -> None:
    """Returns when this process reads the table in that version or a later one."""
    if table._term() not in version.terms:
        table._client.table(table.name)


def salted(salt: str | None, own: str | None) -> str:
    """Combines a version's salt and a request's own. LMCache accepts at most 128 characters."""
    return (salt or secrets.token_hex(16)) + (_digest(own) if own else "")


def refuse_stale(why: str, remedy: str) -> None:
    """Raises `InvalidError` unless the operator accepts KV blocks of withdrawn rows."""
    if os.environ.get(ACCEPT_STALE) != "1":
        raise InvalidError(
            f"{why}, so answers could come from withdrawn Engram rows after a publish or a "
            f"rollback: {remedy}, or accept that with {ACCEPT_STALE}=1"
        )


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()[:32]
