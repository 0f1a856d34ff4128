"""Tables with several copies of each shard."""

from __future__ import annotations

import pathlib

import mneme
import numpy as np
import pytest


def test_copies_are_made_compared_and_sealed(tmp_path: pathlib.Path) -> None:
    with mneme.dev(nodes=2) as client:
        for wrong, why in [(3, "need 3 nodes"), (0, "at least 1"), (-1, "no number of copies")]:
            with pytest.raises(mneme.InvalidError, match=why):
                client.create_table("t", replicas=wrong)
        table = client.create_table("t", dim=4, shards=2, key_type="string", replicas=2)
        table.push(["a", "b", "c"], np.ones((3, 4), np.float32))
        table.set(min_replicas=2)
        described = table.describe()
        assert (described["replicas"], described["min_replicas"], len(table)) == (2, 2, 3)
        report = table.verify()
        assert report["equal"]
        assert [len(shard["copies"]) for shard in report["shards"]] == [2, 2]

        np.save(tmp_path / "rows.npy", np.ones((5, 4), np.float32))
        client.import_file("s", tmp_path / "rows.npy", create=True, seal=True, replicas=2)
        report = client.table("s").verify()
        assert report["equal"]
        assert [copy["rows"] for copy in report["shards"][0]["copies"]] == [5, 5]
        report = client.table("s").scrub()
        assert report["intact"]
        assert [node["files"] > 0 for node in report["nodes"]] == [True, True]
