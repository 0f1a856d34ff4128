#!/usr/bin/env python3
"""The client's processor time for a request to a model that `mneme.torch.serve` has loaded.

The ranker has twelve hashed features of 16 f32, on two nodes: six with one id for each candidate,
and six bags of four. The chain has three lookups, each with ids from the result of the one before,
so they cannot share a pull. Each variant runs in a process of its own, and all take turns.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
import zlib
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import harness
import mneme
import mneme.torch
import torch
from harness import CLIENT_CORES, Cluster, Options, row, spread
from torch import nn

ROWS, DIM, BAG, NODES = 10_000, 16, 4, 2
FRAMES = "answered_total"


class Ranker(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.singles = nn.ModuleList(nn.Embedding(ROWS, DIM) for _ in range(6))
        self.bags = nn.ModuleList(nn.EmbeddingBag(ROWS, DIM, mode="sum") for _ in range(6))
        self.bottom = nn.Sequential(nn.Linear(13, 64), nn.ReLU(), nn.Linear(64, DIM))
        self.top = nn.Sequential(nn.Linear(DIM + 13 * 13, 64), nn.ReLU(), nn.Linear(64, 1))

    def forward(self, numbers: torch.Tensor, ids: list[torch.Tensor]) -> torch.Tensor:
        dense = self.bottom(numbers)
        rows = [table(own) for table, own in zip([*self.singles, *self.bags], ids)]
        stacked = torch.stack([dense, *rows], 1)
        return self.top(torch.cat([dense, (stacked @ stacked.mT).flatten(1)], 1))


class Chain(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.steps = nn.ModuleList(nn.Embedding(ROWS, DIM) for _ in range(3))

    def forward(self, _: torch.Tensor, ids: list[torch.Tensor]) -> torch.Tensor:
        chosen = ids[0]
        for step in self.steps:
            chosen = (rows := step(chosen)).argmax(1)
        return rows


MODELS = {"ranker": Ranker, "chain": Chain}


def plain(name: str) -> nn.Module:
    torch.manual_seed(0)
    return MODELS[name]().eval().requires_grad_(False)


def answer(config: str, name: str, path: str, batch: str) -> None:
    """A server. For each line of its input it answers requests for a second."""
    torch.set_num_threads(1)
    model: Any = plain(name)
    shapes = [(int(batch),)] * 6 + [(int(batch), BAG)] * 6
    requests = [
        (torch.rand(int(batch), 13), [torch.randint(ROWS, shape) for shape in shapes])
        for _ in range(200)
    ]
    if path != "plain":
        client = mneme.connect(config, path=path, busy_poll_us=0)
        model = mneme.torch.serve(MODELS[name], client, name)
    for _ in sys.stdin:
        count, began_s, until = 0, time.process_time(), time.monotonic() + 1
        with torch.inference_mode():
            while time.monotonic() < until:
                answers = [model(*request) for request in requests]
                count += len(requests)
        ms = (time.process_time() - began_s) * 1e3 / count
        print(json.dumps([ms, count, zlib.crc32(torch.cat(answers).numpy())]), flush=True)


def requests(options: Options, stack: ExitStack) -> None:
    cluster = Cluster(stack, options.mneme, f"--nodes {NODES} --busy-poll-us 0")
    client = stack.enter_context(mneme.connect(cluster.config))
    for name in MODELS:
        model = plain(name).requires_grad_()
        kind = "hashed" if name == "ranker" else "dense"
        tables = mneme.torch.attach(
            model, client, f"{name}-trained", kind=kind, shards=NODES, save_rows=False
        )
        for place, table in tables.items():
            table.push(range(ROWS), plain(name).get_submodule(place).weight, mode="assign")
        mneme.torch.publish_bundle(model, name, label="live")

    def measure(server: harness.Process) -> tuple[float, float, int]:
        before = sum(cluster.metric(FRAMES))
        server.stdin.write(b"\n")
        server.stdin.flush()
        ms, count, checksum = json.loads(server.stdout.readline())
        return ms, (sum(cluster.metric(FRAMES)) - before) / count / NODES, checksum

    codes = {"this": os.environ.get("PYTHONPATH", "")}
    if options.before:
        codes["before"] = str(harness.python_site(stack, options.before))
    variants = [("plain", "this"), *((path, code) for path in ("tcp", "local") for code in codes)]
    harness.table(
        "model", "path", "code", "client's CPU, ms", "requests to a node", "bits of torch"
    )
    for name in MODELS:
        with ExitStack() as running:
            servers = [
                harness.start(
                    running,
                    [
                        sys.executable,
                        __file__,
                        "--answer",
                        cluster.config,
                        name,
                        path,
                        str(options.batch),
                    ],
                    CLIENT_CORES,
                    env={**os.environ, "PYTHONPATH": codes[code]},
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                )
                for path, code in variants
            ]
            figures = [*harness.alternate(options.rounds, servers, measure, warm=1).values()]
        for (path, code), own in zip(variants, figures):
            ms, frames, checksums = zip(*own)
            is_same = set(checksums) == {figures[0][0][2]}
            code = "" if path == "plain" else code
            row(name, path, code, spread(ms, 3), max(frames), "yes" if is_same else "no")


if __name__ == "__main__":
    if sys.argv[1:2] == ["--answer"]:
        answer(*sys.argv[2:])
    else:
        command = harness.parser(__doc__, rounds=7, batch=16)
        command.add_argument("--before", type=Path, help="another binary, beside its package")
        harness.main(command, requests)
