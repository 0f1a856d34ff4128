"""Keys without a row, and the padding key."""

from __future__ import annotations

import pathlib
import re
import urllib.request

import mneme
import numpy as np
import pytest
from nodes import Nodes


@pytest.fixture(scope="module")
def table(cluster: mneme.Embedded) -> mneme.Table:
    """Key 1 has the row [1, 1]; absent ones read 0.25."""
    table = cluster.create_table("missing", dim=2, init="constant:3", default=0.25)
    table.push([1], [[1, 1]], mode="assign")
    return table


def test_the_status_tells_a_default_from_a_row(table: mneme.Table) -> None:
    rows, status = table.pull([1, 999], return_status=True)
    assert rows.tolist() == [[1, 1], [0.25, 0.25]]
    assert status.tolist() == [mneme.Status.FOUND, mneme.Status.DEFAULT]
    assert table.describe()["rows"] == 1


def test_defaults_of_a_call(table: mneme.Table) -> None:
    """One number, one row, or a row for each position: told apart by name, not by shape."""
    assert table.pull([1, 999], default=0.5).tolist() == [[1, 1], [0.5, 0.5]]
    assert table.pull([999, 998], default=[5, 6]).tolist() == [[5, 6], [5, 6]]
    each = [[5, 6], [7, 8]]
    assert table.pull([1, 999], default_rows=each).tolist() == [[1, 1], [7, 8]]
    assert table.pull_async([1, 999], default=[5, 6]).result().tolist() == [[1, 1], [5, 6]]
    rows, status = table.pull_async([1, 999], return_status=True, default_rows=each).result()
    assert (rows.tolist(), status.tolist()) == ([[1, 1], [7, 8]], [1, 2])
    for wrong in (
        {"default": each},
        {"default_rows": [5, 6]},
        {"default": 1, "default_rows": each},
    ):
        with pytest.raises(mneme.InvalidError):
            table.pull([1, 999], **wrong)


def test_missing_keys_can_be_an_error(table: mneme.Table) -> None:
    with pytest.raises(mneme.MissingKeysError) as caught:
        table.pull([999, 1, *range(100, 120)], missing="error")
    assert isinstance(caught.value, LookupError)
    assert (caught.value.total, caught.value.key, len(caught.value.keys)) == (21, 999, 10)
    assert "999" in str(caught.value)


def test_missing_keys_can_be_made(table: mneme.Table) -> None:
    assert table.pull([5], missing="init").tolist() == [[3, 3]]
    assert table.pull([5], missing="error").tolist() == [[3, 3]]
    table.delete([5])
    assert table.pull([5]).tolist() == [[0.25, 0.25]]
    with pytest.raises(mneme.InvalidError, match="default, error, init"):
        table.pull([5], missing="zeros")  # type: ignore[call-overload]


def test_only_absent_keys_are_asked_of_a_node_on_this_host(tmp_path: pathlib.Path) -> None:
    def asked_by(keys: list[int]) -> int:
        def pulled_rows() -> int:
            direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            with direct.open(f"http://{nodes.ready['n0']['http']}/metrics") as page:
                return int(re.findall(rb"^mneme_pulled_rows_total (\d+)", page.read(), re.M)[0])

        before = pulled_rows()
        rows, status = table.pull(keys, missing="init", return_status=True)
        assert rows[:, 0].tolist() == [1 if key < 100 else 3 for key in keys]
        assert (status == mneme.Status.FOUND).all()
        return pulled_rows() - before

    with Nodes(tmp_path, 1) as nodes, mneme.connect(nodes.config, path="local") as client:
        table = client.create_table("t", dim=1, shards=1, init="constant:3", durability="memory")
        table.push(range(100), np.ones((100, 1), np.float32), mode="assign")
        # On a busy host a lease may end, and the node then answers for all keys.
        assert any(asked_by([*range(100), key, key + 1, key]) == 2 for key in range(100, 140, 2))
        assert any(asked_by([key]) == 1 and asked_by([key]) == 0 for key in range(200, 220))
        table.seal()
        table.pull([1])
        with pytest.raises(mneme.TableStateError):
            table.pull([1], missing="init")


def test_the_padding_key(cluster: mneme.Embedded, name: str) -> None:
    options = {"dim": 1, "optimizer": "sgd", "options": {"lr": 1.0}}
    padded = cluster.create_table(f"{name}-padded", padding_key=0, **options)
    pushed = padded.push([0, 1], np.float32([[1], [1]]))
    assert (pushed.rows, pushed.ignored) == (1, 1)
    assert padded.pull([0, 1]).tolist() == [[0], [-1]]
    plain = cluster.create_table(name, **options)
    assert plain.push([0], [1]).ignored == 0
    assert plain.pull([0]).tolist() == [[-1]]
