"""Rows and values: dtypes, shapes, and where they are written."""

from __future__ import annotations

import subprocess
from typing import Any

import ml_dtypes
import mneme
import numpy as np
import pytest
from nodes import MNEME
from programs import environment


@pytest.fixture(scope="module")
def table(cluster: mneme.Embedded) -> mneme.Table:
    """Rows of four f32, of which pushes subtract their gradient."""
    return cluster.create_table("values", dim=4, optimizer="sgd", options={"lr": 1.0})


G = np.arange(8, dtype=np.float32).reshape(2, 4)


@pytest.mark.parametrize(
    ("values", "error", "both"),
    [
        (np.ones((2, 3), "f4"), ValueError, ["(2, 3)", "(2, 4)"]),
        (np.ones((2, 8), "f4"), ValueError, ["(2, 8)", "(2, 4)"]),
        (np.ones(8, "f4"), ValueError, ["(8,)", "(2, 4)"]),
        (np.ones((1, 4), "f4"), ValueError, ["(1, 4)", "(2, 4)"]),
        ([[1, 2, 3], [4, 5, 6]], ValueError, ["(2, 3)", "(2, 4)"]),
        (np.ones((2, 4), "f2"), TypeError, ["float16", "float32"]),
        (np.ones((2, 4), "i4"), TypeError, ["int32", "float32"]),
        ([["a"] * 4] * 2, TypeError, ["float32"]),
    ],
)
def test_what_does_not_fit_is_refused(
    table: mneme.Table, values: Any, error: type[Exception], both: list[str]
) -> None:
    """The error names what was given and what is wanted, and nothing is applied."""
    before = table.pull([1, 2])
    with pytest.raises(error) as caught:
        table.push([1, 2], values)
    assert all(word in str(caught.value) for word in both), caught.value
    np.testing.assert_array_equal(table.pull([1, 2]), before)


def test_any_layout_gives_the_same_rows(table: mneme.Table) -> None:
    """Fortran order, transposed, reversed and big-endian values."""
    for key, values in enumerate(
        [G, np.asfortranarray(G), G.T.copy().T, G[::-1].copy()[::-1], G.astype(">f4")]
    ):
        keys = [100 + 2 * key, 101 + 2 * key]
        table.push(keys, values)
        np.testing.assert_array_equal(table.pull(keys), -G)


def test_numbers_of_numpy_are_rounded_as_those_of_lists(
    cluster: mneme.Embedded, table: mneme.Table, name: str
) -> None:
    """Float64 is what numpy makes when nobody names a dtype."""
    table.push([30, 31], G.astype(np.float64) / 3, mode="assign")
    np.testing.assert_array_equal(table.pull([30, 31]), (G.astype(np.float64) / 3).astype("f4"))
    for beyond in (np.full((1, 4), 1e300), [[1e300] * 4]):
        with pytest.raises(mneme.NotFiniteError, match="outside the range of float32"):
            table.push([30], beyond, mode="assign")
    whole = cluster.create_table(name, dim=2, dtype=np.uint8)
    whole.push([1], np.array([[255.0, 1.0]]), mode="assign")
    assert whole.pull([1]).tolist() == [[255, 1]]
    with pytest.raises(TypeError, match="fractions"):
        whole.push([1], np.array([[0.5, 1.0]]), mode="assign")


def test_out_is_filled_in_place(table: mneme.Table) -> None:
    table.push([20, 21], G, mode="assign")
    out = np.full((3, 2, 4), 9, np.float32)
    assert table.pull([20, 21], out=out[1]).base is out
    np.testing.assert_array_equal(out[1], G)
    assert (out[::2] == 9).all()


@pytest.mark.parametrize(
    ("out", "error", "says"),
    [
        (np.zeros((2, 4)), TypeError, "float64"),
        (np.zeros((2, 4), ">f4"), TypeError, ">f4"),
        (np.zeros((4, 2), "f4"), ValueError, r"\(4, 2\)"),
        (np.zeros((2, 4), "f4").tolist(), TypeError, "list"),
        (np.zeros((4, 2), "f4").T, ValueError, "contiguous"),
        (np.zeros((4, 4), "f4")[::2], ValueError, "contiguous"),
        (np.frombuffer(bytes(32), "f4").reshape(2, 4), ValueError, "read-only"),
    ],
)
def test_out_must_fit(table: mneme.Table, out: Any, error: type[Exception], says: str) -> None:
    with pytest.raises(error, match=says):
        table.pull([1, 2], out=out)


def test_narrow_dtypes_are_pushed_and_pulled(cluster: mneme.Embedded, name: str) -> None:
    """Values in the table's dtype or f32, rows in the table's dtype, or f32 by `out`."""
    for word, dtype in (
        ("f16", np.float16),
        ("bf16", ml_dtypes.bfloat16),
        ("f8e4m3", ml_dtypes.float8_e4m3fn),
        ("f8e5m2", ml_dtypes.float8_e5m2),
        ("i8", np.int8),
        ("u8", np.uint8),
    ):
        table = cluster.create_table(f"{name}-{word}", dim=4, dtype=word, optimizer=None)
        own = G.astype(dtype)
        table.push([1, 2], own, mode="assign")
        pulled = table.pull([1, 2])
        assert pulled.dtype == dtype == table.dtype
        np.testing.assert_array_equal(pulled.view(np.uint8), own.view(np.uint8))
        wide = np.empty((2, 4), np.float32)
        np.testing.assert_array_equal(table.pull([1, 2], out=wide), G)
        table.push([3, 4], G.tolist() if word in ("i8", "u8") else G, mode="assign")
        np.testing.assert_array_equal(table.pull([3, 4]).astype(np.float32), G)


def test_integers_are_not_rounded(cluster: mneme.Embedded, name: str) -> None:
    table = cluster.create_table(name, dim=2, dtype="i8")
    for values, error in (([[1.5, 0]], TypeError), ([[128, 0]], OverflowError)):
        with pytest.raises(error):
            table.push([1], values, mode="assign")


def test_planes_are_fields(cluster: mneme.Embedded, name: str) -> None:
    planes = [("codes", "f8e4m3", 6), ("scale", "f32", 1)]
    table = cluster.create_table(name, planes=planes, optimizer=None)
    rows = np.zeros(2, table.dtype)
    rows["codes"] = np.arange(12).reshape(2, 6)
    rows["scale"] = [[0.5], [2]]
    table.push([7, 8], rows, mode="assign")
    pulled = table.pull([8, 7, 9])
    assert pulled.dtype.itemsize == 10
    assert pulled["scale"].ravel().tolist() == [2, 0.5, 0]
    np.testing.assert_array_equal(pulled["codes"][1].astype(int), range(6))


def test_rows_of_one_element(cluster: mneme.Embedded, name: str) -> None:
    """Duplicates are summed, then one step; one number a key needs no axis of its own."""
    table = cluster.create_table(name, dim=1, optimizer="sgd", options={"lr": 0.5})
    table.push([42], [1.0], mode="assign")
    table.push([42, 42, 42], [0.25, 0.5, 0.125])
    assert table.pull([42]).tolist() == [[0.5625]]


def test_a_value_that_is_not_finite_refuses_the_whole_push(table: mneme.Table) -> None:
    """The whole push is refused, and the key named."""
    table.push([50, 51], G, mode="assign")
    bad = G.copy()
    bad[1, 2] = np.nan
    with pytest.raises(mneme.NotFiniteError) as caught:
        table.push([50, 51], bad)
    assert (caught.value.key, caught.value.index, caught.value.table) == (51, 1, "values")
    np.testing.assert_array_equal(table.pull([50, 51]), G)


def test_subnormals_survive_in_this_thread(table: mneme.Table) -> None:
    """No call leaves the processor flushing subnormals to zero."""
    table.push([60], np.ones((1, 4), "f4"))
    assert np.float32(1e-45) * np.float32(1) != 0


@pytest.mark.parametrize(("dtype", "large"), [("f16", 7e4), ("bf16", 3.4e38), ("f8e4m3", 500)])
@pytest.mark.parametrize("is_mixed", [False, True])
def test_an_assign_that_overflows_is_refused(cluster, name, dtype, large, is_mixed) -> None:
    planes = [("a", "f32" if is_mixed else dtype, 1), ("b", dtype, 1)]
    table = cluster.create_table(name, planes=planes, optimizer=None)
    rows = np.array([[1, np.nan], [np.nan, -large]], np.float32)
    with pytest.raises(mneme.NotFiniteError, match="table's dtype") as caught:
        table.push([5, 6], rows, mode="assign")
    assert (caught.value.key, caught.value.index, len(table)) == (6, 1, 0)
    table.push([5], rows[:1], mode="assign")


def test_a_narrow_table_keeps_small_steps_by_default(cluster, name, tmp_path) -> None:
    def create(suffix, **options):
        options = {"optimizer": "sgd", "durability": "memory", "exist_ok": True} | options
        return cluster.create_table(name + suffix, dim=64, dtype="bf16", **options)

    table = create("")
    table.push([1], np.ones((1, 64)), mode="assign")
    for _ in range(200):
        table.push([1], np.ones((1, 64)), lr=0.001)
    assert table.pull([1]).astype(np.float32).mean() == pytest.approx(0.8, abs=0.03)

    create("-old", rounding="nearest")
    cluster.snapshots(tmp_path).create(f"{name}-old")
    cluster.snapshots(tmp_path).restore(rename=f"{name}-restored")
    restored = cluster.table(f"{name}-restored")
    for own in create("-old"), restored, create("-m", master=True), create("-n", optimizer=None):
        assert own.describe()["rounding"] == "nearest"
    with pytest.raises(mneme.InvalidError, match="rounding"):
        create("-old", rounding="stochastic")


def test_the_command_line_has_the_same_rules_for_narrow_rows(cluster, name) -> None:
    def run(line):
        command = [*MNEME, *line.split()]
        return subprocess.run(command, env=environment(cluster), capture_output=True, text=True)

    run(f"table create {name} --kind hashed --dtype f16 --dim 1 --optimizer sgd").check_returncode()
    assert cluster.describe(name)["rounding"] == "stochastic"
    refused = run(f"push {name} --mode assign --keys 1 --values [[70000]]")
    assert refused.returncode and "70000 is out of range of f16" in refused.stderr
