"""The Python examples run, each by itself. `test_pages.py` follows whole pages."""

from __future__ import annotations

import os
import pathlib
import subprocess
import sys

import mneme
import pytest
from programs import environment

ROOT = pathlib.Path(__file__).parents[3]

#: The examples of the last release. They stand for users' programs: leave them as they are.
RELEASED = pathlib.Path(__file__).with_name("released")


def shown(document: str) -> list[str]:
    """The Python blocks of a document."""
    blocks = (ROOT / document).read_text().split("```python\n")[1:]
    return [block.split("```")[0] for block in blocks]


@pytest.mark.parametrize(
    "document", ["docs/python.md", "python/README.md", "tests/released/0.7.0/python.md"]
)
def test_lines_of_the_readme_run(document: str) -> None:
    """In a process that knows nothing but the package."""
    programs = shown(document)
    assert programs, f"{document} shows no Python"
    for program in programs:
        plain = {k: v for k, v in os.environ.items() if not k.startswith("MNEME_")}
        done = subprocess.run(
            [sys.executable, "-c", program], env=plain, capture_output=True, text=True
        )
        assert done.returncode == 0, done.stderr
        assert done.stdout


PROGRAMS = [*(ROOT / "python/examples").glob("*.py"), *RELEASED.glob("*.py")]


@pytest.mark.parametrize("path", sorted(PROGRAMS), ids=lambda p: f"{p.parent.name}-{p.stem}")
def test_programs_run(cluster: mneme.Embedded, path: pathlib.Path) -> None:
    """Examples, and what was written against a release. The second run finds the first's tables."""
    for _ in range(2):
        done = subprocess.run(
            [sys.executable, str(path)], env=environment(cluster), capture_output=True, text=True
        )
        assert done.returncode == 0, done.stderr
        assert done.stdout


def test_the_command_line_comes_with_the_package(cluster: mneme.Embedded) -> None:
    """`python -m mneme` is the command `mneme`: its exit codes, and one line of error."""

    def mneme_command(*words: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "mneme", *words]
        return subprocess.run(command, env=environment(cluster), capture_output=True, text=True)

    assert '"nodes"' in mneme_command("status", "--json").stdout
    refused = mneme_command("table", "describe", "nowhere")
    assert (refused.returncode, refused.stdout, refused.stderr.count("\n")) == (1, "", 1)
    assert mneme_command("tabel").returncode == 2
