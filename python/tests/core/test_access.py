"""Who has access, and what calls say about it (I-13)."""

from __future__ import annotations

import os
import pathlib

import mneme
import pytest


def test_access_is_listed_and_what_remains_is_logged(
    caplog: pytest.LogCaptureFixture, tmp_path: pathlib.Path
) -> None:
    with mneme.dev(nodes=1, memory="dram:256MiB") as client:
        client.tenants.create("red", admins=["red/ann"])
        table = client.create_table("red/t", dim=1)
        client.grant("red/t", "red/bob", "write")
        client.grant("red/t", "tenant:red", "read")
        assert [(e["principal"], e["level"], e["reason"]) for e in table.access()] == [
            ("role:admin", "admin", "role"),
            ("red/ann", "admin", "tenant_admin"),
            ("red/bob", "write", "grant"),
            ("tenant:red", "read", "tenant_grant"),
        ]
        assert not caplog.messages
        client.grant("red/t", "red/bob", None)
        client.tenants.set("red", remove_admins=["red/ann"])
        assert caplog.text.count("tenant:red may read table 'red/t'") == 2

        client.create_table("rde/a", dim=1)
        client.create_table("rde/b", dim=1)
        assert caplog.text.count("mneme tenant create rde") == 1

        own, shared = tmp_path / "own", tmp_path / "shared"
        client.snapshots(own).create(table, name="a")
        assert (own / "a.snapshot").stat().st_mode & 0o777 == 0o600
        client.snapshots(own).create(table, name="b", group=os.getgid())
        shared.mkdir()
        client.repositories.add("r", shared, group=os.getgid())
        client.snapshots("r").create(table, name="c")
        for file in (own / "a.snapshot", own / "b.snapshot", shared / "c.snapshot"):
            assert file.stat().st_mode & 0o777 == 0o640
        client.repositories.grant("r", "tenant:red", "read")
        client.repositories.grant("r", "red/bob", None)
        assert "tenant:red may read repository 'r'" in caplog.text
