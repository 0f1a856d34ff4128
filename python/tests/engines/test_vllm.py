"""vLLM's factory builds the tier, which moves the chunks of a small CPU tier."""

from __future__ import annotations

import threading
import time
import types
from typing import Any

import mneme
import numpy as np
import pytest
from vllm.v1.kv_offload import config as configs
from vllm.v1.kv_offload.base import Locality, LookupResult, ReqContext, make_offload_key
from vllm.v1.kv_offload.tiering.base import ParentContext
from vllm.v1.kv_offload.tiering.factory import SecondaryTierFactory
from vllm.v1.kv_offload.tiering.manager import TieringTransferJob

KEYS = [make_offload_key(bytes([n]) * 32, 0) for n in range(4)]
REQUEST = ReqContext("request")


def create(name: str, chunks: Any, model: str = "m", dtype: str = "bfloat16", **more: Any) -> Any:
    config = configs.OffloadingConfig(
        groups=(configs.OffloadingGroupConfig(16, ("layer",), 0),),
        worker_kv_bytes_per_block=chunks.shape[1],
        enable_kv_cache_events=False,
        extra_config={},
        engine_id="engine",
        model=configs.OffloadingModelConfig(model, dtype),
        cache=configs.OffloadingCacheConfig(16, 1),
        parallel=configs.OffloadingParallelConfig(0, 1, 1, 1, 1, 1, 1, 0, 1, None, False),
    )
    tier = {"type": "Tier", "module_path": "mneme.vllm", "cache": name, **more}
    tier["layout"] = {"revision": "1"}
    spec = types.SimpleNamespace(config=config)
    parent = ParentContext(threading.Lock(), memoryview(chunks))
    return SecondaryTierFactory.create_secondary_tier(tier, parent, spec)


def run(
    tier: Any, keys: list[bytes], chunks: list[int], is_load: bool, request: Any = REQUEST
) -> Any:
    """A load without `chunks` finds no room in the CPU tier."""
    if is_load:
        room = (keys, np.array(chunks)) if chunks else None
        tier.submit_load(TieringTransferJob(7, request, keys, True, lambda *_: room))
    else:
        tier.submit_store(TieringTransferJob(7, request, keys, False, chunk_ids=np.array(chunks)))
    tier.drain_jobs()
    (result,) = tier.get_finished_jobs()
    assert result.job_id == 7 and not tier.has_pending_work()
    return result


def hits(tier: Any) -> list[bool]:
    end = time.monotonic() + 30
    while LookupResult.RETRY in (found := [tier.lookup(key, REQUEST) for key in KEYS]):
        tier.on_schedule_end(None)
        assert time.monotonic() < end
    return [result == LookupResult.HIT for result in found]


def test_chunks_are_stored_found_and_loaded(cluster: mneme.Embedded, name: str) -> None:
    cluster.create_cache(name, "16MiB", {"engine": "vllm", "dtype": "bfloat16"})
    source = np.random.default_rng(1).integers(-128, 128, (4, 100_000), np.int8)
    target = np.zeros_like(source)
    writer, reader, other = create(name, source), create(name, target), create(name, target, "m2")
    assert hits(writer) == [False] * 4
    assert run(writer, KEYS[:3], [3, 2, 1], False).success
    assert hits(writer) == hits(reader) == [True, True, True, False]
    assert hits(other) == [False] * 4
    assert run(reader, KEYS[:2], [], True).success and not target.any()
    assert run(reader, KEYS[:2], [0, 1], True).success
    assert np.array_equal(target[:2], source[[3, 2]])
    with pytest.raises(ValueError, match="'dtype'"):
        create(name, target, dtype="float16")

    # A value that goes between the lookup and the load must not be asked for again.
    cluster.table(name).reset()
    end = time.monotonic() + 30
    while not run(writer, KEYS[:1], [3], False).success:  # a put does not wait for a new shard
        assert time.monotonic() < end
    result = run(reader, KEYS[:3], [0, 1, 2], True)
    assert not result.success and list(result.successful_keys) == KEYS[:1]
    assert hits(reader) == [True, False, False, False]
    for tier in (writer, reader, other):
        tier.on_request_finished(REQUEST)
        tier.shutdown()


def test_a_tier_takes_vllm_s_locality(name: str) -> None:
    tier = create(name, np.zeros((4, 100), np.int8), bytes="4MiB", locality="REMOTE")
    assert tier.locality is Locality.REMOTE
    tier.shutdown()


def test_a_prefix_that_vllm_has_itself_stays_longest(cluster: mneme.Embedded, name: str) -> None:
    cache = cluster.create_cache(name, "2MiB", shards=1)
    tier, request = create(name, np.zeros((4, 100), np.int8)), ReqContext("long")
    for number, key in enumerate(KEYS):
        request._offload_key_positions[key] = 16 * (number + 1)
        assert run(tier, [key], [number], False, request).success
    cache.put([str(n) for n in range(30)], [b"other"] * 30)
    assert hits(tier) == [True, True, False, False]
    tier.shutdown()
