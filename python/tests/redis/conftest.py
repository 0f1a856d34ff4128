"""A cluster, gateways to it, and a real valkey."""

import contextlib
import itertools
import json
import shutil
import socket
import subprocess

import mneme
import pytest

_numbers = itertools.count()


@pytest.fixture(scope="session")
def cluster():
    with mneme.dev(nodes=2, memory="dram:1GiB") as client:
        yield client


@pytest.fixture
def name():
    """A name that no table has."""
    return f"t{next(_numbers)}"


@pytest.fixture
def gateway(cluster):
    """Starts `mneme resp` with the given options, and returns its port.

    `gateway.process` is the last one that was started.
    """
    with contextlib.ExitStack() as stack:

        def start(*options, config=cluster.config):
            command = ["mneme", "resp", "--config", config, "--json", *map(str, options)]
            process = subprocess.Popen([*command, "--listen=127.0.0.1:0"], stdout=subprocess.PIPE)
            start.process = stack.enter_context(process)
            stack.callback(stop, process)
            return int(json.loads(process.stdout.readline())["listen"].split(":")[1])

        yield start


def stop(process):
    process.terminate()
    assert process.wait(10) == 0


@pytest.fixture
def valkey(tmp_path):
    """The port of an empty valkey."""
    if not shutil.which("valkey-server"):
        pytest.skip("valkey-server is missing, and so is micromamba to install it")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    command = ["valkey-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as process:
        assert any("Ready to accept" in line for line in process.stdout)
        yield port
        stop(process)
