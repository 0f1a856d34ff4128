"""What a client tells of its calls: the log, the statistics, and their Prometheus form."""

from __future__ import annotations

import logging
import os
import re
import shutil
import signal
import subprocess
import sys

import mneme
import programs
import pytest
from mneme.prometheus import Collector
from programs import freeze, until
from prometheus_client import CollectorRegistry

SECRET = 987654321


def events(caplog, start):
    lines = [record.getMessage() for record in caplog.records if record.name == "mneme"]
    found = [line for line in lines if line.startswith(start)]
    assert not any(str(SECRET) in line for line in lines)
    return [dict(re.findall(r'(\w+)="?([^" ]+)', line)) for line in found]


@pytest.mark.parametrize("kind", ["pull", "push"])
@pytest.mark.parametrize("background", [False, True])
def test_a_stalled_node_is_named(own_cluster, caplog, kind, background):
    own_cluster.create_table("t", dim=1, shards=1, durability="memory")
    with mneme.connect(own_cluster.config, path="tcp", slow_after=60) as client:
        table = client.table("t")
        rows = [[[1.0]]] if kind == "push" else []

        def call(deadline):
            if background:
                return getattr(table, f"{kind}_async")([SECRET], *rows, deadline=deadline).result()
            return getattr(table, kind)([SECRET], *rows, deadline=deadline)

        call(30)
        caplog.set_level(logging.INFO, "mneme")
        freeze(own_cluster._process)
        try:
            with pytest.raises(mneme.MnemeError):
                call(0.3)
        finally:
            own_cluster._process.send_signal(signal.SIGCONT)
        [event] = events(caplog, f"a {kind} failed")
        stats = client.stats()
        [(node, counts)] = stats["nodes"].items()
        assert (event["node"], event["path"], event["table"]) == (node, "tcp", "t")
        assert float(event["node_ms"]) > float(event["took_ms"]) / 2 >= 145
        assert counts["slow_calls"] == 1
        own = stats["tables"]["t"]["pulls" if kind == "pull" else "pushes"]
        assert (own["calls"], own["failures"], own["slow_calls"]) == (2, 1, 1)


def test_a_call_of_many_tables_leaves_one_event_and_events_are_limited(cluster, name, caplog):
    names = [f"{name}-{number}" for number in range(3)]
    for own in names:
        cluster.create_table(own, dim=1, shards=1)
    caplog.set_level(logging.INFO, "mneme")
    with mneme.connect(cluster.config, path="quic", slow_after=0, deadline=30) as client:
        tables = [client.table(own) for own in names]
        calls = 0

        def has_two_events():
            nonlocal calls
            client.pull_many({table: [SECRET, 1] for table in tables})
            calls += 1
            return len(events(caplog, "a pull was slow")) >= 2

        until(has_two_events)
    first, second = events(caplog, "a pull was slow")
    assert (first["tables"], first["keys"]) == ("3", "6")
    assert int(second.get("left_out", 0)) == calls - 2


@pytest.mark.parametrize("path", ["local", "tcp"])
def test_ids_of_the_wrong_type_show_as_missing_keys(cluster, name, caplog, path):
    cluster.create_table(name, dim=1, key_type="string").push(["7", "8"], [[1], [1]])
    caplog.set_level(logging.INFO, "mneme")
    with mneme.connect(cluster.config, path=path, deadline=30) as client:
        for _ in range(50):
            # The counts outlast each handle.
            client.table(name).pull(["7.0", "8.0", "7"])
        table = client.table(name)
        for _ in range(50):
            table.pull(["7.0", "8.0", "7"])
        with pytest.raises(mneme.MissingKeysError):
            table.pull([str(SECRET)], missing="error")
        pulls = client.stats()["tables"][name]["pulls"]
        counted = [pulls[key] for key in ("calls", "keys", "missing_keys", "failures")]
        assert counted == [101, 301, 201, 1]
        assert sum(calls for _, calls in pulls["latencies_ns"]) == 101
        assert 0 < pulls["p50_us"] <= pulls["p99_us"]

        registry = CollectorRegistry()
        registry.register(Collector(client, {"service": "ranker"}))
        labels = {"service": "ranker", "table": name, "op": "pull"}
        assert registry.get_sample_value("mneme_client_missing_keys_total", labels) == 201
        assert registry.get_sample_value("mneme_client_call_seconds_count", labels) == 101
    assert list(registry.collect()) == []
    assert all(event["error"] == "MissingKeys" for event in events(caplog, "a pull failed"))


def test_the_path_of_each_node_is_shown(cluster, name):
    cluster.create_table(name, dim=1, shards=1)
    for path in ("tcp", "quic"):
        with mneme.connect(cluster.config, path=path, deadline=30) as client:
            table = client.table(name)

            def is_shown(client=client, table=table, path=path):
                table.pull([1])
                [node] = client.stats()["nodes"].values()
                return node["path"] == path and (path == "tcp" or node["quic_requests"] > 0)

            until(is_shown)


def test_a_warning_of_the_client_is_logged(cluster, tmp_path, caplog):
    identity = re.search(r'identity = "(.*)"', cluster._link.config())[1]
    shutil.copytree(identity, tmp_path / "open")
    os.chmod(tmp_path / "open" / "key.pem", 0o644)
    mneme.connect(cluster.config, identity=tmp_path / "open").close()
    [record] = [own for own in caplog.records if "private key" in own.getMessage()]
    assert (record.name, record.levelno) == ("mneme", logging.WARNING)


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_a_log_handler_may_call_mneme_or_fail(cluster, name, caplog):
    cluster.create_table(name, dim=1, shards=1)
    caplog.set_level(logging.INFO, "mneme")
    with mneme.connect(cluster.config, path="quic", slow_after=0, deadline=30) as client:
        table, handled = client.table(name), []

        def handle(record):
            handled.append(record)
            # Each new client logs its first call.
            with mneme.connect(cluster.config, path="quic", slow_after=0, deadline=30) as other:
                other.table(name).pull([1])
            raise RuntimeError("the handler is broken")

        logging.getLogger("mneme").addFilter(handle)
        try:
            assert table.push([1], [[1]], mode="add").rows == 1
        finally:
            logging.getLogger("mneme").removeFilter(handle)
        assert 1 <= len(handled) < 10


def test_a_forked_child_has_its_own_events_and_counts(cluster, name):
    cluster.create_table(name, dim=1)
    program = f"""
        import logging, os, sys, time, mneme
        logging.basicConfig(level="INFO", format="%(process)d %(message)s", stream=sys.stdout)
        client = mneme.connect(path="quic", slow_after=0, deadline=30)
        table = client.table("{name}")
        # Nobody has taken this call's event at the fork.
        call = table.pull_async([1, 2, 3])
        while not call.done():
            time.sleep(0.01)
        if (child := os.fork()) == 0:
            table.pull([1])
            os._exit(client.stats()["tables"]["{name}"]["pulls"]["keys"])
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 1
        call.result()
        print(child, os.getpid())
    """
    ended = programs.run(cluster, program)
    *lines, ids = ended.out.splitlines()
    logged = [re.match(r"(\d+) a pull was slow .*keys=(\d)", line).groups() for line in lines]
    assert logged == list(zip(ids.split(), "13")), ended


def samples(collector, metric):
    found = (own for family in collector.collect() for own in family.samples)
    return {tuple(own.labels.values()): own.value for own in found if own.name == metric}


def test_the_metrics_forget_a_dropped_table_and_keep_a_closed_one(cluster, name):
    for own in ("closed", "dropped", "held"):
        cluster.create_table(f"{name}-{own}", dim=1, shards=1)
    with mneme.connect(cluster.config, deadline=30) as client:
        collector, held = Collector(client), client.table(f"{name}-held")
        for own in ("closed", "dropped", "held"):
            client.table(f"{name}-{own}").pull([1])
        assert len(samples(collector, "mneme_client_keys_total")) == 6
        cluster.drop(f"{name}-dropped")
        cluster.drop(held.name)
        kept = {(f"{name}-closed", "pull"): 1, (f"{name}-closed", "push"): 0}
        until(lambda: samples(collector, "mneme_client_keys_total") == kept)


def test_the_series_of_a_bundle_go_on_over_its_versions(cluster, name):
    def publish(number):
        with cluster.begin_bundle(name, number=number, label="canary") as new:
            cluster.create_table(f"{new.prefix}.emb.items", dim=1, shards=1)

    publish(1)
    with mneme.connect(cluster.config, deadline=30) as client:
        collector, canary = Collector(client, by_bundle=True), client.bundle(f"{name}@canary")
        for number in (2, 3):
            canary.current()["emb.items"].pull(range(100))
            publish(number)
            until(lambda number=number: canary.current().number == number)
            cluster.drop_bundle(name, number - 1)
            keys = samples(collector, "mneme_client_keys_total")
            # A version is also pulled from when it is warmed.
            assert keys[name, "emb.items", "pull"] // 100 == number - 1 and len(keys) == 2
        assert samples(collector, "mneme_client_bundle_fault") == {(name, "canary"): 0}
        cluster.label_bundle(name, "canary", None)
        until(lambda: samples(collector, "mneme_client_bundle_fault") == {(name, "canary"): 1})
        # A program may have given its collector this label before the metric had it.
        named = Collector(client, {"bundle": "mine"})
        assert samples(named, "mneme_client_bundle_version") == {(name, "canary"): 3}


def test_workers_differ_in_their_label(cluster, name):
    cluster.create_table(name, dim=1)
    program = f"""
        import os, mneme, mneme.prometheus, prometheus_client
        client = mneme.connect(deadline=30)
        table = client.table("{name}")
        table.pull([1, 2, 3])
        prometheus_client.REGISTRY.register(mneme.prometheus.Collector(client, by_process=True))
        if os.fork():
            os.wait()
        table.pull([1])
        labels = dict(pid=str(os.getpid()), table="{name}", op="pull")
        print(prometheus_client.REGISTRY.get_sample_value("mneme_client_keys_total", labels))
    """
    assert programs.run(cluster, program).out.split() == ["1", "4"]


def test_a_long_publish_shows_its_progress_only_on_a_terminal(own_cluster):
    own_cluster.create_table("source", "dense", 1, rows=5000, shards=4)
    program = """if True:
        import signal, sys, time, mneme
        client = mneme.connect(deadline=60)
        def make_long(_, frame):
            if "options" in frame.f_locals and frame.f_code.co_name == "_publish":
                hits.append(True)
                time.sleep(1.1 * (len(hits) <= 2))  # the first may be before the work begins
        hits = []
        signal.signal(signal.SIGALRM, make_long)
        signal.setitimer(signal.ITIMER_REAL, 0.001, 0.001)
        client.publish("served", source="source")
        signal.setitimer(signal.ITIMER_REAL, 0)
    """
    command, environment = [sys.executable, "-c", program], programs.environment(own_cluster)
    screen, terminal = os.openpty()
    with open(screen, "rb", 0) as screen, open(terminal, "wb") as terminal:
        subprocess.run(command, env=environment, stderr=terminal, check=True)
        terminal.write(b"end")
        terminal.flush()
        shown = b""
        while not shown.endswith(b"end"):
            shown += screen.read(4096)
    assert re.fullmatch(rb"(\rmneme: [\d,]+ of 5,000 rows\x1b\[K)+\r\x1b\[Kend", shown)
    assert not subprocess.run(command, env=environment, capture_output=True, check=True).stderr
