"""vLLM's own scheduler, block hashes and prefix cache, before a model that computes nothing."""

from __future__ import annotations

import os
import pickle
from typing import Any
from unittest import mock

import torch
import vllm_rank
from vllm.config import KVTransferConfig, VllmConfig
from vllm.sampling_params import SamplingParams
from vllm.utils.hashing import sha256
from vllm.v1 import kv_cache_interface as caches
from vllm.v1.core import kv_cache_utils
from vllm.v1.core.sched.async_scheduler import AsyncScheduler
from vllm.v1.core.single_type_kv_cache_manager import FullAttentionManager
from vllm.v1.outputs import ModelRunnerOutput
from vllm.v1.request import Request

BLOCK = 4


def scheduler(connector: Any = None) -> Any:
    config = VllmConfig()
    config.model_config = mock.MagicMock(max_model_len=64, is_encoder_decoder=False)
    config.model_config.configure_mock(uses_mrope=False, is_diffusion=False)
    config.cache_config.num_gpu_blocks, config.cache_config.block_size = 500, BLOCK
    spec = caches.AttentionSpec(block_size=BLOCK, num_kv_heads=1, head_size=1, dtype=torch.half)
    policy = caches.ManagerConfig(FullAttentionManager, FullAttentionManager.Params())
    groups = caches.KVCacheConfig(500, [], [caches.KVCacheGroup({"layer": spec}, policy, BLOCK)])
    if connector:
        name, options = (connector, {}) if isinstance(connector, str) else connector
        config.kv_transfer_config = KVTransferConfig(
            kv_connector=name, kv_role="kv_both", kv_connector_extra_config=options
        )
    without_media = mock.Mock(supports_multimodal_inputs=lambda _: False)
    config.model_config.supports_multimodal_inputs = False
    with mock.patch("vllm.v1.core.sched.scheduler.KVConnectorFactory"):
        return AsyncScheduler(config, groups, mock.Mock(), BLOCK, mm_registry=without_media)


class Rank(vllm_rank.Rank):
    def start(self, table: str, connector: Any = None, **environment: str) -> None:
        os.environ["MNEME_ENGRAM_TABLE"] = table
        kv_cache_utils.init_none_hash(sha256)
        with mock.patch.dict(os.environ, environment):
            self.scheduler = scheduler(connector)
        self.requests, self.hits = [], {}

    def add(
        self, prompt: list[int], outputs: int = 1, own: Any = None, foreign: bool = False
    ) -> int:
        handed = {"kv_transfer_params": {"do_remote_prefill": True}} if foreign else None
        request = Request(
            str(len(self.requests)),
            prompt,
            SamplingParams(max_tokens=outputs, extra_args=handed),
            None,
            cache_salt=own,
            block_hasher=kv_cache_utils.get_request_block_hasher(BLOCK, sha256),
        )
        self.requests.append(request)
        self.scheduler.add_request(request)
        return len(self.requests) - 1

    def run(self, steps: int = 1, execute: Any = None) -> dict[int, int]:
        """Returns the tokens that each request has found in the prefix cache. Each samples 0."""
        for _ in range(steps):
            step = self.scheduler.schedule()
            if execute:
                execute(pickle.loads(pickle.dumps(step)))
            self.hits |= {
                int(own.req_id): own.num_computed_tokens for own in step.scheduled_new_reqs
            }
            ids = list(step.num_scheduled_tokens)
            output = ModelRunnerOutput(req_ids=ids, sampled_token_ids=[[0] for _ in ids])
            self.scheduler.update_from_output(step, output)
        return self.hits

    def limit_after_more_input(self, number: int) -> int | None:
        """How many tokens a streaming request may read from the cache after its next input."""
        request = self.requests[number]
        update = mock.Mock(prompt_token_ids=[1], mm_features=None, arrival_time=0.0, max_tokens=1)
        update.sampling_params = request.sampling_params
        assert self.scheduler._update_request_as_session(request, update)
        return request.prefix_cache_hit_limit

    def names(self, number: int) -> list[Any]:
        """What the names of a request's first block in mneme's tier and in LMCache are made of."""
        from lmcache.integration.vllm.lmcache_mp_metadata import LMCacheMPRequestTracker
        from lmcache.v1.distributed.api import ObjectKey
        from lmcache.v1.distributed.l2_adapters import native_connector_l2_adapter as adapter
        from vllm.v1.kv_offload.base import make_offload_key

        request = self.requests[number]
        key = ObjectKey(
            b"tokens", "model", 0, cache_salt=LMCacheMPRequestTracker(request).cache_salt
        )
        return [make_offload_key(request.block_hashes[0], 0), adapter._object_key_to_string(key)]
