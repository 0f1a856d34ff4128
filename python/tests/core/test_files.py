"""Files of rows, imported by the package itself."""

from __future__ import annotations

import pathlib
from typing import Any

import mneme
import numpy as np
import pytest

VECTORS = np.array([[1, 2], [7, 8], [4, 5]], np.float32)


def npz(folder: pathlib.Path, **arrays: Any) -> pathlib.Path:
    """A file of these arrays beside the vectors."""
    path = folder / "items.npz"
    np.savez(path, embeddings=VECTORS, **arrays)
    return path


def test_rows_come_under_the_ids_of_the_file(
    cluster: mneme.Embedded, name: str, tmp_path: pathlib.Path
) -> None:
    path = npz(tmp_path, item_id=np.array([1, -9, 2], np.int32), year=np.array([1, 2, 3]))
    imported = cluster.import_file(name, path, create=True)
    assert imported == mneme.Imported(name, 3, 24, "mutable", 0, "item_id", ["year"])
    assert cluster.table(name).pull([2, -9]).tolist() == [[4, 5], [7, 8]]
    imported = cluster.import_file(name, str(path), keys="year", seal=True)
    assert (imported.state, imported.key_column) == ("sealed", "year")
    assert cluster.table(name).pull([3]).tolist() == [[4, 5]]


def test_row_ids_of_a_dense_table(
    cluster: mneme.Embedded, name: str, tmp_path: pathlib.Path
) -> None:
    cluster.create_table(name, "dense", 2, rows=4)
    cluster.import_file(name, npz(tmp_path, ids=np.array([3, 0, 2])))
    assert cluster.table(name).pull([0, 1, 2, 3]).tolist() == [[7, 8], [0, 0], [4, 5], [1, 2]]
    with pytest.raises(mneme.OutOfRangeError, match="dense and has 4 rows") as refused:
        cluster.import_file(name, npz(tmp_path, ids=np.array([3, 4, 2])))
    assert (refused.value.key, refused.value.limit, refused.value.table) == (4, 4, name)


def test_refusals_are_the_exceptions_of_the_package(
    cluster: mneme.Embedded, name: str, tmp_path: pathlib.Path
) -> None:
    two = npz(tmp_path, user_id=np.arange(3), item_id=np.arange(3))
    refusals: list[tuple[type[Exception], str, dict[str, Any]]] = [
        (mneme.InvalidError, 'keys="NAME", or no_keys=True', {"create": True}),
        (mneme.NoTableError, "give create=True", {}),
        (mneme.InvalidError, "only one", {"keys": "user_id", "no_keys": True}),
        (mneme.InvalidError, "give seal", {"no_publish": True}),
        (mneme.InvalidError, "dtype", {"dtype": "f12"}),
        (mneme.InvalidError, "'sum' is none of", {"on_duplicate": "sum"}),
    ]
    for error, line, options in refusals:
        with pytest.raises(error, match=line):
            cluster.import_file(name, two, **options)
    with pytest.raises(mneme.FileError, match="gone.npz"):
        cluster.import_file(name, tmp_path / "gone.npz", create=True)
    cluster.import_file(name, two, keys="user_id", create=True, seal=True)
    with pytest.raises(mneme.TableExistsError):
        cluster.import_file(name, two, keys="user_id", create=True)
    with pytest.raises(mneme.TableStateError, match="seal=True publishes"):
        cluster.import_file(name, two, keys="user_id")


def test_rows_move_between_disk_and_memory(
    cluster: mneme.Embedded, name: str, tmp_path: pathlib.Path
) -> None:
    path = npz(tmp_path)
    with pytest.raises(mneme.InvalidError, match="sealed rows"):
        cluster.import_file(name, path, create=True, tier="disk")
    cluster.import_file(name, path, create=True, seal=True, tier="disk")
    for _ in range(2):
        cluster.publish(f"{name}copy", source=name, tier="disk")
    table = cluster.table(f"{name}copy")
    assert table.describe()["tier"] == "disk"
    for tier in ("dram", "disk"):
        table.set(tier=tier, previous_on_disk=True)
        cluster.cluster.wait()
        assert {shard["tier"] for shard in table.describe()["placement"]} == {tier}
        assert table.pull([0, 1, 2]).tolist() == VECTORS.tolist()
