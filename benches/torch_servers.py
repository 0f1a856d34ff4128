#!/usr/bin/env python3
"""The CPU time of a training step's embeddings, in the trainer and the server together.

The peers are FBGEMM in the trainer, and `torch.distributed.rpc` over TCP without encryption, with
FBGEMM or a `RemoteModule` behind it. The step and its tables are those of torch_step.py.
"""

from __future__ import annotations

import functools
import inspect
import multiprocessing
import os
import sys
import time
import warnings
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import harness
import mneme
import torch
import torch_step
from harness import Options, alternate, ratio, row, spread
from torch import nn
from torch.distributed import autograd, rpc
from torch.distributed.nn import RemoteModule
from torch.distributed.optim import DistributedOptimizer
from torch_step import BATCH, DIM, LR, ROWS, SMALL_BATCH, TABLES

#: Takes the ids, and the gradient of the joined output.
Step = Callable[[torch.Tensor, torch.Tensor], None]

SHAPES = [(SMALL_BATCH, 1), (BATCH, 1), (BATCH, 10)]
FBGEMM, BEHIND_RPC, REMOTE = "FBGEMM", "FBGEMM behind RPC", "`RemoteModule`"
REPLICATED = "collection, two copies on disk"
PEER_OF = {
    "collection, in place": FBGEMM,
    "hashed collection, in place": FBGEMM,
    "`attach`, in place": FBGEMM,
    "collection, TCP with TLS": BEHIND_RPC,
    "the same with `pool_at_nodes`": BEHIND_RPC,
}


class Bags(nn.Module):
    """All tables in one remote module, so that a lookup is one call."""

    def __init__(self) -> None:
        super().__init__()
        bag = functools.partial(nn.EmbeddingBag, ROWS, DIM, mode="sum", sparse=True)
        self.bags = nn.ModuleList(bag() for _ in range(TABLES))

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        return torch.cat([bag(own) for bag, own in zip(self.bags, ids)], 1)


@functools.cache
def fbgemm() -> torch_step.Variant:
    return dict(torch_step.in_fbgemm(is_split=False))[FBGEMM]


awaiting_gradient: list[torch.Tensor] = []


def forward_at_server(ids: torch.Tensor) -> torch.Tensor:
    awaiting_gradient[:] = fbgemm()[0](ids)
    return awaiting_gradient[0].detach()


def backward_at_server(gradient: torch.Tensor) -> None:
    awaiting_gradient.pop().backward(gradient)


def join_rpc(folder: str, rank: int) -> None:
    """Uses TCP alone, as between hosts. TensorPipe would choose shared memory here."""
    os.environ.update(TP_SOCKET_IFNAME="lo", GLOO_SOCKET_IFNAME="lo")
    warnings.filterwarnings("ignore")
    options = rpc.TensorPipeRpcBackendOptions(
        init_method=f"file://{folder}/rpc", _transports=["uv"], _channels=["basic"]
    )
    rpc.init_rpc(["server", "trainer"][rank], rank=rank, world_size=2, rpc_backend_options=options)


def behind_rpc(ids: torch.Tensor, gradient: torch.Tensor) -> None:
    pooled = rpc.rpc_sync("server", forward_at_server, (ids,)).requires_grad_()
    pooled.backward(gradient)
    rpc.rpc_sync("server", backward_at_server, (pooled.grad,))


def remote_module() -> Step:
    bags = RemoteModule("server/cpu", Bags)
    optimizer = DistributedOptimizer(torch.optim.Adagrad, bags.remote_parameters(), lr=LR)

    def step(ids: torch.Tensor, gradient: torch.Tensor) -> None:
        with autograd.context() as context:
            autograd.backward(context, [torch.vdot(bags(ids).flatten(), gradient.flatten())])
            optimizer.step(context)

    return step


def in_mneme(name: str, config: Path) -> torch_step.Variant:
    client = mneme.connect(config, path="local" if "in place" in name else "tcp", busy_poll_us=0)
    if "attach" in name:
        return torch_step.attached(client)
    options = {"kind": "hashed"} if "hashed" in name else {"kind": "dense", "rows": ROWS}
    options |= {"replicas": 2} if name == REPLICATED else {"durability": "memory"}
    prefix = "".join(filter(str.isalpha, name.lower()))
    create = functools.partial(client.create_table, dim=DIM, init="normal:0:0.1", **options)
    # The build that `--before` names may lack both options.
    can_join = "joined" in inspect.signature(mneme.torch.EmbeddingBagCollection).parameters
    tables = {f"t{at}": create(f"{prefix}{at}") for at in range(TABLES)}
    if not can_join:
        return torch_step.in_collection(tables)
    return torch_step.in_joined_collection(tables, pool_at_nodes="pool_at_nodes" in name)


@functools.cache
def step_of(name: str, config: Path) -> Step:
    if name == BEHIND_RPC:
        return behind_rpc
    if name == REMOTE:
        return remote_module()
    variant = fbgemm() if name == FBGEMM else in_mneme(name, config)
    lookup, optimizers = variant

    def step(ids: torch.Tensor, gradient: torch.Tensor) -> None:
        pooled = lookup(ids)
        (torch.cat(pooled, 1) if len(pooled) > 1 else pooled[0]).backward(gradient)
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()

    # Creates every row and its optimizer's state.
    step(torch.arange(ROWS).repeat(TABLES, 1).unsqueeze(2), torch.ones(ROWS, TABLES * DIM))
    return step


def processor_ms(pid: int) -> float:
    """By the clock of `clock_getcpuclockid`, since /proc counts in steps of 10 ms."""
    return time.clock_gettime((~pid << 3) | 2) * 1000


def measure(
    name: str, config: Path, servers: Sequence[int], shape: tuple[int, int], steps: int
) -> tuple[float, float]:
    """Runs in a trainer. Returns the CPU time of a step there, and in the servers."""
    step, gradient = step_of(name, config), torch.randn(shape[0], TABLES * DIM)
    first, *batches = (torch.randint(ROWS, (TABLES, *shape)) for _ in range(1 + steps))
    step(first, gradient)
    begun = [processor_ms(pid) for pid in (os.getpid(), *servers)]
    for ids in batches:
        step(ids, gradient)
    own, *others = (processor_ms(pid) - at for pid, at in zip((os.getpid(), *servers), begun))
    return own / steps, sum(others) / steps


def settle(cores: Sequence[int]) -> int:
    torch.set_num_threads(1)
    for thread in os.listdir("/proc/self/task"):
        os.sched_setaffinity(int(thread), cores)
    return os.getpid()


class Worker:
    """A process that runs functions of this file. It imports `mneme` from `site` if given."""

    def __init__(self, stack: ExitStack, cores: Sequence[int], site: Path | None = None) -> None:
        self.pool = ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))
        own, sys.path = sys.path, [*[str(site)] * bool(site), *sys.path]
        self.pid = self.pool.submit(settle, cores).result()
        sys.path = own
        stack.callback(os.kill, self.pid, 9)


def trainers(options: Options, stack: ExitStack) -> dict[Path, Worker]:
    """A trainer for each build's binary, with that build's Python package."""
    made = {options.mneme: Worker(stack, harness.CLIENT_CORES)}
    if options.before:
        site = harness.python_site(stack, options.before)
        made[options.before] = Worker(stack, harness.CLIENT_CORES, site)
    return made


def steps_of(shape: tuple[int, int], options: Options) -> int:
    return options.steps * (8 if shape[0] == SMALL_BATCH else 1)


def peers(options: Options, stack: ExitStack) -> None:
    workers, server = trainers(options, stack), Worker(stack, harness.SERVER_CORES)
    flags = "--busy-poll-us 0 --memory dram:4GiB"
    clusters = {binary: harness.Cluster(stack, binary, flags) for binary in workers}
    folder = str(clusters[options.mneme].folder)
    both = enumerate((server, workers[options.mneme]))
    for joined in [worker.pool.submit(join_rpc, folder, rank) for rank, worker in both]:
        joined.result()

    def total_ms(variant: tuple[str, Path], shape: tuple[int, int]) -> float:
        name, cluster = variant[0], clusters[variant[1]]
        pids = [] if name == FBGEMM else [cluster.node.pid if name in PEER_OF else server.pid]
        arguments = name, cluster.config, pids, shape, steps_of(shape, options)
        return sum(workers[variant[1]].pool.submit(measure, *arguments).result())

    variants = [(name, options.mneme) for name in (FBGEMM, BEHIND_RPC, REMOTE)]
    variants += [(name, binary) for name in PEER_OF for binary in workers]
    heads = ["speed against its peer", *["the same before"] * bool(options.before)]
    harness.table("batch x ids", "tables", "CPU ms", *heads)
    for shape in SHAPES:
        took = alternate(options.rounds, variants, total_ms, shape, warm=1)
        for name in (FBGEMM, BEHIND_RPC, REMOTE, *PEER_OF):
            cells = [""] * len(workers)
            if name in PEER_OF:
                peer = took[PEER_OF[name], options.mneme]
                cells = [ratio(peer, took[name, binary]) for binary in workers]
            row("{} x {}".format(*shape), name, spread(took[name, options.mneme], 1), *cells)


def replicas(options: Options, stack: ExitStack) -> None:
    workers = trainers(options, stack)
    clusters = {binary: harness.Servers(stack, binary, nodes=2) for binary in workers}

    def nodes_ms(binary: Path, shape: tuple[int, int]) -> float:
        pids = [node.pid for node in clusters[binary].nodes]
        arguments = REPLICATED, clusters[binary].config, pids, shape, steps_of(shape, options)
        return workers[binary].pool.submit(measure, *arguments).result()[1]

    harness.table("batch x ids", "the nodes' CPU ms", *["ratio to before"] * bool(options.before))
    for shape in SHAPES:
        now, *before = alternate(options.rounds, workers, nodes_ms, shape, warm=1).values()
        row("{} x {}".format(*shape), spread(now, 1), *(ratio(now, own) for own in before))


def overlap(options: Options, stack: ExitStack) -> None:
    """The trainer sleeps for 50 ms after each step, as if it waited for a GPU or for data."""
    torch.set_num_threads(1)
    config = harness.Servers(stack, options.mneme, nodes=2).config
    client = stack.enter_context(mneme.connect(config, path="tcp"))
    create = functools.partial(client.create_table, kind="dense", rows=ROWS, dim=DIM, replicas=2)
    tables = {f"t{at}": create(f"t{at}") for at in range(TABLES)}
    bags = mneme.torch.EmbeddingBagCollection(tables, joined=True)

    def step_ms(overlaps: bool, batch: int) -> float:
        optimizer, took = mneme.torch.Optimizer(bags, LR, overlap=overlaps), 0.0
        for ids in torch.randint(ROWS, (options.steps, TABLES, batch, 1)):
            took += harness.timed(lambda ids=ids: bags(dict(zip(tables, ids))).sum().backward())
            took += harness.timed(optimizer.step)
            time.sleep(0.05)
        return (took + harness.timed(optimizer.flush)) / options.steps * 1000

    harness.table("batch", "ms of a step", "with `overlap`")
    for batch in (SMALL_BATCH, BATCH):
        took = alternate(options.rounds, (False, True), step_ms, batch, warm=1)
        row(batch, *(spread(own, 1) for own in took.values()))


if __name__ == "__main__":
    parser = harness.parser(__doc__, steps=4, rounds=5)
    parser.add_argument("--before", type=Path, help="another binary, beside its Python package")
    harness.main(parser, peers, replicas, overlap)
