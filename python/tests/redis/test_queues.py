"""The children of Celery and RQ end by `os._exit`. Their background pushes still arrive."""

import os
import subprocess
import sys

import pytest

TASKS = """
import os, sys, celery, mneme, redis, rq
url = os.environ["BROKER"]
app = celery.Celery("tasks", broker=url)
table = mneme.connect(deadline=60).table(os.environ["TABLE"])

def count():
    # Pushes to one key follow each other, so most have not been sent at the return.
    for _ in range(50):
        table.push_async([1], [[1]], mode="add")

task = app.task(count, name="count")

def run(queue):
    if queue == "rq":
        jobs = rq.Queue(connection=redis.Redis.from_url(url))
        jobs.enqueue(count), jobs.enqueue(count)
        worker = rq.Worker([jobs])
        worker.subscribe = bool  # its end may otherwise wait a minute for commands
        worker.work(burst=True)
    else:
        @celery.signals.worker_process_shutdown.connect(weak=False)
        def report(**_):
            os.write(1, b"ends\\n")

        task.delay(), task.delay()
        app.worker_main(["-q", "worker", "-c1", "--max-tasks-per-child=1", "--without-mingle"])
"""


@pytest.mark.parametrize("queue", ["rq", "celery"])
def test_the_pushes_of_a_task_arrive(cluster, name, valkey, tmp_path, queue):
    table = cluster.create_table(name, dim=1)
    (tmp_path / "tasks.py").write_text(TASKS)
    environment = {**os.environ, "MNEME_CONFIG": cluster.config, "TABLE": name}
    environment["BROKER"] = f"redis://127.0.0.1:{valkey}"
    command = [sys.executable, "-c", f"import tasks; tasks.run('{queue}')"]
    options = {"cwd": tmp_path, "env": environment, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, **options) as worker:
        if queue == "celery":
            assert [worker.stdout.readline() for _ in range(2)] == [b"ends\n"] * 2
            worker.terminate()
        worker.communicate(timeout=60)
    assert table.pull([1])[0, 0] == 100
