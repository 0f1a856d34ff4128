#!/usr/bin/env python3
"""Puts and gets of a cache in calls of 64 MiB, beside memcpy, valkey and Mooncake Store.

All run on the loopback of a network namespace of their own. It needs numpy, and the Python
package's library beside the binary. A peer is left out unless it is installed: `valkey-server` on
the PATH, and the package `mooncake-transfer-engine-non-cuda` in this Python.
"""

from __future__ import annotations

import argparse
import importlib.util
import os
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np

ROOT = Path(__file__).resolve().parents[1]
CALL_BYTES = 64 << 20
STORE_BYTES = 1 << 30
SIZES = {"128 KiB": 128 << 10, "2 MiB": 2 << 20, "32 MiB": 32 << 20}
#: The last is too long to come with the answer to its lookup.
SMALL_SIZES = {"256 B": 256, "16 KiB": 16 << 10, "17 KiB": 17 << 10}
SMALL_GETS = 500
#: Gets go round the values of this many calls, so that the processor's caches do not hold them.
CALLS_KEPT = 4
VALKEY_PORT, MOONCAKE_PORT = 6379, 50051

#: Moves the values of some names from or into buffers.
Move = Callable[[list[str], list[Any]], object]
#: A store's name, its put and get, and what deletes values.
Store = tuple[str, Move, Move, Callable[[list[str]], object]]


def start(stack: ExitStack, command: list[Any], **options: Any) -> subprocess.Popen[bytes]:
    process = stack.enter_context(subprocess.Popen(command, **options))
    stack.callback(process.kill)
    return process


def connect(port: int) -> socket.socket:
    for _ in range(200):
        try:
            return socket.create_connection(("127.0.0.1", port))
        except ConnectionRefusedError:
            time.sleep(0.05)
    raise OSError(f"nothing listens on port {port}")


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


def mneme_paths(options: argparse.Namespace, stack: ExitStack, *_: object) -> Iterator[Store]:
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    shutil.copytree(ROOT / "python/package/mneme", folder / "mneme")
    library = options.mneme.resolve().with_name("libmneme_python.so")
    (folder / "mneme/_mneme.abi3.so").symlink_to(library)
    sys.path.insert(0, str(folder))
    import mneme

    line = f"dev --memory dram:2GiB --listen 127.0.0.1:0 --threads {options.threads} --tcp clear"
    command = [options.mneme, *line.split(), "--data", folder / "data", "--log=warn"]
    environment = {**os.environ, "XDG_STATE_HOME": str(folder)}
    node = start(stack, command, env=environment, stdout=subprocess.PIPE)
    config = node.stdout.readline().decode().strip().replace("ready config=", "")
    with mneme.connect(config, deadline=60) as client:
        client.create_cache("kv", STORE_BYTES, shards=1)
    network = {"io_threads": options.threads}
    for name, settings in {
        "mneme, in place": {"path": "local"},
        "mneme, TCP in the clear": {"path": "tcp", "tcp": "clear", **network},
        "mneme, TCP with TLS": {"path": "tcp", "tcp": "tls", **network},
        "mneme, QUIC": {"path": "quic", **network},
    }.items():
        with mneme.connect(config, deadline=60, **settings) as client:
            cache = client.cache("kv")
            yield name, cache.put, cache.get, cache.delete


def valkey(options: argparse.Namespace, stack: ExitStack, *_: object) -> Iterator[Store]:
    """Pipelines on one connection for each thread. Values go straight into their buffers."""
    if shutil.which("valkey-server") is None:
        return
    command = ["valkey-server", "--bind", "127.0.0.1", "--port", str(VALKEY_PORT), "--save", ""]
    start(stack, [*command, "--io-threads", str(options.threads)], stdout=subprocess.DEVNULL)
    links = [stack.enter_context(connect(VALKEY_PORT)) for _ in range(options.threads)]
    for link in links:
        link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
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


def mooncake(_: argparse.Namespace, stack: ExitStack, memory: Any) -> Iterator[Store]:
    found = importlib.util.find_spec("mooncake")
    if found is None:
        return
    os.environ.update(MC_TCP_ENABLE_CONNECTION_POOL="1", GLOG_minloglevel="2", MC_LOG_LEVEL="ERROR")
    master = Path(found.submodule_search_locations[0], "mooncake_master")
    flags = f"--rpc_address=127.0.0.1 --rpc_port={MOONCAKE_PORT} --metrics_host=127.0.0.1"
    start(stack, [master, *flags.split()], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    connect(MOONCAKE_PORT).close()
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    holder = start(stack, [sys.executable, __file__, "--hold-mooncake"], **pipes)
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
        began = time.perf_counter()
        put(batches[-1], values)
        times[0].append(time.perf_counter() - began)
        if len(batches) > CALLS_KEPT:
            delete(batches.pop(0))
    for number in range(CALLS_KEPT + calls):
        memory[1].fill(0)
        began = time.perf_counter()
        get(batches[number % CALLS_KEPT], into)
        times[1].append(time.perf_counter() - began)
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
        began = time.perf_counter()
        get(names, [out])
        times.append(time.perf_counter() - began)
    if not np.array_equal(value, out):
        raise OSError(f"{label} returned other bytes than were put")
    delete(names)
    return statistics.median(times) * 1e6


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    target = Path(os.environ.get("CARGO_TARGET_DIR", "target"))
    stores = {"memcpy": memcpy, "mneme": mneme_paths, "valkey": valkey, "mooncake": mooncake}
    parser.add_argument("--mneme", type=Path, default=target / "release/mneme", help="the binary")
    parser.add_argument("--only", nargs="+", choices=list(stores), default=list(stores))
    parser.add_argument("--calls", type=int, default=7, help="that are timed, for each cell")
    parser.add_argument("--threads", type=int, default=2, help="of servers, and of clients' I/O")
    parser.add_argument("--small", action="store_true", help="time mneme's gets of one small value")
    parser.add_argument("--mtu", type=int, default=9000)
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--hold-mooncake", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.hold_mooncake:
        store = mooncake_store(17777, STORE_BYTES)
        print("ready", flush=True)
        sys.stdin.read()
        store.close()
        return
    if not options.inside:
        # Mooncake's client listens on all addresses.
        at_mtu = str(ROOT / "scripts/at_mtu")
        os.execv(at_mtu, [at_mtu, str(options.mtu), sys.executable, *sys.argv, "--inside"])
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that the servers go
    memory = np.random.default_rng(1).integers(0, 256, (2, CALL_BYTES), np.uint8)
    if options.small:
        print("| us a get |", " | ".join(SMALL_SIZES), "|\n|---|" + "---:|" * len(SMALL_SIZES))
        with ExitStack() as stack:
            for store in mneme_paths(options, stack):
                cells = (f"{get_us(store, size, memory):.0f}" for size in SMALL_SIZES.values())
                print(f"| {store[0]} |", " | ".join(cells), "|", flush=True)
        return
    print("| GB/s |", " | ".join(f"put {size} | get {size}" for size in SIZES), "|")
    print("|---|" + "---:|" * 2 * len(SIZES))
    for name in options.only:
        with ExitStack() as stack:
            is_found = False
            for store in stores[name](options, stack, memory):
                rates = [
                    r for s in SIZES.values() for r in measure(store, s, memory, options.calls)
                ]
                print(f"| {store[0]} |", " | ".join(f"{r:.2f}" for r in rates), "|", flush=True)
                is_found = True
            if not is_found:
                print(f"SKIP {name}: not installed", file=sys.stderr)


if __name__ == "__main__":
    try:
        main()
    except OSError as error:
        sys.exit(f"caches.py: {error}")
