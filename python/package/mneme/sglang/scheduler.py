"""Salts SGLang's requests with the tables' version, and checks each step's lookups.

Every rank has a scheduler, and all must find the same prefixes. So only a rank that receives
requests watches the tables. It sends each version to the others, in the order of the requests.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from sglang.srt import runtime_context as context
from sglang.srt.environ import envs

from mneme import salts
from mneme.client import Client, connect
from mneme.errors import NoTableError
from mneme.plugins import wrap
from mneme.sglang import _selected, engram
from mneme.table import Table


@dataclass
class _State:
    #: What new requests get. It is the same on all ranks.
    version: salts.Version
    #: These three are only used where requests are received.
    sent: salts.Version | None = None
    client: Client | None = None
    watch: salts.Watch | None = None


_state = _State(salts.Version((), None))


def install() -> None:
    """Makes the scheduler follow the tables, if this process has one."""
    if "sglang.srt.managers.scheduler" not in sys.modules:
        return
    _refuse_stale()
    try:
        _install()
    except (ImportError, AttributeError) as error:
        raise RuntimeError(
            f"this SGLang lacks what mneme overrides ({error}): install SGLang 1.0"
        ) from error


@functools.cache
def _install() -> None:
    from sglang.srt.managers.req import Req
    from sglang.srt.managers.scheduler import Scheduler
    from sglang.srt.managers.scheduler_components import output_streamer, request_receiver
    from sglang.srt.session.streaming_session import StreamingSession

    wrap(request_receiver.SchedulerRequestReceiver, "_pull_raw_reqs", _pull_requests)
    wrap(Scheduler, "_process_input_request", _process_request)
    wrap(Req, "__init__", _build_request)
    wrap(Req, "_compute_max_prefix_len", _max_prefix_len)
    wrap(StreamingSession, "try_match_prefix", _match_session)
    wrap(output_streamer.SchedulerOutputStreamer, "stream_output", _stream_output)


def is_checked() -> bool:
    """Whether nothing that a step computes leaves this process before `_stream_output`.

    Other ranks never learn of this one's failure, and KV blocks may be stored during a step.
    """
    memory, parallel = context.get_memory(), context.get_parallel()
    return bool(_install.cache_info().currsize) and not (
        parallel.tp_size * parallel.pp_size > 1
        or context.get_disagg().disaggregation_mode != "null"
        or memory.enable_hierarchical_cache
        or memory.enable_unified_cache_external_linker
        or memory.enable_lmcache
        or memory.enable_flexkv
        or memory.radix_cache_backend
    )


def _refuse_stale() -> None:
    memory = context.get_memory()
    if memory.enable_flexkv:
        salts.refuse_stale("FlexKV ignores a request's extra key", "remove --enable-flexkv")
    if context.is_control_broadcast_local() and not memory.disable_radix_cache:
        salts.refuse_stale(
            "the data-parallel ranks would hear of a version at different times",
            "remove --enable-dp-attention-local-control-broadcast, or add --disable-radix-cache",
        )


def _pull_requests(pull: Callable[[Any], Any], receiver: Any) -> Any:
    requests = pull(receiver)
    if requests is None or context.get_parallel().pp_rank:
        return requests
    if _state.watch is None and requests:
        _state.watch = _watch(receiver.model_config.hf_text_config)
    if _state.watch is None or (version := _state.watch.version()) is _state.sent:
        return requests
    _state.sent = version
    return [version, *requests]


def _watch(config: Any) -> salts.Watch | None:
    """Watches the tables of all layers and ranks, unless the first step has yet to create one."""
    options = _selected() or {}
    client = _state.client or connect(options.get("config"), **(options.get("client") or {}))
    _state.client, name = client, options.get("table", "engram")

    def opened(name: str) -> Table | None:
        try:
            return client.table(name)
        except NoTableError:
            return None

    whole = opened(name)
    if whole is not None and (options.get("first_row") is not None or whole.describe()["engram"]):
        return salts.Watch([whole])
    parallel, tables = context.get_parallel(), []
    is_by_group = parallel.attn_dp_enabled and envs.SGLANG_USE_ATTN_TP_NGRAM.get()
    ranks = parallel.attn_tp_size if is_by_group else parallel.tp_size
    for layer in range(len(set(config.ple_layer_ids))):
        if (shared := opened(engram.name_of(name, layer))) is not None:
            tables.append(shared)
            continue
        for rank in range(ranks):
            if (own := opened(engram.name_of(name, layer, rank, ranks))) is None:
                return None
            tables.append(own)
    return salts.Watch(tables)


def _process_request(process: Callable[[Any, Any], None], scheduler: Any, request: Any) -> None:
    if not isinstance(request, salts.Version):
        process(scheduler, request)
        return
    for storage in engram.storages:
        storage.follow(request)
    _state.version = request


def _build_request(construct: Callable[..., None], request: Any, *given: Any, **named: Any) -> None:
    # The version behind blocks that another engine hands over is not known.
    is_foreign = context.get_disagg().disaggregation_mode == "decode"
    request.mneme_salt = None if is_foreign else _state.version.salt
    # Unlike the cache salt, the extra key leaves the hashes alone that routers go by.
    named["extra_key"] = salts.salted(request.mneme_salt, named.get("extra_key"))
    construct(request, *given, **named)


def _max_prefix_len(compute: Callable[[Any, int], int], request: Any, length: int) -> int:
    """After a switch, the requests of the old version read no cache any more.

    They keep their salt, because their blocks may be on the way from a storage.
    """
    # A turn of a streaming session cannot give back the blocks that it has borrowed.
    is_streaming = request.session is not None and request.session.streaming
    has_borrowed = is_streaming and request.kv.holds_kv
    return 0 if _is_outdated(request) and not has_borrowed else compute(request, length)


def _is_outdated(request: Any) -> bool:
    return request.mneme_salt not in (None, _state.version.salt)


def _match_session(match: Callable[[Any, Any], Any], sessions: Any, wanted: Any) -> Any:
    """A streaming session would lend its blocks to a request with any salt."""
    request = wanted.req
    slot = sessions.find_active_slot(request)
    would_lend = slot is not None and request.kv is not slot.kv
    if would_lend and (_is_outdated(request) or slot.tree_namespace[0] != request.extra_key):
        sessions.release_session(request.session.session_id)
    return match(sessions, wanted)


def _stream_output(stream: Callable[..., None], *given: Any, **named: Any) -> None:
    """SGLang has waited for the tokens that it is about to send."""
    for storage in engram.storages:
        storage.check()
    stream(*given, **named)
