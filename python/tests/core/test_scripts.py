"""The scripts behind `make test` report every step that fails, and every test that cannot run."""

from __future__ import annotations

import os
import signal
import subprocess

import pytest
from pages import ROOT


def steps(*commands: str) -> tuple[int, list[tuple[str, str]]]:
    """The exit code, and the first and the last word of each line of the summary."""
    done = subprocess.run([ROOT / "scripts/steps", *commands], capture_output=True, text=True)
    summary = done.stdout.rpartition("processor  step\n")[2].splitlines()
    return done.returncode, sorted((line.split()[0], line.split()[-1]) for line in summary)


@pytest.mark.parametrize("failure", ["exit 3", "kill -KILL $$"])
@pytest.mark.parametrize("is_beside", [False, True])
def test_a_failed_step_fails_the_run_and_stops_no_other(failure: str, is_beside: bool) -> None:
    failing = [f"{failure} # bad", "true # after"]
    first, beside = (["true # other"], failing) if is_beside else (failing, ["true # other"])
    wanted = [("FAILED", "bad"), ("passed", "after"), ("passed", "other")]
    assert steps(*first, "--beside", *beside) == (1, wanted)


def test_skipped_tests_are_in_the_summary() -> None:
    some, nothing = "echo SKIPPED [1] one; echo 2 passed # some", "echo SKIP all # nothing"
    skipped = [("skipped", name) for name in ("all", "nothing", "one")]
    assert steps(some, "--beside", nothing) == (0, [("passed", "some"), *skipped])


def test_a_step_is_not_charged_for_concurrent_steps(tmp_path) -> None:
    # At idle priority, the step beside might not get its processor time on a busy host.
    (tmp_path / "chrt").write_text('#!/bin/sh\nshift 2; exec "$@"')
    (tmp_path / "chrt").chmod(0o755)
    os.mkfifo(tmp_path / "pid")
    waits = "tail --pid $(cat pid) -f /dev/null"
    works = "echo $PPID >pid; ulimit -t 2; while :; do :; done"
    done = subprocess.run(
        [ROOT / "scripts/steps", waits, "--beside", works],
        cwd=tmp_path,
        env={**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}"},
        capture_output=True,
        text=True,
    )
    assert done.stdout.endswith(f" 0 s  {waits}\n")


def test_a_signal_ends_concurrent_steps(tmp_path) -> None:
    os.mkfifo(tmp_path / "pipe")
    command = [ROOT / "scripts/steps", "true", "--beside", "exec tail -f /dev/null 3>pipe"]
    with subprocess.Popen(command, cwd=tmp_path, start_new_session=True) as run:
        with open(tmp_path / "pipe") as held_by_the_step:
            run.send_signal(signal.SIGTERM)
            assert held_by_the_step.read() == ""
        assert run.wait() != 0


def test_a_test_whose_need_is_not_met_is_skipped() -> None:
    name = "released_clients_count_exactly_once_through_a_fail_over"
    for binaries in ("", "mneme"):
        done = subprocess.run(
            [ROOT / "scripts/test_options", "tests/suites/replicas"],
            env={**os.environ, "MNEME_RELEASED": binaries},
            capture_output=True,
            text=True,
            check=True,
        )
        is_skipped = f"--skip {name}" in done.stdout, f"SKIP {name}" in done.stderr
        assert is_skipped == (not binaries, not binaries)
