"""The installed library, the program of the scenarios, and a cluster with their tables."""

from __future__ import annotations

import contextlib
import os
import pathlib
from collections.abc import Iterator

import numpy as np
import pytest
from support import BUILT, DIM, ENGRAM, KEYS, ROOT, WARNINGS, Cluster, shell


@pytest.fixture(scope="session", autouse=True)
def work(tmp_path_factory: pytest.TempPathFactory) -> pathlib.Path:
    """A folder outside the checkout with the sources, and the library, which was moved there."""
    folder = tmp_path_factory.mktemp("work")
    shell(f"'{ROOT}/scripts/install_c' '{BUILT}/libmneme_c.a' first; mv first prefix", folder)
    shell(f"cp '{ROOT}'/c/tests/*.[ch] '{ROOT}'/c/examples/* .", folder)
    for name in [name for name in os.environ if name.startswith("MNEME_")]:
        if name != "MNEME_BLESS":
            del os.environ[name]
    os.environ.update(
        PATH=f"{BUILT}:{os.environ['PATH']}",
        PKG_CONFIG_PATH=f"{folder}/prefix/lib/pkgconfig",
        LD_LIBRARY_PATH=f"{folder}/prefix/lib",
        # The sanitizer does not see the library's loads, so it overwrites what is freed.
        ASAN_OPTIONS="detect_leaks=1:max_free_fill_size=256",
    )
    return folder


@pytest.fixture(scope="session")
def scenarios(work: pathlib.Path) -> pathlib.Path:
    """The program with AddressSanitizer. `plain` beside it has none."""
    build = f"cc -std=c99 {WARNINGS} -g -pthread *.c $(pkg-config --cflags --libs mneme)"
    # Without PIE, because older sanitizers fail at random where the kernel has more bits of ASLR.
    shell(f"{build} -fsanitize=address -no-pie -o scenarios; {build} -o plain", work)
    return work / "scenarios"


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    folder = tmp_path_factory.mktemp("cluster")
    with contextlib.ExitStack() as stack:
        cluster = Cluster(folder, stack)
        cluster.publish("words", 1, "--create --shards 4")
        cluster.mneme("table publish small --from words --quantize int4")
        cluster.pull("small", KEYS).tofile(folder / "small.f32")
        hashed = f"--kind hashed --dtype f32 --dim {DIM} --shards 4 --durability memory"
        cluster.mneme(f"table create items {hashed} --optimizer sgd --opt lr=0.5 --default 9")
        cluster.mneme(f"table create named {hashed} --key-type string")
        cluster.mneme(f"push named --mode assign --keys apple --values '{[[3] * DIM]}'")
        cluster.mneme("table create planes --kind hashed --plane a:bf16:2 --plane b:u8:3")
        cluster.mneme("cache create blocks --bytes 16MiB --shards 2")

        np.save(folder / "memory.npy", np.random.default_rng(0).random((928, 8), "f4"))
        np.save(folder / "map.npy", np.arange(999, -1, -1, dtype="i8"))
        cluster.mneme(f"engram import memory memory.npy {ENGRAM}")
        cluster.mneme(f"engram import mapped memory.npy {ENGRAM} --vocabulary map.npy")
        layers = cluster.mneme("engram lookup memory --tokens 5,9,7")["layers"]
        # The command counts rows from the start of each layer.
        ids = np.array([layer["row_ids"] for layer in layers], "u8")
        ids[1] += 420
        ids.tofile(folder / "memory.ids")
        cluster.pull("memory", ids).tofile(folder / "memory.raw")
        yield cluster


@pytest.fixture
def engram_lines(cluster: Cluster) -> list[str]:
    """What the C++ example prints for the tokens 5, 9 and 7."""
    rows = np.fromfile(cluster.folder / "memory.raw", "u1").reshape(2, 3, -1)
    return [rows[:, token].tobytes().hex() for token in range(3)]
