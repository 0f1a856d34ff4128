"""Runs seeded random commands against real processes, and compares all rows with a model.

A seed has a mutable table `users`, a sealed table `live`, snapshots and a bundle. Its commands get
wrong options, are killed, overlap an erasure and run again, while nodes and the catalogue are lost.
Each step checks the rules for commands in docs/guarantees.md. A seed fixes the commands, but not
the instruction at which a signal arrives.

usage: random_commands.py FIRST_SEED SEEDS [MNEME_BINARY]
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import pathlib
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from typing import Any, Callable, Optional

import numpy as np
from nodes import MNEME, Nodes
from programs import until

KEYS = range(12)
STEPS = 12

Rows = dict[int, float]
#: The published and the previous version of `live`.
Versions = tuple[Rows, Optional[Rows]]


def without(rows: Rows, keys: list[int]) -> Rows:
    return {key: row for key, row in rows.items() if key not in keys}


def erased(versions: Versions, keys: list[int]) -> Versions:
    published, previous = versions
    is_clean = previous is not None and not previous.keys() & keys
    return without(published, keys), previous if is_clean else None


class History:
    """The commands of one seed, and what they must lead to."""

    def __init__(self, nodes: Nodes, seed: int) -> None:
        self.nodes, self.random, self.log = nodes, random.Random(seed), list[str]()
        self.users, self.live, self.bundle = f"users{seed}", f"live{seed}", f"ranker{seed}"
        self.place = f"./snapshots{seed}"
        self.mutable: Rows = {}
        #: A killed or overlapped command may end in several ways. Each check leaves those that fit.
        self.possible: list[Versions] = []
        self.snapshots: list[Rows] = []
        #: The snapshots that are older than an erasure of `users`.
        self.outdated = 0
        self.versions: dict[int, Rows] = {}
        self.number = 0
        #: How long a publish takes, in seconds.
        self.command_s = 0.0
        self.last_error = ""

    def start(self, line: str) -> subprocess.Popen[str]:
        self.log.append(f"mneme {line}")
        return subprocess.Popen(
            [*self.nodes.program, *line.split(), "--json", "--config", self.nodes.config],
            cwd=self.nodes.folder,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def end(self, job: subprocess.Popen[str], succeeds: Optional[bool] = True) -> Any:
        """The report of a command, or `None` if it has failed."""
        out, err = job.communicate(timeout=120)
        self.last_error = err
        assert succeeds in (None, job.returncode == 0), f"it ended with {job.returncode}: {err}"
        return json.loads(out) if job.returncode == 0 else None

    def run(self, line: str, succeeds: Optional[bool] = True) -> Any:
        return self.end(self.start(line), succeeds)

    def signalled(self, line: str, number: signal.Signals) -> subprocess.Popen[str]:
        """Starts a command, and signals it at some time within its usual duration."""
        job, after_s = self.start(line), self.random.uniform(0, self.command_s)
        self.log.append(f"  {number.name} after {after_s:.3f} s")
        with contextlib.suppress(subprocess.TimeoutExpired):
            job.wait(after_s)
        job.send_signal(number)
        return job

    def kill(self, line: str) -> None:
        number = self.random.choice([signal.SIGKILL, signal.SIGTERM])
        self.end(self.signalled(line, number), None)

    def some_keys(self, least: int, most: int) -> list[int]:
        return self.random.sample(KEYS, self.random.randint(least, most))

    def some_rows(self, least: int = 8, most: int = 12) -> Rows:
        """New rows, which are also written to `rows.csv`."""
        return self.write({key: len(self.log) + 0.5 for key in self.some_keys(least, most)})

    def write(self, rows: Rows) -> Rows:
        lines = "".join(f"{key},{row}\n" for key, row in rows.items())
        (self.nodes.folder / "rows.csv").write_text(f"user_id,x\n{lines}")
        self.log.append(f"  rows.csv has {rows}")
        return rows

    def keys_file(self, keys: list[int]) -> str:
        lines = "".join(f"{key},2027-01-01\n" for key in keys)
        (self.nodes.folder / "gone.csv").write_text(f"user_id,requested\n{lines}")
        self.log.append(f"  gone.csv has {keys}")
        return "gone.csv"

    def rows_of(self, table: str) -> Rows:
        found = self.run(f"pull {table} --keys {','.join(map(str, KEYS))}")["rows"]
        self.log.pop()
        found = [own for own in found if own["status"] == "found"]
        return {int(own["key"]): float(own["values"][0]) for own in found}

    def check(self) -> None:
        assert (rows := self.rows_of(self.users)) == self.mutable, f"{rows}, not {self.mutable}"
        rows = self.rows_of(self.live)
        fitting = [own for own in self.possible if own[0] == rows]
        assert fitting, f"live has {rows}, not one of {[own[0] for own in self.possible]}"
        self.possible = [own for at, own in enumerate(fitting) if own not in fitting[:at]]
        for number, wanted in self.versions.items():
            rows = self.rows_of(f"{self.bundle}.{number}.users")
            assert rows == wanted, f"version {number} has {rows}, not {wanted}"

    def begin(self) -> None:
        choose = self.random.choice
        rule = choose(["none", "adagrad", "adamw --opt step=catch_up"])
        shape = f"--shards {choose([1, 2])} --replicas {choose([1, 2])}"
        self.run(f"table create {self.users} --kind hashed --dtype f32 --dim 1 {shape} "
                 f"--optimizer {rule}")  # fmt: skip
        self.mutable = self.some_rows()
        self.run(f"import {self.users} rows.csv")
        begun = time.monotonic()
        self.run(f"table publish {self.live} --from {self.users} --tier {choose(['dram', 'disk'])}")
        self.command_s = time.monotonic() - begun
        self.possible = [(self.mutable, None)]
        self.snapshot()
        self.number = 1
        self.run(f"bundle begin {self.bundle} --number 1")
        for table in "users", "shared":
            self.run(f"import {self.bundle}.1.{table} rows.csv --create --seal --shards 1")
        self.run(f"bundle commit {self.bundle}@1 --label live")
        self.versions[1] = self.mutable

    def assign(self) -> None:
        self.mutable = self.mutable | self.some_rows(1, 6)
        self.run(f"import {self.users} rows.csv")

    def replace(self) -> None:
        """A killed import leaves the old rows, the new ones, or a table that refuses pulls."""
        rows, line = self.some_rows(), f"import {self.users} rows.csv --replace"
        self.kill(line)
        if self.run(f"pull {self.users} --keys 0 --deadline 2s", None):
            assert self.rows_of(self.users) in (self.mutable, rows), "it looks whole"
        self.run(line)
        self.mutable = rows

    def new_version(self) -> None:
        """Gives `live` a version from any source: at once, after a refusal or after a kill."""
        make: Callable[[Rows], Rows]
        source = self.random.choice(["file", "merge", "table", "snapshot"])
        rows = self.some_rows(0, 3) if source == "merge" else self.some_rows()
        line, make = f"import {self.live} rows.csv --seal", lambda _: rows
        if source == "merge":
            gone = [key for key in self.some_keys(0, 2) if key not in rows]
            line += " --merge" + (f" --delete-keys {self.keys_file(gone)}" if gone else "")
            make = lambda old: without(old, gone) | rows  # noqa: E731
        elif source == "table" and self.mutable:
            line, rows = f"table publish {self.live} --from {self.users}", self.mutable
        elif source == "snapshot":
            line = f"snapshot restore {self.place} --as {self.live} --replace --seal"
            rows = self.snapshots[-1]
        published = lambda: [(make(old), old) for old, _ in self.possible]  # noqa: E731
        before = self.random.choice(["nothing", "refusal", "kill"])
        if before == "refusal":
            wrong = self.random.choice(["--min-rows 99", "--if-version 99999"])
            self.run(f"{line} {wrong} --replace-previous", False)
            return
        if before == "kill":
            self.kill(line)
            self.run(f"table release {self.live} --staged")
            self.possible += published()
            self.check()
        planned = self.run(f"{line} --dry-run") if line.startswith("import") else None
        done = self.run(line)
        for name in ("rows", "merged") if planned else ():
            assert planned.get(name) == done.get(name), f"the dry run said {planned}, not {done}"
        self.possible = published()

    def rollback(self) -> None:
        if self.run(f"table rollback {self.live}", None):
            self.possible = [(old, new) for new, old in self.possible if old is not None]
        else:
            self.possible = [own for own in self.possible if own[1] is None]
        assert self.possible, "the previous version was deleted, or was not"

    def release(self) -> None:
        self.run(f"table release {self.live} --previous")
        self.possible = [(published, None) for published, _ in self.possible]

    def erase_all(self, keys: list[int], run: Optional[Callable[[str], Any]] = None) -> None:
        tables = f"{self.users} {self.live} {self.bundle}:users"
        (run or self.run)(f"table erase {tables} --keys {','.join(map(str, keys))}")
        self.note_erasure(keys)

    def note_erasure(self, keys: list[int]) -> None:
        self.mutable, self.outdated = without(self.mutable, keys), len(self.snapshots)
        self.possible = [erased(own, keys) for own in self.possible]
        self.versions = {number: without(rows, keys) for number, rows in self.versions.items()}

    def erase(self) -> None:
        keys = self.some_keys(1, 2)
        of_keys = f"--keys-file {self.keys_file(keys)}"
        alone = self.run(f"table erase {self.users} {of_keys} --dry-run")
        assert self.live in str(alone["warnings"]), "the published table is not named"
        line = f"table erase {self.users} {self.live} {self.bundle}:users {of_keys}"
        if self.random.random() < 0.4:
            self.kill(line)
        reports = [self.run(f"{line} --dry-run"), self.run(line)]
        names = ("table", "rows", "replaced_version", "released_previous")
        planned, done = ([[own[n] for n in names] for own in each["tables"]] for each in reports)
        assert planned == done, f"the dry run said {planned}, not {done}"
        self.note_erasure(keys)

    def erase_during_a_publish(self) -> None:
        keys, source, before = self.some_keys(1, 2), self.mutable, self.possible
        job = self.signalled(f"table publish {self.live} --from {self.users}", signal.SIGSTOP)
        try:
            self.erase_all(keys)
        finally:
            job.send_signal(signal.SIGCONT)
        if self.end(job, None):
            earlier = [erased((source, old), keys) for old, _ in before]
            self.possible = earlier + [(self.mutable, old) for old, _ in self.possible]

    def erase_during_an_import(self) -> None:
        """The import waits for its keys, which come through a pipe."""
        keys, pipe = self.some_keys(1, 2), self.nodes.folder / "pipe"
        np.save(self.nodes.folder / "rows.npy", np.ones((len(KEYS), 1), np.float32))
        pipe.unlink(missing_ok=True)
        os.mkfifo(pipe)
        how = self.random.choice([f"{self.live} --seal --replace-previous", self.users])
        job = self.start(f"import {how} rows.npy --keys pipe")
        with pipe.open("w") as lines:
            self.erase_all(keys)
            lines.write("".join(f"{key}\n" for key in KEYS))
        self.end(job, False)

    def snapshot(self) -> None:
        name = f"s{len(self.snapshots)}"
        self.run(f"snapshot create {self.users} --to {self.place} --name {name} --since latest")
        self.snapshots.append(self.mutable)

    def restore(self) -> None:
        at = self.random.randrange(len(self.snapshots))
        line, is_outdated = f"snapshot restore {self.place}@s{at} --replace", at < self.outdated
        if self.random.random() < 0.3:
            self.kill(line)
        said = str(self.run(line)["warnings"])
        assert ("erased" in said) == is_outdated, f"its warnings are {said}"
        self.mutable = self.snapshots[at]

    def ship(self) -> None:
        """A version is committed only if no NaN is left after a merge."""
        self.number += 1
        version, table = f"{self.bundle}@{self.number}", f"{self.bundle}.{self.number}.users"
        self.run(f"bundle begin {self.bundle} --number {self.number}")
        rows = self.write(self.some_rows() | dict.fromkeys(self.some_keys(0, 1), math.inf))
        self.run(f"import {table} rows.csv --create --seal --shards 1")
        rows = rows | self.some_rows(1, 6)
        self.run(f"import {table} rows.csv --seal --merge")
        is_finite = math.inf not in rows.values()
        self.run(f"bundle commit {version} --reuse shared --label live", is_finite)
        if is_finite:
            self.versions[self.number] = rows
        else:
            self.run(f"bundle drop {version}")

    def publish_bundle(self) -> None:
        """The same job runs again after a refusal."""
        self.number += 1
        line = f"bundle publish {self.bundle} --from {self.place} --number {self.number}"
        self.run(f"{line} --as {self.users}=users", False)
        self.run(f"{line} --as {self.users}=users --reuse shared --force --label live")
        self.versions[self.number] = self.snapshots[-1]

    def drop_version(self) -> None:
        """A dropped number never comes back, although a table of the first version stays."""
        number = min(self.versions)
        is_labelled = len(self.versions) < 3
        if self.run(f"bundle drop {self.bundle}@{number}", not is_labelled):
            del self.versions[number]
            self.run(f"bundle commit {self.bundle}@{number} --adopt", False)

    def restart_node(self) -> None:
        name = self.random.choice(["n0", "n1"])
        self.log.append(f"  {name} is killed and started")
        self.nodes.kill(name)
        self.nodes.start(name)
        self.await_health()

    def rebuild(self) -> None:
        """The catalogue comes back from a file that lacks the newest version."""
        self.erase_all(self.some_keys(1, 1))
        (self.nodes.folder / "catalogue.backup").unlink(missing_ok=True)
        self.run("catalogue backup catalogue.backup")
        self.publish_bundle()
        self.log.append("  the catalogue is lost")
        self.nodes.kill("meta")
        shutil.rmtree(self.nodes.folder / "meta.data")
        self.nodes.found(self.nodes.catalogue)
        rebuild = "catalogue rebuild --from catalogue.backup"
        self.repeat(f"{rebuild} --dry-run", lambda plan: "n0" in str(plan) and "n1" in str(plan))
        self.repeat(rebuild)
        self.repeat("cluster finalize")
        self.await_health()
        # No version can be loaded until all nodes have registered again.
        self.erase_all(self.some_keys(1, 2), self.repeat)
        earlier, newest = sorted(self.versions)[-2:]
        self.run(f"bundle label {self.bundle} live {earlier}")
        self.run(f"bundle commit {self.bundle}@{newest} --adopt --reuse shared --label live")

    def repeat(self, line: str, is_done: Callable[[Any], bool] = bool) -> None:
        lines = len(self.log) + 1
        try:
            until(lambda: (report := self.run(line, None)) is not None and is_done(report))
        finally:
            del self.log[lines:]

    def await_health(self) -> None:
        """A dry run of an erasure reads every version of every table."""
        tables = f"{self.users} {self.live} {self.bundle}:users"
        self.repeat(f"table erase {tables} --keys 0 --dry-run", lambda own: not own["remaining"])

    def steps(self) -> Iterator[Callable[[], None]]:
        weights = {
            self.new_version: 20, self.erase: 8, self.rollback: 8, self.ship: 8, self.assign: 6,
            self.restore: 6, self.erase_during_a_publish: 6, self.erase_during_an_import: 4,
            self.snapshot: 4, self.publish_bundle: 4, self.drop_version: 6, self.replace: 4,
            self.release: 2, self.restart_node: 2, self.rebuild: 1,
        }  # fmt: skip
        yield self.begin
        yield from self.random.choices([*weights], [*weights.values()], k=STEPS)


def run_seed(folder: pathlib.Path, seed: int, program: list[str] = MNEME) -> None:
    with Nodes(folder, 2, program=program) as nodes:
        history = History(nodes, seed)
        try:
            for step in history.steps():
                step()
                history.check()
        except AssertionError as error:
            commands = "\n".join([*history.log, history.last_error])
            raise AssertionError(f"{commands}\nseed {seed}, {step.__name__}: {error}") from None


def main(first: int, count: int, program: list[str]) -> int:
    failed = 0
    for seed in range(first, first + count):
        with tempfile.TemporaryDirectory() as folder:
            try:
                run_seed(pathlib.Path(folder), seed, program)
            except AssertionError as error:
                failed += 1
                print(error, end="\n\n", flush=True)
    print(f"{failed} of {count} seeds have failed")
    return min(failed, 1)


if __name__ == "__main__":
    binary = [os.path.abspath(path) for path in sys.argv[3:]]
    sys.exit(main(int(sys.argv[1]), int(sys.argv[2]), binary or MNEME))
