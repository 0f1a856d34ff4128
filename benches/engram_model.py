#!/usr/bin/env python3
"""A random Qwen4-Exp model with its n-gram rows in a table, beside the same model with its own.

It compares tokens, tokens a second and memory, and publishes, rolls back and restarts a process
during `generate`. It needs about eight times the table's size in memory, and four times on disk.
"""

from __future__ import annotations

import multiprocessing
import os
import runpy
import statistics
import time
from collections.abc import Sequence
from contextlib import ExitStack
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import harness
import mneme.transformers
import numpy as np
import torch
import transformers
from harness import ROOT, SERVER_CORES, Cluster, Options, row, table

SERVERS = 4
HEADS, WIDTH, VOCAB = 16, 64, 4096
PROMPT_TOKENS, NEW_TOKENS = 16, 8
ROWS_AT_ONCE = 8192
SWITCH_WITHIN_S = 60
PATHS = {"mneme, in place": "local", "mneme, TCP": "tcp"}
LOCAL, MAPPED = "rows in the process", "rows in a mapped checkpoint"

#: Servers are forked from a process that has imported torch, so that they start quickly.
processes = multiprocessing.get_context("forkserver")


def embedding_of(model: Any) -> Any:
    return model.model.layers[1].ple.ple_embedding.ngram_embedding


def save_models(folder: Path, table_bytes: int) -> None:
    """`second` has other rows than `first`, in one tensor, which transformers maps."""
    config = runpy.run_path(str(ROOT / "python/examples/torch/engram_model.py"))["small_config"](
        vocab_size=VOCAB,
        hidden_size=256,
        num_hidden_layers=4,
        layer_types=["linear_attention"] * 3 + ["full_attention"],
        moe_intermediate_size=256,
        shared_expert_intermediate_size=256,
        ple_layer_ids=[2],
        ngram_size=3,
        heads_per_ngram=HEADS // 2,
        ple_embed_dim=HEADS * WIDTH,
        ngram_vocab_size_base=table_bytes // (HEADS * WIDTH * 4),
    )
    torch.manual_seed(0)
    model = transformers.AutoModelForCausalLM.from_config(config)
    rows = embedding_of(model).weight.detach()
    print(f"transformers {transformers.__version__}, torch {torch.__version__}")
    print(f"{(model.num_parameters() - rows.numel()) / 1e6:.1f} M dense parameters")
    print(f"{rows.nbytes >> 20} MiB of rows; a token reads {HEADS} of {WIDTH} f32")
    model.save_pretrained(folder / "first")
    rows.neg_()
    model.save_pretrained(folder / "second", save_original_format=False)


class Model:
    """One instance of the model."""

    def __init__(self, kind: str, folder: Path, config: str) -> None:
        self.table = None
        if kind in PATHS:
            self.table = mneme.connect(config, path=PATHS[kind]).table("ngrams")
            self.model = mneme.transformers.from_pretrained(folder / "first", self.table)
        else:
            saved = folder / ("first" if kind == LOCAL else "second")
            self.model = transformers.AutoModelForCausalLM.from_pretrained(saved)

    def generate(self, seed: int = 0, batch: int = 1, count: int = 8) -> list[list[int]]:
        prompt = torch.tensor(
            np.random.default_rng(seed).integers(1, VOCAB, (batch, PROMPT_TOKENS))
        )
        return self.model.generate(prompt, min_new_tokens=count, max_new_tokens=count).tolist()

    def read_all_rows(self) -> None:
        """Maps every page of the rows, as a long time of serving does."""
        if self.table is None:
            embedding_of(self.model).weight.detach().sum()
        else:
            rows = len(self.table)
            for first in range(0, rows, ROWS_AT_ONCE):
                self.table.pull(np.arange(first, min(rows, first + ROWS_AT_ONCE)))


def serve(calls: Connection, *arguments: Any) -> None:
    """Answers calls, and after "busy" generates between them. A failed lookup ends the process."""
    model, is_busy, texts = Model(*arguments), False, 0
    while True:
        while is_busy and not calls.poll():
            texts += len(model.generate(texts))
        call = calls.recv()
        is_busy |= call == "busy"
        calls.send(texts if call == "busy" else getattr(model, call)())


class Server:
    """A serving process."""

    def __init__(self, stack: ExitStack, *arguments: Any) -> None:
        self.calls, theirs = processes.Pipe()
        self.process = processes.Process(target=serve, args=(theirs, *arguments))
        self.process.start()
        theirs.close()
        stack.callback(self.kill)
        self.call("generate")

    def call(self, name: str) -> Any:
        self.calls.send(name)
        return self.calls.recv()

    def kill(self) -> None:
        self.process.kill()
        self.process.join()


def compare_speed(place: tuple[Path, str], rounds: int) -> None:
    """All models get the same new prompts in each round."""
    models = {kind: Model(kind, *place) for kind in (LOCAL, *PATHS)}
    texts: dict[str, list[Any]] = {kind: [] for kind in models}

    def tokens_per_s(kind: str, batch: int) -> float:
        begun = time.perf_counter()
        texts[kind].append(models[kind].generate(len(texts[kind]), batch, NEW_TOKENS))
        return batch * NEW_TOKENS / (time.perf_counter() - begun)

    table("model", "batch", "tokens", "tokens/s", "ratio, median (quartiles)")
    for batch in (1, 8):
        rates = harness.alternate(rounds, models, tokens_per_s, batch, warm=1)
        if any(own != texts[LOCAL] for own in texts.values()):
            raise SystemExit(f"the generated tokens differ at a batch of {batch}")
        for kind, own in rates.items():
            low, median, high = np.quantile(np.divide(own, rates[LOCAL]), [0.25, 0.5, 0.75])
            ratio = f"{median:.3f} ({low:.3f} to {high:.3f})"
            row(kind, batch, "equal", round(statistics.median(own)), ratio)


def pss_mib(pids: Sequence[Any]) -> int:
    return sum(harness.memory_bytes(pid, "Pss", "smaps_rollup") for pid in pids) >> 20


def compare_memory(place: tuple[Path, str], node: int) -> None:
    table(f"{SERVERS} processes", "PSS after one text, MiB", "after all rows were read")
    for kind in (LOCAL, MAPPED, "mneme, in place"):
        with ExitStack() as stack:
            servers = [Server(stack, kind, *place) for _ in range(SERVERS)]
            pids = [server.process.pid for server in servers] + [node] * (kind in PATHS)
            early = pss_mib(pids)
            for server in servers:
                server.call("read_all_rows")
            row(kind + ", with the node" * (kind in PATHS), early, pss_mib(pids))
    print(f"\nThe node alone has {pss_mib([node])} MiB.")


def switch_versions(place: tuple[Path, str], cluster: Cluster) -> None:
    """After each event all servers must come to generate the tokens of the published rows."""
    table("event, with two busy servers on each path", "texts so far", "failed lookups")
    with ExitStack() as stack:
        servers = [Server(stack, kind, *place) for kind in list(PATHS) * (SERVERS // 2)]
        first, second = servers[0].call("generate"), Model(MAPPED, *place).generate()
        if first == second:
            raise SystemExit("the two versions cannot be told apart by their tokens")

        def check(event: str, wanted: list[list[int]]) -> None:
            until = time.monotonic() + SWITCH_WITHIN_S
            while any(server.call("generate") != wanted for server in servers):
                if time.monotonic() > until:
                    raise SystemExit(f"after the {event} a server generates other tokens")
            row(event, sum(server.call("busy") for server in servers), 0)

        check("start", first)
        # The busy models fill the clients' cores.
        harness.report(cluster.start("engram import ngrams second", SERVER_CORES))
        check("publish", second)
        cluster.run("table rollback ngrams")
        check("rollback", first)
        servers[0].kill()
        servers[0] = Server(stack, "mneme, in place", *place)
        check("kill and restart of a server, which resets its count", first)


def measure(options: Options, stack: ExitStack) -> None:
    torch.set_num_threads(1)
    transformers.logging.disable_progress_bar()
    transformers.logging.set_verbosity_error()
    os.environ["TRANSFORMERS_VERBOSITY"] = "error"
    os.environ.update(OMP_NUM_THREADS="1", HF_HUB_DISABLE_PROGRESS_BARS="1")
    processes.set_forkserver_preload(
        ["transformers.trainer", "transformers.models.qwen4_exp.modeling_qwen4_exp"]
    )
    flags = f"--memory dram:{3 * options.table_mib + 256}MiB --no-console"
    cluster = Cluster(stack, options.mneme, flags)
    cluster.configure(deadline="5s")  # a lookup that waits longer than by default has failed
    save_models(cluster.folder, options.table_mib << 20)
    cluster.run("engram import ngrams first")
    place = cluster.folder, str(cluster.config)
    # First, because this process takes a share of the PSS of all rows that it maps.
    compare_memory(place, cluster.node.pid)
    compare_speed(place, options.rounds)
    switch_versions(place, cluster)


if __name__ == "__main__":
    harness.main(harness.parser(__doc__, table_mib=2048, rounds=120), measure)
