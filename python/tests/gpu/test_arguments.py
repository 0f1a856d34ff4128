"""Wrong arguments are refused before anything reaches the stream."""

from __future__ import annotations

import mneme
import numpy as np
import pytest
from driver import Array
from lookups import assert_same_bits, look_up, opened, rows_of, sealed
from mneme import gpu

REFUSED = mneme.InvalidError, TypeError


@pytest.fixture(scope="module")
def table(cluster):
    return sealed(cluster, "arguments", rows_of(1))


CREATIONS = {
    "no source": lambda t: gpu.Lookup([], 1),
    "65 sources": lambda t: gpu.Lookup([t] * 65, 1),
    "a name": lambda t: gpu.Lookup(t.name, 1),
    "no ids": lambda t: gpu.Lookup(t, 0),
    "negative ids": lambda t: gpu.Lookup(t, -1),
    "too many ids": lambda t: gpu.Lookup(t, 2**40),
    "an unknown way": lambda t: gpu.Lookup(t, 1, way="fast"),
    "an unknown missing": lambda t: gpu.Lookup(t, 1, missing="skip"),
    "a negative deadline": lambda t: gpu.Lookup(t, 1, deadline=-1),
    "a window with steps": lambda t: gpu.Lookup(gpu.Source(t, rows=range(0, 9, 2)), 1),
    "a negative window": lambda t: gpu.Lookup(gpu.Source(t, rows=range(-1, 9)), 1),
    "a layer of a table": lambda t: gpu.Lookup(gpu.Source(t, layer=1), 1),
    "an eos of a table": lambda t: gpu.Lookup(gpu.Source(t, eos=1), 1),
}


@pytest.mark.parametrize("case", CREATIONS)
def test_a_wrong_lookup_is_not_made(table, case):
    with pytest.raises(REFUSED):
        CREATIONS[case](table)


def test_tables_that_do_not_fit_are_refused(table, cluster, name):
    strings = cluster.create_table(f"{name}.strings", key_type="string")
    window = cluster.create_table(name)
    with mneme.connect(cluster.config) as other:
        for make in (
            lambda: strings,
            lambda: gpu.Source(window, rows=range(5)),
            lambda: [table, other.table(table.name)],
        ):
            with pytest.raises(mneme.InvalidError):
                gpu.Lookup(make(), 1)


def test_an_unknown_device_is_named(table):
    with pytest.raises(mneme.MnemeError, match="99"):
        gpu.Lookup(table, 1, device=99)


def ids(*shape, dtype=np.int64):
    return Array(np.ones(shape, dtype))


out = Array.garbage
CALLS = {
    "ids on the host": lambda: (np.ones(2, np.int64), out((2, 5)), {}),
    "out on the host": lambda: (ids(2), np.ones((2, 5), np.float32), {}),
    "float ids": lambda: (ids(2, dtype=np.float32), out((2, 5)), {}),
    "short ids": lambda: (ids(2, dtype=np.int16), out((2, 5)), {}),
    "too many ids": lambda: (ids(9), out((9, 5)), {}),
    "ids with gaps": lambda: (ids(2, 4)[:, ::2], out((2, 2, 5)), {}),
    "reversed texts": lambda: (ids(2, 2)[::-1], out((2, 2, 5)), {}),
    "axes that do not fold": lambda: (ids(2, 3, 2)[:, :2], out((2, 2, 2, 5)), {}),
    "too few rows": lambda: (ids(2), out((1, 5)), {}),
    "narrow rows": lambda: (ids(2), out((2, 4)), {}),
    "too few bytes": lambda: (ids(2), out((2, 5), np.uint8), {}),
    "values with gaps": lambda: (ids(2), out((2, 10))[:, ::2], {}),
    "reversed rows": lambda: (ids(2), out((2, 5))[::-1], {}),
    "doubles": lambda: (ids(2), out((2, 5), np.float64), {}),
    "codes of another table": lambda: (ids(2), out((2, 5), np.int8), {}),
    "two dtypes": lambda: (ids(2), out((2, 5)), {"dtype": "float16"}),
    "two planes of one": lambda: (ids(2), (out((2, 5)), out((2, 1))), {}),
    "a list for one source": lambda: ([ids(2)] * 2, [out((2, 5))] * 2, {}),
    "a count on the host": lambda: (ids(2), out((2, 5)), {"count": 1}),
    "a float count": lambda: (ids(2), out((2, 5)), {"count": ids(1, dtype=np.float32)}),
    "two counts": lambda: (ids(2), out((2, 5)), {"count": ids(2)}),
    "last without tokens": lambda: (ids(2), out((2, 5)), {"last": 1}),
    "a text as the stream": lambda: (ids(2), out((2, 5)), {"stream": "main"}),
}


@pytest.mark.parametrize("case", CALLS)
def test_a_wrong_call_leaves_the_lookup_usable(table, stream, case):
    *arrays, options = CALLS[case]()
    with opened(table, 8) as lookup:
        with pytest.raises(REFUSED):
            lookup(*arrays, **{"stream": stream, **options})
        assert_same_bits(look_up(lookup, stream, [3], 5), rows_of(1)[[3]])
        assert lookup.stats()["failures"] == 0


def test_lists_must_have_an_entry_for_each_source(table, stream):
    with opened([table, table]) as lookup:
        one, rows = ids(1), out((1, 5))
        for arrays in (one, rows), ([one], [rows]), ([one, one], [rows]):
            with pytest.raises(REFUSED):
                lookup(*arrays, stream=stream)


def test_names_and_numbers_are_taken_as_pulls_take_them(table, stream):
    with opened(gpu.Source(table, padding_id=2**64 - 1), device="cuda:0") as lookup:
        out = Array.garbage((1, 5))
        lookup(Array([-1]), out, dtype="f32", stream=stream)
        stream.wait()
        assert not out.read().any()
        with pytest.raises(TypeError, match="float64"):
            lookup(Array([1.0], np.float64), out, stream=stream)
        with pytest.raises(TypeError, match="None"):
            lookup(None, out, stream=stream)
