"""`mneme resp` with real clients, and beside a real valkey."""

import os
import pathlib
import shutil
import socket
import subprocess
import sys

import numpy as np
import pytest
import redis
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

CLIENTS = pathlib.Path(os.environ["MNEME_REDIS_CLIENTS"])


def byte_table(cluster, name, dim, **options):
    return cluster.create_table(name, dim=dim, dtype="u8", durability="memory", **options)


def encode(*words):
    words = [word if isinstance(word, bytes) else str(word).encode() for word in words]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(w), w) for w in words)


def exchange(port, request):
    """All replies to `request`, which is sent whole before any is read."""
    with socket.create_connection(("127.0.0.1", port), 30) as connection:
        connection.sendall(request + encode("QUIT"))
        with connection.makefile("rb") as replies:
            return replies.read()


def output(*command, **options):
    words = [str(word) for word in command]
    return subprocess.run(words, check=True, stdout=subprocess.PIPE, text=True, **options).stdout


PROGRAM = """
import sys, redis
assert redis.__version__.startswith(sys.argv[2])
for protocol in ({}, {"protocol": 2}, {"protocol": 3}):
    with redis.Redis(port=int(sys.argv[1]), client_name="test", **protocol) as r:
        assert r.ping() and r.set("k:1", b"abcd") and r.mset({"k:2": b"efgh", "k:3": b"ijkl"})
        assert r.mget("k:1", "k:9", "k:3") == [b"abcd", None, b"ijkl"]
        assert r.exists("k:1", "k:1", "k:9") == 2 and r.delete("k:1", "k:1", "k:9") == 1
        for transaction in (True, False):
            with r.pipeline(transaction) as pipeline:
                replies = pipeline.get("k:1").set("k:1", b"mnop").get("k:1").unlink("k:1").execute()
                assert replies == [None, True, b"mnop", 1]
        assert r.info()["server_name"] == "mneme" and r.config_get("save") == {}
"""


@pytest.mark.parametrize("version", ["7", "8"])
def test_redis_py(cluster, name, gateway, version):
    byte_table(cluster, name, 4)
    environment = {**os.environ, "PYTHONPATH": str(CLIENTS / f"redis-py-{version}")}
    output(sys.executable, "-c", PROGRAM, gateway("--map", f"k:={name}"), version, env=environment)


@pytest.mark.skipif(not (CLIENTS / "node_modules").exists(), reason="npm is missing")
def test_ioredis(cluster, name, gateway):
    byte_table(cluster, name, 4)
    program = """
    const r = new (require("ioredis"))(Number(process.argv[1]), "127.0.0.1");
    r.multi().set("k:1", "abcd").mget("k:1", "k:2").del("k:1").exec()
        .then((replies) => { console.log(JSON.stringify(replies)); return r.quit(); });
    """
    printed = output("node", "-e", program, gateway("--map", f"k:={name}"), cwd=CLIENTS, timeout=30)
    assert printed == '[[null,"OK"],[null,["abcd",null]],[null,1]]\n'


@pytest.mark.skipif(not shutil.which("valkey-cli"), reason="valkey is missing")
def test_valkey_cli_and_benchmark(cluster, name, gateway):
    table = byte_table(cluster, name, 256, key_type="string")
    port = gateway("--map", f"={name}")
    for more in ([], ["-r", 100, "-P", 16]):
        options = ["-p", port, "-n", 320, "-c", 8, "-d", 256, "--csv", *more]
        printed = output("valkey-benchmark", "-t", "ping,set,get,mset,mget", *options)
        assert len(printed.splitlines()) == 7, printed
    assert len(table) > 90
    assert output("valkey-cli", "-3", "-p", port, "exists", "key:__rand_int__", "x") == "1\n"


KEYS = st.sampled_from(["n:0", "n:1", f"n:{2**64 - 1}", "s:", "s:a", "s:ü\r\n", "p:1", "p:2"])
PAIRS = KEYS.flatmap(
    lambda key: st.tuples(st.just(key), st.binary(min_size=4 * (key[0] != "p"), max_size=4))
)
COMMANDS = st.one_of(
    st.tuples(st.sampled_from(["GET", "get"]), KEYS),
    st.builds(
        lambda command, keys: (command, *keys),
        st.sampled_from(["MGET", "EXISTS", "DEL", "UNLINK"]),
        st.lists(KEYS, max_size=5),
    ),
    PAIRS.map(lambda pair: ("SET", *pair)),
    st.lists(PAIRS, max_size=4).map(lambda pairs: ("MSET", *sum(pairs, ()))),
    st.sampled_from(
        [("PING",), ("PING", "a"), ("ECHO", ""), ("ECHO",), ("SELECT", 0), ("GET", "n:0", "n:1")]
    ),
)
STEPS = st.one_of(
    COMMANDS.map(lambda command: [command]),
    st.sampled_from([[("EXEC",)], [("DISCARD",)]]),
    st.builds(
        lambda commands, end: [("MULTI",), *commands, (end,)],
        st.lists(COMMANDS, max_size=5),
        st.sampled_from(["EXEC", "DISCARD"]),
    ),
)


def test_the_answers_are_those_of_valkey(cluster, name, gateway, valkey):
    byte_table(cluster, f"{name}n", 4)
    byte_table(cluster, f"{name}s", 4, key_type="string")
    byte_table(cluster, f"{name}p", 8)
    port = gateway("--map", *(f"{kind}:={name}{kind}" for kind in "nsp"), "--padded", f"{name}p")

    @settings(
        max_examples=5000 if os.environ.get("MNEME_SOAK") else 150,
        deadline=None,
        derandomize=True,
        database=None,
        suppress_health_check=list(HealthCheck),
    )
    @given(st.sampled_from([2, 3]), st.lists(STEPS, min_size=5, max_size=30))
    def check(protocol, steps):
        commands = [("HELLO", protocol), ("ECHO", "begin"), *sum(steps, [])]
        request = b"".join(encode(*command) for command in commands)
        ours, theirs = (exchange(own, request).split(b"begin", 1)[1] for own in (port, valkey))
        assert ours == theirs

    check()


def test_rows_are_values_and_errors_say_what_to_do(cluster, name, gateway):
    table = cluster.create_table(name, dim=2, default=9, padding_key=0, max_rows=2, shards=1)
    cluster.create_table(f"{name}d", kind="dense", rows=2, dim=1)
    table.push([7], [[1, 2]], mode="assign")
    with redis.Redis(port=gateway()) as r:
        row = np.float32([1, 2]).tobytes()
        assert r.mget(f"{name}:7", f"{name}:8", f"{name}d:2") == [row, None, None]
        for command, says in [
            (("HGET", "a", "b"), "unknown command 'HGET'"),
            (("GET", "7"), "not TABLE:KEY"),
            (("GET", "absent:7"), "'default/absent'"),
            (("GET", f"{name}:x"), f"'x' is not a key of table 'default/{name}'"),
            (("SET", f"{name}:7", "short"), "has 5 B, and a row .* has 8 B"),
            (("MSET", f"{name}:7", bytes(8), f"{name}:8", "short"), "has 5 B"),
            (("SET", f"{name}:7", row, "EX", 5), "no option such as 'EX'"),
            (("SET", f"{name}:0", row), "padding key"),
            (("DEL", f"{name}d:1"), "dense"),
            (("SELECT", 1), "only 0"),
        ]:
            with pytest.raises(redis.ResponseError, match=says):
                r.execute_command(*command)
        assert r.get(f"{name}:7") == row
        with r.pipeline(transaction=False) as pipeline:
            for key in (8, 9, 7):
                pipeline.set(f"{name}:{key}", bytes(8)).get(f"{name}:{key}")
            replies = pipeline.execute(raise_on_error=False)
        assert "max-rows" in str(replies.pop(2))
        assert replies == [True, bytes(8), None, True, bytes(8)]
        cluster.drop(name)
        cluster.create_table(name, dim=2, padding_key=0).push([7], [[1, 2]], mode="assign")
        # Until its mapping is withdrawn, the gateway may read the dropped table.
        assert r.set(f"{name}:8", row) and r.get(f"{name}:7") == row


def test_a_pipeline_larger_than_the_sockets_is_answered(cluster, name, gateway):
    byte_table(cluster, name, 256).push([1], np.full((1, 256), 65, np.uint8), mode="assign")
    replies = exchange(gateway(), encode("GET", f"{name}:{1:0200}") * 60_000)
    assert replies == (b"$256\r\n" + b"A" * 256 + b"\r\n") * 60_000 + b"+OK\r\n"


def test_oversized_requests_are_refused_before_their_bytes_arrive(cluster, name, gateway):
    """I-12."""
    byte_table(cluster, name, 65536)
    port = gateway()
    for request in (b"*99999999999\r\n", b"*1\r\n$2000000\r\n", b"*1\r\n*1\r\n", b"x" * 70_000):
        assert exchange(port, request).startswith(b"-ERR Protocol error")
    assert b"at most 64 MiB" in exchange(port, encode("MGET", *[f"{name}:1"] * 2000))
    assert exchange(port, b"POST / HTTP/1.1\r\nPING\r\n") == b""
    port = gateway("--max-connections", 1)
    with (
        redis.Redis(port=port) as first,
        socket.create_connection(("127.0.0.1", port)) as other,
        other.makefile("rb") as reply,
    ):
        other.sendall(b"PING\r\n")
        assert reply.readline() == b"+PONG\r\n"
        with pytest.raises(redis.ConnectionError, match="max number"):
            first.ping()


def test_other_addresses_need_a_password_and_tls(cluster, name, gateway, tmp_path):
    byte_table(cluster, name, 1)
    (tmp_path / "password").write_text("secret\r\n")
    password = ["--password-file", tmp_path / "password"]
    for options, says in [
        (["--listen", "192.0.2.1:6379", *password], "not a loopback address"),
        (["--listen", "127.0.0.1:0", "--padded", name], "more than 4 u8"),
    ]:
        command = ["mneme", "resp", "--config", cluster.config, *options]
        ended = subprocess.run(command, capture_output=True, text=True, timeout=30)
        assert ended.returncode == 1 and says in ended.stderr and ended.stderr.count("\n") == 1
    cert, key = tmp_path / "cert.pem", tmp_path / "key.pem"
    request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost"
    names = ["-addext", "subjectAltName=DNS:localhost"]
    output("openssl", *request.split(), *names, "-out", cert, "-keyout", key)
    port = gateway(*password, "--tls-cert", cert, "--tls-key", key)
    tls = {"port": port, "ssl": True, "ssl_ca_certs": str(cert), "retry": None}
    for protocol in (2, 3):
        with redis.Redis(password="secret", protocol=protocol, **tls) as r:
            assert r.set(f"{name}:1", "x") and r.get(f"{name}:1") == b"x"
        for wrong in ({}, {"password": "secre"}, {"username": "ann", "password": "secret"}):
            r = redis.Redis(protocol=protocol, **wrong, **tls)
            with r, pytest.raises(redis.AuthenticationError):
                r.get(f"{name}:1")
    refused = exchange(gateway(*password), encode("MULTI") + encode("PING", bytes(5000)))
    assert refused.startswith(b"-NOAUTH") and b"too big request" in refused


def test_a_dev_cluster_has_a_gateway(tmp_path):
    command = ["mneme", "dev", "--data", tmp_path, "--listen=127.0.0.1:0", "--resp=127.0.0.1:0"]
    environment = {**os.environ, "XDG_STATE_HOME": str(tmp_path)}
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as dev:
        try:
            port = next(line for line in dev.stdout if line.startswith("resp ")).split(":")[1]
            create = "mneme table create items --kind hashed --dtype u8 --dim 2"
            output(*create.split(), env=environment)
            with redis.Redis(port=int(port)) as r:
                assert r.set("items:7", "ab") and r.get("items:7") == b"ab"
        finally:
            dev.terminate()
    assert dev.returncode == 0
