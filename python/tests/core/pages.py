"""Reads the code blocks of a Markdown page and runs them in order, as a reader would.

A `text` block directly after a `sh` or `python` block is its expected output, in which `...`
stands for any text. A comment `<!-- test: DIRECTIVE -->` above a block changes how it is run;
CONTRIBUTING.md lists the directives.
"""

from __future__ import annotations

import os
import pathlib
import re
import select
import shlex
import signal
import subprocess
import sys
import time
from dataclasses import dataclass

from programs import PACKAGE

ROOT = pathlib.Path(__file__).parents[3]

#: What cargo has built: `scripts/python_site` lays the package out in TARGET/python/site.
BUILT = pathlib.Path(PACKAGE).parents[1] / "debug"

#: The longest wait for a block to end or for a server to print `ready`.
TIMEOUT_S = 120

BLOCK = re.compile(
    r"^(?:<!-- test: (?P<directive>[^\n]*) -->\n)?"
    r"```(?P<language>\w+)[^\n]*\n(?P<code>.*?)^```\n"
    r"(?:\n```text\n(?P<output>.*?)^```\n)?",
    re.MULTILINE | re.DOTALL,
)


@dataclass(frozen=True)
class Block:
    """A code block. `place` is its page and line, for messages."""

    place: str
    language: str
    directive: str
    code: str
    output: str | None

    def commands(self) -> list[list[str]]:
        """The words of each line, without comments."""
        return [shlex.split(line, comments=True) for line in self.code.splitlines()]


def blocks(page: str) -> list[Block]:
    """The code blocks of a page, given by its path in the repository."""
    text = (ROOT / page).read_text()
    found = []
    for match in BLOCK.finditer(text):
        line = text.count("\n", 0, match.start()) + 1
        directive = match["directive"] or ""
        found.append(
            Block(f"{page}:{line}", match["language"], directive, match["code"], match["output"])
        )
    return found


def shows(expected: str, printed: str, numbers_vary: bool = False) -> bool:
    """Whether `printed` is what a page shows. The widths of columns do not count."""

    def normalized(text: str) -> str:
        return " ".join((re.sub(r"\d+", "0", text) if numbers_vary else text).split())

    pattern = ".*".join(re.escape(normalized(part)) for part in expected.split("..."))
    return re.fullmatch(pattern, normalized(printed)) is not None


class Terminal:
    """A new user's shell: an empty directory, an empty home, and `mneme` and `python` on the path.

    Variables that one block exports are set for the blocks after it.
    """

    def __init__(self, folder: pathlib.Path) -> None:
        self.directory = folder / "directory"
        self._private = folder
        self._servers: list[subprocess.Popen[bytes]] = []
        self.directory.mkdir()
        assert (BUILT / "mneme").is_file(), "build the binary first, as `make test-python` does"
        path = [str(BUILT), str(pathlib.Path(sys.executable).parent), os.environ["PATH"]]
        self._environment = {
            **{k: v for k, v in os.environ.items() if not k.startswith(("MNEME_", "XDG_"))},
            "HOME": str(folder),
            "PATH": os.pathsep.join(path),
            "PYTHONPATH": PACKAGE,
        }

    def run(self, script: str, place: str) -> str:
        """Runs a shell script, which must succeed, and returns its standard output."""
        exported = self._private / "environment"
        done = subprocess.run(
            ["bash", "-euo", "pipefail", "-c", f"{script}\nenv -0 > {shlex.quote(str(exported))}"],
            cwd=self.directory,
            env=self._environment,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
        )
        assert done.returncode == 0, f"{place}:\n{script}\n{done.stdout}{done.stderr}"
        pairs = (pair.split("=", 1) for pair in exported.read_text().split("\0") if pair)
        self._environment = dict(pairs)
        return done.stdout

    def start(self, command: str, place: str) -> str:
        """Starts a server and returns what it printed, up to its line `ready`."""
        log = self._private / f"server-{len(self._servers)}.log"
        # A developer's own `mneme dev` may have the default port.
        port = {"MNEME_LISTEN": "127.0.0.1:0"} if command.startswith("mneme dev") else {}
        with log.open("wb") as stderr:
            server = subprocess.Popen(
                shlex.split(command),
                cwd=self.directory,
                env={**self._environment, **port},
                stdout=subprocess.PIPE,
                stderr=stderr,
            )
        self._servers.append(server)
        assert server.stdout is not None
        deadline, printed = time.monotonic() + TIMEOUT_S, b""
        while not re.search(rb"^ready.*\n", printed, re.MULTILINE):
            left = max(0.0, deadline - time.monotonic())
            readable = select.select([server.stdout], [], [], left)[0]
            piece = os.read(server.stdout.fileno(), 4096) if readable else b""
            assert piece, f"{place}: `{command}` did not become ready:\n{log.read_text()}"
            printed += piece
        return printed.decode()

    def interrupt(self) -> None:
        """Sends Ctrl-C to the server that was started last, and waits for its end."""
        server = self._servers[-1]
        server.send_signal(signal.SIGINT)
        server.communicate(timeout=TIMEOUT_S)
        assert server.returncode == 0
        self._servers.pop()

    def close(self) -> None:
        """Ends all servers."""
        for server in self._servers:
            server.kill()
            server.communicate()
        self._servers.clear()

    def follow(self, block: Block) -> None:
        """Does what a block tells the reader to do, and compares the output."""
        if block.directive.startswith("file "):
            (self.directory / block.directive.removeprefix("file ")).write_text(block.code)
            return
        assert block.directive in ("", "server", "numbers vary"), f"{block.place}: bad directive"
        if block.directive == "server":
            printed = self.start(block.code, block.place)
        elif block.language == "python":
            printed = self.run(f"python -c {shlex.quote(block.code)}", block.place)
        else:
            assert block.language == "sh", f"{block.place}: no test checks this block"
            printed = self.run(block.code, block.place)
        if block.output is not None:
            is_shown = shows(block.output, printed, block.directive == "numbers vary")
            assert is_shown, f"{block.place} shows\n{block.output}but the output is\n{printed}"
