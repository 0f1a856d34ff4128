"""The licences and notices of the crates that are linked into mneme, which its packages must carry.

usage: python3 python/packaging/notices.py [WHEEL...]

It adds them to each wheel, or else prints them. It lives here because the source distribution needs
it to build a wheel.
"""

from __future__ import annotations

import base64
import hashlib
import json
import os
import pathlib
import re
import subprocess
import sys
import zipfile
from typing import Any

ROOT = pathlib.Path(__file__).resolve().parents[2]
FILE_NAME = "THIRD-PARTY-NOTICES"
PRODUCTS = ("mneme-cli", "mneme-c", "mneme-python")
NOTICE = re.compile(r"(licen[cs]e|copying|copyright|notice)(?!.*\.(rs|py|sh|toml|json)$)", re.I)
INTRODUCTION = """\
mneme contains the Rust standard library, copyright The Rust Project Developers, under the Apache
License 2.0. Depending on how it was built, it also contains the crates below. Their licences and
notices follow the list. Where a crate offers a choice of licences, all its texts are given.
"""

#: Crates without a licence file, and the crate of the same repository that has it.
SAME_LICENCE = {"alloc-stdlib": "alloc-no-stdlib", "mimalloc": "libmimalloc-sys"}

Crate = dict[str, Any]


def linked_crates() -> list[Crate]:
    """The crates of third parties that any build of the products links, for either processor."""
    command = ["cargo", "metadata", "--locked", "--all-features", "--format-version=1"]
    command += [f"--filter-platform={name}-unknown-linux-gnu" for name in ("x86_64", "aarch64")]
    metadata = json.loads(subprocess.check_output(command, cwd=ROOT))
    crates = {crate["id"]: crate for crate in metadata["packages"]}
    needs = {node["id"]: node["deps"] for node in metadata["resolve"]["nodes"]}
    waiting = [key for key, crate in crates.items() if crate["name"] in PRODUCTS]
    found: dict[str, Crate] = {}
    while waiting:
        crate = crates[waiting.pop()]
        is_macro = any("proc-macro" in target["kind"] for target in crate["targets"])
        if crate["id"] in found or is_macro:
            continue
        found[crate["id"]] = crate
        for dependency in needs[crate["id"]]:
            # The other kinds are those of tests and build scripts.
            if any(use["kind"] is None for use in dependency["dep_kinds"]):
                waiting.append(dependency["pkg"])
    return sorted((crate for crate in found.values() if crate["source"]), key=title)


def title(crate: Crate) -> str:
    return f"{crate['name']} {crate['version']}"


def texts(crate: Crate) -> dict[str, str]:
    """A crate's licence files by their paths, including those of the C sources that it bundles."""
    folder = pathlib.Path(crate["manifest_path"]).parent
    found = {}
    for parent, _, names in os.walk(folder):
        holds_licences = os.path.basename(parent).lower() == "licenses"
        for name in names:
            if holds_licences or NOTICE.match(name):
                file = pathlib.Path(parent, name)
                found[str(file.relative_to(folder))] = file.read_text("utf-8", "replace").strip()
    return dict(sorted(found.items()))


def notices() -> str:
    """The list of crates, and then each distinct text once, below the files that have it."""
    lines = [INTRODUCTION]
    places: dict[str, list[str]] = {}
    crates = linked_crates()
    by_name = {crate["name"]: crate for crate in crates}
    for crate in crates:
        found = texts(crate) or texts(by_name[SAME_LICENCE.get(crate["name"], crate["name"])])
        line = f"{title(crate)}: {crate['license']}"
        if not found:
            if not re.search(r"(^|OR |/)Apache-2\.0($| OR|/)", crate["license"] or ""):
                raise SystemExit(f"{line} has no licence file: see SAME_LICENCE in {__file__}")
            line += "; it has no licence file, and is used under the Apache License 2.0"
        lines.append(line)
        for path, text in found.items():
            places.setdefault(text, []).append(f"{title(crate)}: {path}")
    for text, files in places.items():
        lines += ["", "=" * 100, *files, "-" * 100, text]
    return "\n".join(lines) + "\n"


def add_to_wheel(wheel: pathlib.Path, text: str) -> None:
    """Puts the text beside the wheel's own licence, and lists it in the wheel's RECORD."""
    contents = text.encode()
    digest = base64.urlsafe_b64encode(hashlib.sha256(contents).digest()).decode().rstrip("=")
    partial = wheel.with_suffix(".partial")
    with zipfile.ZipFile(wheel) as old, zipfile.ZipFile(partial, "w") as new:
        (record,) = (item for item in old.infolist() if item.filename.endswith(".dist-info/RECORD"))
        listed = old.read(record).decode().splitlines()
        for item in old.infolist():
            if item is not record:
                new.writestr(item, old.read(item))
        name = f"{record.filename.removesuffix('RECORD')}licenses/{FILE_NAME}"
        added = zipfile.ZipInfo(name, record.date_time)
        added.external_attr = record.external_attr
        new.writestr(added, contents, zipfile.ZIP_DEFLATED)
        new.writestr(record, "\n".join([f"{name},sha256={digest},{len(contents)}", *listed, ""]))
    partial.replace(wheel)


def main() -> None:
    text = notices()
    for wheel in sys.argv[1:]:
        add_to_wheel(pathlib.Path(wheel), text)
    if not sys.argv[1:]:
        sys.stdout.buffer.write(text.encode())


if __name__ == "__main__":
    main()
