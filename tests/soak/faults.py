"""The faults. Each is injected, held for a while, and healed before its method returns."""

from __future__ import annotations

import collections
import contextlib
import os
import random
import shutil
import signal
import time

from ledger import TABLES
from rig import CLIENT_HOSTS, MEMBERS, Finding, Rig, say
from tables import Tables

#: The faults of a node that stays alive, and that another copy must take over from.
SICKNESSES = [
    *["hung_disk", "full_disk", "failed_disk"],
    *["no_peers", "deaf_to_peers", "mute_to_peers", "one_way"],
]
FAULTS = [
    *["none", "kill", "restart", "term", "pause", "wipe", "power", "flip"],
    *["leader_kill", "leader_pause", "leader_cut"],
    *["isolate", "no_catalogue", "no_clients", "deaf", "mute"],
    *SICKNESSES,
]

#: Long enough for a take-over, which is promised within 15 s.
LONG_HOLD_S = 20.0


class Faults:
    """Has a method for each of `FAULTS`, which takes the process that it hits."""

    def __init__(self, rig: Rig, tables: Tables, dice: random.Random) -> None:
        self.counts: collections.Counter[str] = collections.Counter()
        self._rig = rig
        self._tables = tables
        self._dice = dice
        self._hold_s = 0.0

    def inject(self, fault: str) -> None:
        victim = self._dice.choice(self._rig.nodes)
        self._hold_s = self._dice.choice([0.5, 2, 3, 6, 10])
        if fault in SICKNESSES and self.counts[fault] % 2 == 0:
            self._hold_s = LONG_HOLD_S
        if fault.startswith("leader_"):
            victim = f"m{self._rig.must('status')['leader']}"
        say(f"  {fault} of {victim} for {self._hold_s} s")
        self.counts[fault] += 1
        getattr(self, fault)(victim)

    def _hold(self) -> None:
        time.sleep(self._hold_s)

    def none(self, _: str) -> None:
        self._hold()

    # Processes

    def kill(self, name: str, how: signal.Signals = signal.SIGKILL) -> None:
        self._rig.end(name, how)
        self._hold()
        self._rig.start(name)

    def term(self, node: str) -> None:
        self.kill(node, signal.SIGTERM)

    def restart(self, node: str) -> None:
        self._rig.end(node)
        self._rig.start(node)

    def pause(self, name: str) -> None:
        self._rig.processes[name].send_signal(signal.SIGSTOP)
        self._hold()
        self._rig.processes[name].send_signal(signal.SIGCONT)

    def wipe(self, node: str) -> None:
        for at, kind in enumerate(TABLES):
            if kind.replicas == 1:
                self._tables.give_up(at)
        self._rig.end(node)
        shutil.rmtree(self._rig.data(node))
        self._hold()
        self._rig.start(node)

    def power(self, _: str) -> None:
        for at, kind in enumerate(TABLES):
            if kind.durability == "memory":
                self._tables.give_up(at)
        names = MEMBERS + self._rig.nodes
        self._dice.shuffle(names)
        for name in names:
            self._rig.processes[name].kill()
        for name in names:
            self._rig.end(name)
        for name in names:
            time.sleep(self._dice.random())
            self._rig.start(name)

    # The network

    def _drop(self, *directions: tuple[list[str], list[str]]) -> None:
        """Drops the packets from the first hosts of each pair to the second."""
        for senders, receivers in directions:
            self._rig.deafen(receivers, senders)
        self._hold()
        self._rig.mend_network()

    def _cut(self, name: str, others: list[str]) -> None:
        self._drop(([name], others), (others, [name]))

    def _others(self, name: str) -> list[str]:
        return [host for host in self._rig.hosts if host != name]

    def _peers(self, name: str) -> list[str]:
        return [node for node in self._rig.nodes if node != name]

    def isolate(self, name: str) -> None:
        self._cut(name, self._others(name))

    def no_catalogue(self, node: str) -> None:
        self._cut(node, MEMBERS)

    def no_peers(self, node: str) -> None:
        self._cut(node, self._peers(node))

    def no_clients(self, node: str) -> None:
        self._cut(node, CLIENT_HOSTS)

    def deaf(self, node: str) -> None:
        self._drop((self._others(node), [node]))

    def mute(self, node: str) -> None:
        self._drop(([node], self._others(node)))

    def deaf_to_peers(self, node: str) -> None:
        self._drop((self._peers(node), [node]))

    def mute_to_peers(self, node: str) -> None:
        self._drop(([node], self._peers(node)))

    def one_way(self, node: str) -> None:
        self._drop(([node], [self._dice.choice(self._peers(node))]))

    leader_kill = kill
    leader_pause = pause
    leader_cut = isolate

    # Disks

    def hung_disk(self, node: str) -> None:
        self._rig.disks[node].freeze()
        self._hold()
        self._rig.disks[node].thaw()

    def full_disk(self, node: str) -> None:
        disk, end = self._rig.disks[node], time.monotonic() + self._hold_s
        disk.fill()
        while time.monotonic() < end:
            disk.fill()
            time.sleep(0.2)
        disk.make_room()

    def failed_disk(self, node: str) -> None:
        self._rig.disks[node].fail()
        self._hold()
        self._rig.end(node)
        self._rig.disks[node].remount()
        self._rig.start(node)

    def flip(self, node: str) -> None:
        """Flips a bit in some files. The node may replace any of them meanwhile."""
        data, flipped = self._rig.data(node), []
        for pattern in ("tables/*/sealed/*/*", "wal/*.checkpoint"):
            files = sorted(data.glob(pattern))
            # How many files there are depends on timing, and must not change later faults.
            dice = random.Random(self._dice.random())
            for path in dice.sample(files, min(2, len(files))):
                with contextlib.suppress(FileNotFoundError), path.open("r+b") as file:
                    content = bytearray(file.read())
                    content[dice.randrange(len(content))] ^= 1 << dice.randrange(8)
                    os.pwrite(file.fileno(), content, 0)
                    os.fsync(file.fileno())
                    flipped.append((path, content))
        for name in self._tables.names():
            self._rig.must(f"table scrub {name}")
        for path, content in flipped:
            with contextlib.suppress(FileNotFoundError):
                if path.read_bytes() == content:
                    raise Finding(f"the scrub has missed a flipped bit in {path}")
