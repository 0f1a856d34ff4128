"""Lookups on a stream. `make test` runs them on the stand-in driver, `make test-gpu` on a GPU."""

from __future__ import annotations

import itertools
import pathlib
import sys

import driver
import mneme
import pytest

sys.path.append(str(pathlib.Path(__file__).parents[1] / "core"))
pytest.register_assert_rewrite("lookups")


@pytest.fixture(scope="session")
def cluster():
    """A cluster of two nodes. Tests make tables of their own."""
    with mneme.dev(nodes=2, memory="dram:1GiB", deadline=30) as client:
        yield client


_numbers = itertools.count()


@pytest.fixture
def name():
    """A name that no table has."""
    return f"t{next(_numbers)}"


@pytest.fixture
def stream():
    driver.use_device()
    made = driver.Stream()
    yield made
    made.wait()
    made.close()


@pytest.fixture(params=["auto", "ordered", "host"])
def way(request):
    return request.param
