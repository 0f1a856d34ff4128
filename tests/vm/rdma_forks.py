"""Forks beside registered memory. Element j of row i of `words` is 16 i + j."""

import os
import subprocess
from pathlib import Path

import mneme
import numpy as np

client = mneme.connect(path="rdma", deadline=60, connect_timeout=30)
words = client.table("words")
# From the heap: it shares its pages with what parent and children write.
out = np.zeros((48, 16), "f4")
beside = np.zeros(48, "f4")


def pull(first: int) -> None:
    keys = np.arange(first, first + 48)
    before = client.rdma_stats()["rows_read"]
    beside[:] = out[:, 0] = -1
    words.pull(keys, out=out)
    assert (out == keys[:, None] * 16 + np.arange(16)).all()
    assert client.rdma_stats()["rows_read"] == before + 48


with client.register(out) as registration:
    assert registration.fault is None, registration.fault
    pull(0)
    for turn in range(1, 4):
        child = os.fork()
        if child == 0:
            pull(1000 * turn)
            registration.close()
            os._exit(0)
        pull(100 * turn)
        assert os.waitpid(child, 0)[1] == 0
        pull(200 * turn)
    for turn in range(100):
        subprocess.run(["true"], check=True)
        pull(turn)
    try:
        out.resize((4800, 16), refcheck=False)
    except ValueError:
        pull(5)
    assert out.shape == (48, 16)
pull(7)
mappings = len(Path("/proc/self/maps").read_text().splitlines())
assert mappings < int(Path("/proc/sys/vm/max_map_count").read_text()) / 10
print("ok")
