"""Fixtures of the deployment tests. `scripts/test_deploy` runs them in a network of their own."""

from __future__ import annotations

import os
import pathlib
from collections.abc import Iterator

import pytest
from kubernetes import IPV4, Kubernetes
from podman import Podman
from support import Processes


@pytest.fixture(scope="session", autouse=True)
def private_home(tmp_path_factory: pytest.TempPathFactory) -> None:
    """No program reads or writes the user's own settings, or asks a proxy."""
    prefixes = ("MNEME_", "XDG_", "KUBE", "CONTAINER", "STORAGE_", "DOCKER_", "COMPOSE_")
    for name in list(os.environ):
        if name.startswith(prefixes) or name.lower().endswith("_proxy"):
            del os.environ[name]
    # The packages' notices need cargo and its crates.
    for tool in "cargo", "rustup":
        os.environ.setdefault(f"{tool.upper()}_HOME", str(pathlib.Path.home() / f".{tool}"))
    os.environ["HOME"] = str(tmp_path_factory.mktemp("home"))


@pytest.fixture
def processes(tmp_path: pathlib.Path) -> Iterator[Processes]:
    with Processes(tmp_path) as started:
        yield started


@pytest.fixture(scope="module")
def cluster(
    tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest
) -> Iterator[Kubernetes]:
    with Processes(tmp_path_factory.mktemp("kubernetes")) as processes:
        yield Kubernetes(processes, getattr(request, "param", IPV4))


@pytest.fixture(scope="session")
def podman(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Podman]:
    with Podman(tmp_path_factory.mktemp("podman")) as engine:
        yield engine
