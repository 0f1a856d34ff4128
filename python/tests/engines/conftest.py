"""One cluster for the tests with the engines. `scripts/test_engines` runs them."""

from __future__ import annotations

from collections.abc import Iterator

import mneme
import pytest
import torch
import without_gpu  # noqa: F401

torch.set_num_threads(1)


def pytest_configure(config: pytest.Config) -> None:
    """The engines' own warnings are no errors."""
    config.addinivalue_line("filterwarnings", "ignore")


@pytest.fixture(scope="session")
def cluster() -> Iterator[mneme.Embedded]:
    """A cluster that the adapters find as a user's would be found."""
    with mneme.dev(2, "dram:1GiB", deadline=60) as client, pytest.MonkeyPatch.context() as patch:
        patch.setenv("MNEME_CONFIG", client.config)
        yield client


@pytest.fixture
def name(request: pytest.FixtureRequest, cluster: mneme.Embedded) -> str:
    """A name that no table has."""
    return f"t{abs(hash(request.node.nodeid))}"
