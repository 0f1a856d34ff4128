"""Checks that the simulation of a cluster finds faults in the product.

Plants the faults of planted_faults.py in a copy of the tree, switches them on one at a time, and
prints how many seeds find each, or whether its scenario does. Fails if a fault is missed, or no
longer applies to the source. With --commands it checks the test of random commands instead.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from pathlib import Path
from typing import NamedTuple

from planted_faults import COMMAND_FAULTS, FAULTS, Fault

ROOT = Path(__file__).resolve().parents[2]

# What `$ON` stands for.
SWITCH = """({{
    static ON: std::sync::LazyLock<bool> =
        std::sync::LazyLock::new(|| std::env::var("MNEME_PLANTED").is_ok_and(|on| on == "{name}"));
    *ON
}})"""

# A seed takes seconds, unless a fault makes a process spin.
SEED_TIMEOUT_S = 300


class Build(NamedTuple):
    """The test programs of one build, and the fault that is switched on in their runs."""

    histories: Path
    scenarios: Path
    fault: str = ""


def planted_files(faults: Iterable[Fault]) -> dict[str, str]:
    """The text of each file that has one of `faults`."""
    texts: dict[str, str] = {}
    for fault in faults:
        path = ROOT / fault.path
        text = texts.get(fault.path) or (path.read_text() if path.exists() else "")
        if text.count(fault.right) != 1:
            sys.exit(f"{fault.name} no longer applies to {fault.path}: update planted_faults.py")
        wrong = fault.wrong.replace("$ON", SWITCH.format(name=fault.name))
        texts[fault.path] = text.replace(fault.right, wrong)
    return texts


def copy_tree(tree: Path, planted: dict[str, str]) -> None:
    """Writes the files that differ. The others keep their times, so cargo does not rebuild them."""
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
    names = set(subprocess.check_output(command, cwd=ROOT, text=True).splitlines())
    names.update(str(path.relative_to(tree)) for path in tree.rglob("*.rs"))
    for name in names:
        source, copy = ROOT / name, tree / name
        if not source.is_file():
            copy.unlink(missing_ok=True)
            continue
        wanted = planted[name].encode() if name in planted else source.read_bytes()
        if not copy.exists() or copy.read_bytes() != wanted:
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.write_bytes(wanted)


def build(folder: Path, name: str, faults: Iterable[Fault]) -> Build:
    """Builds the simulation with `faults`, and keeps its programs under `name`."""
    tree = folder / "tree"
    copy_tree(tree, planted_files(faults))
    command = ["cargo", "test", "--locked", "--release", "--no-run"]
    built = subprocess.run(
        [*command, "-p", "mneme-cluster-simulation", "--message-format=json-render-diagnostics"],
        cwd=tree / "tests/simulation",
        env={**os.environ, "CARGO_TARGET_DIR": str(folder / "build")},
        capture_output=True,
        text=True,
    )
    if built.returncode:
        sys.exit(built.stderr)
    for message in map(json.loads, built.stdout.splitlines()):
        if message.get("executable"):
            shutil.copy(message["executable"], folder / f"{name}.{message['target']['name']}")
    return Build(folder / f"{name}.histories", folder / f"{name}.scenarios")


@cache
def failure(build: Build, test: int | str) -> str | None:
    """The output of a seed or a scenario that fails."""
    seeded = isinstance(test, int)
    variables = {"MNEME_PLANTED": build.fault, "MNEME_SIM_SEED": str(test), "RUST_BACKTRACE": "0"}
    ran = subprocess.run(
        [build.histories, "no_seed_breaks_a_rule"] if seeded else [build.scenarios, str(test)],
        env={**os.environ, **variables},
        capture_output=True,
        text=True,
        timeout=SEED_TIMEOUT_S,
    )
    return ran.stdout + ran.stderr if ran.returncode else None


def search(fault: Fault, planted: Build, unchanged: Build, seeds: int, quick: bool) -> bool:
    """Prints a fault's line of the table, and returns whether enough seeds have found it."""
    failed: list[int] = []
    tried = wrong_rows = 0
    is_found = False
    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
        for seed, output in enumerate(pool.map(partial(failure, planted), range(seeds))):
            tried += 1
            if output is None:
                continue
            if failure(unchanged, seed) is not None:
                sys.exit(f"seed {seed} fails without a planted fault")
            failed.append(seed)
            wrong_rows += "wrong row: " in output
            is_found = len(failed) >= fault.seeds_min and wrong_rows >= fault.wrong_rows_min
            if is_found and quick:
                pool.shutdown(cancel_futures=True)
                break
    counts = f"{tried:5} {len(failed):6} {wrong_rows:9}"
    print(f"{fault.name:36} {counts}  {failed[:5]}{'' if is_found else ' MISSED'}", flush=True)
    return is_found


def play(fault: Fault, planted: Build, unchanged: Build) -> bool:
    """Prints a fault's line of the table, and returns whether its scenario has found it."""
    if failure(unchanged, fault.scenario) is not None:
        sys.exit(f"the scenario {fault.scenario} fails without a planted fault")
    is_found = failure(planted, fault.scenario) is not None
    print(f"{fault.name:36} scenario {fault.scenario}{'' if is_found else ' MISSED'}", flush=True)
    return is_found


def check_commands(folder: Path) -> None:
    """Builds `mneme` with the faults of the commands, and prints the step that finds each."""
    copy_tree(folder / "tree", planted_files(COMMAND_FAULTS))
    command = ["cargo", "build", "--locked", "--workspace", "--bin", "mneme", "--target-dir"]
    subprocess.run([*command, str(folder / "build")], cwd=folder / "tree", check=True)
    test = [
        ROOT / "python/tests/core/random_commands.py",
        folder / "build/debug/mneme",
        "--each-step",
    ]

    def failed_step(name: str) -> str:
        variables = {**os.environ, "MNEME_PLANTED": name}
        ran = subprocess.run([sys.executable, *test], env=variables, capture_output=True, text=True)
        found = re.search(r"^seed 0, (.*)", ran.stdout, re.MULTILINE)
        if ran.returncode and not found:
            sys.exit(ran.stderr)
        return found[1] if found else ""

    names = [fault.name for fault in COMMAND_FAULTS]
    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
        unplanted, *steps = pool.map(failed_step, ["", *names])
    for name, step in zip(names, steps):
        print(f"{name:36} {step[:100] or 'MISSED'}")
    if unplanted or not all(steps):
        sys.exit(f"without a planted fault: {unplanted}" if unplanted else "a fault was missed")


def main() -> None:
    known = {fault.name: fault for fault in FAULTS}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", help=f"default: all of {', '.join(known)}")
    parser.add_argument("--seeds", type=int, default=100, help="seeds for each fault (100)")
    parser.add_argument("--quick", action="store_true", help="leave a fault once it is found")
    parser.add_argument("--check", action="store_true", help="only check that the faults apply")
    parser.add_argument("--commands", action="store_true", help="plant the faults of the commands")
    parser.add_argument(
        "--folder", type=Path, default=ROOT / "target/planted", help="for the copy and its builds"
    )
    options = parser.parse_args()
    if unknown := set(options.names) - set(known):
        parser.error(f"unknown faults: {', '.join(sorted(unknown))}")
    faults = [known[name] for name in options.names or known]
    # All of them, so that a run for other faults needs no other build.
    switched = [fault for fault in FAULTS if "$ON" in fault.wrong]
    for together in [switched, COMMAND_FAULTS, *([fault] for fault in faults)]:
        planted_files(together)
    if options.check:
        return
    folder = options.folder.resolve()
    if options.commands:
        check_commands(folder)
        return
    unchanged = build(folder, "switched", switched)
    print(f"{'fault':36} seeds failed wrong row  first failures", flush=True)
    missed = []
    for fault in faults:
        planted = unchanged if fault in switched else build(folder, fault.name, [fault])
        find = play if fault.scenario else partial(search, seeds=options.seeds, quick=options.quick)
        if not find(fault, planted._replace(fault=fault.name), unchanged):
            missed.append(fault.name)
    if missed:
        sys.exit(f"the simulation has missed: {', '.join(missed)}")


if __name__ == "__main__":
    main()
