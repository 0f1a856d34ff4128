"""Checks that the simulation of a cluster finds faults in the product.

Plants each fault of planted_faults.py in a copy of the tree, one at a time, and prints how many
seeds find it, or whether its scenario does. Fails if a fault is missed, or no longer applies to the
source.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from pathlib import Path

from planted_faults import FAULTS, Fault

ROOT = Path(__file__).resolve().parents[2]

# With small units of code that are optimized separately, a changed line rebuilds little.
BUILD = {
    "CARGO_INCREMENTAL": "1",
    "CARGO_PROFILE_DEV_CODEGEN_UNITS": "256",
    "CARGO_PROFILE_DEV_LTO": "off",
}

# A seed takes seconds, unless a fault makes a process spin.
SEED_TIMEOUT_S = 300


def copy_tree(tree: Path) -> None:
    """Copies the files that differ. The others keep their times, so cargo does not rebuild them."""
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
    names = set(subprocess.check_output(command, cwd=ROOT, text=True).splitlines())
    names.update(str(path.relative_to(tree)) for path in tree.rglob("*.rs"))
    for name in names:
        source, copy = ROOT / name, tree / name
        if not source.is_file():
            copy.unlink(missing_ok=True)
        elif not copy.exists() or copy.read_bytes() != source.read_bytes():
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(source, copy)


def build(folder: Path, fault: Fault | None, test: str = "histories") -> Path:
    """Builds a test of the simulation with `fault`, and returns the program."""
    tree = folder / "tree"
    copy_tree(tree)
    if fault:
        path = tree / fault.path
        path.write_text(path.read_text().replace(fault.right, fault.wrong))
    command = ["cargo", "test", "--locked", "--no-run", "-p", "mneme-cluster-simulation"]
    built = subprocess.run(
        [*command, "--test", test, "--message-format=json-render-diagnostics"],
        cwd=tree / "tests/simulation",
        env={**BUILD, **os.environ, "CARGO_TARGET_DIR": str(folder / "build")},
        capture_output=True,
        text=True,
    )
    if built.returncode:
        sys.exit(built.stderr)
    programs = (json.loads(line).get("executable") for line in built.stdout.splitlines())
    kept = folder / f"{fault.name if fault else 'unchanged'}.{test}"
    shutil.copy(next(filter(None, programs)), kept)
    return kept


@cache
def failure(program: Path, seed: int) -> str | None:
    """The output of a seed that fails."""
    ran = subprocess.run(
        [program, "no_seed_breaks_a_rule"],
        env={**os.environ, "MNEME_SIM_SEED": str(seed), "RUST_BACKTRACE": "0"},
        capture_output=True,
        text=True,
        timeout=SEED_TIMEOUT_S,
    )
    return ran.stdout + ran.stderr if ran.returncode else None


def search(fault: Fault, program: Path, unchanged: Path, seeds: int, quick: bool) -> bool:
    """Prints a fault's line of the table, and returns whether enough seeds have found it."""
    failed: list[int] = []
    tried = wrong_rows = 0
    is_found = False
    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
        for seed, output in enumerate(pool.map(partial(failure, program), range(seeds))):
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


def play(fault: Fault, program: Path, unchanged: Path) -> bool:
    """Prints a fault's line of the table, and returns whether its scenario has found it."""
    run = partial(subprocess.run, capture_output=True, timeout=SEED_TIMEOUT_S)
    if run([unchanged, fault.scenario]).returncode:
        sys.exit(f"the scenario {fault.scenario} fails without a planted fault")
    is_found = run([program, fault.scenario]).returncode != 0
    print(f"{fault.name:36} scenario {fault.scenario}{'' if is_found else ' MISSED'}", flush=True)
    return is_found


def main() -> None:
    known = {fault.name: fault for fault in FAULTS}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", help=f"default: all of {', '.join(known)}")
    parser.add_argument("--seeds", type=int, default=100, help="seeds for each fault (100)")
    parser.add_argument("--quick", action="store_true", help="leave a fault once it is found")
    parser.add_argument("--check", action="store_true", help="only check that the faults apply")
    parser.add_argument(
        "--folder", type=Path, default=ROOT / "target/planted", help="for the copy and its builds"
    )
    options = parser.parse_args()
    if unknown := set(options.names) - set(known):
        parser.error(f"unknown faults: {', '.join(sorted(unknown))}")
    faults = [known[name] for name in options.names or known]
    for fault in faults:
        path = ROOT / fault.path
        if not path.exists() or path.read_text().count(fault.right) != 1:
            sys.exit(f"{fault.name} no longer applies to {fault.path}: update planted_faults.py")
    if options.check:
        return
    folder = options.folder.resolve()
    tests = {fault: "scenarios" if fault.scenario else "histories" for fault in faults}
    unchanged = {test: build(folder, None, test) for test in set(tests.values())}
    print(f"{'fault':36} seeds failed wrong row  first failures", flush=True)
    missed = []
    for fault, test in tests.items():
        find = play if fault.scenario else partial(search, seeds=options.seeds, quick=options.quick)
        if not find(fault, build(folder, fault, test), unchanged[test]):
            missed.append(fault.name)
    if missed:
        sys.exit(f"the simulation has missed: {', '.join(missed)}")


if __name__ == "__main__":
    main()
