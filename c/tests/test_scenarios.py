"""Runs the scenarios of the C files, under AddressSanitizer with leak detection."""

from __future__ import annotations

import contextlib
import os
import pathlib
import shutil
import signal
import subprocess

import pytest
from support import BUILT, DIM, KEYS, ROOT, Cluster, shell

PATHS = ["local", "tcp", "quic"]
# Unoptimized code has much larger stack frames.
STACK = f"STACK_KIB={256 if BUILT.name == 'debug' else 64}"


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("name", ["pulls", "pushes", "engrams", "caches", "races", "signals"])
def test_on_each_path(cluster: Cluster, scenarios: pathlib.Path, name: str, path: str) -> None:
    cluster.play([scenarios, name, path])


def test_an_overload_refuses_whole_calls(cluster: Cluster, scenarios: pathlib.Path) -> None:
    cluster.play([scenarios, "overloads", "tcp"])


def test_a_queued_pull_keeps_its_deadline(cluster: Cluster, scenarios: pathlib.Path) -> None:
    cluster.play([scenarios, "queued_pulls", "tcp"])


@pytest.mark.parametrize(
    "name",
    [
        "mistakes",
        "shapes",
        "callbacks",
        "close_during_wait",
        "close_at_exit",
        "panics",
        "monitoring",
        "device_refusals",
    ],
)
def test_on_any_path(cluster: Cluster, scenarios: pathlib.Path, name: str) -> None:
    cluster.play([scenarios, name, "auto"])


@pytest.mark.parametrize(
    ("name", "path"),
    [("allocations", "local"), ("forks", "quic"), ("pushes_at_exit", "tcp"), ("too_large", "tcp")],
)
def test_without_sanitizer(cluster: Cluster, scenarios: pathlib.Path, name: str, path: str) -> None:
    """One replaces malloc, and the sanitizer's own malloc is not safe across a fork."""
    cluster.play([scenarios.with_name("plain"), name, path])


@pytest.mark.parametrize(("name", "profile"), [("gpu_lookups", ""), ("gpu_refusals", "no-device")])
def test_on_a_gpu(cluster: Cluster, scenarios: pathlib.Path, name: str, profile: str) -> None:
    """The sanitizer cannot follow the stand-in's fibers."""
    libraries = f"{shell('tests/cuda/build', ROOT).strip()}:{os.environ['LD_LIBRARY_PATH']}"
    variables = f"LD_LIBRARY_PATH={libraries}", f"MNEME_CUDA_PROFILE={profile}"
    cluster.play([*variables, scenarios.with_name("plain"), name, "auto"])


def play_with_pause(
    cluster: Cluster, command: list[object], servers: list[subprocess.Popen[str]]
) -> None:
    def pause() -> None:
        for server in servers:
            server.send_signal(signal.SIGSTOP)
            os.waitpid(server.pid, os.WUNTRACED)

    def resume() -> None:
        for server in servers:
            server.send_signal(signal.SIGCONT)

    try:
        cluster.play(command, pause=pause, resume=resume)
    finally:
        resume()


@pytest.mark.parametrize("name", ["cold_push", "cold_client"])
def test_silent_catalogue(cluster: Cluster, scenarios: pathlib.Path, name: str) -> None:
    config = (cluster.folder / "client.toml").read_text()
    (cluster.folder / "brief.toml").write_text(config.replace("60s", "200ms"))
    play_with_pause(cluster, [scenarios, name, "tcp"], [cluster.member])


def test_failures_at_exit(cluster: Cluster, scenarios: pathlib.Path) -> None:
    script = '"$@" 2>said; test $? = 120 && ! grep -v "call mneme_flush" said >&2'
    command = ["sh", "-c", script, "sh", scenarios, "failures_at_exit", "tcp"]
    play_with_pause(cluster, command, cluster.nodes)


@pytest.mark.parametrize("name", ["silent_nodes", "queued_push", "stalled_table"])
def test_silent_nodes(cluster: Cluster, scenarios: pathlib.Path, name: str) -> None:
    play_with_pause(cluster, [scenarios, name, "tcp"], cluster.nodes)


def test_a_publish_and_a_fail_over(scenarios: pathlib.Path, tmp_path: pathlib.Path) -> None:
    with contextlib.ExitStack() as stack:
        cluster = Cluster(tmp_path, stack)
        copies = "--shards 4 --replicas 2"
        cluster.publish("words", 1, f"--create {copies}")
        cluster.publish("next", 2, "--create")
        cluster.mneme(f"table create items --kind hashed --dtype f32 --dim {DIM} {copies}")
        cluster.play(
            *([scenarios, "changes", path] for path in PATHS),
            publish=lambda: cluster.mneme("import words next.npy --seal"),
            kill=cluster.nodes[0].kill,
        )
        assert cluster.pull("words", KEYS).tobytes() == (tmp_path / "next.raw").read_bytes()
        # Each program has added 1 to these rows 20 times.
        assert (cluster.pull("items", KEYS[:48]) == 20 * len(PATHS)).all()


def test_a_label_is_followed_and_a_number_stays(cluster: Cluster, scenarios: pathlib.Path) -> None:
    for number, note in ((1, "--note first"), (2, "")):
        cluster.mneme(f"bundle begin ranker --number {number} {note}")
        cluster.publish(f"ranker.{number}.words", number, "--create")
        cluster.mneme(f"bundle commit ranker@{number}")
    cluster.mneme("bundle label ranker live 1")
    cluster.play(
        *([scenarios, "bundles", path] for path in ("local", "tcp")),
        label=lambda: cluster.mneme("bundle label ranker live 2"),
    )


def test_threads_get_their_rows_through_publishes_kills_signals_and_cancels(
    scenarios: pathlib.Path, tmp_path: pathlib.Path
) -> None:
    with contextlib.ExitStack() as stack:
        cluster = Cluster(tmp_path, stack)
        cluster.publish("words", 1, "--create --shards 4 --replicas 2")
        cluster.publish("next", 2, "--create")
        cluster.mneme(f"table create items --kind hashed --dtype f32 --dim {DIM}")
        cluster.play(
            *([scenarios, "crowd", path] for path in ("tcp", "auto")),
            publish=lambda: cluster.mneme("import words next.npy --seal"),
            rollback=lambda: cluster.mneme("table rollback words"),
            kill=lambda: cluster.nodes.pop(0).kill(),
            restart=lambda: cluster.start("a", cluster.node_line),
        )


@pytest.mark.parametrize("path", PATHS)
def test_calls_fit_a_small_stack(cluster: Cluster, scenarios: pathlib.Path, path: str) -> None:
    cluster.play([STACK, scenarios.with_name("plain"), "small_stack", path])


@pytest.mark.skipif(not shutil.which("valgrind"), reason="needs valgrind")
def test_under_valgrind(cluster: Cluster, scenarios: pathlib.Path) -> None:
    # Valgrind translates the handshake's code at its first use, which takes long on a busy host.
    patient = (cluster.folder / "client.toml").read_text() + 'connect_timeout = "60s"\n'
    (cluster.folder / "patient.toml").write_text(patient)
    valgrind = ["MNEME_CONFIG=patient.toml", "valgrind", "--quiet", "--tool=none"]
    cluster.play([STACK, *valgrind, scenarios.with_name("plain"), "small_stack", "tcp"])
