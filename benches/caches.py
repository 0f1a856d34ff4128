#!/usr/bin/env python3
"""Puts and gets of a cache in calls of 64 MiB, beside memcpy, valkey and Mooncake Store.

All run on the loopback of a network namespace of their own. `--threads` are those of servers and of
clients' I/O. The part `small` times mneme's gets of one small value, and `disk` those of a cache
with a disk, beside fio.
"""

from __future__ import annotations

import argparse
import importlib.util
import json
import os
import socket
import statistics
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import harness
import mneme
import numpy as np
from harness import SERVER_CORES, Cluster, Options, row, table, timed

CALL_BYTES = 64 << 20
STORE_BYTES = 1 << 30
SIZES = {"128 KiB": 128 << 10, "2 MiB": 2 << 20, "32 MiB": 32 << 20}
#: The last is too long to come with the answer to its lookup.
SMALL_SIZES = {"256 B": 256, "16 KiB": 16 << 10, "17 KiB": 17 << 10}
SMALL_GETS = 500
#: Gets go round the values of this many calls, so that the processor's caches do not hold them.
CALLS_KEPT = 4
MOONCAKE_PORT = 50051

#: Moves the values of some names from or into buffers.
Move = Callable[[list[str], list[Any]], object]
#: A store's name, its put and get, and what deletes values.
Store = tuple[str, Move, Move, Callable[[list[str]], object]]


def memcpy(*_: object) -> Iterator[Store]:
    free, kept = list(np.ones((CALLS_KEPT + 1, CALL_BYTES), np.uint8)), {}

    def put(names: list[str], values: list[Any]) -> None:
        kept[names[0]] = free.pop(0)
        for place, value in zip(kept[names[0]].reshape(len(names), -1), values):
            np.copyto(place, value)

    def get(names: list[str], into: list[Any]) -> None:
        for place, out in zip(kept[names[0]].reshape(len(names), -1), into):
            np.copyto(out, place)

    yield "`memcpy`", put, get, lambda names: free.append(kept.pop(names[0]))


def mneme_paths(options: Options, stack: ExitStack, *_: object) -> Iterator[Store]:
    config = Cluster(stack, options.mneme, f"--threads {options.threads} --tcp clear").config
    with mneme.connect(config) as client:
        client.create_cache("kv", STORE_BYTES, shards=1)
    network = {"io_threads": options.threads}
    for name, settings in {
        "mneme, in place": {"path": "local"},
        "mneme, TCP in the clear": {"path": "tcp", "tcp": "clear", **network},
        "mneme, TCP with TLS": {"path": "tcp", "tcp": "tls", **network},
        "mneme, QUIC": {"path": "quic", **network},
    }.items():
        with mneme.connect(config, **settings) as client:
            cache = client.cache("kv")
            yield name, cache.put, cache.get, cache.delete


def valkey(options: Options, stack: ExitStack, *_: object) -> Iterator[Store]:
    """Pipelines on one connection for each thread. Values go straight into their buffers."""
    port = harness.Valkey(stack, f"--io-threads {options.threads}").port
    links = [harness.connect(stack, port) for _ in range(options.threads)]
    readers = [stack.enter_context(link.makefile("rb", 256)) for link in links]
    threads = stack.enter_context(ThreadPoolExecutor(options.threads))

    def pipeline(verb: str, index: int, items: list[tuple[str, Any]]) -> None:
        heads = [f"$3\r\n{verb}\r\n${len(name)}\r\n{name}\r\n" for name, _ in items]
        if verb == "SET":
            for head, (_, value) in zip(heads, items):
                links[index].sendall(f"*3\r\n{head}${len(value)}\r\n".encode(), socket.MSG_MORE)
                links[index].sendall(value, socket.MSG_MORE)
                links[index].sendall(b"\r\n")
        else:
            links[index].sendall("".join(f"*2\r\n{head}" for head in heads).encode())
        for _, out in items:
            readers[index].readline()
            if verb == "GET":
                readers[index].readinto(out)
                readers[index].readline()

    def call(verb: str) -> Move:
        def move(names: list[str], buffers: list[Any]) -> None:
            items, count = list(zip(names, buffers)), options.threads
            list(threads.map(lambda i: pipeline(verb, i, items[i::count]), range(count)))

        return move

    yield "valkey", call("SET"), call("GET"), lambda names: call("DEL")(names, names)


def mooncake_store(port: int, segment_bytes: int) -> Any:
    from mooncake.store import MooncakeDistributedStore

    store, master = MooncakeDistributedStore(), f"127.0.0.1:{MOONCAKE_PORT}"
    if store.setup(f"127.0.0.1:{port}", "P2PHANDSHAKE", segment_bytes, 16 << 20, "tcp", "", master):
        raise OSError("Mooncake Store does not start")
    return store


def mooncake(_: Options, stack: ExitStack, memory: Any) -> Iterator[Store]:
    found = importlib.util.find_spec("mooncake")
    if found is None:
        raise OSError("Mooncake Store is not installed: run `make bench ONLY=mooncake`")
    os.environ.update(MC_TCP_ENABLE_CONNECTION_POOL="1", GLOG_minloglevel="2", MC_LOG_LEVEL="ERROR")
    master = Path(found.submodule_search_locations[0], "mooncake_master")
    flags = f"--rpc_address=127.0.0.1 --rpc_port={MOONCAKE_PORT} --metrics_host=127.0.0.1"
    harness.serve(stack, [master, *flags.split()], MOONCAKE_PORT, stderr=subprocess.DEVNULL)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    hold = [sys.executable, __file__, "--hold-mooncake"]
    holder = harness.start(stack, hold, SERVER_CORES, **pipes)
    if not any(line == b"ready\n" for line in holder.stdout):
        raise OSError("Mooncake Store's holder has ended")
    store = mooncake_store(17778, 0)
    stack.callback(store.close)
    store.register_buffer(memory.ctypes.data, memory.nbytes)

    def call(function: Any) -> Move:
        return lambda names, b: function(names, [v.ctypes.data for v in b], [len(v) for v in b])

    def delete(names: list[str]) -> None:
        store.batch_remove(names, True)

    yield "Mooncake Store", call(store.batch_put_from), call(store.batch_get_into), delete


def measure(store: Store, size: int, memory: Any, calls: int) -> list[float]:
    """The median GB/s of puts and of gets. Calls that first touch a store's memory do not count."""
    label, put, get, delete = store
    values, into = (list(half.reshape(-1, size)) for half in memory)
    batches, times = [], ([], [])
    for number in range(CALLS_KEPT + calls):
        batches.append([f"{abs(hash(label))}.{size}.{number}.{n}" for n in range(len(values))])
        times[0].append(timed(put, batches[-1], values))
        if len(batches) > CALLS_KEPT:
            delete(batches.pop(0))
    for number in range(CALLS_KEPT + calls):
        memory[1].fill(0)
        times[1].append(timed(get, batches[number % CALLS_KEPT], into))
        if not np.array_equal(*memory.view(np.uint64)):
            raise OSError(f"{label} returned other bytes than were put")
    for names in batches:
        delete(names)
    return [CALL_BYTES / statistics.median(seconds[CALLS_KEPT:]) / 1e9 for seconds in times]


def get_us(store: Store, size: int, memory: Any) -> float:
    """The median time of a get of one value."""
    label, put, get, delete = store
    names, (value, out), times = [f"{abs(hash(label))}.{size}"], memory[:, :size], []
    put(names, [value])
    out.fill(0)
    for _ in range(SMALL_GETS):
        times.append(timed(get, names, [out]))
    if not np.array_equal(value, out):
        raise OSError(f"{label} returned other bytes than were put")
    delete(names)
    return statistics.median(times) * 1e6


STORES = {"memcpy": memcpy, "mneme": mneme_paths, "valkey": valkey, "mooncake": mooncake}


def large(options: Options, stack: ExitStack) -> None:
    memory = np.random.default_rng(1).integers(0, 256, (2, CALL_BYTES), np.uint8)
    table("GB/s", *(f"{verb} {size}" for size in SIZES for verb in ("put", "get")))
    for name in options.store:
        for store in STORES[name](options, stack, memory):
            pairs = (measure(store, size, memory, options.calls) for size in SIZES.values())
            row(store[0], *(rate for pair in pairs for rate in pair))
        stack.close()


def small(options: Options, stack: ExitStack) -> None:
    memory = np.random.default_rng(1).integers(0, 256, (2, max(SMALL_SIZES.values())), np.uint8)
    table("us per get", *SMALL_SIZES)
    for store in mneme_paths(options, stack):
        row(store[0], *(round(get_us(store, size, memory)) for size in SMALL_SIZES.values()))


def fio_gb_s(folder: Path) -> float:
    """Direct reads of 2 MiB from a file of the cache's size, with as many at once as a call has."""
    job = f"--name=reads --filename=fio --size={STORE_BYTES} --rw=randread --bs=2M --direct=1"
    depth = f"--ioengine=libaio --iodepth={CALL_BYTES // SIZES['2 MiB']}"
    fio = ["fio", *job.split(), *depth.split(), "--output-format=json"]
    report = subprocess.run(fio, cwd=folder, check=True, stdout=subprocess.PIPE).stdout
    return float(json.loads(report)["jobs"][0]["read"]["bw_bytes"]) / 1e9


def disk(options: Options, stack: ExitStack) -> None:
    """Gets of 2 MiB in place. Cold ones go round four times as many values as the memory holds."""
    cluster = Cluster(stack, options.mneme, f"--threads {options.threads} --cache-dir caches")
    client = stack.enter_context(mneme.connect(cluster.config, path="local"))
    memory = np.random.default_rng(1).integers(0, 256, (2, CALL_BYTES), np.uint8)
    values, into = (list(half.reshape(-1, SIZES["2 MiB"])) for half in memory)
    calls = [[f"{call}.{n}" for n in range(len(values))] for call in range(16)]
    plain = client.create_cache("plain", STORE_BYTES // 4, shards=1)
    cold = client.create_cache("cold", STORE_BYTES // 4, disk_bytes=2 * STORE_BYTES, shards=1)
    for names in calls[:2]:
        plain.put(names, values)
    while not all(all(cold.exists(names)) for names in calls):
        for names in calls:
            cold.put(names, values)

    def rate(cache: mneme.Cache, batches: list[list[str]]) -> float:
        times = []
        for names in batches:
            memory[1].fill(0)
            times.append(timed(cache.get, names, into))
            if not np.array_equal(*memory.view(np.uint64)):
                raise OSError("a get has missed, or returned other bytes than were put")
        return CALL_BYTES / statistics.median(times) / 1e9

    def one_round() -> list[float]:
        warm = [rate(cache, calls[:2] * 8) for cache in (plain, cold)]
        rates = [*warm, fio_gb_s(cluster.folder), rate(cold, calls[::-1])]
        return [*rates, rates[1] / rates[0], rates[3] / rates[2]]

    rate(cold, calls)
    os.sync()
    rounds = [one_round() for _ in range(options.calls)]
    table("GB/s without a disk", "warm", "fio", "cold", "warm x without", "cold x fio")
    row(*map(statistics.median, zip(*rounds)))


if __name__ == "__main__":
    parser = harness.parser(__doc__, calls=7, threads=min(2, len(SERVER_CORES)), mtu=9000)
    parser.add_argument("--store", nargs="+", choices=STORES, default=["memcpy", "mneme", "valkey"])
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    if "--hold-mooncake" in sys.argv:
        held = mooncake_store(17777, STORE_BYTES)
        print("ready", flush=True)
        sys.stdin.read()
        held.close()
    elif {"--inside", "--help", "-h"} & set(sys.argv):
        harness.main(parser, large, small, disk)
    else:
        # Mooncake's client listens on all addresses.
        at_mtu = [harness.ROOT / "scripts/at_mtu", str(parser.parse_known_args()[0].mtu)]
        os.execv(at_mtu[0], [*at_mtu, sys.executable, *sys.argv, "--inside"])
