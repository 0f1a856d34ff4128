"""Random faults against real processes, whose clients check every read. See README.md."""

from __future__ import annotations

import argparse
import random
import shutil
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from faults import FAULTS, Faults
from ledger import CLIENTS, SEALED, TABLES, Ledger
from rig import CLIENT_HOSTS, Rig, open_rig, say
from tables import COMMANDS, Tables

ROUNDS_PER_AUDIT = 4

#: A node counts as alive until its lease is over.
LEASE_S = 3.0

#: The tables that must stay available.
REPLICATED = [*(at for at, kind in enumerate(TABLES) if kind.replicas > 1), SEALED]


class Run:
    """Rounds of one fault and one operator's command. After each the cluster must become whole."""

    def __init__(self, rig: Rig, seed: int) -> None:
        self._rig = rig
        self._seed = seed
        self._dice = random.Random(seed)
        self._ledger = Ledger(rig.folder, "w+")
        self._tables = Tables(rig, self._ledger)
        self._faults = Faults(rig, self._tables, self._dice)
        self._operator = ThreadPoolExecutor(1)
        self._fault: str | None = None
        self._outages_s: dict[str, float] = {}

    def start(self) -> None:
        rig, program = self._rig, Path(__file__).resolve().with_name("checking_client.py")
        rig.start_cluster(with_disks=True)
        rig.must("cluster set --repair-after 5s --copy-bandwidth 256KiB")
        self._tables.create_all()
        for own, host in enumerate(CLIENTS):
            rig.spawn(f"client{own}", host, [sys.executable, program, rig.folder, own, self._seed])
        self._until_served()
        threading.Thread(target=self._measure_outages, daemon=True).start()

    def play(self, seconds: float, faults: list[str], commands: list[str]) -> None:
        end = time.monotonic() + seconds
        deck: list[str] = []
        while time.monotonic() < end:
            deck = deck or self._dice.sample(faults, len(faults))
            self._round(deck.pop(), self._dice.choice(commands))
            if sum(self._faults.counts.values()) % ROUNDS_PER_AUDIT == 0:
                self._tables.audit()
        self._tables.audit()
        self._until_served()

    def report(self) -> None:
        print(f"\n{'fault':<16}{'times':>6}{'longest outage':>18}")
        for fault, times in sorted(self._faults.counts.items()):
            print(f"{fault:<16}{times:>6}{self._outages_s.get(fault, 0):>16.1f} s")
        succeeded, failed = self._ledger.succeeded.sum(), self._ledger.failed.sum()
        print(f"\nseed {self._seed}: {succeeded:.0f} calls succeeded, {failed:.0f} failed")

    def _round(self, fault: str, command: str) -> None:
        rig, tables = self._rig, self._tables
        say(f"{fault}, beside the command {command}")
        self._fault = fault
        dice = random.Random(self._dice.random())
        operating = self._operator.submit(tables.run_command, command, dice)
        is_quick = command in ("snapshot", "publish", "compact")
        time.sleep(self._dice.random() * (0.4 if is_quick else 2))
        self._faults.inject(fault)
        rig.until("all nodes", rig.are_nodes_alive)
        # A command may wait for a table that is lost.
        tables.drop_given_up()
        operating.result()
        tables.finish_command()
        tables.create_given_up()
        time.sleep(LEASE_S)
        rig.until("all copies", rig.is_whole)
        self._until_served()
        self._fault = None

    def _until_served(self) -> None:
        since = time.monotonic()
        self._rig.until("every client to be served", lambda: self._ledger.served_at.min() > since)

    def _measure_outages(self) -> None:
        while True:
            time.sleep(0.1)
            if fault := self._fault:
                # The client on a node's host is cut off with that host, so it does not count.
                served_at = self._ledger.served_at[: len(CLIENT_HOSTS), REPLICATED]
                outage_s = time.monotonic() - served_at.min()
                self._outages_s[fault] = max(outage_s, self._outages_s.get(fault, 0))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("seed", type=int)
    parser.add_argument("seconds", type=float, help="the time after which no fault begins")
    parser.add_argument("--mneme", type=Path, required=True, help="the binary")
    parser.add_argument("--faults", default=",".join(FAULTS), help="default: %(default)s")
    parser.add_argument("--commands", default=",".join(COMMANDS), help="default: %(default)s")
    options = parser.parse_args()
    faults, commands = options.faults.split(","), options.commands.split(",")
    if unknown := (set(faults) - set(FAULTS)) | (set(commands) - set(COMMANDS)):
        parser.error(f"unknown: {', '.join(sorted(unknown))}")
    if missing := [tool for tool in ("ip", "nft", "mkfs.ext4") if not shutil.which(tool)]:
        sys.exit(f"not found: {', '.join(missing)}: install iproute2, nftables and e2fsprogs")
    with open_rig(options.mneme.resolve(), nodes=4) as rig:
        run = Run(rig, options.seed)
        try:
            run.start()
            run.play(options.seconds, faults, commands)
        finally:
            run.report()
    say("no wrong read and no stuck state")


if __name__ == "__main__":
    main()
