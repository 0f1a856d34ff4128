"""Runs seeded random commands against real processes, and compares all rows with a model.

A seed has a mutable table `users`, a sealed table `live`, snapshots, backups and a bundle. Its
commands get wrong options, are killed, overlap an erasure, meet a quota or a bad block, and run
again, while nodes and the catalogue are lost. Each step checks the rules for commands in
docs/guarantees.md. A seed fixes the commands, but not the instruction at which a signal arrives.
"""

from __future__ import annotations

import argparse
import math
import os
import pathlib
import random
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import mneme
import numpy as np
from nodes import Nodes
from seeded_shell import SeededShell

KEYS = range(12)
STEPS_OF_A_SEED = 12
#: The methods of `History` that are steps, and how often each is chosen.
STEPS = {
    "new_version": 20, "erase": 8, "rollback": 8, "ship": 6, "assign": 4, "train": 4, "restore": 6,
    "erase_during_a_publish": 6, "erase_during_an_import": 4, "snapshot": 4, "back_up": 2,
    "publish_bundle": 6, "drop_version": 4, "prune": 2, "replace": 4, "release": 2,
    "near_quota": 4, "bad_block": 3, "restart_node": 2, "rebuild": 1,
}  # fmt: skip
CATCHES_UP = "adamw --opt step=catch_up weight_decay=0.1"
OPTIMIZERS = [
    "none", "sgd --opt momentum=0.9 step=catch_up", "adagrad", "rowwise_adagrad", "ftrl", "adamw",
    "adam --opt step=caller", CATCHES_UP,
]  # fmt: skip

#: The rows that are not 0, which is what a missing or erased row reads as.
Rows = dict[int, float]
#: The published and the previous version of `live`.
Versions = tuple[Rows, Rows | None]


class Shape(NamedTuple):
    """The tables of a seed. The defaults are those in which most can go wrong."""

    keys: str = "u64"
    optimizer: str = CATCHES_UP
    tier: str = "disk"
    shards: int = 2
    replicas: int = 1

    @staticmethod
    def of(seed: int) -> Shape:
        choices = ["u64", "string", "dense"], OPTIMIZERS, ["dram", "cxl", "disk"], [1, 2], [1, 2]
        return Shape(*map(random.Random(f"shape {seed}").choice, choices))


def without(rows: Rows, keys: list[int]) -> Rows:
    return {key: row for key, row in rows.items() if key not in keys}


def erased(versions: Versions, keys: list[int]) -> Versions:
    published, previous = versions
    return without(published, keys), None if previous is None else without(previous, keys)


def without_new_version(report: Any) -> Any:
    return [own | {"new_version": 0, "generation": 0} for own in report["tables"]]


class History(SeededShell):
    """The commands of one seed, and what they must lead to."""

    def __init__(self, nodes: Nodes, seed: int, shape: Shape) -> None:
        super().__init__(nodes, seed)
        self.shape, self.is_dense = shape, shape.keys == "dense"
        self.ids: list[Any] = [f"u{key}" if shape.keys == "string" else key for key in KEYS]
        self.mutable: Rows = {}
        #: A killed or overlapped command may end in several ways. Each check leaves those that fit.
        self.possible: list[Versions] = []
        #: The snapshots of `users` by their numbers, and its rows in the last backup.
        self.snapshots: dict[int, Rows] = {}
        self.backup: Rows = {}
        #: The snapshots up to this one are older than an erasure of `users` or of its copies.
        self.outdated = 0
        self.erased_keys: set[int] = set()
        self.versions: dict[int, Rows] = {}
        self.number = 1
        self.training_step = 100_000

    def some_keys(self, least: int, most: int) -> list[int]:
        return self.random.sample(KEYS, self.random.randint(least, most))

    def joined(self, keys: list[int]) -> str:
        return ",".join(str(self.ids[key]) for key in keys)

    def new_rows(self, keys: Sequence[int]) -> Rows:
        """Rows that no table has had, which are also written to `rows.csv`."""
        return self.write_rows(dict.fromkeys(keys, len(self.log) + 0.5))

    def whole_table(self) -> Rows:
        return self.new_rows(KEYS if self.is_dense else self.some_keys(8, 12))

    def write_rows(self, rows: Rows) -> Rows:
        self.write("rows.csv", "user_id,x", {self.ids[key]: row for key, row in rows.items()})
        return rows

    def keys_file(self, keys: list[int]) -> str:
        days = {self.ids[key]: "2027-01-01" for key in keys}
        return self.write("gone.csv", "user_id,requested", days)

    def connect(self) -> mneme.Client:
        """A client that has no map yet, as that of a command."""
        return mneme.connect(self.nodes.config, path="tcp", deadline=30)

    def rows_of(self, client: mneme.Client, table: str) -> Rows:
        rows = client.table(table).pull(self.ids)[:, 0].tolist()
        return {key: row for key, row in zip(KEYS, rows) if row}

    def check(self) -> None:
        with self.connect() as client:
            rows = self.rows_of(client, "team/users")
            assert rows == self.mutable, f"users has {rows}, not {self.mutable}"
            has_previous = bool(client.describe("team/live")["previous_generation"])
            live = self.rows_of(client, "team/live"), has_previous
            fitting = [own for own in self.possible if (own[0], own[1] is not None) == live]
            assert fitting, f"live and whether it can roll back: {live}, not {self.possible}"
            self.possible = [own for at, own in enumerate(fitting) if own not in fitting[:at]]
            for number, wanted in self.versions.items():
                rows = self.rows_of(client, f"team/ranker.{number}.users")
                assert rows == wanted, f"version {number} has {rows}, not {wanted}"

    def create(self, table: str, optimizer: str) -> None:
        keys, _, _, shards, replicas = self.shape
        kind = f"dense --rows {len(KEYS)}" if self.is_dense else f"hashed --key-type {keys}"
        self.run(f"table create {table} --kind {kind} --dtype f32 --dim 1 --shards {shards} "
                 f"--replicas {replicas} --optimizer {optimizer}")  # fmt: skip

    def create_sealed(self, table: str) -> None:
        keys = "--no-keys --values x" if self.is_dense else ""
        self.run(f"import {table} rows.csv --create --seal --shards 1 {keys}")

    def begin(self) -> None:
        self.run("tenant create team")
        self.create("team/users", self.shape.optimizer)
        self.mutable = self.whole_table()
        self.run("import team/users rows.csv")
        begun = time.monotonic()
        self.run(f"table publish team/live --from team/users --tier {self.shape.tier}")
        self.command_s = time.monotonic() - begun
        self.possible = [(self.mutable, None)]
        self.snapshot()
        self.back_up()
        self.run("bundle begin team/ranker --number 1")
        for table in "users", "shared":
            self.create_sealed(f"team/ranker.1.{table}")
        self.run("bundle commit team/ranker@1 --label live")
        self.versions[1] = self.mutable

    def assign(self) -> None:
        self.mutable = self.mutable | self.new_rows(self.some_keys(1, 6))
        self.run("import team/users rows.csv")

    def train(self) -> None:
        """A gradient changes its own row alone, and makes up for no steps of another rule."""
        if self.shape.optimizer == "none":
            return
        key, self.training_step = self.random.choice(KEYS), self.training_step + 1
        push = f"--mode gradient --keys {self.ids[key]} --values [[1]]"
        if self.shape.optimizer == CATCHES_UP:
            self.create("team/other", CATCHES_UP.replace("catch_up", "row"))
            self.mutable = self.new_rows(KEYS)
            self.run("import team/other rows.csv")
            self.run(f"push team/other {push}")
            self.run("snapshot create team/other --to ./other")
            self.run("snapshot restore ./other --as team/users --replace")
            self.run("table drop team/other")
        step = f"--step {self.training_step}" if "step=" in self.shape.optimizer else ""
        self.run(f"push team/users {push} {step}")
        with self.connect() as client:
            before, now = self.mutable.get(key, 0), self.rows_of(client, "team/users")[key]
        is_near = abs(now - before) < 0.1 + before / 100
        assert is_near or self.shape.optimizer != CATCHES_UP, f"{before} has become {now}"
        self.mutable = self.mutable | {key: now}

    def replace(self) -> None:
        """A killed import leaves the old rows, the new ones, or a marked table that rolls back."""
        if len(self.mutable) > 2:
            self.new_rows(self.some_keys(1, 1))
            self.run("import team/users rows.csv --replace", False)
        rows, line = self.whole_table(), "import team/users rows.csv --replace"
        marked_looks, looks = self.random.choice([1, 3, 9, 27]), list[bool]()
        with self.connect() as client:

            def is_marked() -> bool:
                return bool(client.describe("team/users").get("restoring"))

            def kills() -> bool:
                # A request that is under way may mark the table at any time.
                found = None if is_marked() else self.rows_or_none(client)
                assert found in (self.mutable, rows) or is_marked(), f"{found} looks whole"
                looks.append(found is None)
                return sum(looks) == marked_looks

            self.step_through(line, kills)
        if self.run("snapshot create --all --to ./backups --keep 1", None) is None:
            if self.random.random() < 0.5 and self.mutable:
                # The import's last request may still complete the table.
                is_back = self.run("table rollback team/users", None)
                self.mutable = self.mutable if is_back else rows
            else:
                self.run("snapshot restore ./backups --table team/users --replace --allow-erased")
                self.mutable = self.backup
            self.check()
        self.run(line)
        self.mutable = rows
        self.back_up()

    def rows_or_none(self, client: mneme.Client) -> Rows | None:
        try:
            return self.rows_of(client, "team/users")
        except mneme.TableStateError:
            return None

    def new_version(self) -> None:
        """Gives `live` a version from any source: at once, after a refusal or after a kill."""
        make: Callable[[Rows], Rows]
        source = self.random.choice(["file", "merge", "table", "snapshot"])
        rows = self.new_rows(self.some_keys(0, 3)) if source == "merge" else self.whole_table()
        line, make = "import team/live rows.csv --seal", lambda _: rows
        if source == "merge":
            gone = [key for key in self.some_keys(0, 2) if key not in rows and not self.is_dense]
            line += " --merge" + (f" --delete-keys {self.keys_file(gone)}" if gone else "")
            make = lambda old: without(old, gone) | rows  # noqa: E731
        elif source == "table" and self.mutable:
            line, rows = "table publish team/live --from team/users", self.mutable
        elif source == "snapshot" and (newest := self.snapshots[max(self.snapshots)]):
            line, rows = "snapshot restore ./snapshots --as team/live --replace --seal", newest
            line += " --allow-erased"
        published = lambda: [(make(old), old) for old, _ in self.possible]  # noqa: E731
        if source != "merge" and not self.is_dense and 2 * len(rows) < len(self.possible[0][0]):
            self.run(f"{line} --replace-previous", False)
            line += " --force"
        before = self.random.choice(["nothing", "refusal", "kill", "broken"])
        if before == "broken":
            self.write_rows(dict.fromkeys(KEYS, 1.0) | {self.random.choice(KEYS): math.inf})
            self.run("import team/live rows.csv --seal --replace-previous", False)
            if len(self.possible[0][0]) > 2:
                self.new_rows([0])
                self.run("import team/live rows.csv --seal --replace-previous", False)
            return
        if before == "refusal":
            wrong = self.random.choice(["--min-rows 99", "--if-version 99999"])
            self.run(f"{line.removesuffix(' --force')} {wrong} --replace-previous", False)
            return
        if before == "kill":
            self.kill(line)
            self.run("table release team/live --staged")
            self.possible += published()
            self.check()
        if line.startswith("import"):
            self.planned(line, lambda report: (report["rows"], report.get("merged")))
        elif line.startswith("snapshot"):
            self.planned(line, without_new_version)
        else:
            self.run(line)
        self.possible = published()

    def import_version(self) -> None:
        rows = self.new_rows(KEYS)
        self.run("import team/live rows.csv --seal")
        self.possible = [(rows, old) for old, _ in self.possible]

    def rollback(self) -> None:
        if self.run("table rollback team/live", self.possible[0][1] is not None):
            self.possible = [(old, new) for new, old in self.possible if old is not None]

    def release(self) -> None:
        self.run("table release team/live --previous")
        self.possible = [(published, None) for published, _ in self.possible]

    def erase_all(self, keys: list[int], run: Callable[[str], Any] | None = None) -> None:
        tables = "team/users team/live team/ranker:users"
        (run or self.run)(f"table erase {tables} --keys {self.joined(keys)}")
        self.note_erasure(keys)

    def note_erasure(self, keys: list[int]) -> None:
        self.mutable, self.outdated = without(self.mutable, keys), max(self.snapshots)
        self.erased_keys |= {*keys}
        self.possible = [erased(own, keys) for own in self.possible]
        self.versions = {number: without(rows, keys) for number, rows in self.versions.items()}

    def erase(self) -> None:
        keys = self.some_keys(1, 2)
        of_keys = f"--keys-file {self.keys_file(keys)}"
        alone = self.run(f"table erase team/users {of_keys} --dry-run")
        if all(keys & published.keys() for published, _ in self.possible):
            assert "team/live" in str(alone["remaining"]), "the published table is not named"
        line = f"table erase team/users team/live team/ranker:users {of_keys}"
        if self.random.random() < 0.4:
            self.kill(line)
        self.planned(line, without_new_version)
        self.note_erasure(keys)
        self.run("snapshot restore ./snapshots --replace", False)

    def erase_during_a_publish(self) -> None:
        keys, source, before = self.some_keys(1, 2), self.mutable, self.possible
        job = self.signalled("table publish team/live --from team/users --force", signal.SIGSTOP)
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
        how = self.random.choice(["team/live --seal --replace-previous", "team/users"])
        job = self.start(f"import {how} rows.npy --keys pipe")
        with pipe.open("w") as lines:
            self.erase_all(keys)
            lines.write("".join(f"{key}\n" for key in self.ids))
        self.end(job, False)

    def try_to_erase(self, keys: list[int]) -> None:
        """Erases from `live`. If that fails, it has deleted no version."""
        self.outdated = max(self.snapshots)
        if self.run(f"table erase team/live --keys {self.joined(keys)} --only-named", None):
            self.possible = [erased(own, keys) for own in self.possible]
        else:  # the previous version comes second
            self.possible += [(without(new, keys), old) for new, old in self.possible]

    def near_quota(self) -> None:
        self.import_version()
        used = self.run("tenant describe team")["used"]["bytes"]
        self.run(f"tenant set team --max-bytes {int(used * self.random.choice([0.1, 1, 1.2]))}")
        rows = self.new_rows(KEYS)
        if self.run("import team/live rows.csv --seal", None):
            self.possible = [(rows, old) for old, _ in self.possible]
        self.check()
        self.try_to_erase(self.some_keys(1, 2))
        self.run("tenant set team --max-bytes none")

    def bad_block(self) -> None:
        """One file of the published version is damaged, and put back after an erasure's attempt."""
        self.import_version()
        self.import_version()
        live, row = self.run("table describe team/live"), np.float32(self.possible[0][0][0])
        files = self.nodes.folder.glob(f"n*/tables/{live['id']}/sealed/{live['generation']}/*")
        file = next(own for own in files if row.tobytes() in own.read_bytes())
        self.log.append(f"  {file.relative_to(self.nodes.folder)} is damaged")
        with file.open("r+b", buffering=0) as held:
            at = held.read().index(row.tobytes())
            os.pwrite(held.fileno(), b"bad!", at)
            if self.random.random() < 0.5:
                self.run("table scrub team/live", None)
            self.try_to_erase(self.some_keys(1, 2))
            os.pwrite(held.fileno(), row.tobytes(), at)
        self.run("table scrub team/live")

    def snapshot(self) -> None:
        number = max(self.snapshots, default=0) + 1
        self.run(f"snapshot create team/users --to ./snapshots --name s{number} --since latest")
        self.snapshots[number] = self.mutable

    def back_up(self) -> None:
        self.run("snapshot create --all --to ./backups --keep 1")
        self.backup = self.mutable

    def restore(self) -> None:
        number = self.random.choice([*self.snapshots])
        line = f"snapshot restore ./snapshots@s{number} --replace"
        rows = self.snapshots[number]
        if number <= self.outdated:
            self.run(line, False)
            if self.erased_keys and self.random.random() < 0.5:
                line += f" --erased-keys {self.keys_file(sorted(self.erased_keys))}"
                rows = without(rows, [*self.erased_keys])
            else:
                line += " --allow-erased"
        if self.random.random() < 0.3:
            self.kill(line)
        said = str(self.planned(line, without_new_version)["warnings"])
        assert ("erased" in said) == ("--allow-erased" in line), f"its warnings are {said}"
        self.mutable = rows

    def ship(self) -> None:
        """A version is committed only if no NaN is left after its merges."""
        self.number += 1
        version, table = f"team/ranker@{self.number}", f"team/ranker.{self.number}.users"
        self.run(f"bundle begin team/ranker --number {self.number}")
        bad, *others = self.some_keys(1, 6)
        rows = self.write_rows(self.new_rows(KEYS) | {bad: math.inf})
        self.create_sealed(table)
        for keys in others, []:
            rows = rows | self.new_rows(keys)
            self.run(f"import {table} rows.csv --seal --merge")
        self.run(f"bundle commit {version} --without shared", False)
        if self.random.random() < 0.3:
            self.run(f"bundle drop {version}")
            return
        self.versions[self.number] = rows | self.new_rows([bad])
        self.run(f"import {table} rows.csv --seal --merge")
        self.run(f"bundle commit {version} --reuse shared --label live")

    def publish_bundle(self) -> None:
        """The same job runs again after a refusal, and the next one after a kill."""
        line = "bundle publish team/ranker --from ./snapshots --as team/users=users"
        if max(self.snapshots) <= self.outdated:
            self.number += 1
            self.run(f"{line} --reuse shared --force --number {self.number}", False)
            line += " --allow-erased"
        line += " --number"
        options, rows = "--reuse shared --force --label live", self.snapshots[max(self.snapshots)]
        if is_killed := self.random.random() < 0.3:
            self.number += 1
            self.kill(f"{line} {self.number} {options}")
        self.number += 1
        self.run(f"{line} {self.number} --replace-open", False)
        # The last request of the killed job may still move the label.
        if not self.run(f"{line} {self.number} {options}", None if is_killed else True):
            assert "changed meanwhile" in self.last_error, "the next job has failed"
            self.run(f"bundle label team/ranker live {self.number}")
        if is_killed and self.number - 1 in self.labels():
            self.versions[self.number - 1] = rows
        self.versions[self.number] = rows

    def labels(self) -> dict[int, list[str]]:
        versions = self.run("bundle describe team/ranker")["versions"]
        return {own["number"]: own["labels"] for own in versions}

    def unlabelled(self) -> list[int]:
        """The versions that have no label. There is at least one."""
        while not (numbers := [number for number, own in self.labels().items() if not own]):
            self.publish_bundle()
        return numbers

    def note_dropped(self, numbers: list[int]) -> None:
        """A dropped number never comes back, although a table of the first version stays."""
        for number in numbers:
            del self.versions[number]
            self.run(f"bundle commit team/ranker@{number} --adopt", False)

    def drop_version(self) -> None:
        number = self.unlabelled()[0]
        self.run(f"bundle drop team/ranker@{max(self.versions)}", False)
        self.run(f"bundle drop team/ranker@{number}")
        self.note_dropped([number])

    def prune(self) -> None:
        keep = self.random.randint(1, 2)
        self.planned(f"snapshot prune ./snapshots --keep {keep}", lambda own: own["removed"])
        self.snapshots = dict([*self.snapshots.items()][-keep:])
        numbers, line = self.unlabelled(), "bundle prune team/ranker --idle 5s"
        self.repeat(f"{line} --dry-run", lambda own: own["dropped"] == numbers)
        assert self.run(line)["dropped"] == numbers, f"the dry run said {numbers}"
        self.note_dropped(numbers)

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
        earlier = max(self.versions)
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
        self.erase_all([self.random.choice([*self.versions[self.number]] or KEYS)], self.repeat)
        self.check()
        self.run(f"bundle label team/ranker live {earlier}")
        for number in sorted(own for own in self.versions if own > earlier):
            self.run(f"bundle commit team/ranker@{number} --adopt --reuse shared --label live")

    def await_health(self) -> None:
        """A dry run of an erasure reads every version of every table."""
        line = f"table erase team/users team/live team/ranker:users --keys {self.ids[0]} --dry-run"
        self.repeat(f"{line} --only-named", lambda own: not own["remaining"])


def play(binary: Sequence[Any], seed: int, each_step: bool) -> str:
    """Plays random steps, or each once with the default shape. Returns the report of a failure."""
    shape = Shape() if each_step else Shape.of(seed)
    memory = "dram:256MiB" + (" numa:0,size=64MiB" if shape.tier == "cxl" else "")
    with (
        tempfile.TemporaryDirectory() as folder,
        Nodes(pathlib.Path(folder), 2, memory, binary) as nodes,
    ):
        history = History(nodes, seed, shape)
        steps = history.random.choices([*STEPS], [*STEPS.values()], k=STEPS_OF_A_SEED)
        for step in ["begin", *(STEPS if each_step else steps)]:
            try:
                getattr(history, step)()
                history.check()
            except (AssertionError, mneme.MnemeError) as error:
                lines = [*history.log, history.last_error, f"seed {seed}, {step}: {error}"]
                return "\n".join(lines)
    return ""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=os.path.abspath)
    parser.add_argument("first", type=int, nargs="?", default=0, help="the first seed")
    parser.add_argument("count", type=int, nargs="?", default=1, help="the number of seeds")
    parser.add_argument("--each-step", action="store_true", help="play each step once, in order")
    options = parser.parse_args()
    seeds, failed = range(options.first, options.first + options.count), 0
    # A seed mostly waits.
    with ThreadPoolExecutor(2 * len(os.sched_getaffinity(0))) as pool:
        for report in pool.map(lambda seed: play([options.binary], seed, options.each_step), seeds):
            failed += bool(report)
            print(report, end="\n\n" if report else "", flush=True)
    print(f"{failed} of {len(seeds)} seeds have failed")
    return min(failed, 1)


if __name__ == "__main__":
    sys.exit(main())
