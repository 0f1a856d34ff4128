"""Paths on this host, as callers give them."""

from __future__ import annotations

import os
import pathlib
from typing import Union

from mneme import _mneme
from mneme.errors import InvalidError


def local(name: str, given: Union[str, os.PathLike[str]]) -> pathlib.Path:
    """The path of the argument `name`. A URL is refused, since it would become a local folder."""
    fault = _mneme.fault_of_path(os.fspath(given))
    if fault is not None:
        raise InvalidError(f"{name}: {fault}")
    return pathlib.Path(given)
