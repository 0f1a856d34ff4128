"""A secondary tier of vLLM's KV offloading in a mneme cache. See docs/engines.md."""

from __future__ import annotations

import hashlib
import json
import sys
import time
from collections.abc import Iterable
from concurrent import futures
from importlib import import_module
from typing import Any

import numpy as np
from vllm.v1.kv_offload.async_lookup import AsyncLookupManager
from vllm.v1.kv_offload.base import Locality, LookupResult, Medium
from vllm.v1.kv_offload.tiering.base import JobResult, SecondaryTierManager

from mneme.adapters import Store

__all__ = ["Tier"]

#: Of each key of a job whether it was transferred, and the job's seconds.
_Outcome = tuple[list[bool], float]


class _Lookups(AsyncLookupManager):
    def __init__(self, store: Store, tier_type: str) -> None:
        self._store = store
        super().__init__(tier_type)

    def batch_lookup(self, keys: list[bytes], req_context: Any) -> list[bool]:
        return self._store.exists(keys)


class Tier(SecondaryTierManager):
    """Chunks of vLLM's CPU tier, one value each. Only `drain_jobs` and `shutdown` block."""

    medium = Medium.STORAGE

    def __init__(
        self,
        offloading_spec: Any,
        primary_kv_view: Any = None,
        tier_type: str = "Tier",
        backpressure_detector: Any = None,
        access_mode: Any = "readwrite",
        *,
        cache: str,
        threads: int = 4,
        locality: str | None = None,
        parent_ctx: Any = None,
        **options: Any,
    ) -> None:
        # vLLM 0.35 passes the CPU tier's memory itself, and 0.36 a context that holds it.
        parent = parent_ctx or primary_kv_view
        memory = getattr(parent, "kv_view", parent)
        super().__init__(offloading_spec, parent, tier_type, backpressure_detector, access_mode)
        self.locality = None if locality is None else Locality(locality)
        chunk_bytes = self.block_size_bytes
        self._chunks = np.frombuffer(memory, np.uint8).reshape(-1, chunk_bytes)
        # Loads have threads of their own, because a request waits for them.
        self._loads = futures.ThreadPoolExecutor(threads, "mneme-vllm-load")
        self._stores = futures.ThreadPoolExecutor(threads, "mneme-vllm-store")
        self._store = Store(_layout(offloading_spec.config, chunk_bytes), cache, **options)
        self._store.register(self._chunks)
        self._lookups = _Lookups(self._store, tier_type)
        self._jobs: dict[futures.Future[_Outcome], tuple[int, list[bytes], bool]] = {}

    @property
    def failures(self) -> int:
        """The keys whose transfer failed, and became a miss."""
        return self._store.failures

    def lookup(self, key: bytes, req_context: Any) -> Any:
        """HIT or MISS, or RETRY until the lookup that `on_schedule_end` begins has ended."""
        found = self._lookups.lookup(key, req_context)
        if found is None:
            return LookupResult.RETRY
        return LookupResult.HIT if found else LookupResult.MISS

    def submit_store(self, job_metadata: Any) -> None:
        """Begins to store the job's chunks."""
        self._submit(job_metadata, is_load=False)

    def submit_load(self, job_metadata: Any) -> None:
        """Begins to load the job's chunks."""
        self._submit(job_metadata, is_load=True)

    def _submit(self, job: Any, is_load: bool) -> None:
        # A job of vLLM 0.36 claims its chunks now. One that gets none counts as done.
        has_chunks = not hasattr(job, "materialize") or job.materialize()
        keys, ids = (list(job.keys), job.chunk_ids) if has_chunks else ([], [])
        chunks = [[self._chunks[int(chunk)]] for chunk in ids]
        # vLLM does not look up the chunks that it has itself, and has no public list of them.
        positions = dict(getattr(job.req_context, "_offload_key_positions", {}))

        def run() -> _Outcome:
            begun = time.monotonic()
            self._store.prompts.add(sorted(positions, key=positions.__getitem__))
            done = self._store.get(keys, chunks) if is_load else self._store.put(keys, chunks)
            return done, time.monotonic() - begun

        workers = self._loads if is_load else self._stores
        self._jobs[workers.submit(run)] = (job.job_id, keys, is_load)

    def get_finished_jobs(self) -> Iterable[Any]:
        """The jobs that have ended since the last call."""
        results = []
        for future in [future for future in self._jobs if future.done()]:
            (job_id, keys, is_load), (done, seconds) = self._jobs.pop(future), future.result()
            good = tuple(key for key, is_done in zip(keys, done) if is_done)
            if is_load:
                # Otherwise the request would try to load them for ever.
                self._lookups.mark_miss([key for key, is_done in zip(keys, done) if not is_done])
            else:
                self._lookups.mark_present(good)
            result = JobResult(
                job_id=job_id,
                success=all(done),
                successful_keys=good if is_load and not all(done) else None,
                transfer_time=seconds,
                transfer_bytes=len(good) * self.block_size_bytes,
            )
            results.append(result)
        return results

    def has_pending_work(self) -> bool:
        """Whether a job has not been reported yet."""
        return bool(self._jobs)

    def drain_jobs(self) -> None:
        """Waits until no job touches the CPU tier."""
        futures.wait(list(self._jobs))

    def on_schedule_end(self, context: Any) -> None:
        """Begins the lookups of this step."""
        self._lookups.flush()

    def on_request_finished(self, req_context: Any) -> None:
        """Forgets the request's lookups."""
        self._lookups.cleanup(req_context.req_id)

    def shutdown(self) -> None:
        """Waits for the jobs, ends the connections, and lets go of the CPU tier's memory."""
        self._lookups.shutdown()
        self._loads.shutdown()
        self._stores.shutdown()
        self._store.close()
        self._chunks = np.empty((0, self.block_size_bytes), np.uint8)


def _layout(config: Any, chunk_bytes: int) -> dict[str, Any]:
    """What a chunk's bytes depend on besides its key: what vLLM's own file tier goes by."""
    parallel = config.parallel
    is_agnostic = parallel.is_parallelism_agnostic or config.replicated_layout
    sizes = ("tp_size", "pp_size", "pcp_size", "dcp_size")
    return {
        "engine": "vllm",
        "model": config.model.name,
        "dtype": str(config.model.dtype).replace("torch.", ""),
        "tokens_per_block": config.cache.tokens_per_hash,
        "blocks_per_chunk": config.cache.blocks_per_chunk,
        "groups": _digest([[g.tokens_per_block, list(g.layer_names)] for g in config.groups]),
        **{size: 1 if is_agnostic else getattr(parallel, size) for size in sizes},
        "rank": 0 if is_agnostic else parallel.rank,
        "replicated_layout": config.replicated_layout,
        "canonical_layout": config.canonical_layout and _canonical_format(config),
        "kv_cache_layout": config.kv_cache_layout,
        "chunk_bytes": chunk_bytes,
        "byte_order": sys.byteorder,
    }


def _canonical_format(config: Any) -> str:
    """It changes with vLLM's canonical layout."""
    mapping = import_module(
        "vllm.distributed.kv_transfer.kv_connector.v1.offloading.canonical_mapping"
    )
    return str(mapping.canonical_format_id(config.kv_cache_layout))


def _digest(value: Any) -> str:
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()[:16]
