"""Under gevent, a call that waits holds up no other greenlet."""

from __future__ import annotations

import concurrent.futures
import os
import signal
import socket
import subprocess
import sys
import urllib.request

import programs
import pytest
from programs import freeze, until

APP = """
import mneme, mneme.prometheus, numpy as np
client = mneme.connect(path="tcp", deadline=60)
ranker, out, waiting = client.bundle("ranker"), np.zeros((1, 1), "f4"), []
counts = client.table("counts")

def app(request, start_response):
    import gevent
    version = ranker.current()
    items = version["items"]
    calls = {
        "/pull": lambda: items.pull([1], out=out),
        "/many": lambda: client.pull_many({items: [1]}, out={items: out}),
        "/push": lambda: counts.push([1], [[1]], mode="add"),
        "/flush": lambda: (counts.push_async([1], [[1]], mode="add"), counts.flush()),
        "/open": lambda: client.table("counts"),
        "/metrics": lambda: [*mneme.prometheus.Collector(client).collect()],
    }
    answer = f"{version.number} {len(waiting)} {out[0, 0]}"
    if call := calls.get(request["PATH_INFO"]):
        waiting.append(gevent.getcurrent())
        try:
            call()
        except gevent.Timeout:
            answer = "timeout"
    elif request["PATH_INFO"] == "/time-out":
        gevent.killall(waiting, gevent.Timeout(), block=False)
    elif request["PATH_INFO"] == "/rows":
        client.table("closed").pull([1])  # a scrape asks the catalogue whether it was dropped
        answer = f"{items.pull([1])[0, 0]} {counts.pull([1])[0, 0]} {out[0, 0]}"
    start_response("200 OK", [])
    return [answer.encode()]
"""


@pytest.mark.parametrize("preload", [[], ["--preload"]])
def test_a_worker_of_gunicorn_serves_on_while_its_node_is_silent(own_cluster, tmp_path, preload):
    def publish(number):
        with own_cluster.begin_bundle("ranker", number=number, label="live") as new:
            own_cluster.create_table(f"{new.prefix}.items", dim=1).push([1], [[number]], "assign")

    def get(path):
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(f"http://127.0.0.1:{listener.getsockname()[1]}/{path}", None, 30) as got:
            return got.read().decode()

    publish(1)
    for name in "counts", "closed":
        own_cluster.create_table(name, dim=1)
    (tmp_path / "app.py").write_text(APP)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [sys.executable, "-m", "gunicorn", "app:app", "-k", "gevent", *preload]
        command += ["--bind", f"fd://{listener.fileno()}"]
        environment = {**programs.environment(own_cluster), "HOME": os.fspath(tmp_path)}
        options = {"cwd": tmp_path, "env": environment, "pass_fds": [listener.fileno()]}
        with subprocess.Popen(command, **options) as server:
            try:
                assert get("rows") == "1.0 0.0 0.0"
                freeze(own_cluster._process)
                with concurrent.futures.ThreadPoolExecutor(6) as pool:
                    answers = pool.map(get, ["pull", "many", "push", "flush", "open", "metrics"])
                    until(lambda: get("health") == "1 6 0.0")
                    get("time-out")
                    assert [*answers] == ["timeout"] * 6
                own_cluster._process.send_signal(signal.SIGCONT)
                publish(2)
                # The pushes have gone on, and no pull has written.
                until(lambda: get("rows") == "2.0 2.0 0.0")
            finally:
                own_cluster._process.send_signal(signal.SIGCONT)
                server.terminate()
    assert server.returncode == 0
