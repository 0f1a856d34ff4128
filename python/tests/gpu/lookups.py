"""What the tests of lookups share: tables, one whole lookup, and programs in their own process."""

from __future__ import annotations

import contextlib
import os
import pathlib
import re
import signal
import subprocess
import sys
import tempfile

import driver
import mneme
import numpy as np
import pytest
from driver import LIBC, Array
from mneme import gpu
from programs import until

IS_SOAK = bool(os.environ.get("MNEME_SOAK"))
READ_ONLY_REGISTRATION = 113
#: When a program is taken to hang. A busy host slows the stand-in down tenfold.
PROGRAM_S = 400


def rows_of(seed, count=1000, dim=5):
    return np.random.default_rng(seed).random((count, dim), np.float32) + 1


def filled(client, name, rows, **options):
    """A mutable dense table."""
    shape = {"rows": len(rows), "dim": rows.shape[1], "dtype": rows.dtype, "optimizer": None}
    table = client.create_table(name, "dense", **{"shards": 4, **shape, **options})
    table.push(np.arange(len(rows)), rows, mode="assign")
    return table


def sealed(client, name, rows, **options):
    table = filled(client, name, rows, **options)
    table.seal()
    return table


def publish(client, name, rows, **options):
    """Makes `rows` the next version of a table."""
    source = filled(client, f"{name}.source", rows, durability="memory")
    client.publish(name, source=source, replace_previous=True, **options)
    client.drop(source.name)
    return client.table(name)


def fastest_way():
    """The way that this GPU should take for a sealed dense table."""
    return "direct" if driver.attribute(READ_ONLY_REGISTRATION) else "ordered"


def await_way(lookup, way="auto"):
    """Waits for the registration of sealed dense tables."""
    until(lambda: set(lookup.ways) == {fastest_way() if way == "auto" else way}, 30)


def opened(sources, max_ids=256, device=0, **options):
    """A lookup that sets its status instead of ending the context."""
    return gpu.Lookup(sources, max_ids, device=device, checked=True, **options)


def look_up(lookup, stream, ids, width, dtype=np.float32, **options):
    """The rows that one lookup writes over garbage. It does not check the status."""
    ids = np.asarray(ids)
    out = Array.garbage((*ids.shape, *np.atleast_1d(width)), dtype)
    lookup(Array(ids), out, stream=stream, **options)
    stream.wait()
    return out.read()


def assert_same_bits(found, wanted):
    assert (found.shape, found.dtype) == (wanted.shape, wanted.dtype)
    np.testing.assert_array_equal(*(np.frombuffer(a.tobytes(), np.uint8) for a in (found, wanted)))


def run_alone(program, *arguments, profile="", **environment):
    """Calls a function in a new process, for a driver's profile or because it ends the context.

    The arguments pass as their `repr`. Returns what the process has printed.
    """
    if profile and not driver.is_stand_in():
        pytest.skip("it needs the stand-in driver")
    line = f"import {program.__module__} as m; m.{program.__name__}(*{arguments!r})"
    environment |= {"MNEME_CUDA_PROFILE": profile, "PYTHONPATH": os.pathsep.join(sys.path)}
    command = [sys.executable, "-X", "faulthandler", "-c", line]
    # A file instead of a pipe, which the servers of a program that has crashed would keep open.
    with tempfile.TemporaryFile("w+") as log:
        options = {"stdout": log, "stderr": log, "start_new_session": True}
        with subprocess.Popen(command, env=os.environ | environment, **options) as process:
            try:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(PROGRAM_S)
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
        log.seek(0)
        said = log.read()
    assert process.returncode == 0, said
    return said


def begin_program(config, name, **options):
    """The table and the stream with which most functions of `run_alone` begin."""
    driver.use_device()
    return mneme.connect(config, **{"deadline": 30, **options}).table(name), driver.Stream()


def client_threads():
    """The content of /proc's `status` for each thread that mneme has started in this process."""
    found = {}
    for task in pathlib.Path("/proc/self/task").iterdir():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            found[int(task.name)] = (task / "status").read_text()
    return {
        thread: text for thread, text in found.items() if re.match("Name:\t(mneme|tokio)", text)
    }


@contextlib.contextmanager
def frozen_client():
    """Stops mneme's threads, as SIGSTOP would, while the stand-in's streams and Python go on.

    Each thread waits in a signal handler, which is `pause`, until another signal comes.
    """

    def is_parked(status):
        return int(re.findall(r"SigBlk:\s*(\w+)", status)[0], 16) >> signal.SIGUSR1 - 1 & 1

    def all_are(parked, number):
        others = [own for own, status in client_threads().items() if is_parked(status) != parked]
        for thread in others:
            LIBC.tgkill(os.getpid(), thread, number)
        return not others

    # Beside the thread of the one lookup, others come and go. They may hold a lock of the driver.
    until(lambda: "".join(client_threads().values()).count("mneme-gpu") == 1)
    LIBC.signal(signal.SIGUSR1, LIBC.pause)
    LIBC.signal(signal.SIGUSR2, LIBC.getpid)
    try:
        until(lambda: all_are(True, signal.SIGUSR1))
        yield
    finally:
        until(lambda: all_are(False, signal.SIGUSR2))
