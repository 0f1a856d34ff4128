#!/usr/bin/env python3
"""`valkey-benchmark` against `mneme resp` on its node's host, and against Valkey 9.

mneme's processor time is that of gateway and node, which share the servers' cores.
"""

from __future__ import annotations

import subprocess
from contextlib import ExitStack

import harness
import mneme
from harness import Cluster, Options, Valkey, memory_bytes, processor_s, ratio, row, spread, table

ROW_BYTES, KEY = 264, "items:__rand_int__"

#: The options and the command of each measurement.
CASES = {
    "GET, 1 client": ["-c", "1", "GET", KEY],
    "GET, 50 clients": ["-c", "50", "GET", KEY],
    "MGET of 48, 1 client": ["-c", "1", "MGET", *[KEY] * 48],
    "MGET of 1024, 1 client": ["-c", "1", "MGET", *[KEY] * 1024],
    "SET, 1 client": ["-c", "1", "SET", KEY, "x" * ROW_BYTES],
    "SET, 50 clients": ["-c", "50", "SET", KEY, "x" * ROW_BYTES],
}


def run(port: int, keys: int, *arguments: str) -> float:
    """Returns the commands a second."""
    command = ["valkey-benchmark", "-p", str(port), "-r", str(keys), "--csv", *arguments]
    return float(subprocess.check_output(command, text=True).splitlines()[-1].split('","')[1])


def compare(options: Options, stack: ExitStack) -> None:
    valkey, cluster = Valkey(stack), Cluster(stack, options.mneme)
    client = stack.enter_context(mneme.connect(cluster.config))
    items = client.create_table("items", dim=ROW_BYTES, dtype="u8", durability="memory")
    gateway, port = cluster.start_gateway()
    peers = {"mneme": (port, cluster.node.pid, gateway.pid), "Valkey": (valkey.port, valkey.pid)}
    fill = ["--sequential", "-n", str(options.keys), "-P", "100", "SET", KEY, "x" * ROW_BYTES]
    for name, (port, pid, *_) in peers.items():
        before = memory_bytes(pid)
        run(port, options.keys, "-c", "1", *fill)
        print(f"{name} takes {(memory_bytes(pid) - before) / options.keys:.0f} B per key.")
    assert len(items) == int(valkey.ask("dbsize")) == options.keys

    def measure(name: str, words: list[str]) -> tuple[float, float]:
        port, *pids = peers[name]
        before_s = sum(map(processor_s, pids))
        rate = run(port, options.keys, "--duration", str(options.seconds), *words)
        return rate, (sum(map(processor_s, pids)) - before_s) * 1e6 / (rate * options.seconds)

    table("command", "mneme, commands/s", "Valkey", "ratio", "mneme, CPU us", "Valkey")
    for case, words in CASES.items():
        rounds = harness.alternate(options.rounds, peers, measure, words)
        (ours, our_us), (theirs, their_us) = (zip(*own) for own in rounds.values())
        rates = spread(ours, 0), spread(theirs, 0), ratio(ours, theirs)
        row(case, *rates, spread(our_us, 1), spread(their_us, 1))


if __name__ == "__main__":
    harness.main(harness.parser(__doc__, keys=1_000_000, rounds=5, seconds=1), compare)
