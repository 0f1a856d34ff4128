"""The `tcp` path and the cache of hot rows, as Python configures them."""

from __future__ import annotations

import pickle

import mneme
import numpy as np
import pytest


def test_rows_come_by_tcp_and_then_from_the_cache() -> None:
    with mneme.dev(path="tcp", cache_bytes="1MiB") as client:
        table = client.create_table("t", dim=2, optimizer=None)
        keys, rows = np.arange(100), np.arange(200, dtype=np.float32).reshape(100, 2)
        table.push(keys, rows, mode="assign")
        table.seal()
        for _ in range(3):
            assert np.array_equal(table.pull(keys), rows)
        stats = client.cache_stats()
        assert stats["hits"] >= 99 and 0 < stats["bytes"] <= 1 << 20
        assert client.status()["nodes"][0]["tcp"] == "tls"

        with mneme.connect(client.config, tcp="off", path="tcp") as off:
            pickled = pickle.dumps(off)
        with pickle.loads(pickled) as off, pytest.raises(mneme.MnemeError, match='tcp = "off"'):
            off.table("t").pull(keys)
        with pytest.raises(mneme.ConfigError, match="cache_bytes"):
            mneme.connect(client.config, cache_bytes="much")
