"""The runner behind `make bench`, with scripts in place of the built programs, and `map_scale`."""

from __future__ import annotations

import importlib
import os
import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import Mock

BENCHES = Path(__file__).resolve().parents[3] / "benches"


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


def test_another_build_is_compared_wherever_it_has_the_client(tmp_path: Path) -> None:
    def compared() -> list[str]:
        listed = run(tmp_path, "--list", f"--before={tmp_path}/mneme").stdout
        return re.findall(r"benches/(\w+)\.py.*\$BEFORE", listed)

    (tmp_path / "mneme").touch(0o755)
    assert compared() == ["before"]
    for name in "libmneme_c.a", "libmneme_python.so", "package":
        (tmp_path / name).touch()
    assert compared() == ["ranking", "before", "served", "torch_servers"]


def test_every_program_has_a_section(tmp_path: Path) -> None:
    programs = {
        f"benches/{p.name}" for p in BENCHES.glob("*.py") if "harness.main" in p.read_text()
    }
    programs |= {path.stem for path in BENCHES.glob("src/bin/*")}
    assert programs <= set(run(tmp_path, "--list").stdout.split())


def imports_numpy(name: str) -> bool:
    text = (BENCHES / f"{name}.py").read_text()
    imported = set(re.findall(r"^(?:import|from) (\w+)", text, re.M))
    own = imported & {path.stem for path in BENCHES.glob("*.py")}
    return bool(imported & {"mneme", "numpy"}) or any(map(imports_numpy, own))


def test_a_section_that_imports_numpy_installs_it() -> None:
    """A fresh machine's own Python has no packages."""
    installs = "numpy|_py|rocksdict|mooncake|torch|fbgemm|recbole|engines"
    sections = re.findall(r"^(\S+:.*)\n((?: .*\n)+)", (BENCHES / "run.py").read_text(), re.M)
    lacking = [
        head
        for head, commands in sections
        if any(map(imports_numpy, re.findall(r"(?<!bulk_python) benches/(\w+)\.py", commands)))
        and not re.search(f":.*({installs})", head)
    ]
    assert not lacking


def test_a_storm_that_never_ends_is_reported_and_ends_the_run(monkeypatch, capsys) -> None:
    monkeypatch.syspath_prepend(BENCHES)
    fleet = importlib.import_module("fleet")
    clients = Mock(members=[Mock()], tell=Mock(return_value=float("inf")))
    monkeypatch.setattr(fleet, "Fleet", lambda *_: clients)
    monkeypatch.setattr(fleet, "time", Mock())
    monkeypatch.setattr(fleet, "fork", Mock())
    seen = {"pull": fleet.Seen(300.0, 0.0, 7, 9)}
    monkeypatch.setattr(fleet, "observe", lambda _, event: event() and seen)
    fleet.storms(None, None)
    assert capsys.readouterr().out.endswith("| all clients start at once | inf | 300.00 | 7 |\n")


def test_ranking_takes_an_earlier_library_with_fewer_functions(tmp_path, monkeypatch) -> None:
    monkeypatch.syspath_prepend(BENCHES)
    ranking = importlib.import_module("ranking")
    monkeypatch.setattr(ranking.Systems, "add_mneme", Mock())
    used = set(re.findall(r"\b(mneme_\w+)\(", (BENCHES / "ranking.c").read_text()))
    (tmp_path / "stub.c").write_text("".join(f"void {name}(void) {{}}\n" for name in used))
    build = "cc -c stub.c && mkdir lib && ar crs lib/libmneme.a stub.o && cp lib/*.a libmneme_c.a"
    subprocess.check_call(build, shell=True, cwd=tmp_path)
    (tmp_path / "include").symlink_to(BENCHES.parent / "c/include")
    with ExitStack() as stack:
        systems = ranking.Systems(Mock(prefix=tmp_path, before=tmp_path / "mneme"), stack)
        assert systems.add_before() == ["before"]
        assert systems.programs["before"].is_file()


def test_the_simulated_nodes_of_map_scale_fit_the_catalogue_and_the_client() -> None:
    target = BENCHES.parent / os.environ.get("CARGO_TARGET_DIR", "target")
    command = [target / "debug/map_scale", "--nodes", "4", "--tables", "1", "--keys", "10"]
    printed = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert "one change reaches a client" in printed.stdout, printed.stderr


def make_page(folder: Path, sections: str) -> subprocess.CompletedProcess[str]:
    (folder / "run.md").write_text(f"# Benchmark results\n\n* a machine\n\n{sections}")
    command = [sys.executable, BENCHES / "page.py", folder / "run.md"]
    return subprocess.run(command, capture_output=True, text=True)


def test_the_page_keeps_no_figure_of_an_earlier_run(tmp_path: Path) -> None:
    names = re.findall(r"^\S+", run(tmp_path, "--list").stdout, re.M)
    ran = dict.fromkeys(names, "skipped: no such peer")
    head = "| lookup | empty | bags x ids | ratio to torch |\n|---|---|---|---|\n"
    ran["quantized"] = "\n".join(
        f"{head}| {lookup}, int8 | | 2048 x 20 | {ratio} |\n"
        for lookup, ratio in [
            ("`mneme.torch.EmbeddingBag`", "4.00 (3.00 to 5.00)"),
            ("torch's operator over a view", "0.50"),
        ]
    )
    made = make_page(tmp_path, "".join(f"## {name}\n\n{text}\n\n" for name, text in ran.items()))
    assert made.returncode == 0, made.stderr
    page = "".join(path.read_text() for path in sorted((tmp_path / "page").rglob("*.md")))
    filled = "".join(re.findall("<!-- bench: .*?<!-- end -->", page, re.S))
    assert re.findall(r"\| (\S*\d\S*) \|\n", filled) == ["**0.25**", "2.00", "0.50"]
    assert filled.count("| lookup | bags x ids |") == 1
    # The GPU's figures come from another machine, so a whole run must not replace them.
    assert set(names) - set(re.findall(r"<!-- bench: (\S+)", page)) == {"gpu"}


def test_all_tables_of_a_section_are_on_one_page() -> None:
    """page.py hands them out in order, so a second page would get the wrong ones."""
    pages = [BENCHES / "RESULTS.md", *BENCHES.glob("results/*.md")]
    names = [n for page in pages for n in set(re.findall(r"<!-- bench: (\S+)", page.read_text()))]
    assert len(names) == len(set(names))


def test_a_partial_or_failed_run_gives_no_page(tmp_path: Path) -> None:
    assert "lacks the section" in make_page(tmp_path, "## maps\n").stderr
    assert "quick or has failed" in make_page(tmp_path, "## maps\n\nFAILED").stderr
    assert not (tmp_path / "page").exists()
