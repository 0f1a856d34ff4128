"""Collects the sources of the documentation site for mdBook. `scripts/build_docs` runs it.

usage: python3 scripts/book_sources.py FOLDER

FOLDER/src gets the README and every file that links lead to from there. Each keeps its path in
the repository, so the same relative links work in both places. The table of contents is that
of docs/README.md.
"""

from __future__ import annotations

import os
import pathlib
import re
import shutil
import sys

ROOT = pathlib.Path(__file__).resolve().parents[1]
INDEX = "docs/README.md"


def without_code(markdown: str) -> str:
    return re.sub(r"^```.*?^```", "", markdown, flags=re.MULTILINE | re.DOTALL)


def links(page: pathlib.Path) -> list[tuple[pathlib.Path, str]]:
    """The file and the anchor of each link or image that stays inside the repository."""
    targets = re.findall(r"\]\(([^)\s]+)\)", without_code(page.read_text()))
    parts = (target.partition("#") for target in targets if "://" not in target)
    return [
        (pathlib.Path(os.path.normpath(page.parent / path)) if path else page, anchor)
        for path, _, anchor in parts
    ]


def linked_files() -> set[pathlib.Path]:
    """The README and all files that can be reached from it."""
    found, waiting = set(), [ROOT / "README.md"]
    while waiting:
        file = waiting.pop()
        if file not in found and file.is_file():
            found.add(file)
            waiting += [target for target, _ in links(file)] if file.suffix == ".md" else []
    return found


def summary() -> str:
    """mdBook's SUMMARY.md: a part for each heading, and a chapter for each item of its list."""
    index = (ROOT / INDEX).read_text()
    lines = ["# Summary", "", "[mneme](README.md)", f"[The manual]({INDEX})"]
    for part, title, link in re.findall(r"^## (.*)|^\* \[(.*?)\]\((.*?)\)", index, re.MULTILINE):
        path = os.path.normpath(f"docs/{link}")
        lines.append(f"\n# {part}\n" if part else f"- [{title}]({path})")
    return "\n".join(lines) + "\n"


def main() -> None:
    folder = pathlib.Path(sys.argv[1])
    sources = folder / "src"
    shutil.rmtree(sources, ignore_errors=True)
    for file in linked_files():
        copy = sources / file.relative_to(ROOT)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(file, copy)
    (sources / "SUMMARY.md").write_text(summary())
    shutil.copyfile(ROOT / "docs/book.toml", folder / "book.toml")


if __name__ == "__main__":
    main()
