"""On a host that lacks something, a node works or refuses to start, and `doctor` agrees."""

from __future__ import annotations

import json
import pathlib
import runpy
import subprocess
import sys
import time

import mneme
import numpy as np
import pytest
import sandbox
from nodes import MNEME, Nodes
from pages import ROOT


def without(*calls: str) -> list[str]:
    return [sys.executable, sandbox.__file__, *calls, "--"]


def refusal(command: list[str], folder: pathlib.Path, options: str = "") -> str:
    dev = f"dev --data {folder}/data --listen 127.0.0.1:0 --no-console --log=error {options}"
    done = subprocess.run([*command, *dev.split()], capture_output=True, text=True, timeout=60)
    [line] = done.stderr.splitlines()
    assert done.returncode == 1
    return line


def test_a_file_system_without_locks_is_not_taken_for_a_second_process(tmp_path) -> None:
    assert "local disk" in refusal([*without("flock=ENOLCK"), *MNEME], tmp_path)


def test_several_threads_need_a_shared_port(tmp_path: pathlib.Path) -> None:
    line = refusal([*without("setsockopt=ENOPROTOOPT"), *MNEME], tmp_path, "--threads 2")
    assert "SO_REUSEPORT" in line and line.endswith("give --threads 1")


def test_a_client_that_cannot_receive_says_so(tmp_path: pathlib.Path) -> None:
    with Nodes(tmp_path, 0) as nodes:
        status = [*without("recvmmsg=ENOSYS"), *MNEME, "status", "--config", nodes.config]
        assert b"recvmmsg" in subprocess.run(status, capture_output=True, timeout=60).stderr


@pytest.mark.parametrize(
    "host",
    [
        [*without(), "prlimit", f"--fsize={1 << 30}:"],
        without("madvise=EPERM", "fallocate=ENOSYS"),
        ["env", "OPENBLAS_NUM_THREADS=1", "prlimit", f"--as={4 << 30}"],
        ["env", "OPENBLAS_NUM_THREADS=1", "prlimit", f"--data={1500 << 20}"],
    ],
    ids=["Linux 4.18 and a soft limit", "a sandbox", "few addresses", "little private memory"],
)
def test_a_node_serves_on_a_host_with_missing_features(
    tmp_path: pathlib.Path, host: list[str]
) -> None:
    with Nodes(tmp_path, 0) as nodes:
        nodes.add("n0", [*host, *MNEME])
        with mneme.connect(nodes.config) as client:
            table = client.create_table("t", dim=1, shards=32)
            for count in 100, 30_000:
                rows = np.arange(count, dtype=np.float32)[:, None]
                table.push(np.arange(count), rows, mode="assign")
                assert (table.pull(np.arange(count)) == rows).all()

            np.save(tmp_path / "rows.npy", rows)
            client.import_file("s", tmp_path / "rows.npy", create=True, seal=True)
            view = client.table("s").view()
            client.drop("s", force=True)
            end = time.monotonic() + 30
            while view.array.any():
                assert time.monotonic() < end, "freed rows read as zeros (I-6)"
                time.sleep(0.02)


@pytest.mark.parametrize(
    ("host", "word"),
    [
        (["prlimit", f"--fsize={100 << 30}"], "ulimit -f"),
        (["prlimit", f"--data={1 << 30}"], "ulimit -d"),
        (["prlimit", "--nofile=64"], "ulimit -Hn"),
        (["env", f"RUST_MIN_STACK={1 << 60}"], "TasksMax"),
        *((without(f"{call}=ENOSYS"), call) for call in ("memfd_create", "recvmmsg", "statfs")),
    ],
)
def test_a_node_refuses_as_doctor_says(tmp_path: pathlib.Path, host: list[str], word: str) -> None:
    command = ["env", "OPENBLAS_NUM_THREADS=1", *host, *MNEME]
    line = refusal(command, tmp_path)
    assert word in line
    findings = json.loads(subprocess.check_output([*command, "doctor", "--json"]))["findings"]
    [found] = (found for found in findings if found["summary"] == "a node refuses to start")
    assert line.endswith(found["remedy"])


@pytest.mark.parametrize("system", ["darwin", "win32"])
def test_pip_refuses_other_systems(monkeypatch: pytest.MonkeyPatch, system: str) -> None:
    backend = runpy.run_path(str(ROOT / "python/packaging/backend.py"))
    monkeypatch.setattr(sys, "platform", system)
    for hook in "get_requires_for_build_wheel", "get_requires_for_build_editable":
        with pytest.raises(SystemExit, match="only on Linux"):
            backend[hook]()
