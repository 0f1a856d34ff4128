"""`valkey-benchmark` against `mneme resp` on its node's host, and against Valkey.

usage: python python/benches/redis_clients.py [--keys 1000000] [--rounds 5] [--seconds 1]

It needs a release build of mneme, and Valkey 9.
"""

from __future__ import annotations

import argparse
import contextlib
import subprocess

import mneme
import numpy as np
from peers import Valkey, mneme_command, resident_bytes, spread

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


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", default="1")
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        valkey, dev = Valkey(stack), stack.enter_context(mneme_command("dev"))
        client = stack.enter_context(mneme.connect(dev["config"]))
        table = client.create_table("items", dim=ROW_BYTES, dtype="u8", durability="memory")
        gateway = stack.enter_context(mneme_command("resp", "--config", dev["config"]))
        port = int(gateway["listen"].split(":")[1])
        peers = {"mneme": (port, dev["pid"]), "valkey": (valkey.port, valkey.pid)}
        fill = ["--sequential", "-n", str(options.keys), "-P", "100", "SET", KEY, "x" * ROW_BYTES]
        for name, (port, pid) in peers.items():
            before = resident_bytes(pid)
            run(port, options.keys, "-c", "1", *fill)
            print(f"{name}: {(resident_bytes(pid) - before) / options.keys:.0f} B a key")
        assert len(table) == int(valkey.ask("dbsize")) == options.keys
        for case, words in CASES.items():
            timed = [options.keys, "--duration", options.seconds, *words]
            rounds = [
                [run(port, *timed) for port, _ in peers.values()] for _ in range(options.rounds)
            ]
            ours, theirs = np.transpose(rounds)
            print(f"{case}: {spread(ours, 0)}, valkey {spread(theirs, 0)}, {spread(ours / theirs)}")


if __name__ == "__main__":
    main()
