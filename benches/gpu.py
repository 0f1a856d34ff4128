#!/usr/bin/env python3
"""Lookups on a GPU's stream, beside a gather from pinned memory, rows on the GPU, and a pull.

A token reads 48 random rows of 264 B from a sealed dense table. A time is that of many calls in a
row, divided by their number. It needs torch for CUDA with Triton, and three times the table's size
in memory.
"""

from __future__ import annotations

import functools
import sys
import time
import traceback
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from typing import Any

import harness
import mneme
import numpy as np
import torch
import triton
import triton.language as tl
from harness import Cluster, Options, alternate, row, spread, table
from mneme import gpu

HEADS, DIM = 48, 66
ROW_BYTES = DIM * 4
#: The layer of a decoding step that needs the rows.
ROWS_LAYER = 2
DIRECT, IN_PLACE, TCP = "direct", "ordered, in place", "ordered, TCP"
Work = Callable[[], Any]


@triton.jit
def gather(rows, ids, out, count, WORDS: tl.constexpr, BLOCK: tl.constexpr):
    """Each thread copies 8 bytes, so all reads are under way at once."""
    at = tl.program_id(0) * BLOCK + tl.arange(0, BLOCK)
    key = tl.load(ids + at // WORDS, mask=at < count, other=0)
    tl.store(out + at, tl.load(rows + key * WORDS + at % WORDS, mask=at < count), mask=at < count)


class Setup:
    """The table by each path, and a lookup for each way."""

    def __init__(self, options: Options, stack: ExitStack) -> None:
        self.options, self.rows = options, (options.mib << 20) // ROW_BYTES
        cluster = Cluster(stack, options.mneme, f"--memory dram:{options.mib * 9 // 4 + 256}MiB")
        local, remote = (
            stack.enter_context(mneme.connect(cluster.config, path=path, deadline=240))
            for path in ("auto", "tcp")
        )
        began = time.perf_counter()
        shape = {"rows": self.rows, "dim": DIM, "shards": 16, "init": "uniform:0:1"}
        made = local.create_table("rows", "dense", optimizer=None, durability="memory", **shape)
        made.seal()
        print(f"{options.mib} MiB of rows were made in {time.perf_counter() - began:.1f} s.")
        self.tables = {DIRECT: made, IN_PLACE: made, TCP: remote.table("rows")}
        self.lookups = {}
        for name, own in self.tables.items():
            began, way = time.perf_counter(), "auto" if name == DIRECT else "ordered"
            most = max(options.prefill_tokens, options.batch) * HEADS
            lookup = gpu.Lookup(own, most, checked=True, way=way, deadline=20)
            self.lookups[name] = stack.enter_context(lookup)
            took_s = time.perf_counter() - began
            print(f"The lookup '{name}' was made in {took_s:.1f} s, and is {lookup.ways[0]}.")

    def buffers(self, *shape: int) -> tuple[torch.Tensor, torch.Tensor]:
        """Ids for tokens of this shape, and room for the rows of its last axis."""
        ids = torch.randint(self.rows, (*shape, HEADS), device="cuda")
        return ids, torch.zeros(shape[-1], HEADS, DIM, device="cuda")

    def verify(self, name: str, ids: torch.Tensor, out: torch.Tensor) -> None:
        rows = self.tables[name].pull(ids.cpu().numpy())
        self.lookups[name].check()
        if not np.array_equal(out.cpu().numpy(), rows):
            raise OSError(f"the lookup '{name}' has given other rows than a pull")


def captured(work: Work) -> Work:
    """The replay of a graph. A first run compiles and loads the kernels."""
    work()
    torch.cuda.synchronize()
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        work()
    return graph.replay


def times_us(options: Options, works: Mapping[str, Work], calls: int = 1) -> dict[str, list[float]]:
    """The time of one call in each round. Each work makes `calls` of them."""

    def run_s(name: str, repeats: int) -> float:
        torch.cuda.synchronize()
        began = time.perf_counter()
        for _ in range(repeats):
            works[name]()
        torch.cuda.synchronize()
        return (time.perf_counter() - began) / repeats

    def measure(name: str) -> float:
        repeats = 1 + int(options.round_ms / 1000 / run_s(name, 2))
        return run_s(name, repeats) / calls * 1e6

    return alternate(options.rounds, works, measure, warm=1)


def compare(label: object, times: Mapping[str, list[float]], name: str, baseline: str) -> None:
    own, other = times[name], times[baseline]
    more = spread((a - b for a, b in zip(own, other)), 1)
    ratios = spread((a / b for a, b in zip(own, other)), 3)
    row(label, name, spread(own, 1), baseline, spread(other, 1), more, ratios)


def begin_table(title: str) -> None:
    print(f"\n{title}")
    table("tokens", "lookup", "us", "baseline", "baseline, us", "difference, us", "ratio")


def chain(setup: Setup, look_up: Callable[..., Any], ids: torch.Tensor, out: torch.Tensor) -> Work:
    """Draws new ids, and replays a graph with one lookup after the other."""
    replay = captured(lambda: [look_up(own, out) for own in ids])
    return lambda: (ids.random_(setup.rows), replay())


def direct(setup: Setup) -> None:
    def from_pinned(ids: torch.Tensor, out: torch.Tensor) -> None:
        count = ids.numel() * words
        gather[(triton.cdiv(count, 128),)](pinned, ids, out.view(torch.int64), count, words, 128)

    options, words = setup.options, ROW_BYTES // 8
    pinned = torch.empty(setup.rows, words, dtype=torch.int64, pin_memory=True)
    begin_table("The GPU reads the rows. The goal is 3 us or 10 % more than the baseline.")
    for tokens in 1, options.batch:
        ids, out = setup.buffers(options.chain, tokens)
        ways = {DIRECT: setup.lookups[DIRECT], "pinned memory": from_pinned}
        works = {name: chain(setup, look_up, ids, out) for name, look_up in ways.items()}
        compare(tokens, times_us(options, works, options.chain), DIRECT, "pinned memory")
        works[DIRECT]()
        setup.verify(DIRECT, ids[-1], out)


def ordered(setup: Setup) -> None:
    def pulls(name: str) -> None:
        for keys in random.integers(setup.rows, size=(options.chain, HEADS), dtype=np.uint64):
            setup.tables[name].pull(keys, rows)

    options, random = setup.options, np.random.default_rng(1)
    rows, (ids, out) = np.zeros((HEADS, DIM), np.float32), setup.buffers(options.chain, 1)
    begin_table("A thread pulls the rows. The goal is 15 us more than the baseline.")
    for name in IN_PLACE, TCP:
        works = {name: chain(setup, setup.lookups[name], ids, out)}
        works["a pull by that path"] = functools.partial(pulls, name)
        compare(1, times_us(options, works, options.chain), *works)
        works[name]()
        setup.verify(name, ids[-1], out)


class Decoder:
    """Layers of matrix products, which take 1 ms on an H200. A step's end decides the next ids."""

    def __init__(self, setup: Setup) -> None:
        hidden, self.setup, self.side = setup.options.hidden, setup, torch.cuda.Stream()
        shapes = (hidden, hidden * 43 // 16), (hidden * 43 // 16, hidden)
        self.layers = [
            [torch.randn(shape, device="cuda", dtype=torch.bfloat16) / 64 for shape in shapes]
            for _ in range(setup.options.layers)
        ]

    def step(self, look_up: Any, state: torch.Tensor, ids: torch.Tensor, out: torch.Tensor) -> None:
        """As in vLLM, the rows are looked up on a side stream while the first layers compute."""
        main = torch.cuda.current_stream()
        if look_up:
            self.side.wait_stream(main)
            with torch.cuda.stream(self.side):
                look_up(ids, out)
        for at, (up, down) in enumerate(self.layers):
            if at == ROWS_LAYER:
                if look_up:
                    main.wait_stream(self.side)
                state = state + out[:, 0, :1].to(state.dtype)
            normal = torch.nn.functional.rms_norm(state, state.shape[1:])
            state = state + torch.nn.functional.silu(normal @ up) @ down
        ids.random_(self.setup.rows)


def decoding(setup: Setup) -> None:
    def from_gpu(ids: torch.Tensor, out: torch.Tensor) -> None:
        torch.index_select(on_gpu, 0, ids.view(-1) % len(on_gpu), out=out.view(-1, DIM))

    def pull_first(name: str, ids: torch.Tensor, out: torch.Tensor, replay: Work) -> None:
        setup.tables[name].pull_to_device(ids, out)
        replay()

    options, decoder = setup.options, Decoder(setup)
    on_gpu = torch.rand(min(setup.rows, 1 << 22), DIM, device="cuda")
    begin_table("A decoding step in one graph. The goal is 1 % more than the baseline.")
    for tokens in 1, options.batch:
        state = torch.randn(tokens, options.hidden, device="cuda", dtype=torch.bfloat16)
        buffers = setup.buffers(tokens)
        works = {
            name: captured(functools.partial(decoder.step, look_up, state, *buffers))
            for name, look_up in {**setup.lookups, "rows on the GPU": from_gpu, "": None}.items()
        }
        bare = works.pop("")
        for name, path in (IN_PLACE, "in place"), (TCP, "TCP"):
            works[f"a pull first, {path}"] = functools.partial(pull_first, name, *buffers, bare)
        times = times_us(options, works)
        for name in works:
            if name != "rows on the GPU":
                compare(tokens, times, name, "rows on the GPU")
        for lookup in setup.lookups.values():
            lookup.check()


def prefill(setup: Setup) -> None:
    def with_new_ids(look_up: Callable[..., Any]) -> Work:
        return lambda: (look_up(ids.random_(setup.rows), out), torch.cuda.synchronize())

    tokens = setup.options.prefill_tokens
    ids, out = setup.buffers(tokens)
    begin_table("The rows of a prefill, without a graph. The goal is half of the baseline.")
    for name, lookup in setup.lookups.items():
        works = {name: with_new_ids(lookup)}
        works["`pull_to_device` by that path"] = with_new_ids(setup.tables[name].pull_to_device)
        compare(tokens, times_us(setup.options, works), *works)
        works[name]()
        setup.verify(name, ids, out)


def lookups(options: Options, stack: ExitStack) -> None:
    print(f"{torch.cuda.get_device_name()}, torch {torch.__version__}")
    setup, has_failed = Setup(options, stack), False
    # The table takes long to make, so one part's failure does not end the others.
    for part in direct, ordered, decoding, prefill:
        try:
            part(setup)
        except Exception:
            traceback.print_exc()
            has_failed = True
    if has_failed:
        sys.exit(1)


if __name__ == "__main__":
    sizes = {"mib": 32768, "batch": 256, "prefill_tokens": 8192, "hidden": 4096, "layers": 24}
    harness.main(harness.parser(__doc__, **sizes, chain=50, rounds=5, round_ms=200), lookups)
