"""The tables of a run of faults as their operator sees them: creation, commands and audits."""

from __future__ import annotations

import random
from functools import partial

import numpy as np
from ledger import (
    CLIENTS,
    COUNTERS,
    PAUSED,
    REGISTERS,
    SEALED_ROWS,
    TABLES,
    Figures,
    Ledger,
    out_of_bounds,
)
from rig import Finding, Rig

#: Rows that no client touches. They give moves and checkpoints something to copy.
BALLAST_ROWS = 6000

COMMANDS = ["none", "drain", "rebalance", "replicas", "compact", "snapshot", "publish"]


class Tables:
    """The mutable tables in their present lives, and the sealed one."""

    def __init__(self, rig: Rig, ledger: Ledger) -> None:
        self._rig = rig
        self._ledger = ledger
        self._lives = [0] * len(TABLES)
        self._serial = 0
        # What `finish_command` runs, and the bounds of a snapshot that it must check.
        self._undo: str | None = None
        self._restored: tuple[int, Figures, Figures] | None = None

    def name(self, at: int) -> str:
        return f"{TABLES[at].name}-{self._lives[at]}"

    def names(self) -> list[str]:
        return [*map(self.name, range(len(TABLES))), "sealed"]

    def create_all(self) -> None:
        (self._rig.folder / "repository").mkdir()
        self._rig.must(f"repository add repository {self._rig.folder}/repository")
        self._rig.must(f"{self._next_version()} --create --shards 4 --replicas 2")
        for at in range(len(TABLES)):
            self._create(at)

    def give_up(self, at: int) -> None:
        """Ends the clients' calls to a table that the next fault may lose."""
        self._ledger.life[at] = PAUSED

    def drop_given_up(self) -> None:
        for name in map(self.name, self._given_up()):
            self._rig.until(
                f"the drop of {name}", partial(self._rig.succeeds, f"table drop {name}")
            )

    def create_given_up(self) -> None:
        for at in self._given_up():
            self._lives[at] += 1
            self._create(at)

    def run_command(self, command: str, dice: random.Random) -> None:
        """Runs an operator's command, which a fault may break."""
        rig, at, node = self._rig, dice.randrange(len(TABLES)), dice.choice(self._rig.nodes)
        name, replicas = self.name(at), TABLES[at].replicas
        if command == "drain":
            self._undo = f"node undrain {node}"
            rig.succeeds(f"node drain {node} --wait")
        elif command == "rebalance":
            rig.succeeds("node rebalance --wait")
        elif command == "replicas":
            self._undo = f"table set {name} --replicas {replicas}"
            rig.succeeds(f"table set {name} --replicas {replicas + 1} --wait")
        elif command == "compact":
            rig.succeeds(f"table compact {name} --wait")
        elif command == "publish":
            if rig.succeeds(self._next_version()) and dice.random() < 0.5:
                rig.succeeds("table rollback sealed")
        elif command == "snapshot":
            self._snapshot(at, dice.choice(["./snapshots", "repository"]))

    def finish_command(self) -> None:
        """Checks the last command's result, and undoes it."""
        if self._restored and self._restored[0] not in self._given_up():
            self._check_counters("restored", *self._restored)
        if self._undo:
            self._rig.run(self._undo)
        self._undo = self._restored = None

    def audit(self) -> None:
        """Pauses the clients, and checks the counters, the copies and the files of all tables."""
        rig, ledger = self._rig, self._ledger
        ledger.life[:] = PAUSED
        rig.until("the clients to pause", lambda: not ledger.is_busy.any())
        for at, life in enumerate(self._lives):
            name = self.name(at)
            self._check_counters(name, at, ledger.least(at, life), ledger.most(at, life))
            rows = rig.must(f"table describe {name}")["rows"]
            if not 0 <= rows - BALLAST_ROWS <= COUNTERS + len(CLIENTS) * REGISTERS:
                raise Finding(f"{name} has {rows} rows")
        for name in self.names():
            rig.must(f"table verify {name}")
            rig.must(f"table scrub {name}")
        ledger.life[:] = self._lives

    def _given_up(self) -> list[int]:
        return [at for at, life in enumerate(self._ledger.life) if life == PAUSED]

    def _create(self, at: int) -> None:
        kind, name = TABLES[at], self.name(at)
        self._rig.must(
            f"table create {name} --kind hashed --dtype f32 --dim {len(CLIENTS)} --shards 8 "
            f"--replicas {kind.replicas} --durability memory {kind.options}"
        )
        keys = np.array(kind.keys(range(10**6, 10**6 + BALLAST_ROWS)))
        values = np.ones((BALLAST_ROWS, len(CLIENTS)), np.float32)
        np.savez(self._rig.folder / "ballast.npz", keys=keys, values=values)
        self._rig.must(f"import {name} ballast.npz")
        # This way a table on disk has checkpoints from the start.
        self._rig.must(f"table set {name} --durability {kind.durability}")
        self._ledger.life[at] = self._lives[at]

    def _next_version(self) -> str:
        """Writes a version of the sealed table, and returns the command that publishes it."""
        self._serial += 1
        keys = np.arange(SEALED_ROWS, dtype=np.uint64)
        values = np.array([[key, self._serial] for key in keys], np.float32)
        np.savez(self._rig.folder / "version.npz", keys=keys, values=values)
        return "import sealed version.npz --seal"

    def _snapshot(self, at: int, place: str) -> None:
        self._serial += 1
        life, name = self._lives[at], f"s{self._serial}"
        least = self._ledger.least(at, life)
        create = f"snapshot create {self.name(at)} --to {place} --name {name} --since latest"
        if self._rig.succeeds(create):
            most = self._ledger.most(at, life)
            self._undo = "table drop restored"
            if self._rig.succeeds(f"snapshot restore {place}@{name} --as restored"):
                self._restored = at, least, most

    def _check_counters(self, name: str, at: int, least: Figures, most: Figures) -> None:
        keys = ",".join(map(str, TABLES[at].keys(range(COUNTERS))))
        rows = self._rig.must(f"pull {name} --keys {keys}")["rows"]
        if wrong := out_of_bounds(np.array([row["values"] for row in rows]), least, most):
            raise Finding(f"wrong read of {name}: {wrong}")
