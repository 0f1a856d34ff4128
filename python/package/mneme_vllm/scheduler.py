"""Salts vLLM's requests with the table's version, and checks each step's lookups."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable
from typing import Any

from mneme import connect, plugins, salts
from vllm.config import SchedulerConfig
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.request import Request

from mneme_vllm import VARIABLE, gather

#: The KV connectors whose names of blocks depend on the salt, or that store no blocks.
_SALTED = frozenset(
    (
        "OffloadingConnector",
        "SimpleCPUOffloadConnector",
        "LMCacheMPConnector",
        "MooncakeStoreConnector",
        "UMBPStoreConnector",
        "MooncakeConnector",
        "MooncakePullConnector",
        "MoRIIOConnector",
        "NixlConnector",
        "NixlPullConnector",
        "NixlPushConnector",
        "HiSparseConnector",
    )
)


@functools.cache
def install() -> None:
    """Makes every scheduler of this process follow the table."""
    for name in ("update_block_hashes", "get_prefix_cache_hit_limit", "skip_reading_external_kv"):
        getattr(Request, name)
    plugins.wrap(SchedulerConfig, "get_scheduler_cls", _get_scheduler_cls)
    plugins.wrap(Scheduler, "__init__", _build)
    plugins.wrap(Scheduler, "add_request", _add_request)
    plugins.wrap(Scheduler, "_update_request_as_session", _continue_request)
    plugins.wrap(Scheduler, "schedule", _schedule)
    plugins.wrap(Scheduler, "update_from_output", _update_from_output)


def _get_scheduler_cls(get: Callable[[Any], type], config: Any) -> type:
    chosen = get(config)
    if not issubclass(chosen, Scheduler):
        salts.refuse_stale(f"{chosen.__name__} is no Scheduler of vLLM", "remove --scheduler-cls")
    return chosen


def _build(construct: Callable[..., None], scheduler: Any, *given: Any, **named: Any) -> None:
    construct(scheduler, *given, **named)
    transfer = scheduler.vllm_config.kv_transfer_config
    for name in sorted(set(transfer.connector_names() if transfer else ()) - _SALTED):
        salts.refuse_stale(
            f"{name} may ignore the cache salt", "use OffloadingConnector or LMCacheMPConnector"
        )
    options = transfer.kv_connector_extra_config if transfer else {}
    children = (own.get("kv_connector_extra_config", {}) for own in options.get("connectors", ()))
    if any(own.get("bidirectional_kv_xfer") for own in (options, *children)):
        why = "bidirectional_kv_xfer gives a request the blocks of an earlier turn"
        salts.refuse_stale(why, "remove that option")
    scheduler.mneme_watch = salts.Watch([connect().table(os.environ[VARIABLE])])
    scheduler.mneme_version = scheduler.mneme_watch.version()


def _version(scheduler: Any) -> salts.Version:
    """The table's version. After a switch, the requests of the old one read no cache any more."""
    old = scheduler.mneme_version
    new: salts.Version = scheduler.mneme_watch.version()
    if new is not old and old.salt:
        # They keep their salt, because connectors have begun to look their blocks up.
        for request in scheduler.requests.values():
            if request.cache_salt.startswith(old.salt):
                request.prefix_cache_hit_limit = 0
    scheduler.mneme_version = new
    return new


def _add_request(add: Callable[[Any, Any], None], scheduler: Any, request: Any) -> None:
    # A further input of a streaming request has that request's id.
    if request.request_id not in scheduler.requests:
        transfer = request.kv_transfer_params or {}
        # The version behind blocks that another engine hands over is not known.
        is_foreign = transfer.get("do_remote_prefill") or transfer.get("remote_block_ids")
        salt = None if is_foreign else _version(scheduler).salt
        request.cache_salt = salts.salted(salt, request.cache_salt)
        request.block_hashes.clear()
        request.update_block_hashes()
    add(scheduler, request)


def _continue_request(update: Callable[..., Any], scheduler: Any, request: Any, more: Any) -> Any:
    """vLLM resets the limit of a streaming request at each input."""
    is_taken = update(scheduler, request, more)
    salt = _version(scheduler).salt
    if not (salt and request.cache_salt.startswith(salt)):
        request.prefix_cache_hit_limit = 0
    return is_taken


def _schedule(schedule: Callable[..., Any], scheduler: Any, *given: Any, **named: Any) -> Any:
    version = _version(scheduler)
    step = schedule(scheduler, *given, **named)
    step.mneme_version = version
    return step


def _update_from_output(update: Callable[..., Any], *given: Any, **named: Any) -> Any:
    """vLLM has waited for the step's tokens, and has not sent them yet."""
    gather.check()
    return update(*given, **named)
