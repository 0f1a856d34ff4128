"""One graph is replayed 10,000 times and more, while versions change and parts fail (I-7).

Each replay must give one whole version that a pull could have given, or NaN and the status.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import math
import pathlib
import tempfile
import threading
import time

import driver
import mneme
import numpy as np
import pytest
from driver import Array
from lookups import IS_SOAK, fastest_way, frozen_client, opened, run_alone, sealed
from nodes import Nodes
from programs import until

REPLAYS, QUEUED, IDS = 10_000, 8, 12
#: Three shards have rows, and the profile `small-registrations` takes only the first.
SHAPE = 3 * 4096, 66
#: How long a pull may still give rows after another client has withdrawn them.
LEASE_S = 2
DEADLINE_S = 4


def version(number):
    """No value is in two rows or in two versions."""
    return np.arange(math.prod(SHAPE), dtype=np.float32).reshape(SHAPE) + number * 10**6


class Replays:
    """Replays one graph with new ids each time, and judges each result."""

    def __init__(self, lookup):
        self.lookup, self.stream = lookup, driver.Stream()
        self.ids, self.out = Array(np.zeros((2, IDS), int)), Array.garbage((2, IDS, SHAPE[1]))
        with self.stream.capture() as self.graph:
            pending = lookup.begin([self.ids[0], self.ids[1]], stream=self.stream)
            pending.finish([self.out[0], self.out[1]], stream=self.stream)
        #: Each version in turn, or None for no rows, and from when no earlier one may be given.
        self.history = [[1, 0]]
        #: Replays that begin before this time may fail.
        self.outage_end = 0
        self.good = self.failed = 0
        self.has_ended = threading.Event()

    def run(self):
        driver.use_device()
        random, first = np.random.default_rng(1), version(0)
        ids = Array(np.zeros((QUEUED, 2, IDS), int))
        results = Array.garbage((QUEUED, 2, IDS, SHAPE[1]))
        # Beyond the number that is asked for, it leaves the cores to other tests in between.
        while not self.has_ended.wait(0.005 if self.good > REPLAYS and not IS_SOAK else 0):
            ids.write(keys := random.integers(SHAPE[0], size=(QUEUED, 2, IDS)))
            began = time.monotonic()
            for at in range(QUEUED):
                self.stream.copy(ids[at], self.ids)
                self.graph.launch()
                self.stream.copy(self.out, results[at])
            self.stream.wait()
            self.judge(began, (results.read() - first[keys]).reshape(QUEUED, -1) / 10**6)

    def judge(self, began, results):
        oldest = max(at for at, (_, since) in enumerate(self.history) if since <= began)
        allowed = [number for number, _ in self.history[oldest:]]
        failed = np.isnan(results).all(1)
        for numbers in results[~failed]:
            assert (numbers == numbers[0]).all(), f"a mixture: {np.unique(numbers)}"
            assert numbers[0] in allowed, f"version {numbers[0]}, but a pull gives one of {allowed}"
        assert self.lookup.stats()["failures"] == self.failed + failed.sum()
        try:
            self.lookup.check()
        except mneme.MnemeError:
            if not failed.any() or began > self.outage_end:
                raise
        else:
            assert not failed.any(), "a replay has failed without setting the status"
        self.good += (~failed).sum()
        self.failed += failed.sum()

    def switch(self, number, change, *arguments, within_s=0, **options):
        """Calls `change`, after which pulls give this version. Returns from when they must."""
        entry = [number, math.inf]
        self.history.append(entry)
        change(*arguments, **options)
        entry[1] = time.monotonic() + within_s
        return entry[1]

    @contextlib.contextmanager
    def outage(self):
        """Replays may fail in this block, and after it until they work again."""
        self.outage_end = math.inf
        yield
        self.wait(lambda: self.succeed(200))
        self.outage_end = time.monotonic()

    def wait(self, condition):
        until(lambda: (self.job.done() and self.job.result()) or condition())

    def succeed(self, count):
        """Whether the next `count` replays all give rows."""
        good, failed = self.good, self.failed
        self.wait(lambda: self.good >= good + count or self.failed > failed)
        return self.failed == failed

    def fail_after(self, moment):
        """Waits until a replay has failed after `moment`."""
        self.wait(lambda: time.monotonic() > moment)
        failed = self.failed
        self.wait(lambda: self.failed > failed)


def operate(replays, nodes, admin, client, way, replicas):
    def settle():
        replays.wait(lambda: set(replays.lookup.ways) == {way})
        assert replays.succeed(300)

    table = client.table("t")
    settle()
    for number in 2, 3:
        replays.switch(number, client.publish, "t", source=f"v{number}", replace_previous=True)
        settle()
    for number in [2, 3] * 5 + [2]:
        replays.switch(number, table.rollback)
    settle()
    replays.switch(3, admin.table("t").rollback, within_s=LEASE_S)
    settle()

    if replicas > 1:
        nodes.kill("n0")
        replays.wait(lambda: not admin.status()["nodes"][0]["alive"])
        replays.switch(2, table.rollback)
        assert replays.succeed(300)
        replays.switch(3, table.rollback)
    else:
        with replays.outage():
            nodes.kill("n0")
            nodes.start("n0")
    settle()

    with replays.outage(), frozen_client():
        command = "table rollback t --config client.toml"
        replays.fail_after(replays.switch(2, nodes._run, command, within_s=LEASE_S))
    settle()

    with replays.outage():
        replays.fail_after(replays.switch(None, admin.grant, "t", "ann", None, within_s=LEASE_S))
        replays.switch(2, admin.grant, "t", "ann", "admin")
    settle()
    while replays.good < REPLAYS:
        assert replays.succeed(100)


def replay_through_everything(way, replicas, path):
    driver.use_device()
    with contextlib.ExitStack() as stack:
        folder = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
        nodes = stack.enter_context(Nodes(folder, 2))
        nodes._run("cert issue ann --authority ca --role client --out ann")
        admin = stack.enter_context(mneme.connect(nodes.config, deadline=60))
        for number, name in enumerate(["t", "v2", "v3"], 1):
            sealed(admin, name, version(number), replicas=replicas, nodes=3 - replicas)
            admin.grant(name, "ann", "admin")
        options = {"identity": folder / "ann", "path": path, "deadline": 60}
        client = stack.enter_context(mneme.connect(nodes.config, **options))
        lookup = stack.enter_context(opened([client.table("t")] * 2, deadline=DEADLINE_S))
        replays = Replays(lookup)
        pool = stack.enter_context(concurrent.futures.ThreadPoolExecutor())
        replays.job = pool.submit(replays.run)
        try:
            operate(replays, nodes, admin, client, way, replicas)
        finally:
            replays.has_ended.set()
        replays.job.result()


DIRECT = ["other-addresses", "page-tables", "odd-timer", "slow-registration", "free-waits"]
ORDERED = ["no-read-only", "small-registrations", "wrong-bytes"]
CASES = [("", "direct", 2, "auto"), ("", "direct", 1, "auto"), ("", "ordered", 2, "tcp")]
CASES += [(",".join(DIRECT), "direct", 2, "auto")]
CASES += [(profile, "ordered", 2, "auto") for profile in ORDERED]
if IS_SOAK:
    CASES += [(profile, "direct", copies, "auto") for profile in DIRECT for copies in (1, 2)]
    CASES += [("", "ordered", 1, "tcp"), ("", "ordered", 2, "quic")]


@pytest.mark.parametrize(("profile", "way", "replicas", "path"), CASES)
def test_each_replay_gives_one_version_or_sets_the_status(stream, profile, way, replicas, path):
    way = fastest_way() if way == "direct" else way
    run_alone(replay_through_everything, way, replicas, path, profile=profile)
