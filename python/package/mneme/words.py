"""Translates arguments and error messages between Python's names and the command line's.

It imports nothing from the package, because the package's errors are built with it.
"""

from __future__ import annotations

import datetime
import re
from collections.abc import Mapping
from typing import Any

import numpy as np

#: Element types by their names in numpy, ml_dtypes and torch.
_DTYPES = {
    "float32": "f32",
    "float16": "f16",
    "bfloat16": "bf16",
    "float8_e4m3fn": "f8e4m3",
    "float8_e5m2": "f8e5m2",
    "int8": "i8",
    "uint8": "u8",
}

#: Options without a value, which are `True` in Python.
_FLAGS = frozenset(
    "adopt all allow-erased create delta force grants hash-ids merge mutable "  # noqa: SIM905
    "no-keys no-publish only-named padded partial previous raw raw-index release-mutable "
    "release-previous replace replace-open replace-previous rows-only seal signed-keys "
    "skip-bad-rows staged state yes".split()
)

#: Advice that names a command with options, or an option, and what it is called in Python.
_ADVICE = re.compile(
    r"`mneme table set [^`]*--max-(?P<limit>rows|bytes) N`"
    r"|(?P<quote>`?)(?:mneme )?import(?P<flags>(?: --(?:seal|no-publish))+)(?P=quote)"
    # Commands, and the options of a server, stay as they are.
    r"|(?P<command>`(?:mneme|export) [^`]*`"
    r"|--(?:data|memory|cert|join|cache-dir|disk-cache|scrub-interval|no-local|no-rdma)\b)"
    r"|--as OLD=(?P<new>\S+)"
    r"|(?<![^\s(`])--(?P<option>[a-z][a-z-]*)(?: (?P<value>NAME|FILE[.a-z]*|b?f\d\w*|int\d)\b)?"
    r"|(?<!')\b(?P<name>max-rows|min-rows|max-bytes|admit-after|sketch-bytes)\b"
)


def in_python(line: str) -> str:
    """Replaces the command line options in a message by the names of Python's arguments."""
    return _ADVICE.sub(_in_python, line)


def _in_python(found: re.Match[str]) -> str:
    if found["limit"]:
        return f"`table.set(max_{found['limit']}=N)`"
    if found["flags"]:
        flags = [flag.replace("-", "_") for flag in found["flags"].split(" --")[1:]]
        return f"`import_file({', '.join(f'{flag}=True' for flag in flags)})`"
    if found["new"]:
        return f'rename={{"OLD": "{found["new"]}"}}'
    if option := found["option"]:
        name = {"as": "rename", "table": "tables"}.get(option, option.replace("-", "_"))
        if found["value"]:
            return f'{name}="{found["value"]}"'
        line = found.string
        if line.endswith("leave ", 0, found.start()) or line.startswith("=", found.end()):
            return name
        if option in _FLAGS:
            return f"{name}=True"
        return name if line.endswith("`", 0, found.start()) else f"`{name}`"
    return found["command"] or found["name"].replace("-", "_")


def dtype(given: Any) -> str:
    """The word for an element type: `np.float32`, `torch.bfloat16` and "float16" are fine, too.

    One that no table has is left for the cluster to refuse.
    """
    if isinstance(given, str):
        name = given
    elif type(given).__module__ == "torch":
        name = str(given).replace("torch.", "")
    else:
        name = np.dtype(given).name
    return _DTYPES.get(name, name)


def number(given: Any) -> Any:
    """A scalar of numpy or torch as a number of Python's own. Anything else stays as it is."""
    if not hasattr(given, "item") or getattr(given, "ndim", 0) != 0:
        return given
    plain = given.item()
    # numpy 1 makes a float of `np.uint64(5) + 1`.
    whole = isinstance(plain, float) and plain.is_integer() and abs(plain) < 2**53
    return int(plain) if whole else plain


def table_options(options: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Options of a table under the cluster's names, as text. `ttl` may be in seconds."""
    dashed = ("max_rows", "max_bytes", "admit_after", "sketch_bytes")

    def text(name: str, value: Any) -> str:
        value = value.total_seconds() if isinstance(value, datetime.timedelta) else number(value)
        if name == "columns":
            return value if isinstance(value, str) else ",".join(value or ())
        unit = "s" if name == "ttl" and isinstance(value, (int, float)) else ""
        return "none" if value is None else f"{value}{unit}"

    return [(k.replace("_", "-") if k in dashed else k, text(k, v)) for k, v in options.items()]


def in_json(given: Any) -> Any:
    """The `default` hook of `json.dumps`, which converts scalars of numpy and torch."""
    plain = number(given)
    if plain is given:
        raise TypeError(f"{given!r:.60} is not a number")
    return plain
