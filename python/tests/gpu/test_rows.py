"""Every kind of table gives the bits of `Table.pull`, by every way."""

from __future__ import annotations

import ml_dtypes
import mneme
import numpy as np
import pytest
from driver import Array, is_stand_in
from lookups import (
    IS_SOAK,
    assert_same_bits,
    await_way,
    filled,
    look_up,
    opened,
    publish,
    rows_of,
    sealed,
)
from mneme import gpu

BF16, E4M3, E5M2 = ml_dtypes.bfloat16, ml_dtypes.float8_e4m3fn, ml_dtypes.float8_e5m2
FLOATS = np.float32, np.float16, BF16
ALL = np.random.default_rng(0).permutation(256)


def each_way(table, max_ids=256):
    """A lookup for each way of a sealed dense table."""
    for way in "auto", "ordered", "host":
        with opened(table, max_ids, way=way) as lookup:
            await_way(lookup, way)
            yield lookup
            lookup.check()


def finite(dtype, shape, seed=1):
    """Random bits, and so all magnitudes, without NaN and infinity."""
    count = np.prod(shape) * np.dtype(dtype).itemsize
    values = np.random.default_rng(seed).integers(256, size=count, dtype=np.uint8).view(dtype)
    with np.errstate(invalid="ignore"):
        values[~np.isfinite(values.astype(np.float32))] = 1
    return values.reshape(shape)


def assert_decoded(lookup, stream, ids, values):
    for dtype in FLOATS:
        with np.errstate(over="ignore"):
            wanted = values.astype(dtype)
        assert_same_bits(look_up(lookup, stream, ids, values.shape[-1], dtype), wanted)


@pytest.mark.parametrize(
    ("dtype", "dim"),
    [(np.float32, 66), (np.float32, 1), (np.float16, 7), (BF16, 33)]
    + [(E4M3, 13), (E5M2, 8), (np.int8, 3), (np.uint8, 17)],
)
def test_each_dtype_is_copied_and_cast(cluster, name, stream, dtype, dim):
    table = sealed(cluster, name, finite(dtype, (256, dim)))
    pulled = table.pull(ALL)
    for lookup in each_way(table):
        assert_same_bits(look_up(lookup, stream, ALL, dim, dtype), pulled)
        stored = pulled.view(np.uint8)
        assert_same_bits(look_up(lookup, stream, ALL, stored.shape[1], np.uint8), stored)
        assert_decoded(lookup, stream, ALL, pulled.astype(np.float32))


@pytest.mark.parametrize(("shards", "count"), [(2, 2600), (16, 2600), (2, 140_000)])
def test_the_first_and_last_row_of_each_block_is_found(cluster, name, stream, shards, count):
    """A block has 512 of these rows, and a piece of a registration 32,768."""
    if count > 2600 and is_stand_in() and not IS_SOAK:
        pytest.skip("it needs MNEME_SOAK=1")
    shape = {"rows": count, "dim": 1001, "shards": shards, "init": "uniform:1:2"}
    table = cluster.create_table(name, "dense", optimizer=None, durability="memory", **shape)
    table.seal()
    ids = np.array([*range(0, count, 512), *range(511, count, 512), count - 1])
    for lookup in each_way(table, len(ids)):
        assert_same_bits(look_up(lookup, stream, ids, 1001), table.pull(ids))
    cluster.drop(name)


def test_a_lookup_of_many_ids_finds_each(cluster, name, stream):
    rows = rows_of(1, 20_001, 3)
    ids = np.random.default_rng(2).permutation(len(rows))
    for lookup in each_way(sealed(cluster, name, rows), len(ids)):
        assert_same_bits(look_up(lookup, stream, ids, 3), rows[ids])


@pytest.mark.parametrize(("quantize", "dim"), [("int8", 37), ("int4", 38), ("int4", 64)])
def test_quantized_rows_are_decoded_as_a_pull_does(cluster, name, stream, quantize, dim):
    rows = np.random.default_rng(3).normal(size=(256, dim)).astype(np.float32)
    rows[7] = 0.25
    table = publish(cluster, name, rows, quantize=quantize)
    for lookup in each_way(table):
        assert_decoded(lookup, stream, ALL, table.pull(ALL))


def test_a_missing_key_of_a_quantized_table_gives_the_default(cluster, name, stream):
    source = cluster.create_table(f"{name}.source", dim=9, default=0.3, optimizer=None)
    source.push([1, 2], rows_of(4, 2, 9), mode="assign")
    cluster.publish(name, source=source, quantize="int8")
    table = cluster.table(name)
    with opened(table) as lookup:
        assert_decoded(lookup, stream, [2, 99, 1], table.pull([2, 99, 1]))


def e2m1(packed):
    sizes = np.float32([0, 0.5, 1, 1.5, 2, 3, 4, 6])
    codes = np.stack([packed & 15, packed >> 4], -1).reshape(len(packed), -1)
    return np.concatenate([sizes, -sizes])[codes]


SCALED = {
    "fp8 with exponents": ((E4M3, 256), (np.uint8, 8)),
    "fp8 with floats": ((E4M3, 21), (np.float32, 3)),
    "fp8 with bf16": ((E5M2, 15), (BF16, 1)),
    "MXFP4": ((np.uint8, 48), (np.uint8, 3)),
    "NVFP4": ((np.uint8, 24), (E4M3, 3)),
}


@pytest.mark.parametrize("form", SCALED)
def test_weights_are_multiplied_by_their_scales(cluster, name, stream, form):
    (code, codes), (scale, scales) = SCALED[form]
    planes = [("weight", code, codes), ("scale", scale, scales)]
    rows = np.zeros(256, [(plane, dtype, (width,)) for plane, dtype, width in planes])
    random = np.random.default_rng(5)
    rows["weight"] = finite(code, (256, codes))
    if scale == np.uint8:
        rows["scale"] = random.integers(0, 200, (256, scales))
        factors = np.ldexp(np.float32(1), rows["scale"].astype(np.int32) - 127)
    else:
        rows["scale"] = random.normal(size=(256, scales))
        factors = rows["scale"].astype(np.float32)
    weights = e2m1(rows["weight"]) if "FP4" in form else rows["weight"].astype(np.float32)
    values = weights * factors.repeat(weights.shape[1] // scales, 1)
    stored = rows.view(np.uint8).reshape(256, -1)

    table = cluster.create_table(name, "dense", rows=256, planes=planes, optimizer=None, shards=2)
    table.push(np.arange(256), stored if form == "MXFP4" else rows, mode="assign")
    table.seal()
    assert table.pull(ALL).tobytes() == stored[ALL].tobytes()
    for lookup in each_way(table):
        assert_decoded(lookup, stream, ALL, values[ALL])
        assert_same_bits(look_up(lookup, stream, ALL, rows.itemsize, np.uint8), stored[ALL])
        out = Array.garbage((256, codes), code), Array.garbage((256, scales), scale)
        lookup(Array(ALL), out, stream=stream)
        stream.wait()
        assert_same_bits(out[0].read(), rows["weight"][ALL])
        assert_same_bits(out[1].read(), rows["scale"][ALL])


@pytest.mark.parametrize("dtype", [np.int32, np.int64])
@pytest.mark.parametrize("is_sealed", [False, True])
def test_negative_ids_are_keys_of_a_hashed_table(cluster, name, stream, dtype, is_sealed):
    keys = np.array([-1, -2, 0, np.iinfo(dtype).min, np.iinfo(dtype).max], dtype)
    table = cluster.create_table(name, dim=5, default=0.5, optimizer=None)
    table.push(keys, rows_of(6, 5), mode="assign")
    if is_sealed:
        table.seal()
    ids = np.array([*keys, 99, -1], dtype)
    with opened(table) as lookup:
        assert list(lookup.ways) == ["ordered"]
        found = look_up(lookup, stream, ids, 5)
    assert_same_bits(found, table.pull(ids))
    assert_same_bits(found[:5], rows_of(6, 5))


def test_a_replay_sees_each_push(cluster, name, stream):
    table = filled(cluster, name, rows_of(0))
    ids, out = Array([3, 999]), Array.garbage((2, 5))
    with opened(table) as lookup:
        with stream.capture() as graph:
            lookup(ids, out, stream=stream)
        for seed in range(5):
            table.push([3, 999], rows_of(seed, 2), mode="assign")
            graph.run()
            assert_same_bits(out.read(), rows_of(seed, 2))


def test_missing_init_makes_rows(cluster, name, stream):
    table = cluster.create_table(name, dim=5, init="uniform:1:2")
    with opened(table, missing="init") as lookup:
        found = look_up(lookup, stream, [4, 5], 5)
    assert len(table) == 2 and found.min() >= 1
    assert_same_bits(found, table.pull([4, 5]))


def test_missing_error_sets_the_status(cluster, name, stream):
    with opened(cluster.create_table(name, dim=5), missing="error") as lookup:
        assert np.isnan(look_up(lookup, stream, [4], 5)).all()
        with pytest.raises(mneme.MissingKeysError):
            lookup.check()


def test_a_table_on_disk_is_pulled(tmp_path, stream):
    with mneme.dev(memory="dram:256MiB", data=tmp_path, deadline=30) as client:
        table = publish(client, "t", rows_of(7), tier="disk")
        with opened(table) as lookup:
            assert_same_bits(look_up(lookup, stream, ALL, 5), rows_of(7)[ALL])
            assert list(lookup.ways) == ["ordered"]


def test_the_padding_key_gives_zeros(cluster, name, stream):
    wanted = rows_of(8)
    table = sealed(cluster, name, wanted, padding_key=3)
    wanted[3] = 0
    for lookup in each_way(table):
        assert_same_bits(look_up(lookup, stream, ALL, 5), wanted[ALL])


def test_a_window_begins_at_its_first_row(cluster, name, stream):
    source = gpu.Source(sealed(cluster, name, rows_of(9)), rows=range(300, 500), padding_id=-1)
    wanted = rows_of(9)[[300, 0, 499]]
    wanted[1] = 0
    for lookup in each_way(source):
        for dtype in np.int32, np.int64:
            assert_same_bits(look_up(lookup, stream, np.array([0, -1, 199], dtype), 5), wanted)


def test_the_padding_id_of_a_hashed_table_is_not_pulled(cluster, name, stream, way):
    table = cluster.create_table(name, dim=5, init="constant:2")
    with opened(gpu.Source(table, padding_id=-1), missing="init", way=way) as lookup:
        assert look_up(lookup, stream, [-1, -2, -1], 5)[:, 0].tolist() == [0, 2, 0]
    assert len(table) == 1


def test_strided_ids_fill_only_their_part_of_the_output(cluster, name, stream):
    ids = np.random.default_rng(10).integers(1000, size=(6, 2, 7))
    for lookup in each_way(sealed(cluster, name, rows_of(10))):
        for dtype, width in (np.float32, 5), (np.uint8, 20):
            staged = Array.garbage((8, 5, width + 4), dtype)
            wanted = staged.read()
            wanted[:6, :3, 1 : width + 1] = rows_of(10).view(dtype)[ids[:, 1, 2:5]]
            lookup(Array(ids)[:, 1, 2:5], staged[:6, :3, 1 : width + 1], stream=stream)
            stream.wait()
            assert_same_bits(staged.read(), wanted)


def test_ids_may_have_any_number_of_axes_or_be_empty(cluster, name, stream):
    for lookup in each_way(sealed(cluster, name, rows_of(11))):
        for shape in (2, 3, 2, 4), (1,), (0,), (3, 0):
            ids = ALL[: np.prod(shape)].reshape(shape)
            assert_same_bits(look_up(lookup, stream, ids, 5), rows_of(11)[ids])


@pytest.mark.parametrize("dtype", [np.int32, np.int64])
def test_stale_ids_beyond_the_count_give_zeros(cluster, name, stream, dtype):
    for lookup in each_way(sealed(cluster, name, rows_of(12))):
        for shape in (4,), (4, 3):
            for count in 2, 0, -1, 4, 99:
                ids, used = ALL[: np.prod(shape)].reshape(shape).copy(), max(count, 0)
                wanted = rows_of(12)[ids]
                ids[used:], wanted[used:] = 10**9, 0
                pulls = lookup.stats()["pulls"]
                found = look_up(lookup, stream, ids, 5, count=Array([count], dtype))
                assert_same_bits(found, wanted)
                assert used or lookup.stats()["pulls"] == pulls


def test_one_lookup_serves_tables_of_different_ways(cluster, name, stream, way):
    fixed = sealed(cluster, name, rows_of(13))
    trained = filled(cluster, f"{name}.trained", rows_of(14, dim=3).astype(np.float16))
    sources = [fixed, trained, gpu.Source(fixed, rows=range(500, 1000), max_ids=300), trained]
    ids = [ALL[:9], ALL[:12].reshape(3, 4).astype(np.int32), np.arange(300), None]
    wanted = [fixed.pull(ids[0]), trained.pull(ids[1]), rows_of(13)[500:800]]
    out = [Array.garbage(rows.shape, rows.dtype) for rows in wanted]
    with opened(sources, 12, way=way) as lookup:
        found = lookup([*map(Array, ids[:3]), None], [*out, None], stream=stream)
        stream.wait()
        lookup.check()
    assert found == [*out, None]
    for own, rows in zip(out, wanted):
        assert_same_bits(own.read(), rows)


def test_a_lookup_has_up_to_64_sources(cluster, name, stream):
    table = sealed(cluster, name, rows_of(15))
    sources = [gpu.Source(table, rows=range(10 * n, 10 * n + 10)) for n in range(64)]
    for lookup in each_way(sources, 10):
        out = Array.garbage((64, 10, 5))
        lookup([Array(np.arange(10))] * 64, [out[n] for n in range(64)], stream=stream)
        stream.wait()
        assert_same_bits(out.read().reshape(640, 5), rows_of(15)[:640])
