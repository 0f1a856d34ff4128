"""One cluster for the tests of mneme.torch. `scripts/test_torch` runs them."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from typing import Any

import mneme
import mneme.torch
import pytest
import torch
from mneme import _mneme

torch.set_num_threads(1)

if not hasattr(torch.jit, "script"):
    torch.jit.script = torch.jit.trace = lambda *_: pytest.skip("this torch has no TorchScript")


def pytest_configure(config: pytest.Config) -> None:
    """Warnings are errors, except for those about torch's own code."""
    messages = ("Sparse invariant checks", "The .grad attribute of a Tensor that is not a leaf")
    for ignored in (":DeprecationWarning", ":FutureWarning", *messages):
        config.addinivalue_line("filterwarnings", f"ignore:{ignored}")


@pytest.fixture(scope="session")
def cluster() -> Iterator[mneme.Embedded]:
    with mneme.dev(nodes=2, memory="dram:1GiB", deadline=60) as client:
        yield client


@pytest.fixture(scope="session")
def remote(cluster: mneme.Embedded) -> Iterator[mneme.Client]:
    """A client as on another host, which reads nothing in place."""
    with mneme.connect(cluster.config, path="tcp", deadline=60) as client:
        yield client


@pytest.fixture
def pulls(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The number of tables in each call that reads rows for lookups."""
    counts, look_up, begin = [], _mneme.look_up, _mneme.begin_pulls

    def counted(*arguments: Any) -> Any:
        counts.extend([len(arguments[0])] * (arguments[4] is None))
        return look_up(*arguments)

    monkeypatch.setattr(_mneme, "look_up", counted)
    monkeypatch.setattr(_mneme, "begin_pulls", lambda *a: counts.append(len(a[1])) or begin(*a))
    return counts


_numbers = itertools.count()


@pytest.fixture
def create(cluster: mneme.Embedded) -> Callable[..., mneme.Table]:
    """Creates a table of SGD with a name of its own."""

    def create(**options: Any) -> mneme.Table:
        defaults = {"dim": 4, "optimizer": "sgd", "shards": 2, "durability": "memory"}
        return cluster.create_table(f"t{next(_numbers)}", **{**defaults, **options})

    torch.manual_seed(0)
    return create


@pytest.fixture
def attach(cluster: mneme.Embedded) -> Callable[..., Any]:
    """Attaches a model under a prefix of this test, which `suffix` extends, and returns it."""
    prefix = f"a{next(_numbers)}"

    def attach(model: torch.nn.Module, suffix: str = "", **options: Any) -> Any:
        options = {"durability": "memory", "shards": 2, **options}
        mneme.torch.attach(model, cluster, prefix + suffix, **options)
        return model

    def served(server: torch.nn.Module, trained: torch.nn.Module) -> Any:
        """Attaches `server` to a bundle's version that has the rows of `trained`."""
        mneme.torch.publish_bundle(trained, f"{prefix}-live", label="live")
        mneme.torch.attach(server, cluster, cluster.bundle(f"{prefix}-live").current(), serve=True)
        return server

    attach.prefix, attach.served = prefix, served
    return attach
