"""Registered arrays, whether or not the host has an RDMA device."""

import mneme
import numpy as np
import pytest


def test_a_registered_array_is_filled_like_any_other(cluster):
    table = cluster.create_table("registered", dim=2, default=3.0)
    rows = np.zeros((4, 2), "f4")
    with cluster.register(rows) as registration:
        table.pull([1, 2], out=rows[1:3])
    registration.close()
    assert rows[:, 0].tolist() == [0, 3, 3, 0]
    assert registration.fault is None or "RDMA" in registration.fault
    assert cluster.rdma_stats() == {"rows_read": 0, "rows_rejected": 0, "frames": 0, "fallbacks": 0}


def test_an_array_that_no_pull_could_fill_is_refused(cluster):
    for array in (np.zeros((4, 2), "f4").T, np.frombuffer(bytes(8), "f4")):
        with pytest.raises(mneme.InvalidError, match="C-contiguous and writeable"):
            cluster.register(array)


def test_a_table_can_forbid_rdma_reads(cluster):
    cluster.create_table("unread", rdma_reads=False)
    assert cluster.describe("unread")["rdma_reads"] is False
