"""The names of the tables that `attach` makes."""

from __future__ import annotations

import collections
import hashlib
import re
from collections.abc import Sequence

from mneme.client import Client

_NAME_MAX = 128


def check_arguments(client: object, prefix: object, optimizer: object) -> None:
    """Raises `TypeError` for arguments that were mixed up."""
    if not isinstance(client, Client):
        raise TypeError(f"{client!r:.60} is not a mneme.Client: make one with mneme.connect()")
    if not isinstance(prefix, str):
        raise TypeError(f"prefix is {prefix!r:.60}: give a string to begin the tables' names")
    if not isinstance(optimizer, (str, type(None))):
        raise TypeError(f'optimizer is {optimizer!r:.60}: give a name, such as "sgd" or "adagrad"')


def table_names(prefix: str, modules: Sequence[str]) -> list[str]:
    """Each module's name after the prefix, with `_` for the characters that a table cannot have.

    A name that would be empty, too long or another module's ends with a hash.
    """
    tenant, slash, start = prefix.rpartition("/")
    start = re.sub(r"[^\x00-\x7f]", lambda found: f"u{ord(found[0]):04x}", start)
    start += "." * start[-1:].isalnum()
    exact = [start + (module or "weight") for module in modules]
    names = [start + re.sub(r"[^\w.-]", "_", own[len(start) :], flags=re.ASCII) for own in exact]
    names = names if start else [name.lstrip("_.-") for name in names]
    counts = collections.Counter(names)
    for at, (name, own) in enumerate(zip(names, exact)):
        if not 0 < len(name) <= _NAME_MAX or (counts[name] > 1 and name != own):
            digest = hashlib.sha256(own.encode()).hexdigest()[:12]
            names[at] = f"{name[: _NAME_MAX - 1 - len(digest)]}-{digest}".removeprefix("-")
    return [tenant + slash + name for name in names]
