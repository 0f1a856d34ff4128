"""Tenants and their quotas through `Client.tenants`."""

import mneme
import numpy as np
import pytest

# What a table of 16 shards and 100 rows of four f32 counts.
FULL = 16 * (12 << 10) + 100 * 64


def test_a_tenant_is_created_limited_and_dropped(own_cluster: mneme.Embedded) -> None:
    tenants = own_cluster.tenants
    tenants.create("red", max_bytes=FULL, weight=3, admins=["ann"])
    table = own_cluster.create_table("red/t", dim=4, optimizer="none")
    table.push(np.arange(100), np.ones((100, 4), np.float32), mode="assign")
    with pytest.raises(mneme.QuotaError) as raised:
        table.push([100], np.ones((1, 4), np.float32), mode="assign")
    error = raised.value
    assert (error.tenant, error.quota, error.retry_after) == ("red", "max_bytes", None)
    assert (error.asked, error.used, error.limit) == (64, FULL, FULL)
    red = tenants.describe("red")
    assert (red["used"]["bytes"], red["limits"]["weight"], red["admins"]) == (FULL, 3, ["ann"])
    assert [tenant["name"] for tenant in tenants.list()] == ["default", "red"]
    with pytest.raises(mneme.InvalidError, match="max_tables"):
        tenants.set("red", max_tables=-1)

    tenants.set("default", rows_per_s=10)
    table.pull(np.arange(100))
    with pytest.raises(mneme.QuotaError) as raised:
        table.pull([1], deadline=0.5)
    assert raised.value.quota == "rows_per_s" and raised.value.retry_after > 1
    own_cluster.drop("red/t")
    tenants.drop("red")
    with pytest.raises(mneme.InvalidError, match="tenant 'red'"):
        tenants.describe("red")


def test_a_restore_that_cannot_finish_keeps_the_table(own_cluster, tmp_path):
    own_cluster.tenants.create("red", max_bytes=FULL)
    table = own_cluster.create_table("red/t", dim=4, optimizer="none")
    table.push(np.arange(100), np.ones((100, 4), np.float32), mode="assign")
    snapshots = own_cluster.snapshots(tmp_path)
    snapshots.create(["red/t"], name="s")
    assert snapshots.restore("s", replace=True)["tables"][0]["table"] == "red/t"
    own_cluster.tenants.set("red", max_bytes=FULL - 3200)
    with pytest.raises(mneme.QuotaError):
        snapshots.restore("s", replace=True, rename={"red/t": "red/t"})
    assert len(table) == 100
    own_cluster.tenants.set("red", max_bytes=2 * FULL)
    snapshots.restore("s", replace=True, rename={"red/t": "red/t"})
    assert own_cluster.table("red/t").pull(np.arange(100)).all()
