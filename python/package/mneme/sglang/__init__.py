"""SGLang's Engram rows in a mneme table, and its HiCache in a mneme cache. See docs/engines.md.

SGLang calls `register` in each of its processes, through the entry point of this package.
"""

from __future__ import annotations

import importlib
import json
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Optional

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

    target = "sglang.srt.mem_cache.engram.create_storage"
    HookRegistry.register(target, _create_storage, HookType.AROUND)


def _create_storage(original: Callable[..., Any], config: Optional[str] = None) -> Any:
    try:
        options = json.loads(config or "{}")
    except (TypeError, ValueError):
        options = None
    if not isinstance(options, dict) or options.pop("backend", None) != "mneme":
        return original(config)
    from mneme.sglang.engram import from_options

    return from_options(options)
