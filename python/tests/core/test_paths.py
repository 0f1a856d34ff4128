"""Each of the client's ways to pull gives the same bytes and the same errors."""

from __future__ import annotations

from contextlib import ExitStack

import mneme
import numpy as np
import pytest

ROWS, PADDING = 5000, 3
#: A call's first attempt on two paths, reads in place, and with a row cache the general code.
WAYS = [
    {"path": "tcp"},
    {"path": "quic"},
    {"path": "local"},
    {"path": "tcp", "cache_bytes": 1 << 16},
]
TABLES = [
    {"kind": "dense", "rows": ROWS, "dim": 1, "padding_key": PADDING},
    {"kind": "dense", "rows": ROWS, "dim": 70, "dtype": "f16", "shards": 2},
    {"dim": 5, "shards": 8, "padding_key": PADDING, "default": 0.5},
    {"dim": 33, "shards": 1, "default": -1},
]


@pytest.fixture(params=["mutable", "sealed"])
def rows(cluster, name, request):
    """What a pull of each key gives, by table. A hashed table lacks every third key."""
    rows = {}
    for at, options in enumerate(TABLES):
        table = cluster.create_table(f"{name}-{at}", optimizer=None, durability="memory", **options)
        own = np.random.default_rng(at).normal(size=(ROWS, options["dim"])).astype(table.dtype)
        is_stored = np.arange(ROWS) % 3 > (-1 if "rows" in options else 0)
        table.push(np.flatnonzero(is_stored), own[is_stored], mode="assign")
        own[~is_stored] = options.get("default", 0)
        if "padding_key" in options:
            own[PADDING] = 0
        if request.param == "sealed":
            table.seal()
        rows[table.name] = own
    return rows


def outcome(client, keys, out, missing):
    """The rows of the tables that were pulled, and the errors of the others."""
    errors = []
    try:
        client.pull_many(keys, out=out, missing=missing)
    except mneme.MnemeError as error:
        errors = [error, *error.others]
    failed = {own.table: type(own) for own in errors}
    return {name: failed.get(name) or own.tobytes() for name, own in out.items()}


def test_random_calls_give_the_same_on_each_way(cluster, rows):
    random, failures = np.random.default_rng(1), 0
    with ExitStack() as stack:
        clients = [stack.enter_context(mneme.connect(cluster.config, **way)) for way in WAYS]
        for _ in range(100):
            keys, missing, wanted = {}, {}, {}
            for name in map(str, random.permutation([*rows])[: random.integers(1, 5)]):
                count, span = random.choice([0, 1, 1, 2, 9, 60, 700]), random.choice([6, ROWS])
                keys[name] = own = random.integers(span, size=count)
                missing[name] = str(random.choice(["default", "error"], p=[0.8, 0.2]))
                options, wanted[name] = TABLES[[*rows].index(name)], rows[name][own].tobytes()
                lacks = (own % 3 == 0) & (own != options.get("padding_key"))
                if "rows" not in options and missing[name] == "error" and lacks.any():
                    wanted[name] = mneme.MissingKeysError
                elif "rows" in options and count and random.random() < 0.15:
                    own[-1], wanted[name] = ROWS, mneme.OutOfRangeError
            failures += any(isinstance(own, type) for own in wanted.values())
            for way, client in zip(WAYS, clients):
                out = {name: np.full_like(rows[name][own % ROWS], 7) for name, own in keys.items()}
                assert outcome(client, keys, out, missing) == wanted, way
    assert failures > 10
