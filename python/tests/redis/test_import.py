"""`mneme import` from a Redis URL."""

import subprocess

import mneme
import numpy as np
import pytest
import redis


def test_values_become_rows(cluster, name, valkey):
    rows = np.random.default_rng(1).random((2500, 3), np.float32)
    with redis.Redis(port=valkey) as r:
        r.mset({f"item:{key}": row.tobytes() for key, row in enumerate(rows)} | {"user:1": "x"})
        r.hset("item:hash", "a", 1)
        r.config_set("requirepass", "secret")
    url = f"redis://:secret@127.0.0.1:{valkey}"
    with pytest.raises(mneme.FileError, match=f"^reds://127.0.0.1:{valkey}: a file URL must"):
        cluster.import_file(name, url.replace("redis", "reds"), create=True)
    options = ["--match", "item:*", "--create", "--dtype", "f32", "--config", cluster.config]
    ended = subprocess.run(["mneme", "import", name, url, *options], capture_output=True, text=True)
    printed = ended.stdout + ended.stderr
    assert ended.returncode == 0 and "left out 1 key" in printed and "secret" not in printed
    np.testing.assert_equal(cluster.table(name).pull(np.arange(2500)), rows)
    with pytest.raises(mneme.FileError) as refused:
        cluster.import_file(name, url.replace("secret", "guess"), match="item:*")
    assert "guess" not in str(refused.value)


def test_a_bad_key_or_value_changes_nothing(cluster, name, valkey):
    url, table = f"redis://127.0.0.1:{valkey}", cluster.create_table(name, dim=2, dtype="u8")
    with redis.Redis(port=valkey) as r:
        r.mset({"a:1": "xy", "a:2": "x", "b:1": "xy", "b:x": "xy", "c:1": "xy", "c:01": "yx"})
        r.setrange("e:1", 1 << 20, "x")
    for match, says in [
        ("a:*", "key 'a:2' has a value of 1 B"),
        ("b:*", "key 'b:x' has no decimal number"),
        ("c:*", "redis://127.0.0.1"),
        ("d:*", "no key matches"),
        ("e:*", "no row can hold"),
        ("a:1*", "give `prefix`"),
        (None, "needs a key pattern"),
    ]:
        with pytest.raises(mneme.InvalidError, match=says):
            cluster.import_file(name, url, match=match)
    assert len(table) == 0
    imported = cluster.import_file(name, url, match="a:*", skip_bad_rows=True)
    assert (imported.rows, imported.skipped_rows) == (1, 1)


def test_the_gateway_reads_what_redis_held(cluster, name, valkey, gateway):
    values = {"f:ü": b"", "f:b": b"\r\n\0", "f:": b"1234"}
    with redis.Redis(port=valkey) as r:
        r.mset(values)
    cluster.create_table(name, dim=8, dtype="u8", key_type="string")
    cluster.import_file(name, f"redis://127.0.0.1:{valkey}", match="f:*", padded=True, seal=True)
    with redis.Redis(port=gateway("--map", f"f:={name}")) as r:
        assert r.mget(*values, "f:c") == [*values.values(), None]
