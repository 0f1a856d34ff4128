"""The manual's daily job and its server, on the bad days that the page lists."""

from __future__ import annotations

import concurrent.futures
import contextlib
import json
import os
import pathlib
import socket
import subprocess
import sys
import threading
import urllib.request

import mneme
import pytest
import torch

sys.path.append(str(pathlib.Path(__file__).parents[1] / "core"))
from pages import Terminal, blocks
from programs import until

ASKED = {"user": 7, "item": 101, "shop": 1}


def clicks(user):
    """One batch, in which only this run has that user."""
    return "user,item,shop,clicked\n" + f"{user},101,1,0\n7,101,1,1\n" * 16


@pytest.mark.parametrize(
    "preload", [" --preload", ""] if "MNEME_SOAK" in os.environ else [" --preload"]
)
def test_no_request_fails_or_mixes_two_models(tmp_path, preload):
    model, job, first_day, server, start, erase, last_day = blocks("docs/daily-job.md")
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    terminal, answers, has_ended = Terminal(tmp_path), [], threading.Event()
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    #: For each version the score of the model that its job has trained, with and without the user.
    scores, is_erased = {}, False

    def get(path):
        with direct.open(f"http://{address}/{path}", timeout=60) as answer:
            return answer.read().decode()

    def is_listening():
        with contextlib.suppress(OSError):
            return get("score")

    def ask():
        while not has_ended.wait(0.02):
            answers.append((is_erased, json.loads(get("score?user=7&item=101&shop=1"))))

    def versions():
        return {answer["version"] for _, answer in answers.copy()}

    def note_version():
        saved = torch.load(terminal.directory / "checkpoint/checkpoint.pt")
        tables = {name: client.table(f"train.ids.{name}") for name in saved["state"]["features"]}
        rows = torch.cat(
            [torch.from_numpy(own.pull([ASKED[name]])[0]) for name, own in tables.items()]
        )
        weight, bias = saved["model"]["top.weight"][0], saved["model"]["top.bias"]
        live = client.describe_bundle("ranker")["labels"]["live"]
        scores[live] = float(weight @ rows + bias), float(weight[8:] @ rows[8:] + bias)
        until(lambda: asking.result() if asking.done() else live in versions())

    def run_job(*arguments):
        """From another directory."""
        command = [sys.executable, terminal.directory / "job.py", *arguments]
        environment = {**os.environ, "MNEME_CONFIG": client.config}
        options = {"input": clicks(25), "text": True, "capture_output": True, "timeout": 120}
        return subprocess.run(command, cwd=tmp_path.parent, env=environment, check=False, **options)

    def has_trained(user):
        with contextlib.suppress(mneme.MnemeError):  # while the job restores the table
            return user in client.table("train.ids.user")

    def begin_job(user):
        """It waits for more clicks after its first step."""
        command = [sys.executable, "job.py", "2027-01-02", "user", "item"]
        options = {"stdin": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        environment = {**os.environ, "MNEME_CONFIG": client.config}
        # A load may warn of the pulls of `has_trained`.
        environment["PYTHONWARNINGS"] = "ignore:table 'default/train.ids.user' is being read"
        job = subprocess.Popen(command, cwd=terminal.directory, env=environment, **options)
        stack.enter_context(job)
        stack.callback(job.kill)
        print(clicks(user), end="", file=job.stdin, flush=True)
        until(lambda: job.poll() is not None or has_trained(user), 120)
        return job

    with contextlib.ExitStack() as stack:
        client = stack.enter_context(mneme.dev(memory="dram:1GiB", deadline=60))
        stack.callback(terminal.close)
        terminal.run(f"export MNEME_CONFIG={client.config}", "the test")
        for block in model, job, first_day, server:
            terminal.follow(block)
        command = start.code.replace("127.0.0.1:8000", address).replace(" --preload", preload)
        terminal.start(command, start.place)
        stack.callback(terminal.interrupt)  # a kill would leave the workers
        until(is_listening)
        asking = stack.enter_context(concurrent.futures.ThreadPoolExecutor()).submit(ask)
        stack.callback(has_ended.set)
        note_version()

        begin_job(21).kill()
        earlier, later = begin_job(22), begin_job(23)
        assert "FencedError: another job has restored" in earlier.communicate("", 120)[1]
        assert run_job("2027-01-01", "user", "item").returncode == 0  # and stops nothing
        (terminal.directory / "erased.txt").write_text("24\n")  # who clicks afterwards
        said = later.communicate("24,101,1,0\n", 120)[1].splitlines()
        assert later.returncode == 0 and all("none of the keys" in line for line in said)
        assert [has_trained(user) for user in (21, 22, 23, 24)] == [False, False, True, False]
        note_version()

        terminal.follow(erase)
        is_erased, count = True, len(answers)
        until(lambda: len(answers) > count + 5)
        assert "without" in run_job("2027-01-03", "user", "itme", "shop").stderr
        client.table("train.ids.shop").push([9], [[1] * 8], "assign")
        terminal.follow(last_day)
        assert 9 not in client.table("train.ids.shop") and not has_trained(25)
        assert not has_trained(7) and has_trained(23)
        note_version()

        assert 'mneme_client_bundle_fault{bundle="ranker",label="live",pid="' in get("metrics/")
        has_ended.set()
        asking.result()

    assert versions() == scores.keys() and len(scores) == 3
    for was_erased, answer in answers:
        with_user, without = scores[answer["version"]]
        allowed = [without] if was_erased else [with_user, without]
        assert min(abs(answer["score"] - own) for own in allowed) < 1e-5


def test_the_job_runs_again_after_a_kill_between_its_erasure_and_its_save(tmp_path):
    model, job, *_ = blocks("docs/daily-job.md")
    (tmp_path / "model.py").write_text(model.code)
    (tmp_path / "job.py").write_text(job.code)
    (tmp_path / "killed.py").write_text(job.code.replace("mneme.torch.save(", "os._exit(9) or ("))
    (tmp_path / "erased.txt").touch()

    def run_job(script, day):
        command = [sys.executable, tmp_path / script, day, "user", "item"]
        environment = {**os.environ, "MNEME_CONFIG": client.config}
        return subprocess.run(command, env=environment, input=clicks(8), text=True).returncode

    with mneme.dev(memory="dram:1GiB", deadline=60) as client:
        assert run_job("job.py", "2027-01-01") == 0
        (tmp_path / "erased.txt").write_text("7\n")
        assert run_job("killed.py", "2027-01-02") == 9
        client.begin_bundle("ranker").__enter__()  # as a job that was killed while it published
        assert run_job("job.py", "2027-01-02") == 0
        numbers = [own["number"] for own in client.describe_bundle("ranker")["versions"]]
        for name in "train.ids.user", *(f"ranker.{own}.ids.user" for own in numbers):
            assert 7 not in client.table(name) and 8 in client.table(name)
