"""The files of `make release` on the hosts that docs/install.md names."""

from __future__ import annotations

import json
import os
import re
import sys
from pathlib import Path
from typing import Any

import mneme
import numpy as np
import pytest
import sandbox
from machines import ROOT, debian, in_guest, qemu_user, run, with_glibc_2_28
from nodes import Nodes

TARGET = Path(os.environ["TARGET"])
TABLE = ROOT / ".demo/model.safetensors"
DEMO = ["demo", "--table", TABLE, "--tensor", "embeddings.word_embeddings.weight"]
DEMO += ["--deadline", "120s"]
PROCESSORS = ["x86_64", "aarch64"]
Binaries = dict[str, Path]


@pytest.fixture(scope="session")
def binary(tmp_path_factory: pytest.TempPathFactory) -> Binaries:
    """The binary in each processor's unpacked tarball."""
    folder = tmp_path_factory.mktemp("tarballs")
    for tarball in TARGET.glob("publish/*-linux-*.tar.gz"):
        run("tar", "-xf", tarball, "-C", folder)
    return {name: next(folder.glob(f"*-{name}/bin/mneme")) for name in PROCESSORS}


@pytest.mark.parametrize("processor", PROCESSORS)
def test_binary_and_c_library_need_only_glibc_2_28(binary: Binaries, processor: str) -> None:
    for file in binary[processor], binary[processor].parents[1] / "lib/libmneme.so":
        said = run("readelf", "--wide", "--dynamic", "--dyn-syms", file)
        assert max(map(int, re.findall(r"GLIBC_2\.(\d+)", said))) <= 28
        assert not re.search("ibv|RPATH|RUNPATH", said)


def test_the_wheel_pulls_a_row_with_glibc_2_28(binary: Binaries, tmp_path: Path) -> None:
    old = with_glibc_2_28("x86_64")
    program = """if True:
        import mneme, os
        table = mneme.connect("client.toml").create_table("t", dim=1, init="constant:3")
        print(os.confstr("CS_GNU_LIBC_VERSION"), table.pull([7], missing="init"))"""
    with Nodes(tmp_path, 0) as nodes:
        nodes.add("n0", [*old, binary["x86_64"]])
        assert run(*old, sys.executable, "-c", program, cwd=tmp_path) == "glibc 2.28 [[3.]]"


def test_the_demo_runs_with_the_calls_of_linux_4_18(binary: Binaries) -> None:
    run(sys.executable, sandbox.__file__, "--", binary["x86_64"], *DEMO)


@pytest.mark.parametrize("processor", PROCESSORS, ids=["Debian 11", "aarch64 with 16 KiB"])
def test_the_demo_runs_in_a_guest(binary: Binaries, processor: str) -> None:
    in_guest(processor, binary[processor], *DEMO)


def test_gvisor_runs_the_demo_and_several_threads(binary: Binaries, tmp_path: Path) -> None:
    runsc = debian("trixie", "amd64", "runsc") / "usr/bin/runsc"
    gvisor = ["unshare", "--net", runsc, f"--root={tmp_path}", "--network=none", "--ignore-cgroups"]
    run(*gvisor, "do", binary["x86_64"], *DEMO)
    script = """cd "$(mktemp -d)"; mkfifo ready
        "$0" dev --data dev --threads 2 --memory dram:64MiB --json >ready &
        read <ready; export MNEME_CONFIG=dev/client.toml
        "$0" table create t --kind hashed --dtype f32 --dim 1 &&
            "$0" push t --mode assign --keys 7 --values [[1]]"""
    run(*gvisor, "do", "bash", "-c", script, binary["x86_64"])


@pytest.fixture(scope="session")
def unit_tests() -> list[tuple[Path, str]]:
    """The crate's folder and the program of each test for aarch64."""
    # With the binary's package, the dependencies are those of `make release PROFILE=dev`.
    packages = [f"--package=mneme-{name}" for name in ("proto", "memory", "server", "cli")]
    said = run(
        *("scripts/cross", "aarch64", "cargo", "test", "--locked", "--no-run", "--tests"),
        *("--target-dir", TARGET / "cross"),
        *("--message-format=json-render-diagnostics", *packages),
    )
    built = [found for found in map(json.loads, said.splitlines()) if found.get("executable")]
    return [(Path(found["manifest_path"]).parent, found["executable"]) for found in built]


@pytest.mark.parametrize(
    ("crate", "only", "page_kib"),
    [("proto", "", 4), ("server", "optimizer", 4), *(("memory", "", kib) for kib in (4, 16, 64))],
)
def test_unit_tests_pass_on_aarch64(
    unit_tests: list[tuple[Path, str]], crate: str, only: str, page_kib: int
) -> None:
    programs = [program for folder, program in unit_tests if folder.name == crate]
    assert programs
    for program in programs:
        run(*qemu_user(page_kib << 10), program, only, cwd=ROOT / crate)


KEYS = np.arange(500)
RULES = ["sgd", "adagrad", "rowwise_adagrad", "adam", "adamw", "ftrl"]
# Stochastic rounding repeats only with the caller's step.
STOCHASTIC = {"rounding": "stochastic", "options": {"step": "caller"}}
TABLES = [(rule, dtype, {}) for rule in RULES for dtype in ("f32", "f16")]
TABLES += [("adam", "bf16", STOCHASTIC)]


def train(client: mneme.Client, replicas: int) -> dict[str, bytes]:
    """Trains a table for each optimizer and dtype, and returns their rows."""
    random = np.random.default_rng(0)
    rows = {}
    for rule, dtype, rounding in TABLES:
        options = {"init": "normal:0:1", "shards": 2, "replicas": replicas, **rounding}
        table = client.create_table(f"{rule}-{dtype}", "hashed", 37, dtype, rule, **options)
        for step, scale in enumerate([1, 1e-20, 10], 1):
            gradients = random.normal(0, scale, (len(KEYS), 37)).astype(np.float32)
            table.push(KEYS, gradients, step=step if rounding else None)
        rows[table.name] = table.pull_raw(KEYS).tobytes()
    return rows


def test_x86_64_and_aarch64_compute_the_same_bits(binary: Binaries, tmp_path: Path) -> None:
    """I-10. Each node is the primary of half the shards. Then they swap their data directories."""
    with mneme.dev() as client:
        rows = train(client, replicas=1)
    programs: list[Any] = [[binary["x86_64"]], [*qemu_user(64 << 10), binary["aarch64"]]]
    np.save(tmp_path / "rows.npy", np.random.default_rng(0).normal(size=(500, 38)).astype("f4"))
    with Nodes(tmp_path, 0) as nodes, mneme.connect(nodes.config, deadline=120) as client:
        for number, program in enumerate(programs):
            nodes.add(f"n{number}", program)
        assert train(client, replicas=2) == rows
        for how, to in ("--quantize", "int8"), ("--quantize", "int4"), ("--cast", "f8e4m3"):
            for number, program in enumerate(programs):
                line = f"import {to}-{number} rows.npy --create --seal --replicas 2 {how} {to}"
                run(*program, *line.split(), "--config", nodes.config, cwd=tmp_path)
                rows[f"{to}-{number}"] = client.table(f"{to}-0").pull_raw(KEYS).tobytes()

        def check() -> None:
            for name, wanted in rows.items():
                assert client.table(name).pull_raw(KEYS).tobytes() == wanted, name
                assert client.table(name).verify()["equal"], name

        check()
        nodes.kill("n0")
        nodes.kill("n1")
        for number, program in enumerate(reversed(programs)):
            nodes.start(f"n{number}", program)
        check()
