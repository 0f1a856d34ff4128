"""What the package offers to programs: its names, parameters and defaults.

`surface.json` records those that the manual of the last release shows, and they must keep working.
At a release, run this file with torch installed. It records `mneme.torch` in `torch/surface.json`.
"""

from __future__ import annotations

import dataclasses
import enum
import importlib
import importlib.util
import inspect
import json
import pathlib
import re
import types
from collections.abc import Sequence
from typing import Any

RECORD = pathlib.Path(__file__).with_name("surface.json")
TORCH_RECORD = RECORD.parents[1] / "torch/surface.json"

#: Modules that programs import.
MODULES = ("mneme", "mneme.engram", "mneme.errors", "mneme.gpu")

#: What programs use by syntax.
PROTOCOLS = ("__enter__", "__exit__", "__await__", "__reduce__")

#: Of a callable its parameters, as a signature lists them; of anything else a word for it.
Shape = str | list[str]


def surface(modules: Sequence[str] = MODULES) -> dict[str, Shape]:
    """All public names with their shapes."""
    found: dict[str, Shape] = {}
    names: dict[int, str] = {}
    for module_name in modules:
        module = importlib.import_module(module_name)
        for word in getattr(module, "__all__", None) or sorted(vars(module)):
            member, name = getattr(module, word), f"{module_name}.{word}"
            if word.startswith("_") or not _is_own(member):
                continue
            first = names.setdefault(id(member), name)
            if first != name:
                found[name] = f"is {first}"
            elif inspect.isclass(member):
                _add_class(found, name, member)
            else:
                found[name] = _shape(member)
    return found


def _is_own(member: Any) -> bool:
    module = str(getattr(member, "__module__", "mneme"))
    return module.startswith("mneme") and not isinstance(member, types.ModuleType)


def _add_class(found: dict[str, Shape], name: str, member: type) -> None:
    bases = [base.__name__ for base in member.__mro__[1:-1] if _is_public(base)]
    found[name] = " ".join(["class", *bases])
    is_of_torch = member.__module__.startswith("mneme.torch") and not issubclass(member, Exception)
    if dataclasses.is_dataclass(member) or is_of_torch:
        found[f"{name}()"] = _shape(member)
    words = {*dir(member), *inspect.get_annotations(member)}
    for word in sorted(words):
        owners = [owner for owner in member.__mro__ if word in vars(owner)]
        own = not owners or _is_own(owners[0])
        if own and (word in PROTOCOLS or not word.startswith("_")):
            part = inspect.getattr_static(member, word, None)
            found[f"{name}.{word}"] = _shape(part)


def _is_public(base: type) -> bool:
    return base.__module__ in (*MODULES, "builtins")


def _shape(member: Any) -> Shape:
    if isinstance(member, enum.Enum):
        return f"= {member.value!r}"
    if isinstance(member, (staticmethod, classmethod)):
        member = member.__func__
    if not callable(member):
        return "attribute"
    listed: list[str] = []
    for parameter in inspect.signature(member).parameters.values():
        if parameter.kind is parameter.KEYWORD_ONLY and "*" not in listed:
            listed.append("*")
        listed.append(str(parameter.replace(annotation=parameter.empty)))
    return listed


def differences(record: dict[str, Shape], found: dict[str, Shape]) -> list[str]:
    """Lists what a program could have used and is now missing."""
    wrong = []
    for name, was in record.items():
        now = found.get(name)
        if now is None:
            wrong.append(f"{name} is gone")
        elif isinstance(was, str) or isinstance(now, str):
            if was != now:
                wrong.append(f"{name} was '{was}', and is '{now}'")
        elif not _takes(now, was):
            wrong.append(f"{name} took {was}, and takes {now}")
    return wrong


def _takes(now: list[str], was: list[str]) -> bool:
    """Whether every call that was valid still is, with positional and keyword arguments."""
    positional = was[: was.index("*")] if "*" in was else was
    added = [p for p in now if p not in was and p != "*"]
    optional = all("=" in p or p.startswith("*") for p in added)
    return now[: len(positional)] == positional and set(was) <= {*now, "*"} and optional


def _text(found: dict[str, Shape]) -> str:
    lines = [f"{json.dumps(name)}: {json.dumps(found[name])}" for name in sorted(found)]
    return "{\n" + ",\n".join(lines) + "\n}\n"


def _record(path: pathlib.Path, found: dict[str, Shape]) -> None:
    pages = (RECORD.parents[3] / "docs").rglob("*.md")
    shown = {*PROTOCOLS, *(word for page in pages for word in re.findall(r"\w+", page.read_text()))}
    path.write_text(
        _text({k: v for k, v in found.items() if k.split(".")[-1].strip("()") in shown})
    )


if __name__ == "__main__":
    _record(RECORD, surface())
    if importlib.util.find_spec("torch"):
        _record(TORCH_RECORD, surface(["mneme.torch"]))
