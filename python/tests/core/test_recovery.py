"""Tables with missing shards: a look at the others, and their recovery."""

from __future__ import annotations

import pathlib

import mneme
import numpy as np
import pytest


def test_a_damaged_shard_is_left_out_and_recovered(tmp_path: pathlib.Path) -> None:
    with mneme.dev(data=tmp_path) as client:
        table = client.create_table("t", dim=16, shards=4)
        table.push([1000], np.full((1, 16), 7, np.float32), mode="assign")
        table.push(np.arange(100), np.ones((100, 16), np.float32), mode="assign")
    segment = tmp_path / "nodes/node-1/wal/0000000001.segment"
    row = np.full(16, 7, np.float32).tobytes()
    segment.write_bytes(segment.read_bytes().replace(row, bytes(len(row))))

    with mneme.dev(data=tmp_path) as client:
        table = client.table("t")
        with pytest.raises(mneme.UnavailableError, match="table recover default/t"):
            len(table)
        assert 50 < sum(len(keys) for keys, _ in table.scan(partial=True)) < 100
        plan = table.recover()
        assert not plan["recovered"]
        assert [shard["entries_lost"] for shard in plan["shards"]] == [1]
        assert table.describe()["shards_unavailable"] == 1
        assert table.recover(accept_loss=True) == {**plan, "recovered": True}
        assert len(table) == 100
