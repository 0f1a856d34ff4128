"""How `make bench-counts` reads profiles and compares counts, without valgrind or a build."""

from __future__ import annotations

import importlib
import json

import pytest
from pages import ROOT

PROFILE = """events: Ir sysCount sysTime
fn=pull
0 100
cfn=mi_realloc_aligned
calls=2 0
0 30
cfn=clock_gettime@@GLIBC_2.17
calls=4 0
0 8 4
+1 5 3 9

fn=mi_realloc_aligned
0 10
cfn=mi_malloc_aligned
calls=2 0
0 20

fn=mi_malloc_aligned
0 20

fn=clock_gettime@@GLIBC_2.17
0 8 4

totals: 143 7 9
"""


@pytest.fixture
def counts(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "benches")
    return importlib.import_module("counts")


def test_nested_allocations_and_reads_of_the_clock_are_left_out(counts) -> None:
    assert counts.parse(PROFILE) == (143, 3, 2)


def test_each_saved_case_passes_unchanged_and_fails_when_it_grows(counts) -> None:
    for name, saved in json.loads(counts.SAVED.read_text())["counts"].items():
        old = counts.Counts(*saved)
        assert not list(counts.compare({name: old}, {name: old}))
        grown = {"instructions": old.instructions * 1.2, "system_calls": old.system_calls * 2 + 1}
        if "26 x" in name or "pull 1 x 1," in name:
            grown["allocations"] = old.allocations + (26 if "26 x" in name else 1)
        assert len(list(counts.compare({name: old}, {name: old._replace(**grown)}))) == len(grown)


def test_what_was_not_counted_does_not_pass(counts, tmp_path) -> None:
    some = counts.Counts(1000, 3, 5)
    lines = counts.compare({"a": some, "b": some}, {"b": some._replace(allocations=0), "c": some})
    assert [line[0] for line in lines] == ["a", "b", "c"]
    (tmp_path / "mneme").write_bytes(b"\x7fELF")
    with pytest.raises(OSError, match="no symbols"):
        counts.Build(tmp_path)


@pytest.mark.parametrize(
    ("other", "failing"),
    [
        ({}, ["C: instructions", "Python: allocations"]),
        ({"rustc": "1.99"}, ["Python: allocations"]),
        ({"Python": "3.14"}, ["C: instructions"]),
    ],
)
def test_another_toolchain_skips_only_what_depends_on_it(counts, capsys, other, failing) -> None:
    tools = {"rustc": "1.95", "Python": "3.11"}
    saved = {"toolchain": tools, "counts": {"C": [1000, 3, 5], "Python": [1000, 3, 5]}}
    now = {"C": counts.Counts(2000, 3, 5), "Python": counts.Counts(1000, 3, 6)}
    lines = counts.compare_with_saved(saved, tools | other, now)
    assert [line.partition(" grew")[0] for line in lines] == failing
    assert capsys.readouterr().out.count("SKIP") == len(other)
