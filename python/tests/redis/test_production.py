"""`mneme resp` under pipelines, slow clients, outages, renewals and signals."""

import concurrent.futures
import contextlib
import json
import os
import pathlib
import random
import re
import signal
import socket
import ssl
import subprocess
import time

import mneme
import numpy as np
import pytest
import redis
from test_gateway import byte_table, encode, exchange, output


def wait_until(condition):
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline


def connect(port):
    return socket.create_connection(("127.0.0.1", port), 30)


def receive(connection, wanted):
    with connection.makefile("rb") as replies:
        assert replies.read(len(wanted)) == wanted


def test_any_pipeline_shares_its_calls(cluster, name, gateway):
    table, port = byte_table(cluster, name, 1, shards=2), gateway("--map", f"={name}")
    table.push(np.arange(0, 1000, 2), np.full((500, 1), 65, np.uint8), mode="assign")
    draw, ok = random.Random(1), b"+OK\r\n"

    def mixed(key):
        return draw.choice(
            [
                (f"GET {key}", b"$-1\r\n" if key % 2 else b"$1\r\nA\r\n"),
                (f"SET {key} B", ok),
                (f"DEL {key}", b":%d\r\n" % (1 - key % 2)),
            ]
        )

    def chained(key):
        commands = f"SET {key} C\nGET {key}\nPING\nMULTI\nDEL {key} {key}\nEXEC\nGET {key}"
        return commands, ok + b"$1\r\nC\r\n+PONG\r\n+OK\r\n+QUEUED\r\n*1\r\n:1\r\n$-1\r\n"

    def hot(key):
        return f"SET 1 {key % 10}\nGET 1", ok + b"$1\r\n%d\r\n" % (key % 10)

    with redis.Redis(port=port) as r:
        for step, count, calls in [(mixed, 1000, 3), (chained, 150, 3), (hot, 500, 1)]:
            commands, replies = zip(*map(step, range(count)))
            before = r.info("stats")
            assert exchange(port, "\n".join([*commands, ""]).encode()) == b"".join([*replies, ok])
            more = {field: after - before[field] for field, after in r.info("stats").items()}
            # The pipeline may arrive in two pieces.
            assert calls <= more["mneme_pulls"] + more["mneme_pushes"] <= 2 * calls
        assert (more["keyspace_hits"], more["total_commands_processed"]) == (500, 1002)


def test_one_of_two_racing_deletes_counts_a_row(cluster, name, gateway):
    table = cluster.create_table(name, dim=1, dtype="u8", key_type="string", replicas=2)
    ids, port = [f"id{key}" for key in range(2000)], gateway("--map", f"={name}", "--threads", 2)
    table.push(ids[::2], np.zeros((1000, 1), np.uint8), mode="assign")
    request = b"".join(encode("DEL", id) for id in ids)
    with concurrent.futures.ThreadPoolExecutor() as threads:
        replies = threads.map(exchange, [port] * 2, [request] * 2)
        counts = [np.array(re.findall(rb":(\d)", own), int) for own in replies]
    assert sum(counts).tolist() == [1, 0] * 1000


def test_slow_clients_share_one_budget(cluster, name, gateway):
    """I-12. Without it these would hold 380 MiB."""
    cluster.create_table(name, kind="dense", rows=1, dim=1024, durability="memory")
    port = gateway("--map", f"={name}", "--threads", 2, "--max-buffer-bytes", "32MiB")
    with contextlib.ExitStack() as stack, redis.Redis(port=port) as r:
        idle = stack.enter_context(connect(port))
        idle.sendall(encode("MGET", *[0] * 100))
        receive(idle, b"*100\r\n" + (b"$4096\r\n" + bytes(4096) + b"\r\n") * 100)
        stack.enter_context(connect(port)).sendall(encode("MSET", *[0, bytes(4096)] * 999)[:-1])
        with contextlib.ExitStack() as readers:
            for _ in range(24):
                readers.enter_context(connect(port)).sendall(encode("MGET", *[0] * 4000))
            wait_until(lambda: r.exists(0) and r.info("stats")["evicted_clients"] >= 2)
        assert len(r.mget([0] * 4000)) == 4000
        idle.sendall(b"PING\r\n")
        receive(idle, b"+PONG\r\n")
    status = pathlib.Path(f"/proc/{gateway.process.pid}/status").read_text()
    assert int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) < 250 << 10


def test_scan_and_dbsize_see_every_key_once(cluster, name, gateway):
    numbers = byte_table(cluster, f"{name}n", 1, shards=2)
    strings = byte_table(cluster, f"{name}s", 1, key_type="string", shards=4)
    cluster.create_table(f"{name}d", kind="dense", rows=3, dim=1)
    numbers.push(np.arange(300), np.zeros((300, 1), np.uint8), mode="assign")
    strings.push(["a", "ü", ""], np.zeros((3, 1), np.uint8), mode="assign")
    keys = [f"n:{key}" for key in range(300)] + ["s:a", "s:ü", "s:", "d:0", "d:1", "d:2"]
    mapped = ["--map", *(f"{kind}:={name}{kind}" for kind in "nsdx")]
    with contextlib.ExitStack() as stack:
        first, second, plain = (
            stack.enter_context(redis.Redis(port=gateway(*options), decode_responses=True))
            for options in (mapped, mapped, [])
        )

        def scan(midway=lambda: None):
            cursor, found = first.scan(0, count=7)
            midway()
            while cursor:
                cursor, more = random.choice([first, second]).scan(cursor, count=7)
                found += more
            return found

        assert sorted(scan()) == sorted(keys) and first.dbsize() == len(keys)
        assert sorted(first.scan_iter("[ns]:[2a]")) == ["n:2", "s:a"]
        assert len(list(plain.scan_iter(f"{name}[sd]:*"))) == 6
        assert first.scan(0, _type="hash") == (0, [])
        wait_until(lambda: first.info().get("db0", {}).get("keys") == len(keys))

        def move_rows():
            numbers.push(np.arange(150), mode="delete")
            numbers.compact(wait=True)

        assert set(scan(move_rows)) >= set(keys[150:])
        numbers.seal()
        assert sorted(scan()) == sorted(keys[150:])


def test_a_delete_makes_room_in_a_pipeline_through_two_prefixes(cluster, name, gateway):
    byte_table(cluster, name, 1, max_rows=1, shards=1)
    port = gateway("--map", f"a:={name}", f"b:=default/{name}")
    assert exchange(port, b"SET a:0 x\r\n") == b"+OK\r\n" * 2
    for key in range(20):
        replies = exchange(
            port, b"DEL a:%d\r\nSET a:%d y\r\nGET b:%d\r\n" % (key, key + 1, key + 1)
        )
        assert replies == b":1\r\n+OK\r\n$1\r\ny\r\n+OK\r\n"
    with pytest.raises(mneme.InvalidError, match="padded"):
        byte_table(cluster, f"{name}p", 8)
        byte_table(cluster, f"{name}p", 8, padded=True, exist_ok=True)


def test_a_client_that_never_pauses_is_drained(cluster, name, gateway):
    byte_table(cluster, name, 1)
    with connect(gateway()) as busy, concurrent.futures.ThreadPoolExecutor() as pool:
        command = f"SET {name}:1 x\r\n".encode()
        busy.sendall(command)
        receive(busy, b"+OK\r\n")

        def send():
            with contextlib.suppress(OSError):
                while gateway.process.poll() is None:
                    busy.sendall(command)

        pool.submit(send)
        gateway.process.terminate()
        replies = b"".join(iter(lambda: busy.recv(1 << 16), b""))
        assert replies == b"+OK\r\n" * (len(replies) // 5)
        assert gateway.process.wait(8) == 0


def test_a_table_records_that_it_is_padded(cluster, name, gateway, tmp_path):
    table = byte_table(cluster, name, 8)
    with redis.Redis(port=gateway("--map", f"late:={name}late", f"={name}")) as running:
        assert running.get(1) is None
        with redis.Redis(port=gateway("--padded", name)) as r:
            assert r.set(f"{name}:1", "ab")
        with redis.Redis(port=gateway()) as r:
            assert r.get(f"{name}:1") == b"ab"
            cluster.snapshots(tmp_path).create([name])
            cluster.snapshots(tmp_path).restore(rename={name: f"{name}b"})
            assert r.get(f"{name}b:1") == b"ab"
        wait_until(lambda: running.get(1) == b"ab")
        with pytest.raises(redis.ResponseError, match=f"no table 'default/{name}late'"):
            running.get("late:1")
        assert byte_table(cluster, f"{name}late", 8, padded=True).describe()["padded"]
        assert running.set("late:1", "") and running.get("late:1") == b""
        table.set(padded=False)
        wait_until(lambda: running.get(1) == b"\2\0\0\0ab\0\0")
    with pytest.raises(mneme.InvalidError, match="more than 4 u8"):
        cluster.create_table(f"{name}f", dim=8, padded=True)


def test_renewed_files_are_loaded(gateway, tmp_path):
    password, cert, key = (tmp_path / file for file in ("password", "cert.pem", "key.pem"))

    def renew(word):
        password.write_text(word)
        request = f"req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={word}"
        output("openssl", *request.split(), "-out", cert, "-keyout", key)
        return cert.read_text()

    def logs_in(word):
        client = redis.Redis(port=port, password=word, ssl=True, ssl_cert_reqs="none", retry=None)
        with client, contextlib.suppress(redis.AuthenticationError):
            return client.ping()

    renew("old")
    port = gateway("--password-file", password, "--tls-cert", cert, "--tls-key", key)
    renewed = renew("new")
    wait_until(lambda: ssl.get_server_certificate(("127.0.0.1", port)) == renewed)
    wait_until(lambda: logs_in("new"))
    assert not logs_in("old")
    key.write_text("half written")
    password.write_text("newer")
    wait_until(lambda: logs_in("newer"))


def test_an_outage_says_try_again_and_a_signal_drains(gateway, tmp_path):
    command = ["mneme", "dev", "--data", tmp_path, "--listen=127.0.0.1:0", "--json"]
    environment = {**os.environ, "XDG_STATE_HOME": str(tmp_path)}
    with contextlib.ExitStack() as stack:
        dev = subprocess.Popen(command, stdout=subprocess.PIPE, env=environment)
        stack.enter_context(dev)
        stack.callback(dev.kill)
        config = json.loads(dev.stdout.readline())["config"]
        create = "mneme table create t --kind hashed --dtype u8 --dim 1"
        output(*create.split(), "--config", config)
        port = gateway("--deadline", "1s", "--threads", 1, config=config)
        wait_until(lambda: exchange(port, b"SET t:1 a\r\n") == b"+OK\r\n" * 2)
        dev.send_signal(signal.SIGSTOP)
        os.waitpid(dev.pid, os.WUNTRACED)
        replies = exchange(port, b"SET t:1 b\r\nDEL t:1\r\n" * 50 + b"GET u:1\r\n" * 100)
        assert [line[:9] for line in replies.splitlines()[:-1]] == [b"-TRYAGAIN"] * 200
        dev.send_signal(signal.SIGCONT)
        wait_until(lambda: exchange(port, b"SET t:1 a\r\n") == b"+OK\r\n" * 2)

        idle, busy = (stack.enter_context(connect(port)) for _ in range(2))
        for connection, request in [(idle, b"PING\r\n"), (busy, b"PING\r\nSET t:1 ")]:
            connection.sendall(request)
            receive(connection, b"+PONG\r\n")
        gateway.process.terminate()
        assert idle.recv(1) == b""
        with pytest.raises(ConnectionRefusedError):
            connect(port)
        busy.sendall(b"c\r\nGET t:1\r\n")
        receive(busy, b"+OK\r\n$1\r\nc\r\n")
        assert gateway.process.wait(10) == 0
