#!/usr/bin/env python3
"""The n-gram modules of vLLM and SGLang over a table: time per step, and the engine's memory.

The peer is vLLM's own `disk_offload`, whose checkpoint is in the page cache. A token reads 48 rows.
It needs the packages of `make test-engines`, and runs under scripts/at_mtu.
"""

from __future__ import annotations

import os
import sys
from contextlib import ExitStack

import harness
import mneme
import numpy as np
from harness import Cluster, Options, ratio, row, spread, table

sys.path.append(str(harness.ROOT / "python/tests/engines"))

import checkpoints
from ranks import Ranks

PEER = "disk_offload"
PATHS = {"in place": "local", "TCP": "tcp"}
#: The steps of one round, by their tokens.
STEPS = {1: 500, 256: 20}


def start(stack: ExitStack, cluster: Cluster, engine: str, path: str) -> Ranks:
    cluster.configure(path, path=path)
    config = str(cluster.config.with_stem(path))
    return Ranks(stack, engine, MNEME_CONFIG=config, MNEME_ENGRAM_TABLE="any")


def import_model(cluster: Cluster, name: str, kind: str, mib: int) -> None:
    checkpoints.write(cluster.folder / name, kind, mib)
    cluster.run(f"engram import {name} {name}")


def staging(options: Options, stack: ExitStack) -> None:
    cluster = Cluster(stack, options.mneme, f"--memory dram:{4 * options.table_mib + 256}MiB")
    engines = {name: start(stack, cluster, "vllm", path) for name, path in PATHS.items()}
    engines[PEER] = Ranks(stack, "vllm", MNEME_ENGRAM_TABLE="")
    drawn = dict.fromkeys(engines, 0)

    def measure(name: str, tokens: int) -> float:
        """No step repeats the tokens of an earlier one."""
        draws = range(drawn[name], drawn[name] + STEPS[tokens])
        drawn[name] = draws.stop
        if name == PEER:
            with open(cluster.folder / kind / "model.safetensors", "rb") as file:
                while file.read(1 << 20):
                    pass
        return engines[name]("seconds_to_stage", tokens, draws)[0] * 1e6

    table("rows", "tokens", f"{PEER}, us", *(f"{p}, {of}" for p in PATHS for of in ("us", "ratio")))
    for kind in checkpoints.FORMATS:
        import_model(cluster, kind, kind, options.table_mib)
        for ranks in engines.values():
            ranks("load", cluster.folder / kind, kind)
        for tokens in reversed(STEPS):
            times = harness.alternate(options.rounds, engines, measure, tokens, warm=1)
            cells = ((spread(times[p], 0), ratio(times[p], times[PEER])) for p in PATHS)
            row(kind, tokens, spread(times[PEER], 0), *sum(cells, ()))


def memory(options: Options, stack: ExitStack) -> None:
    cluster = Cluster(stack, options.mneme, f"--memory dram:{options.table_mib + 256}MiB")
    sizes = {"tiny": 1, "large": options.table_mib}
    for name, mib in sizes.items():
        import_model(cluster, name, "bf16", mib)
    table("peak over TCP, MiB", *(f"table of {mib} MiB" for mib in sizes.values()), "more, % of it")
    for engine in ("vllm", "sglang"):
        peaks = []
        for name in sizes:
            with ExitStack() as own:
                ranks = start(own, cluster, engine, "tcp")
                ranks("load", cluster.folder / name, name)
                for draw in range(200):
                    ranks("step", 64, draw)
                peaks.append(ranks.peak_bytes() / (1 << 20))
        row(engine, *map(round, peaks), 100 * (peaks[1] - peaks[0]) / options.table_mib)


def nodes(options: Options, stack: ExitStack) -> None:
    """What `--nodes` saves: a step of 48 rows of 264 B over TCP, with two copies on 16 nodes."""
    servers = harness.Servers(stack, options.mneme, 16)
    client = stack.enter_context(mneme.connect(servers.config, path="tcp", deadline=60))
    steps = np.random.default_rng(0).integers(0, 50_000, (10_000, 48))
    tables = {}
    for count in (1, 2, 8):
        shape = {"rows": 50_000, "shards": 16, "replicas": 2, "nodes": count}
        tables[count] = client.create_table(f"on{count}", "dense", 264, "u8", **shape)
        tables[count].seal()

    def used_s() -> float:
        return sum(map(harness.processor_s, [os.getpid(), *(node.pid for node in servers.nodes)]))

    def measure(count: int) -> float:
        before = used_s()
        for keys in steps:
            tables[count].pull(keys)
        return (used_s() - before) / len(steps) * 1e6

    table("`--nodes`", "CPU time of client and nodes per step, us", "ratio")
    times = harness.alternate(options.rounds, tables, measure, warm=1)
    for count, own in times.items():
        row(count, spread(own, 0), ratio(own, times[1]))


if __name__ == "__main__":
    harness.main(harness.parser(__doc__, table_mib=1024, rounds=5), staging, memory, nodes)
