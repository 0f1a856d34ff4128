"""One cluster for the tests of the adapters. `scripts/test_trainers` runs them."""

from __future__ import annotations

from collections.abc import Iterator

# PyKEEN lists all optimizers by name, and fails once TorchRec has defined two of one name.
import class_resolver.contrib.torch  # noqa: F401
import mneme
import pytest
import torch

torch.set_num_threads(1)


def pytest_configure(config: pytest.Config) -> None:
    """The frameworks warn of much. Only mneme's own warnings are errors."""
    for rule in ("ignore", "error:::mneme", r"error:.*(table '|mneme\.torch)"):
        config.addinivalue_line("filterwarnings", rule)


@pytest.fixture(scope="session")
def cluster() -> Iterator[mneme.Embedded]:
    with mneme.dev(memory="dram:1GiB", deadline=60) as client:
        yield client
