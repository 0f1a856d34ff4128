"""SGLang's own receiver, requests and radix cache, before a model that computes nothing."""

from __future__ import annotations

import json
import os
from array import array
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any
from unittest import mock

import sglang_rank
import torch
import zmq
from mneme import salts
from mneme.sglang import scheduler
from sglang.srt import runtime_context
from sglang.srt.managers.req import Req
from sglang.srt.managers.scheduler import Scheduler
from sglang.srt.managers.scheduler_components import request_receiver
from sglang.srt.mem_cache import engram, utils
from sglang.srt.mem_cache.base_prefix_cache import InsertParams
from sglang.srt.mem_cache.radix_cache import RadixCache, RadixKey
from sglang.srt.sampling.sampling_params import SamplingParams
from sglang.srt.session.streaming_session import SessionSlot, StreamingSession, _tree_namespace

BLOCK = 4


class Rank(sglang_rank.Rank):
    settings = ExitStack()

    def start(self, table: str, memory: Any = None, layers: int = 1, **environment: str) -> None:
        self.settings.close()
        options = json.dumps({"backend": "mneme", "table": table})
        chosen = {"enable_hi_engram": True, "hi_engram_config": options, **(memory or {})}
        self.settings.enter_context(runtime_context.get_memory().override(**chosen))
        with mock.patch.dict(os.environ, environment):
            self.storage = engram.create_storage(options)
        scheduler._state = scheduler._State(salts.Version((), None))
        text = SimpleNamespace(ple_layer_ids=range(layers))
        self.receiver = request_receiver.SchedulerRequestReceiver(
            recv_from_tokenizer=None,
            recv_skipper=None,
            input_blocker=None,
            mm_receiver=None,
            model_config=SimpleNamespace(hf_text_config=text, is_multimodal=False),
            max_recv_per_poll=-1,
            request_retirer=None,
            get_last_batch=None,
            rust_server_mode=False,
        )
        self.cache = RadixCache.create_simulated(page_size=BLOCK)
        self.requests, self.hits = [], {}

    def _receive(self, *inputs: Any) -> None:
        """Only the first rank gets the inputs from its socket."""
        with mock.patch.object(request_receiver, "sock_recv", side_effect=[*inputs, zmq.Again()]):
            received = self.receiver.recv_requests()
        for own in received:
            Scheduler._process_input_request(
                mock.MagicMock(_request_dispatcher=self._dispatch), own
            )

    def _dispatch(self, given: Any) -> None:
        sampling = SamplingParams(max_new_tokens=given.outputs)
        number, prompt = str(len(self.requests)), array("q", given.prompt)
        self.requests.append(Req(number, "", prompt, sampling, extra_key=given.own))

    def add(
        self, prompt: list[int], outputs: int = 1, own: Any = None, foreign: bool = False
    ) -> int:
        mode = "decode" if foreign else "null"
        with runtime_context.get_disagg().override(disaggregation_mode=mode):
            self._receive(SimpleNamespace(prompt=prompt, outputs=outputs, own=own))
        return len(self.requests) - 1

    def run(self, steps: int = 1) -> dict[int, int]:
        """Returns the tokens that each request has found in the prefix cache. Each samples 0."""
        for _ in range(steps):
            self._receive()
            for number, request in enumerate(self.requests):
                if number not in self.hits:
                    request.init_next_round_input(self.cache)
                    self.hits[number] = request.prefix_len
                if len(request.output_ids) < request.sampling_params.max_new_tokens:
                    tokens = request.origin_input_ids + array("q", request.output_ids)
                    key = RadixKey.from_req(request, tokens)
                    self.cache.insert(InsertParams(key=key, value=torch.arange(len(tokens))))
                    request.output_ids.append(0)
        return self.hits

    def names(self, number: int) -> list[Any]:
        """What the names of a request's first page in HiCache and in LMCache are made of."""
        from lmcache.integration.sglang import unified_lmcache_mp_connector as lmcache

        request = self.requests[number]
        key = RadixKey.from_req(request, request.origin_input_ids)
        # This hashes the tokens onto the seed, in C++ that SGLang compiles at its first use.
        with mock.patch.object(utils, "get_hash_str", lambda _, seed, page_size: seed):
            seed = utils.get_storage_hash_str(key, None, BLOCK)
        return [seed, lmcache.UnifiedLMCacheMPConnector.build_cache_salt(None, key.extra_key)]

    def limit_of_a_streaming_turn(self, number: int) -> int:
        """How many tokens the first turn of a streaming session may read from the cache."""
        request = self.requests[number]
        request.session = SimpleNamespace(streaming=True, session_id="s")
        return request._compute_max_prefix_len(len(request.origin_input_ids))

    def keeps_session(self, first: int, second: int) -> bool:
        """Whether one request gets the blocks that another has left in a streaming session."""
        sessions, request = StreamingSession(mock.MagicMock(page_size=1)), self.requests[second]
        kv = mock.MagicMock(kv_committed_len=8, cache_protected_len=0, kv_allocated_len=8)
        sessions.slots["s"] = SessionSlot(
            kv=kv, tree_namespace=_tree_namespace(self.requests[first])
        )
        sessions._resumes_from_checkpoint = lambda _: False
        sessions._free_tail = mock.Mock()
        request.session = SimpleNamespace(streaming=True, session_id="s")
        with mock.patch("sglang.srt.session.streaming_session.kv_storage_of"):
            return sessions.try_match_prefix(SimpleNamespace(req=request, key=range(9))) is not None
