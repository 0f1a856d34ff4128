"""The runner behind `make bench`, with scripts in place of the built programs, and `map_scale`."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

BENCHES = Path(__file__).resolve().parents[2] / "benches"


def run(target: Path, *words: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, BENCHES / "run.py", "--built", target, *words]
    environment = {**os.environ, "CARGO_TARGET_DIR": str(target)}
    return subprocess.run(command, env=environment, capture_output=True, text=True)


def test_a_run_goes_on_after_a_failure_and_fails_at_the_end(tmp_path: Path) -> None:
    for name, line in {"mneme": "", "moves": "exit 7", "map_scale": 'echo "got $*"'}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{line}\n")
        (tmp_path / name).chmod(0o755)
    assert run(tmp_path, "--only=before,maps").returncode == 0
    assert run(tmp_path, "--only=moves,before,maps", "--quick").returncode == 1
    page = (tmp_path / "bench/RESULTS.md").read_text()
    assert re.search("exit code 7.*skipped: .*BEFORE=PATH.*got --tables 2 ", page, re.S)
    (earlier,) = tmp_path.glob("bench/RESULTS-*.md")
    assert "got --tables 244" in earlier.read_text()


def test_a_wrong_name_is_refused_before_anything_runs(tmp_path: Path) -> None:
    assert "no section mvoes: there are" in run(tmp_path, "--only=maps,mvoes").stderr
    assert "no program at" in run(tmp_path, f"--before={tmp_path}").stderr
    assert not list(tmp_path.iterdir())


def test_every_program_has_a_section(tmp_path: Path) -> None:
    programs = {
        f"benches/{p.name}" for p in BENCHES.glob("*.py") if "harness.main" in p.read_text()
    }
    programs |= {path.stem for path in BENCHES.glob("src/bin/*")}
    assert programs <= set(run(tmp_path, "--list").stdout.split())


def test_the_simulated_nodes_of_map_scale_fit_the_catalogue_and_the_client() -> None:
    target = BENCHES.parent / os.environ.get("CARGO_TARGET_DIR", "target")
    command = [target / "debug/map_scale", "--nodes", "4", "--tables", "1", "--keys", "10"]
    printed = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert "one change reaches a client" in printed.stdout, printed.stderr
