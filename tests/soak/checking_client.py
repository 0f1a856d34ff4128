"""A client that pushes and pulls until it is killed, and exits at the first wrong read.

usage: checking_client.py FOLDER CLIENT SEED
"""

from __future__ import annotations

import os
import random
import sys
import threading
import time
import traceback
from collections.abc import Callable
from pathlib import Path

import mneme
import numpy as np
from ledger import (
    CLIENTS,
    COUNTERS,
    PAUSED,
    REGISTERS,
    SEALED,
    SEALED_ROWS,
    TABLES,
    Ledger,
    out_of_bounds,
)
from rig import Finding, say

PAUSE_S = 0.08


class Worker:
    """One client's calls to one life of a mutable table."""

    def __init__(self, client: mneme.Client, ledger: Ledger, own: int, at: int, life: int) -> None:
        self.life = life
        self._ledger = ledger
        self._own = own
        self._at = at
        self._keys = TABLES[at].keys
        self._table = client.table(f"{TABLES[at].name}-{life}")
        # The values that each register may have: the last acknowledged one, and later ones.
        self._allowed = {1000 + 100 * own + register: {0} for register in range(REGISTERS)}
        self._serial = 0

    def call(self, dice: random.Random) -> None:
        deadline = dice.choice([1, 5, 5, 5])
        kind = dice.random()
        if kind < 0.45:
            self._add(dice.sample(range(COUNTERS), 12), deadline, resumes=dice.random() < 0.5)
        elif kind < 0.6:
            self._write(dice.choice(list(self._allowed)), deadline, deletes=dice.random() < 0.3)
        else:
            self._read(deadline)

    def _add(self, counters: list[int], deadline: float, *, resumes: bool) -> None:
        sent = self._ledger.sent[self._at, self.life, :, self._own]
        acknowledged = self._ledger.acknowledged[self._at, self.life, :, self._own]
        rows = np.zeros((len(counters), len(CLIENTS)), np.float32)
        rows[:, self._own] = 1
        sent[counters] += 1
        try:
            self._table.push(self._keys(counters), rows, mode="add", deadline=deadline)
        except mneme.MnemeError as error:
            if error.not_applied is None or error.in_doubt is None:
                sent[counters] -= 1
                raise
            if not resumes:
                refused, in_doubt = (
                    {int(str(key).removeprefix("id-")) for key in keys}
                    for keys in (error.not_applied, error.in_doubt)
                )
                sent[list(refused)] -= 1
                acknowledged[list(set(counters) - refused - in_doubt)] += 1
                raise
            error.resume(deadline=10)
        acknowledged[counters] += 1
        self._ledger.served_at[self._own, self._at] = time.monotonic()

    def _write(self, register: int, deadline: float, *, deletes: bool) -> None:
        self._serial += 1
        value = 0 if deletes else self._serial
        self._allowed[register].add(value)
        if deletes:
            self._table.delete(self._keys([register]), deadline=deadline)
        else:
            row = np.full((1, len(CLIENTS)), value, np.float32)
            self._table.push(self._keys([register]), row, mode="assign", deadline=deadline)
        self._allowed[register] = {value}

    def _read(self, deadline: float) -> None:
        ledger, name = self._ledger, self._table.name
        least = ledger.least(self._at, self.life)
        keys = self._keys([*range(COUNTERS), *self._allowed])
        rows = np.asarray(self._table.pull(keys, deadline=deadline))
        if ledger.life[self._at] != self.life:
            return
        if wrong := out_of_bounds(rows[:COUNTERS], least, ledger.most(self._at, self.life)):
            raise Finding(f"wrong read of {name}: {wrong}")
        ledger.seen[self._own, self._at, self.life] = rows[:COUNTERS]
        for (register, allowed), row in zip(self._allowed.items(), rows[COUNTERS:]):
            if len(set(row)) != 1 or row[0] not in allowed:
                raise Finding(f"wrong read of {name}: {register} is {row}, not in {allowed}")


def use_mutable(client: mneme.Client, ledger: Ledger, own: int, at: int, seed: str) -> None:
    dice = random.Random(f"{seed}/{own}/{at}")
    worker: Worker | None = None
    while True:
        time.sleep(PAUSE_S)
        ledger.is_busy[own, at] = True
        life = int(ledger.life[at])
        if life == PAUSED:
            ledger.served_at[own, at] = time.monotonic()
            ledger.is_busy[own, at] = False
            continue
        try:
            if worker is None or worker.life != life:
                worker = Worker(client, ledger, own, at, life)
            worker.call(dice)
            ledger.succeeded[own, at] += 1
        except mneme.MnemeError as error:
            ledger.failed[own, at] += 1
            say(f"{TABLES[at].name}-{life}: {error}")


def use_sealed(client: mneme.Client, ledger: Ledger, own: int) -> None:
    """Each row holds its key and the number of its version."""
    table, keys = client.table("sealed"), np.arange(0, SEALED_ROWS, 7)
    while True:
        time.sleep(2 * PAUSE_S)
        try:
            rows = np.asarray(table.pull(keys, deadline=5))
        except mneme.MnemeError as error:
            ledger.failed[own, SEALED] += 1
            say(f"sealed: {error}")
            continue
        if (rows[:, 0] != keys).any() or len(set(rows[:, 1])) != 1:
            raise Finding(f"wrong read of sealed: other keys, or versions {set(rows[:, 1])}")
        ledger.succeeded[own, SEALED] += 1
        ledger.served_at[own, SEALED] = time.monotonic()


def or_exit(work: Callable[..., None], *arguments: object) -> None:
    try:
        work(*arguments)
    except BaseException:
        traceback.print_exc()
        os._exit(1)


def main() -> None:
    folder, own, seed = Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3]
    ledger = Ledger(folder)
    client = mneme.connect(
        folder / "client.toml", io_threads=1, path="quic" if own == 1 else "auto"
    )
    for at in range(len(TABLES)):
        threading.Thread(target=or_exit, args=(use_mutable, client, ledger, own, at, seed)).start()
    or_exit(use_sealed, client, ledger, own)


if __name__ == "__main__":
    main()
