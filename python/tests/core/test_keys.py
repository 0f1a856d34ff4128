"""Which keys are meant by the arrays and lists that users bring."""

from __future__ import annotations

from typing import Any

import mneme
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp


@pytest.fixture(scope="module")
def rows(cluster: mneme.Embedded) -> mneme.Table:
    """Each key's row is the key, in two halves."""
    table = cluster.create_table("keys", dim=2, optimizer=None)
    keys = [0, 1, 2, 3, 4, 2**32 - 1, 2**63, 2**64 - 2, 2**64 - 1]
    table.push(keys, [halves(key) for key in keys], mode="assign")
    return table


def halves(key: int) -> list[float]:
    """A key as two numbers that f32 holds well enough to tell the keys above apart."""
    return [float(key >> 32), float(key & (2**32 - 1))]


def test_signed_keys_are_their_twos_complement(rows: mneme.Table) -> None:
    """-1, 2^64 - 1 and an int32 of -1 are one row."""
    last = np.float32(halves(2**64 - 1))
    for keys in (
        np.array([-1], np.int64),
        np.array([2**64 - 1], np.uint64),
        np.array([-1], np.int32),
        np.array([-1], np.int8),
        [-1],
        [2**64 - 1],
        (2**64 - 1,),
        [np.int64(-1)],
    ):
        np.testing.assert_array_equal(rows.pull(keys, missing="error"), [last])
    np.testing.assert_array_equal(rows.pull([-(2**63)]), np.float32([halves(2**63)]))
    unsigned = np.array([2**32 - 1], np.uint32)
    np.testing.assert_array_equal(rows.pull(unsigned), np.float32([halves(2**32 - 1)]))


@pytest.mark.parametrize(
    ("keys", "error"),
    [
        ([2**64], OverflowError),
        ([-(2**63) - 1], OverflowError),
        (np.array([2**64], object), OverflowError),
        ([1.0], TypeError),
        ([True], TypeError),
        ([np.True_], TypeError),
        ([None], TypeError),
        ([[1.0]], TypeError),
        ([[1, 2], [3]], mneme.InvalidError),
        ([1, [2]], TypeError),
        ([[1], 2], TypeError),
        ([[[[[[[[[1]]]]]]]]], mneme.InvalidError),
        ([1, 2**64 - 1, 2**70], OverflowError),
        ("12", TypeError),
        (5, TypeError),
        (np.array([1.0]), TypeError),
        (np.array([True]), TypeError),
        (np.array(5), TypeError),
        (np.int64(5), TypeError),
        (np.array(["1"]), TypeError),
    ],
)
def test_invalid_keys_are_refused(rows: mneme.Table, keys: Any, error: type[Exception]) -> None:
    with pytest.raises(error):
        rows.pull(keys)
    with pytest.raises(error):
        rows.push(keys, [[0, 0]], mode="assign")


def test_strides_and_byte_orders(rows: mneme.Table) -> None:
    keys = np.array([1, 2, 3, 4], np.uint64)
    low = [1, 2, 3, 4]
    for given_keys, wanted in (
        (keys[::2], low[::2]),
        (keys[::-1], low[::-1]),
        (keys.astype(">u8"), low),
        (keys.astype(">i4"), low),
        (np.frombuffer(b"\0" + keys.tobytes(), np.uint64, offset=1), low),
    ):
        np.testing.assert_array_equal(rows.pull(given_keys)[:, 1], wanted)


def test_keys_of_any_shape(rows: mneme.Table) -> None:
    keys = np.array([[1, 2], [3, 4], [2, 2]])
    pulled = rows.pull(keys)
    assert pulled.shape == (3, 2, 2)
    np.testing.assert_array_equal(pulled[..., 1], keys)
    np.testing.assert_array_equal(rows.pull(keys.T)[..., 1], keys.T)
    with pytest.raises(mneme.InvalidError, match="8 axes"):
        rows.pull(np.zeros([1] * 8, int))


def test_calls_without_keys_succeed(rows: mneme.Table) -> None:
    for keys in ([], np.array([], np.int64), np.zeros((0,), np.uint32)):
        pulled, status = rows.pull(keys, return_status=True)
        assert (pulled.shape, pulled.dtype, status.shape) == ((0, 2), np.float32, (0,))
        assert rows.push(keys, np.zeros((0, 2), np.float32), mode="assign").rows == 0
    assert rows.push([], [], mode="assign") == rows.push([], np.zeros((0, 2), "f4"), "assign")


def test_negative_keys_are_out_of_range_of_a_dense_table(
    cluster: mneme.Embedded, name: str
) -> None:
    """-1 is not the last row."""
    table = cluster.create_table(name, kind="dense", rows=10, dim=1)
    for keys in ([-1], np.array([-1]), [10]):
        with pytest.raises(mneme.OutOfRangeError) as caught:
            table.pull(keys)
        assert isinstance(caught.value, IndexError)
        assert (caught.value.table, caught.value.limit) == (name, 10)
        assert caught.value.key == int(keys[0]) % 2**64


@settings(max_examples=60, deadline=None)
@given(
    hnp.arrays(
        st.sampled_from(
            ["i1", "u1", "<i2", ">u2", "<i4", ">i4", "<u4", "<i8", ">i8", "<u8", ">u8"]
        ),
        hnp.array_shapes(min_dims=1, max_dims=3, min_side=0, max_side=5),
    ),
    st.permutations(range(3)),
)
def test_arrays_are_read_as_numpy_reads_them(keys: Any, axes: list[int]) -> None:
    """The conversion alone: any dtype, order and stride gives what its elements are."""
    from mneme import arrays

    turned = keys.transpose([axis for axis in axes if axis < keys.ndim])[::-1]
    read = arrays.keys(turned)
    assert (read.shape, read.dtype, read.flags.c_contiguous) == (turned.shape, np.uint64, True)
    wanted = [int(key) % 2**64 for key in turned.ravel().tolist()]
    assert read.ravel().tolist() == wanted


KEYS = st.integers(-(2**63), 2**64 - 1) | hnp.from_dtype(np.dtype("i2")) | st.just(2**64 - 1)


@settings(max_examples=60, deadline=None)
@given(st.lists(st.tuples(KEYS, KEYS), max_size=4), st.sampled_from([list, tuple, iter]))
def test_nested_lists_of_any_ints_are_read(keys: Any, form: Any) -> None:
    from mneme import arrays

    wanted = [[int(key) % 2**64 for key in pair] for pair in keys]
    assert arrays.keys(form(keys)).tolist() == wanted


def test_a_list_that_changes_while_it_is_read_gives_the_keys_that_were_there() -> None:
    from mneme import arrays

    class Clearing:
        def __index__(self) -> int:
            keys.clear()
            return 7

    keys: list[Any] = [1, Clearing(), *range(1000)]
    assert arrays.keys(keys).tolist() == [1, 7]
