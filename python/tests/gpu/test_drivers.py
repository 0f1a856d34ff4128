"""A new lookup falls back to a way that works on this GPU, and `doctor` reports on it."""

from __future__ import annotations

import logging
import os
import subprocess
import sys

import driver
import mneme
import numpy as np
import pytest
from lookups import (
    assert_same_bits,
    begin_program,
    fastest_way,
    look_up,
    opened,
    publish,
    rows_of,
    run_alone,
    sealed,
)
from mneme import gpu

#: More than the profile `small-registrations` takes, but each shard is less.
SHAPE = 8192, 66
KEYS = np.arange(0, 8192, 32)


def takes(config, name, way):
    logging.basicConfig(level=logging.INFO)
    table, stream = begin_program(config, name)
    with opened(table) as lookup:
        assert list(lookup.ways) == [way]
        assert_same_bits(look_up(lookup, stream, KEYS, 66), rows_of(1, *SHAPE)[KEYS])
        publish(table._client, name, rows_of(2, *SHAPE))
        for _ in range(10):
            assert_same_bits(look_up(lookup, stream, KEYS, 66), rows_of(2, *SHAPE)[KEYS])
        assert lookup.stats()["failures"] == 0
        if way != "direct":
            assert list(lookup.ways) == [way]


@pytest.mark.parametrize(
    ("profile", "way"),
    [
        ("other-addresses,slow-registration", "direct"),
        ("no-read-only", "ordered"),
        ("small-registrations", "ordered"),
        ("wrong-bytes", "ordered"),
        ("blind,no-read-only", "host"),
    ],
)
def test_a_lookup_takes_the_fastest_way_that_works_and_says_why(cluster, name, profile, way):
    sealed(cluster, name, rows_of(1, *SHAPE))
    said = run_alone(takes, cluster.config, name, way, profile=profile)
    assert ("mneme:" in said and "GPU" in said) == (way != "direct"), said


def is_unsupported(config, name, why):
    table = mneme.connect(config).table(name)
    for _ in range(2):
        with pytest.raises(gpu.UnsupportedError, match=why):
            gpu.Lookup(table, 1)
    assert_same_bits(table.pull([1]), rows_of(1)[[1]])


@pytest.mark.parametrize(("profile", "why"), [("bad-ptx", "PTX"), ("no-device", "NO_DEVICE")])
def test_a_gpu_that_cannot_run_the_kernel_is_unsupported(cluster, name, profile, why):
    sealed(cluster, name, rows_of(1))
    run_alone(is_unsupported, cluster.config, name, why, profile=profile)


@pytest.fixture
def no_driver(tmp_path):
    """An environment in which the driver does not load, even on a host that has one."""
    (tmp_path / "libcuda.so.1").touch()
    return {"LD_LIBRARY_PATH": f"{tmp_path}:{os.environ.get('LD_LIBRARY_PATH', tmp_path)}"}


def test_a_host_without_a_driver_is_unsupported(cluster, name, no_driver):
    sealed(cluster, name, rows_of(1))
    run_alone(is_unsupported, cluster.config, name, "libcuda", **no_driver)


def doctor(cluster, **environment):
    command = [sys.executable, "-m", "mneme", "doctor", "--gpu-test", "--config", cluster.config]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    return subprocess.run(command, env=os.environ | environment, timeout=150, **pipes)


def test_the_doctor_times_each_way_and_leaves_no_table(cluster, stream):
    tables = [table["name"] for table in cluster.list()]
    ended = doctor(cluster)
    print(ended.stdout)
    assert ended.returncode == 0
    assert all(word in ended.stdout for word in (fastest_way(), "ordered"))
    assert [table["name"] for table in cluster.list()] == tables


def test_the_doctor_names_a_missing_driver(cluster, no_driver):
    ended = doctor(cluster, **no_driver)
    assert ended.returncode > 0 and "libcuda" in ended.stdout


def test_the_doctor_says_why_a_way_does_not_work(cluster):
    if not driver.is_stand_in():
        pytest.skip("it needs the stand-in driver")
    assert "read-only" in doctor(cluster, MNEME_CUDA_PROFILE="no-read-only").stdout


def test_the_doctor_fails_if_no_way_works(cluster):
    if not driver.is_stand_in():
        pytest.skip("it needs the stand-in driver")
    ended = doctor(cluster, MNEME_CUDA_PROFILE="bad-ptx")
    assert ended.returncode > 0 and "no GPU of this host" in ended.stdout
