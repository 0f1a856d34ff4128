"""SGLang's Engram rows in a mneme table, and its HiCache in a mneme cache. See docs/engines.md.

SGLang calls `register` in each of its processes, through the entry point of this package.
"""

from __future__ import annotations

import importlib.util
import json
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from mneme.adapters import log

if TYPE_CHECKING:
    from mneme.sglang.engram import EngramStorage
    from mneme.sglang.hicache import HiCache

__all__ = ["EngramStorage", "HiCache", "register"]

_MODULES = {"EngramStorage": "mneme.sglang.engram", "HiCache": "mneme.sglang.hicache"}


def __getattr__(name: str) -> Any:
    # Plug-ins are loaded early, and into versions of SGLang that lack one of the interfaces.
    if name not in _MODULES:
        raise AttributeError(f"module 'mneme.sglang' has no attribute '{name}'")
    return getattr(importlib.import_module(_MODULES[name]), name)


def register() -> None:
    """Makes `--hi-engram-config` accept the back end "mneme"."""
    from sglang.srt.plugins.hook_registry import HookRegistry, HookType

    # An earlier SGLang has no `--hi-engram-config`, which the hooks read.
    if importlib.util.find_spec("sglang.srt.mem_cache.engram") is None:
        return
    loader = "model_executor.model_runner_components.load_model_utils"
    hooks: dict[str, Callable[..., Any]] = {
        "mem_cache.engram.create_storage": _create_storage,
        "layers.engram.EngramEmbedding.__init__": _build_embedding,
        "layers.engram.Engram.__init__": _build_engram,
        f"{loader}.load_model_with_memory_saver": _load_model,
    }
    for target, hook in hooks.items():
        HookRegistry.register(f"sglang.srt.{target}", hook, HookType.AROUND)


def _options(config: str | None) -> dict[str, Any] | None:
    """The other options of a `--hi-engram-config` whose back end is mneme."""
    try:
        options = json.loads(config or "{}")
    except (TypeError, ValueError):
        return None
    return options if isinstance(options, dict) and options.pop("backend", 0) == "mneme" else None


def _selected() -> dict[str, Any] | None:
    """The options, if this server reads its Engram rows from mneme."""
    from sglang.srt.runtime_context import get_memory

    return _options(get_memory().hi_engram_config) if get_memory().enable_hi_engram else None


def _create_storage(original: Callable[..., Any], config: str | None = None) -> Any:
    if (options := _options(config)) is None:
        return original(config)
    from mneme.sglang import scheduler
    from mneme.sglang.engram import from_options

    scheduler.install()
    return from_options(options)


def _build_embedding(construct: Callable[..., None], embed: Any, *given: Any, **named: Any) -> None:
    """SGLang does not ask `create_storage` for the rows of DeepSeek."""
    if (options := _selected()) is None:
        construct(embed, *given, **named)
        return
    from mneme.sglang import scheduler
    from mneme.sglang.deepseek import TableBackend

    scheduler.install()
    TableBackend(options, *given, **named).install_params(embed)


def _build_engram(
    construct: Callable[..., None], module: Any, config: Any, *given: Any, **named: Any
) -> None:
    """SGLang does not tell DeepSeek's embedding the size of the vocabulary."""
    construct(module, config, *given, **named)
    if _selected() is not None:
        module.embed._offload_backend.check_config(config)


def _load_model(load: Callable[..., Any], **named: Any) -> Any:
    """Warns if mneme was named for Engram rows, and the model will not read them from it."""
    from sglang.srt.runtime_context import get_memory

    options, why = _options(get_memory().hi_engram_config), None
    if options is not None and not named["is_draft_worker"]:
        text = named["model_config"].hf_text_config
        layers = "engram_layer_ids" if "deepseek_v4" in text.model_type else "ple_layer_ids"
        if not get_memory().enable_hi_engram:
            why = "--enable-hi-engram is missing: add it"
        elif not getattr(text, layers, None):
            why = (
                f"this {text.model_type} model has no n-gram rows of Qwen4 or DeepSeek-V4.1: "
                "leave --hi-engram-config out"
            )
        else:
            from mneme.sglang import scheduler

            # A pipeline stage without Engram layers builds no storage.
            scheduler.install()
    if why:
        log.warning("SGLang loads the model's own rows, and none from mneme, because %s", why)
    return load(**named)
