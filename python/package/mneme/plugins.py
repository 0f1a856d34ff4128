"""What the Engram plug-ins of vLLM and SGLang have in common, whatever the model."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any

from mneme import gpu
from mneme.adapters import log
from mneme.errors import MnemeError, UnsupportedError


def wrap(owner: object, name: str, around: Callable[..., Any]) -> None:
    """Replaces an engine's method or function by `around`, which gets the original first."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def method(*arguments: Any, **options: Any) -> Any:
        return around(original, *arguments, **options)

    setattr(owner, name, method)


def stream_lookup(sources: Sequence[gpu.Source], max_ids: int, **options: Any) -> gpu.Lookup | None:
    """A lookup that a CUDA graph can capture, or `None` if this GPU has no way for that."""
    try:
        lookup = gpu.Lookup(list(sources), max_ids, missing="error", **options)
    except UnsupportedError as error:
        why = str(error)
    else:
        if "host" not in lookup.ways:
            return lookup
        lookup.close()
        why = "see `mneme doctor --gpu-test`"
    log.warning("the GPU cannot look Engram rows up, so each step waits for the host: %s", why)
    return None


def check(lookup: gpu.Lookup) -> None:
    """Raises if a lookup has ever failed."""
    lookup.check()
    # The launch of the next step may have taken the error, and is reported only after this step.
    if lookup.stats()["failures"]:
        raise MnemeError("a lookup of Engram rows has failed: restart the engine")
