"""Checks that the simulation of a cluster finds faults in the product.

Plants each fault of planted_faults.py in a copy of the tree, one at a time, and prints how many
seeds find it. Fails if too few do, or if a fault no longer applies to the source.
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


def build(folder: Path, fault: Fault | None) -> Path:
    """Builds the test of histories with `fault`, and returns the program."""
    tree = folder / "tree"
    copy_tree(tree)
    if fault:
        path = tree / fault.path
        path.write_text(path.read_text().replace(fault.right, fault.wrong))
    command = ["cargo", "test", "--locked", "--no-run", "-p", "mneme-cluster-simulation"]
    built = subprocess.run(
        [*command, "--test", "histories", "--message-format=json-render-diagnostics"],
        cwd=tree / "tests/simulation",
        env={**BUILD, **os.environ, "CARGO_TARGET_DIR": str(folder / "build")},
        capture_output=True,
        text=True,
    )
    if built.returncode:
        sys.exit(built.stderr)
    programs = (json.loads(line).get("executable") for line in built.stdout.splitlines())
    kept = folder / (fault.name if fault else "unchanged")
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
            is_found = wrong_rows >= fault.wrong_rows_min
            if is_found and quick:
                pool.shutdown(cancel_futures=True)
                break
    counts = f"{tried:5} {len(failed):6} {wrong_rows:9}"
    print(f"{fault.name:32} {counts}  {failed[:5]}{'' if is_found else ' MISSED'}", flush=True)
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
    unchanged = build(folder, None)
    print(f"{'fault':32} seeds failed wrong row  first failures", flush=True)
    missed = [
        fault.name
        for fault in faults
        if not search(fault, build(folder, fault), unchanged, options.seeds, options.quick)
    ]
    if missed:
        sys.exit(f"too few seeds have found: {', '.join(missed)}")


if __name__ == "__main__":
    main()
