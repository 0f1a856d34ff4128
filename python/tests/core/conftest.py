"""One cluster for all tests, and one for those that stop or end it."""

from __future__ import annotations

import itertools
from collections.abc import Iterator

import mneme
import pytest


@pytest.fixture(scope="session")
def cluster() -> Iterator[mneme.Embedded]:
    """A cluster of two nodes. Tests make tables of their own."""
    with mneme.dev(nodes=2, memory="dram:1GiB", deadline=30) as client:
        yield client


@pytest.fixture
def own_cluster() -> Iterator[mneme.Embedded]:
    """A cluster for one test, which may stop its process. Pulls ask it for rows: those read in
    place would not notice."""
    with mneme.dev(memory="dram:1GiB", path="quic") as client:
        yield client


_numbers = itertools.count()


@pytest.fixture
def name() -> str:
    """A name that no table has."""
    return f"t{next(_numbers)}"
