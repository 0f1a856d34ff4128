"""How `make bench-counts` reads profiles and compares counts, without valgrind or a build."""

from __future__ import annotations

import importlib
import json
import subprocess
import sys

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
    assert counts.total(counts.parse([PROFILE]).values()) == (143, 3, 2)


@pytest.mark.parametrize("name", ["mi_wmalloc_small", "mi_wzalloc_small"])
def test_small_allocations_of_mimalloc_are_counted(counts, name) -> None:
    functions = counts.parse([PROFILE.replace("mi_realloc_aligned", name)])
    assert functions["pull"].allocations == 2


def test_functions_are_ranked_by_their_own_costs_in_all_threads(counts, capsys) -> None:
    batch = counts.parse([PROFILE, PROFILE.replace("fn=pull", "fn=pull'2")])
    counts.print_functions("case", [batch, batch], 2)
    assert [line.split() for line in capsys.readouterr().out.splitlines()[3:]] == [
        ["210", "6.0", "4.0", "pull"],
        ["40", "0.0", "0.0", "mi_malloc_aligned"],
        ["36", "0.0", "0.0", "2", "other", "functions"],
    ]


def test_cases_are_chosen_by_whole_words_of_their_names(counts) -> None:
    assert counts.choose("node: pull 1 x 1,Python: await 26 x 1, sealed") == [
        "node: pull 1 x 1, sealed",
        "Python: await 26 x 1, sealed",
    ]
    assert set(map(counts.program_of, counts.choose("node"))) == {"node"}
    assert all(counts.choose(case) == [case] for case in counts.CASES)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (["--only", "node,pul"], ["'pul'", "\n  C in place: pull 26 x 1, sealed\n"]),
        (["--only", "node,"], ["no case has ''"]),
        (["--only", "node", "--save"], ["needs the full build"]),
    ],
)
def test_wrong_options_are_refused_before_the_build(options, words) -> None:
    command = [sys.executable, "-B", ROOT / "benches/counts.py", "--build-with", "true", *options]
    done = subprocess.run(command, capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (1, "")
    assert all(word in done.stderr for word in words), done.stderr


def test_counted_programs_are_rebuilt_and_their_peers_only_if_missing(counts, tmp_path) -> None:
    def builds(only):
        return counts.builds_for(counts.choose(only), tmp_path)

    node, c, python = counts.BUILD_ONLY.values()
    assert builds("C") == [counts.BUILD_ALL]
    (tmp_path / "mneme").touch()
    assert builds("node") == [node, c]
    (tmp_path / "libmneme_c.a").touch()
    assert [builds("node"), builds("C in place"), builds("await")] == [[node], [c], [python]]
    assert builds("torch") == builds("torch,await") == [python]
    assert builds("push 1") == [node, c]
    assert builds("pull") == [counts.BUILD_ALL]


def test_zero_allocations_pass_only_if_the_same_program_has_some(counts, monkeypatch) -> None:
    def results(only, allocating):
        def measure(_build, _archive, cases):
            batch = {case: {"f": counts.Counts(9, 0, int(case in allocating))} for case in cases}
            return {case: [batch[case]] * 2 for case in cases}

        monkeypatch.setattr(counts, "measure", measure)
        return counts.results_of(None, None, counts.choose(only), 0)

    case = "C in place: pull 26 x 1, sealed"
    now = results(case, [counts.ALLOCATING["C"]])
    assert now == {case: (9, 0, 0)}
    assert not list(counts.compare({case: counts.Counts(9, 0, 6)}, now))
    with pytest.raises(OSError, match="no case of node sees"):
        results("pull", counts.choose("C,Python"))
    saved = json.loads(counts.SAVED.read_text())["counts"]
    assert all(counts.Counts(*saved[case]).allocations >= 1 for case in counts.ALLOCATING.values())


def test_each_saved_case_passes_unchanged_and_fails_when_it_grows(counts) -> None:
    for name, saved in json.loads(counts.SAVED.read_text())["counts"].items():
        old = counts.Counts(*saved)
        assert not list(counts.compare({name: old}, {name: old}))
        more = 1.3 if "replicated" in name or "in flight" in name else 1.2
        grown = {"instructions": old.instructions * more, "system_calls": old.system_calls * 2 + 1}
        if name.startswith("torch"):
            grown["allocations"] = old.allocations * 1.1 + 27
        elif "26 x" in name or "pull 1 x 1," in name:
            grown["allocations"] = old.allocations + (26 if "26 x" in name else 1)
        assert len(list(counts.compare({name: old}, {name: old._replace(**grown)}))) == len(grown)


def test_what_was_not_counted_does_not_pass(counts, tmp_path) -> None:
    some = counts.Counts(1000, 3, 5)
    lines = counts.compare({"a": some, "b": some}, {"b": some, "c": some})
    assert [line[0] for line in lines] == ["a", "c"]
    (tmp_path / "mneme").write_bytes(b"\x7fELF")
    with pytest.raises(OSError, match="no symbols"):
        counts.Build(tmp_path)


@pytest.mark.parametrize(
    ("other", "failing"),
    [
        ({}, ["C: instructions", "Python: allocations", "torch: allocations"]),
        ({"rustc": "1.99"}, ["Python: allocations", "torch: allocations"]),
        ({"Python": "3.14"}, ["C: instructions", "torch: allocations"]),
        ({"torch": "2.16"}, ["C: instructions", "Python: allocations"]),
    ],
)
def test_another_toolchain_skips_only_what_depends_on_it(counts, capsys, other, failing) -> None:
    tools = {"rustc": "1.95", "Python": "3.11", "torch": "2.13"}
    saved = {"toolchain": tools, "counts": dict.fromkeys(["C", "Python", "torch"], (1000, 3, 5))}
    now = dict.fromkeys(saved["counts"], counts.Counts(1000, 3, 6))
    now |= {"C": counts.Counts(2000, 3, 5), "torch": counts.Counts(1000, 3, 60)}
    lines = counts.compare_with_saved(saved, tools | other, now)
    assert [line.partition(" grew")[0] for line in lines] == failing
    assert capsys.readouterr().out.count("SKIP") == len(other)
