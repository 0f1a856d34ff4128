#!/usr/bin/env python3
"""The time of a training step with and without `mneme.torch.prefetch`, on a slow link.

The model has 26 dense tables on one node, and ids that follow Zipf's law. Its dense part sleeps, as
a host does that waits for a GPU. A relay in front of the node delays the bytes of each direction.
"""

from __future__ import annotations

import contextlib
import itertools
import queue
import select
import socket
import statistics
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import harness
from harness import Options, row, spread

TABLES, ROWS, DIM, LR, WARM_STEPS = 26, 100_000, 32, 0.01, 3


def forward(source: socket.socket, target: socket.socket, delay_s: float) -> None:
    """Passes on what one end sends, each piece `delay_s` after it has come."""
    pieces: queue.SimpleQueue[tuple[float, bytes]] = queue.SimpleQueue()

    def send() -> None:
        with contextlib.suppress(OSError):
            for due, piece in iter(pieces.get, (0, b"")):
                time.sleep(max(0, due - time.monotonic()))
                target.sendall(piece)
            target.shutdown(socket.SHUT_WR)

    target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    threading.Thread(target=send, daemon=True).start()
    with contextlib.suppress(OSError):
        while piece := source.recv(1 << 20):
            pieces.put((time.monotonic() + delay_s, piece))
    pieces.put((0, b""))


def relay_datagrams(port: int, node_port: int) -> None:
    """QUIC carries only the calls that set the tables up, so it has no delay."""
    near = socket.socket(type=socket.SOCK_DGRAM)
    near.bind(("127.0.0.1", port))
    by_client: dict[Any, socket.socket] = {}
    while True:
        for ready in select.select([near, *by_client.values()], [], [])[0]:
            datagram, sender = ready.recvfrom(1 << 16)
            if ready is not near:
                near.sendto(datagram, next(own for own in by_client if by_client[own] is ready))
                continue
            if sender not in by_client:
                by_client[sender] = socket.socket(type=socket.SOCK_DGRAM)
            by_client[sender].sendto(datagram, ("127.0.0.1", node_port))


def relay(port: int, node_port: int, delay_us: int) -> None:
    threading.Thread(target=relay_datagrams, args=(port, node_port)).start()
    with socket.create_server(("127.0.0.1", port)) as listener:
        while True:
            near = listener.accept()[0]
            with contextlib.suppress(OSError):
                far = socket.create_connection(("127.0.0.1", node_port))
                for ends in (near, far), (far, near):
                    threading.Thread(target=forward, args=(*ends, delay_us / 1e6)).start()


def distant_client(options: Options, stack: ExitStack) -> Any:
    servers = harness.Servers(stack, options.mneme, nodes=0)
    port, node_port = harness.free_ports(2)
    numbers = map(str, (port, node_port, options.delay_us))
    harness.serve(stack, [sys.executable, __file__, "--relay", *numbers], port)
    line = (
        f"server --catalogue {servers.seeds} --memory dram:{TABLES * ROWS * DIM * 20 + (1 << 28)}"
    )
    line += f" --listen 127.0.0.1:{node_port} --advertise 127.0.0.1:{port} --busy-poll-us 0"
    servers.serve("node", "node", line).stdout.readline()
    return stack.enter_context(mneme.connect(servers.config, path="tcp", deadline=60))


def trainer(client: Any, way: str) -> tuple[Any, Any, Callable[[Any], Any], Any]:
    """A model, its optimizer, its forward pass and its function of ids."""
    options = {"init": "normal:0:0.1", "durability": "memory"}
    if way == "attach":
        bags = (nn.EmbeddingBag(ROWS, DIM, mode="sum", device="meta") for _ in range(TABLES))
        model = nn.ModuleList(bags)
        mneme.torch.attach(model, client, way, save_rows=False, **options)
        return (
            model,
            torch.optim.Adagrad(model.parameters(), LR),
            lambda ids: torch.cat([bag(own) for bag, own in zip(model, ids)], 1),
            lambda ids: dict(zip(model, ids)),
        )
    names = [f"{way}-{at}" for at in range(TABLES)]
    options |= {"rows": ROWS, "dim": DIM}
    tables = {name: client.create_table(name, "dense", **options) for name in names}
    model = mneme.torch.EmbeddingBagCollection(tables, joined=True)
    return (
        model,
        mneme.torch.Optimizer(model, LR),
        lambda ids: model(dict(zip(names, ids))),
        lambda ids: {model: dict(zip(names, ids))},
    )


def steps(options: Options, stack: ExitStack) -> None:
    def step_ms(variant: tuple[str, bool]) -> float:
        model, optimizer, look_up, ids_of = trainers[variant[0]]
        ranks = torch.rand(WARM_STEPS + options.steps + 1, TABLES, options.batch, 1)
        batches, begun = (ROWS ** ranks.double()).long() * 7919 % ROWS, []
        for ids in mneme.torch.prefetch(model, batches, ids_of) if variant[1] else batches:
            begun.append(time.perf_counter())
            pooled = look_up(ids)
            time.sleep(options.dense_ms / 1000)
            pooled.backward(gradient)
            optimizer.step()
            optimizer.zero_grad()
        return statistics.mean(b - a for a, b in itertools.pairwise(begun[WARM_STEPS:])) * 1000

    torch.set_num_threads(1)
    client, gradient = distant_client(options, stack), torch.randn(options.batch, TABLES * DIM)
    trainers = {way: trainer(client, way) for way in ("collection", "attach")}
    variants = list(itertools.product(trainers, (False, True)))
    took = harness.alternate(options.rounds, variants, step_ms, warm=1)
    harness.table("tables", "prefetch", "ms per step", "ratio to the dense part")
    for (way, is_prefetched), own in took.items():
        ratios = [ms / options.dense_ms for ms in own]
        row(way, "yes" if is_prefetched else "no", spread(own, 1), spread(ratios, 2))


if __name__ == "__main__":
    if sys.argv[1:2] == ["--relay"]:
        relay(*map(int, sys.argv[2:]))
    else:
        import mneme.torch
        import torch
        from torch import nn

        numbers = {"batch": 512, "dense_ms": 20, "delay_us": 500, "steps": 20, "rounds": 5}
        harness.main(harness.parser(__doc__, **numbers), steps)
