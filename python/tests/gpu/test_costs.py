"""What a lookup costs the host: no wait, few launches, and few requests or none."""

from __future__ import annotations

import re
import time

import driver
import mneme
import numpy as np
import pytest
from driver import Array
from lookups import (
    assert_same_bits,
    begin_program,
    client_threads,
    fastest_way,
    opened,
    rows_of,
    run_alone,
    sealed,
)


def whole(lookup, ids, out, stream):
    lookup(ids, out, stream=stream)


def in_two_parts(lookup, ids, out, stream):
    lookup.begin(ids, stream=stream).finish(out, stream=stream)


@pytest.mark.parametrize("way", ["auto", "ordered"])
@pytest.mark.parametrize("call", [whole, in_two_parts])
@pytest.mark.parametrize("tokens", [1, 256])
def test_the_host_runs_ahead_with_three_launches(cluster, name, stream, way, call, tokens):
    rows = rows_of(1, dim=66)
    keys = np.random.default_rng(1).integers(1000, size=(tokens, 48))
    ids, late_ids, out = Array(keys * 0), Array(keys), Array.garbage((tokens, 48, 66))
    with opened(sealed(cluster, name, rows), keys.size, way=way) as lookup:
        with stream.held():
            stream.copy(late_ids, ids)
            call(lookup, ids, out, stream)
            call(lookup, ids, out, stream)
            lookup.check()
            assert lookup.stats()["lookups"] == 0
        stream.wait()
        assert_same_bits(out.read(), rows[keys])
        assert lookup.stats()["lookups"] == 2
        if driver.is_stand_in():
            waits, launches = driver.count("own_waits"), driver.count("launches")
            call(lookup, ids, out, stream)
            assert driver.count("own_waits") == waits
            assert 1 <= driver.count("launches") - launches <= 3


def wake_ups():
    statuses = "".join(client_threads().values())
    return sum(map(int, re.findall(r"^voluntary_ctxt_switches:\s*(\d+)", statuses, re.M)))


def reads_directly(config, name):
    table, stream = begin_program(config, name)
    ids, out = Array([5, 999]), Array.garbage((2, 5))
    with opened(table) as lookup:
        assert list(lookup.ways) == ["direct"]
        with stream.capture() as graph:
            lookup(ids, out, stream=stream)
        before, woken, began = table._client.stats(), wake_ups(), time.monotonic()
        for _ in range(3000):
            graph.run()
        # A timer wakes the lookup's thread 100 times a second.
        assert wake_ups() - woken < 100 + 200 * (time.monotonic() - began)
        assert lookup.stats() == {"lookups": 3000, "pulls": 0, "failures": 0}
        assert table._client.stats() == before
        assert_same_bits(out.read(), rows_of(2)[[5, 999]])


def test_the_direct_way_makes_no_pull_and_wakes_no_thread(cluster, name, stream):
    if fastest_way() != "direct":
        pytest.skip("this GPU cannot register read-only memory")
    run_alone(reads_directly, cluster.config, sealed(cluster, name, rows_of(2)).name)


@pytest.mark.parametrize("tables", [1, 3])
def test_the_ordered_way_makes_one_request_to_each_node(cluster, name, stream, tables):
    def requests():
        return [node["quic_requests"] for node in client.stats()["nodes"].values()]

    names, keys = [f"{name}.{n}" for n in range(tables)], np.arange(100)
    for seed, own in enumerate(names):
        table = cluster.create_table(own, dim=5, optimizer=None, nodes=2, shards=4)
        table.push(keys, rows_of(seed)[keys], mode="assign")
    # The first table serves two sources.
    ids, out = [Array(keys)] * (tables + 1), Array.garbage((tables + 1, len(keys), 5))
    with mneme.connect(cluster.config, path="quic", deadline=30) as client:
        sources = [client.table(own) for own in names]
        with opened([*sources, sources[0]]) as lookup:
            outs = [out[n] for n in range(tables + 1)]
            lookup(ids, outs, stream=stream)
            stream.wait()
            before = requests()
            for _ in range(10):
                lookup(ids, outs, stream=stream)
            stream.wait()
            assert np.subtract(requests(), before).tolist() == [10, 10]
            assert lookup.stats() == {"lookups": 11, "pulls": 11, "failures": 0}
    assert_same_bits(out.read(), np.stack([rows_of(n)[keys] for n in [*range(tables), 0]]))
