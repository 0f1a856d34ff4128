"""Random calls against a dictionary of rows."""

from __future__ import annotations

from typing import Any

import mneme
import numpy as np
from hypothesis import given, settings
from hypothesis import strategies as st

KEYS = st.sampled_from([-(2**63), -1, 0, 1, 2, 3, 2**32, 2**63 - 1])
NUMBERS = st.integers(-8, 8).map(float)  # sums of such are exact, in any order
BATCHES = st.lists(st.tuples(KEYS, NUMBERS, NUMBERS), max_size=12)
CALLS = st.lists(st.tuples(st.sampled_from(["add", "assign", "delete", "gradient"]), BATCHES))


@settings(max_examples=40, deadline=None)
@given(calls=CALLS)
def test_pushes_do_what_a_dictionary_does(cluster: mneme.Embedded, calls: list[Any]) -> None:
    """Duplicates of `add` and `gradient` are summed; of `assign` the last one stays."""
    name = "model"
    if any(table["name"] == name for table in cluster.list()):
        cluster.drop(name)
    table = cluster.create_table(name, dim=2, optimizer="sgd", options={"lr": 0.5}, shards=4)
    rows: dict[int, np.ndarray[Any, Any]] = {}
    for mode, batch in calls:
        keys = np.array([key for key, _, _ in batch], np.int64)
        values = np.array([numbers for _, *numbers in batch], np.float32).reshape(-1, 2)
        table.push(keys, None if mode == "delete" else values, mode=mode)
        for key, value in zip(keys.tolist(), values):
            if mode == "delete":
                rows.pop(key, None)
            elif mode == "assign":
                rows[key] = value
            else:
                step = value if mode == "add" else -value / 2
                rows[key] = rows.get(key, np.zeros(2, np.float32)) + step
    asked = np.array([-(2**63), -1, 0, 1, 2, 3, 2**32, 2**63 - 1, 0])
    pulled, status = table.pull(asked, return_status=True)
    wanted = [rows.get(key, np.zeros(2, np.float32)) for key in asked.tolist()]
    np.testing.assert_array_equal(pulled, wanted)
    assert (status == mneme.Status.FOUND).tolist() == [key in rows for key in asked.tolist()]
    scanned = {
        int(np.int64(np.uint64(key))): row.tolist()
        for keys, part in table.scan(3)
        for key, row in zip(keys, part)
    }
    assert scanned == {key: row.tolist() for key, row in rows.items()}
