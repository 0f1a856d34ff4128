"""The engines' prefix caches, and the names of their KV blocks, follow the table's version."""

from __future__ import annotations

import functools
import time
from contextlib import ExitStack

import mneme
import numpy as np
import pytest
from ranks import Ranks

PROMPT, FOUND = list(range(1, 10)), 8
ACCEPT = "MNEME_ENGRAM_ACCEPT_STALE_KV"
each_engine = pytest.mark.parametrize("engine", ["vllm", "sglang"])


class Engine:
    """The schedulers of an engine. vLLM has one, and SGLang one for each rank."""

    def __init__(self, ranks):
        self.ranks = ranks

    def __call__(self, *arguments, **options):
        first, *others = self.ranks(*arguments, **options)
        assert all(own == first for own in others)
        return first

    def found(self, prompt=PROMPT, **options):
        number = self("add", prompt, **options)
        return self("run")[number]

    def names(self):
        return self("names", self("add", PROMPT))

    def switch(self, change, *arguments, **options):
        """Returns when the engine has heard of the change. Its probes share no block."""
        probe = functools.partial(self, "add", [60] * 4)
        before, until = self("names", probe()), time.monotonic() + 30
        change(*arguments, **options)
        while self("names", probe()) == before:
            assert time.monotonic() < until


@pytest.fixture(scope="module")
def engines(cluster):
    with ExitStack() as stack:

        @functools.cache
        def started(engine):
            size = 2 if engine == "sglang" else 1
            return Engine(Ranks(stack, f"{engine}_scheduler", size, MNEME_ENGRAM_TABLE="any"))

        yield started


@pytest.fixture
def publish(cluster, name):
    source = cluster.create_table(f"{name}-source", "dense", 4, "u8", rows=8, shards=1)
    source.push([3], np.ones((1, 4), np.uint8), mode="assign")  # for an erasure to find
    publish = functools.partial(cluster.publish, source=source)
    publish(name)
    return publish


@each_engine
def test_each_switch_gives_new_names_and_an_empty_cache(cluster, engines, name, publish, engine):
    serve, table, names = engines(engine), cluster.table(name), []
    serve("start", name)
    erase = cluster.erase, [f"{name}-source", name], [3]
    for change in [None, (publish, name), (table.rollback,), (table.rollback,), erase]:
        if change:
            serve.switch(*change)
        assert [serve.found(), serve.found()] == [0, FOUND]
        names += serve.names()
    assert len(set(names)) == len(names)

    # An engine that starts later shares the blocks, whatever else has changed.
    table.set(rdma_reads=False)
    serve("start", name)
    assert serve.names() == names[-2:]
    cluster.drop(name)
    publish(name)
    serve("start", name)
    assert not set(serve.names()) & set(names)


@each_engine
def test_the_blocks_of_a_request_that_runs_during_a_switch_are_never_found(
    cluster, engines, name, publish, engine
):
    serve = engines(engine)
    serve("start", name)
    serve("add", PROMPT, outputs=20)
    serve("run", 2)
    for change in [(publish, name), (cluster.table(name).rollback,)]:
        serve.switch(*change)
        serve("run", 8)
        assert serve.found(PROMPT + [0] * 8) == 0


@each_engine
def test_a_request_that_waits_during_a_switch_reads_no_cache(engines, name, publish, engine):
    serve = engines(engine)
    serve("start", name)
    assert [serve.found(), serve.found()] == [0, FOUND]
    waiting = serve("add", PROMPT)
    serve.switch(publish, name)
    assert serve("run")[waiting] == 0


@each_engine
def test_rows_without_a_known_version_share_no_blocks(engines, name, publish, engine):
    serve = engines(engine)
    serve("start", f"{name}-source")
    assert [serve.found(), serve.found()] == [0, 0]
    serve("start", name)
    assert [serve.found(foreign=True), serve.found(), serve.found()] == [0, 0, FOUND]


@each_engine
def test_a_request_s_own_salt_still_isolates_it(engines, name, publish, engine):
    serve, own = engines(engine), "x" * 128
    serve("start", name)
    assert [serve.found(), serve.found(own=own), serve.found(own=own)] == [0, 0, FOUND]
    assert serve("names", serve("add", PROMPT, own=own)) != serve.names()


def test_sglang_follows_each_table_that_it_has_created(cluster, engines, name, publish):
    serve, parts = engines("sglang"), [f"{name}.layer1.rank{rank}of2" for rank in (0, 1)]
    serve("start", name, layers=2)
    assert [serve.found(), serve.found()] == [0, 0]
    for part in parts:
        publish(part)
    assert [serve.found(), serve.found()] == [0, FOUND]
    serve.switch(publish, parts[1])
    assert serve.found() == 0


def test_a_streaming_session_of_sglang_gives_up_its_old_blocks(engines, name, publish):
    serve = engines("sglang")
    serve("start", name)
    first = serve("add", PROMPT)
    assert serve("keeps_session", first, serve("add", PROMPT))
    serve("start", name)
    first = serve("add", PROMPT)
    serve.switch(publish, name)
    assert not serve("keeps_session", first, serve("add", PROMPT))


def test_a_streaming_turn_of_sglang_that_waits_during_a_switch_reads_no_cache(
    engines, name, publish
):
    serve = engines("sglang")
    serve("start", name)
    first, second, third = (serve("add", PROMPT) for _ in range(3))
    assert serve("limit_of_a_streaming_turn", third) == FOUND
    serve.switch(publish, name)
    assert serve("limit_of_a_streaming_turn", third) == 0
    assert not serve("keeps_session", first, second)


def test_more_input_does_not_open_the_old_cache_to_a_request_of_vllm(engines, name, publish):
    serve = engines("vllm")
    serve("start", name)
    number = serve("add", PROMPT)
    assert serve("limit_after_more_input", number) is None
    serve.switch(publish, name)
    assert serve("limit_after_more_input", number) == 0


BOTH_WAYS = {"bidirectional_kv_xfer": True}
CHILD = {"kv_connector": "NixlConnector", "kv_connector_extra_config": BOTH_WAYS}


@pytest.mark.parametrize(
    ("engine", "tier"),
    [
        ("vllm", "LMCacheConnectorV1"),
        ("vllm", ("NixlConnector", BOTH_WAYS)),
        ("vllm", ("MultiConnector", {"connectors": [CHILD]})),
        ("sglang", {"enable_flexkv": True}),
    ],
)
def test_a_tier_that_ignores_salts_must_be_accepted(engines, name, publish, engine, tier):
    with pytest.raises(mneme.InvalidError, match=f"{ACCEPT}=1"):
        engines(engine)("start", name, tier)
    engines(engine)("start", name, tier, **{ACCEPT: "1"})
