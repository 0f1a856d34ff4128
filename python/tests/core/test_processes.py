"""Forks, pickles, Ctrl-C and process exit."""

from __future__ import annotations

import gc
import multiprocessing
import os
import pickle
import signal
import subprocess
import sys
import time
from typing import Any

import mneme
import numpy as np
import pytest
from programs import environment, freeze, run, start


@pytest.fixture(scope="module")
def table(cluster: mneme.Embedded) -> mneme.Table:
    """Row k is [k, k]."""
    table = cluster.create_table("processes", dim=2, optimizer="sgd", options={"lr": 1.0})
    keys = np.arange(1000)
    table.push(keys, np.repeat(keys, 2).reshape(-1, 2).astype(np.float32), mode="assign")
    return table


def pull_some(table: mneme.Table, first: int) -> list[float]:
    """What a worker does."""
    return [float(table.pull([key])[0, 0]) for key in range(first, first + 50)]


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_workers_pull(table: mneme.Table, method: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Four workers start while the client is connected, and the parent keeps pulling."""
    monkeypatch.syspath_prepend(os.path.dirname(__file__))
    context: Any = multiprocessing.get_context(method)
    table.pull([1])
    with context.Pool(4) as pool:
        asked = [pool.apply_async(pull_some, (table, first)) for first in range(0, 400, 50)]
        assert pull_some(table, 500) == list(range(500, 550))
        for first, answer in zip(range(0, 400, 50), asked):
            assert answer.get(60) == list(range(first, first + 50))
        pool.close()
        pool.join()
    assert pull_some(table, 600) == list(range(600, 650))


def test_a_forked_child_leaves_its_parent_alone(table: mneme.Table) -> None:
    """The child uses the inherited client, drops it, and exits normally."""
    waiting = table.pull_async([1])
    assert waiting.result().tolist() == [[1, 1]]
    for _ in range(5):
        child = os.fork()
        if child == 0:
            code = 1
            try:
                with pytest.raises(mneme.MnemeError, match="forked"):
                    waiting.result()
                assert table.pull_async([3]).result(30).tolist() == [[3, 3]]
                assert table.pull([2]).tolist() == [[2, 2]]
                table._client.close()
                code = 0
            finally:
                os._exit(code)
        assert table.pull([4]).tolist() == [[4, 4]]
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
        assert table.pull([5]).tolist() == [[5, 5]]
        assert table.pull_async([6]).result(30).tolist() == [[6, 6]]


def test_clients_and_tables_are_pickled_by_their_configuration(table: mneme.Table) -> None:
    client, again = pickle.loads(pickle.dumps((table._client, table)))
    with client:
        assert type(client) is mneme.Client
        assert again._client is client
        assert again.pull([8]).tolist() == [[8, 8]]
    with pytest.raises(mneme.MnemeError, match="closed"):
        again.pull([8])
    assert table.pull([8]).tolist() == [[8, 8]]


def test_errors_are_pickled(table: mneme.Table) -> None:
    with pytest.raises(mneme.MissingKeysError) as caught:
        table.pull([5000], missing="error")
    again = pickle.loads(pickle.dumps(caught.value))
    assert (str(again), again.key, again.table) == (str(caught.value), 5000, "processes")


WAITS = """
    import mneme
    client = mneme.connect(deadline=120, path="quic")
    table = client.table("t")
    table.pull([1])
    print("ready", flush=True)
    input()  # the servers have been stopped
    try:
        print("waits", flush=True)
        {call}
    except KeyboardInterrupt:
        print("interrupted", flush=True)
    input()  # they go on
    print(table.pull([1]).tolist(), flush=True)
"""


@pytest.mark.parametrize(
    "call",
    [
        "table.pull([1])",
        "table.pull(range(600_000))",
        "table.push([1], [[0.0]])",
        "table.pull_async([1]).result()",
        "client.status()",
    ],
)
def test_ctrl_c_ends_a_call_that_waits(own_cluster: mneme.Embedded, call: str) -> None:
    """The call ends long before its deadline, and the client stays usable."""
    own_cluster.create_table("t", dim=1, optimizer="sgd")
    servers = own_cluster._process
    with start(own_cluster, WAITS.format(call=call)) as process:
        assert process.stdin is not None and process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        freeze(servers)
        try:
            print(file=process.stdin, flush=True)
            assert process.stdout.readline() == "waits\n"
            time.sleep(0.2)  # it is in the call
            sent = time.monotonic()
            process.send_signal(signal.SIGINT)
            assert process.stdout.readline().startswith("interrupted")
            assert time.monotonic() - sent < (0.5 if "MNEME_SOAK" in os.environ else 30)
        finally:
            servers.send_signal(signal.SIGCONT)
        print(file=process.stdin, flush=True)
        assert process.stdout.readline() == "[[0.0]]\n"
        assert process.wait(60) == 0


def test_the_exit_of_a_forked_child_leaves_the_cluster_running(cluster: mneme.Embedded) -> None:
    """The child runs its exit handlers, and its parent's cluster keeps running."""
    program = """
    import mneme, os, sys
    client = mneme.dev(memory="dram:64MiB")
    table = client.create_table("t", dim=1)
    child = os.fork()
    if child == 0:
        table.pull([1])
        sys.exit(4)
    assert os.waitpid(child, 0)[1] >> 8 == 4
    with mneme.connect(client.config) as another:
        print(another.table("t").pull([1]).tolist())
    print("ends", flush=True)
    """
    ended = run(cluster, program)
    assert (ended.code, ended.out, ended.err) == (0, "[[0.0]]\nends\n", "")


def push_and_return(table: mneme.Table, config: str, how: str) -> None:
    """What a worker does that awaits nothing."""
    if how == "its own client":
        table = mneme.connect(config).table(table.name)
    for key in range(1000):
        table.push_async([key], [[-1.0, -1.0]], mode="add")
    if how == "an error":
        sys.stderr = open(os.devnull, "w")  # noqa: SIM115 (it stays open to the end)
        raise ValueError(how)


@pytest.mark.parametrize("how", ["what it inherits", "its own client", "an error"])
@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_pushes_of_a_worker_arrive(
    cluster: mneme.Embedded, name: str, method: str, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The worker returns with a thousand pushes in flight."""
    monkeypatch.syspath_prepend(os.path.dirname(__file__))
    counted = cluster.create_table(name, dim=2, optimizer=None)
    context: Any = multiprocessing.get_context(method)
    worker = context.Process(target=push_and_return, args=(counted, cluster.config, how))
    worker.start()
    worker.join(60)
    assert worker.exitcode == (1 if how == "an error" else 0)
    assert counted.pull(np.arange(1000)).sum() == -2000


def test_pushes_of_a_client_that_is_gone_arrive(cluster: mneme.Embedded, name: str) -> None:
    """The client is garbage-collected or closed without waiting for its pushes."""
    counted = cluster.create_table(name, dim=1, optimizer=None)
    for closed in (False, True):
        client = mneme.connect(cluster.config)
        table = client.table(name)
        for key in range(1000):
            table.push_async([key], [[1.0]], mode="add")
        if closed:
            client.close()
        del client, table
        gc.collect()
    until = time.monotonic() + 30
    while counted.pull(np.arange(1000)).sum() < 2000:
        assert time.monotonic() < until, "pushes are missing"
    assert counted.pull(np.arange(1000)).sum() == 2000


BEGIN = """
    import mneme, sys, threading
    client = mneme.connect()
    table = client.table("processes")
"""


@pytest.mark.parametrize(
    ("end", "code"),
    [
        ("", 0),
        ("sys.exit(3)", 3),
        ("raise ValueError", 1),
        ("threading.Thread(target=table.pull, args=([1],), daemon=True).start()", 0),
        ("threading.Thread(target=table.pull, args=([1],)).start()", 0),
    ],
)
def test_exit_with_a_push_in_flight(table: mneme.Table, end: str, code: int) -> None:
    """The process exits with its own exit code, and the push has arrived."""
    before = table.pull([900])[0, 0]
    push = '    table.push_async([900], [[1.0, 1.0]])\n    print("ends", flush=True)\n'
    ended = run(table._client, BEGIN + push + f"    {end}\n")  # type: ignore[arg-type]
    assert ended.code == code, ended
    assert table.pull([900])[0, 0] == before - 1


DAEMONS = """
import atexit, contextlib, logging, sys, threading
calls, is_last = threading.Semaphore(0), threading.Event()
# This runs after the exit handlers of mneme, and needs a daemon thread.
atexit.register(lambda: (is_last.set(), threads[0].join()))
import mneme
table = mneme.connect(slow_after=1e-6, path="tcp").table("processes")
def busy(*_):
    return sum(number for number in range(20_000)) * 0
logging.getLogger("mneme").setLevel("INFO")
logging.getLogger("mneme").addFilter(busy)
def serve(has_ended):
    while not has_ended():
        with contextlib.suppress(mneme.MnemeError, TypeError):
            table.pull({})
        calls.release()
    with contextlib.suppress(mneme.MnemeError):
        table.pull([1])
ends = [is_last.is_set, bool, bool, bool]
threads = [threading.Thread(target=serve, args=(own,), daemon=True) for own in ends]
for thread in threads:
    thread.start()
class Last:
    def __del__(self, lock=threading.Lock()):
        # The daemon threads get the GIL while the interpreter finalizes.
        lock.acquire(), lock.acquire(timeout=0.05)
sys.last = Last()
[calls.acquire() for _ in range(20)]
print("ends", flush=True)
"""


@pytest.mark.parametrize("keys", ["[1]", "map(busy, [1])", "range(9)", "['text']"])
def test_exit_with_daemon_threads_in_calls(table: mneme.Table, keys: str) -> None:
    for _ in range(50 if os.environ.get("MNEME_SOAK") else 2):
        ended = run(table._client, DAEMONS.format(keys))  # type: ignore[arg-type]
        assert (ended.code, ended.err) == (0, "")


def test_a_daemon_thread_that_goes_on_pushing_fails_no_exit(table: mneme.Table) -> None:
    program = """
    has_pushed = threading.Event()
    def push():
        with contextlib.suppress(mneme.MnemeError):
            while True:
                table.push_async([901], [[0.0, 0.0]])
                has_pushed.set()
    import contextlib
    threading.Thread(target=push, daemon=True).start()
    has_pushed.wait()
    print("ends", flush=True)
    """
    ended = run(table._client, BEGIN + program)
    assert ended.code == 0, ended


@pytest.mark.parametrize(("outcome", "code"), [("return", 0), ("deadline", 120), ("Ctrl-C", 120)])
def test_exit_while_the_servers_are_silent(own_cluster, outcome: str, code: int) -> None:
    """The process waits for its push, and fails if that is not applied."""
    table = own_cluster.create_table("processes", dim=1, optimizer=None)
    program = f"""
    table.push([1], [[0.0]], mode="add")
    print("ready", flush=True)
    input()  # the servers have been stopped
    table.push_async([1], [[1.0]], mode="add", deadline={1 if outcome == "deadline" else 600})
    timer = threading.Timer(2, print, ["waits"], {{"flush": True}})
    timer.daemon = True
    timer.start()
    """
    with start(own_cluster, BEGIN + program) as process:
        assert process.stdout.readline() == "ready\n"
        freeze(own_cluster._process)
        try:
            print(file=process.stdin, flush=True)
            if outcome != "deadline":
                assert process.stdout.readline() == "waits\n"
            if outcome == "return":
                own_cluster._process.send_signal(signal.SIGCONT)
            elif outcome == "Ctrl-C":
                process.send_signal(signal.SIGINT)
            _, err = process.communicate(timeout=60)
        finally:
            own_cluster._process.send_signal(signal.SIGCONT)
    assert (process.returncode, "was not confirmed" in err) == (code, code != 0), err
    assert code or table.pull([1]) == 1


@pytest.mark.parametrize(
    ("end", "code"),
    [
        ("pass", 120),
        ("os._exit(0)", 120),
        ("os.execlp('true', 'true')", 120),
        ("del client, table, call", 120),
        ("with client: sys.exit(0)", 120),
        ("client.close()", 1),
        ("client.close(force=True)", 0),
        ("call.cancel()", 0),
        ("with contextlib.suppress(mneme.MnemeError): client.flush()", 0),
        ("with contextlib.suppress(mneme.MnemeError): call.result()", 0),
    ],
)
def test_a_failure_that_the_program_has_not_seen_sets_its_status(table, end, code) -> None:
    program = f"""
    import contextlib, os
    call = table.push_async([1], [[float("nan")] * 2])
    print("ends", flush=True)
    {end}
    """
    ended = run(table._client, BEGIN + program)
    assert ended.code == code and (not code or "not finite" in ended.err), ended


WRITERS = """
import asyncio, mneme, multiprocessing, numpy as np, os, signal, sys
async def write_in_a_task(table, part):
    keys = np.arange(20_000) + part * 20_000
    asyncio.create_task(table.push_async(keys, np.ones((20_000, 16)), mode="assign"))
    await asyncio.sleep(0)
def write_in_a_loop(table, part):
    asyncio.run(write_in_a_task(table, part))
def write(part):
    table = mneme.connect(deadline=60).table(sys.argv[1])
    table.push_async(np.arange(20_000) + part * 20_000, np.ones((20_000, 16)), mode="assign")
if __name__ == "__main__" and sys.argv[2] in multiprocessing.get_all_start_methods():
    with multiprocessing.get_context(sys.argv[2]).Pool(2) as pool:
        pool.map(write, range(4))
elif __name__ == "__main__" and sys.argv[2] in ("loop", "loops"):
    tasks = [(mneme.connect(deadline=60).table(sys.argv[1]), part) for part in range(4)]
    if sys.argv[2] == "loop":
        sys.exit(any([write_in_a_loop(*task) for task in tasks]))
    with multiprocessing.get_context("spawn").Pool(2) as pool:
        pool.starmap(write_in_a_loop, tasks)
elif __name__ == "__main__":
    if os.fork() == 0:
        if sys.argv[2] == "handler":
            signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
        from os import _exit
        list(map(write, range(4)))
        if sys.argv[2] == "imported":
            _exit(0)
        if sys.argv[2] == "exec":
            os.execlp("true", "true")
        os._exit(0) if sys.argv[2] == "_exit" else os.kill(os.getpid(), signal.SIGTERM)
        signal.pause()
    print(os.waitstatus_to_exitcode(os.wait()[1]), end="")
"""


@pytest.mark.parametrize(
    ("how", "printed"),
    [(how, "") for how in ("fork", "spawn", "loop", "loops")]
    + [(how, "0") for how in ("_exit", "imported", "exec")]
    + [("kill", "-15"), ("handler", "7")],
)
def test_a_child_that_is_ended_finishes_its_pushes(cluster, name, tmp_path, how, printed) -> None:
    table = cluster.create_table(name, dim=16, optimizer=None, durability="memory")
    (tmp_path / "writers.py").write_text(WRITERS)
    command = [sys.executable, tmp_path / "writers.py", name, how]
    out = subprocess.check_output(command, env=environment(cluster), text=True, timeout=120)
    assert (out, len(table)) == (printed, 80_000)
    cluster.drop(name)


def test_the_embedded_cluster_ends_with_its_parent(cluster: mneme.Embedded) -> None:
    """The cluster also ends if the parent is killed."""
    process = start(
        cluster,
        """
    import mneme, os
    own = mneme.dev(memory="dram:64MiB")
    print(own._process.pid, flush=True)
    os.kill(os.getpid(), 9)
    """,
    )
    assert process.stdout is not None
    child = int(process.stdout.readline())
    process.communicate()
    until = time.monotonic() + 30
    while _lives(child):
        assert time.monotonic() < until, "the cluster outlives its parent"
        time.sleep(0.02)


def _lives(pid: int) -> bool:
    try:
        with open(f"/proc/{pid}/stat") as stat:
            return stat.read().rsplit(")", 1)[1].split()[0] != "Z"
    except FileNotFoundError:
        return False


TOO_LARGE = """
import mneme, numpy as np, os, resource
client = mneme.connect(path="tcp", deadline=60)
wide, narrow = client.table("{name}"), client.table("{name}-narrow")
wide.push_async([1], np.ones((1, 4096)), mode="assign").result()
wide.pull_async([1]).result(), narrow.pull([1])
keys, rows = np.arange(100_000), np.zeros((100_000, 4096), np.float32)
many, out = np.zeros(20_000_000, np.int64), np.zeros((20_000_000, 1), np.int8)
most = np.zeros(100_000_000, np.int32)
pages = int(open("/proc/self/statm").read().split()[0])
resource.setrlimit(resource.RLIMIT_AS, (pages * os.sysconf("SC_PAGE_SIZE") + (400 << 20), -1))
for call in (
    lambda: wide.pull(keys, out=rows),
    lambda: wide.pull_async(keys).result(),
    lambda: client.pull_many({{wide: keys}}, out={{wide: rows}}),
    lambda: client.pull_many_async({{wide: keys}}).result(),
    lambda: client.pull_many({{wide: keys}}, offsets={{wide: keys}}),
    lambda: wide.push(keys, rows, mode="assign"),
    lambda: wide.push(keys, rows, mode="add"),
    lambda: wide.push_async(keys, rows, mode="add").result(),
    lambda: client.push_many({{wide: (keys, rows)}}, mode="add"),
    lambda: narrow.pull(many, out=out),
    lambda: narrow.delete(many),
    lambda: narrow.delete(most),
):
    try:
        call()
    except mneme.OutOfMemoryError:
        print(end=".")
print(wide.pull([1])[0, 0])
print("ends", flush=True)
"""


def test_a_request_that_exceeds_memory_raises(cluster: mneme.Embedded, name: str) -> None:
    cluster.create_table(name, dim=4096, dtype="f16", optimizer=None)
    cluster.create_table(f"{name}-narrow", dim=1, dtype="i8")
    ended = run(cluster, TOO_LARGE.format(name=name))
    assert (ended.code, ended.out) == (0, "." * 12 + "1.0\nends\n"), ended
