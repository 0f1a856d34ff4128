"""Keeps SGLang from allocating and loading the n-gram rows of an embedding.

Its storage interface has no way to say that, so two of its methods are wrapped. That happens only
in a process whose storage has `"load_rows": false`.
"""

from __future__ import annotations

import functools
import re
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch

from mneme import plugins, qwen4

Weights = Iterable[tuple[str, torch.Tensor]]

#: Each embedding without rows, with the check that follows the loading of its model.
_embeddings: weakref.WeakKeyDictionary[Any, Callable[[], None]] = weakref.WeakKeyDictionary()


def mark(embedding: Any, check: Callable[[], None]) -> None:
    """Leaves an embedding without rows. Its constructor must not have created its weight yet."""
    try:
        _install()
    except (ImportError, AttributeError) as error:
        raise RuntimeError(
            f"this SGLang lacks what load_rows=false overrides ({error}): install SGLang 1.0"
        ) from error
    _embeddings[embedding] = check


@functools.cache
def _install() -> None:
    from sglang.srt.layers.quantization.unquant import UnquantizedEmbeddingMethod
    from sglang.srt.models.qwen4_exp import Qwen4ExpForConditionalGeneration

    plugins.wrap(UnquantizedEmbeddingMethod, "create_weights", _create_weights)
    plugins.wrap(Qwen4ExpForConditionalGeneration, "load_weights", _load_weights)


def _create_weights(
    create: Callable[..., None], method: Any, layer: Any, *arguments: Any, **options: Any
) -> None:
    if layer not in _embeddings:
        create(method, layer, *arguments, **options)
        return
    with torch.device("meta"):
        create(method, layer, *arguments, **options)
    layer.weight = torch.nn.Parameter(torch.empty_like(layer.weight[:0], device="cpu"), False)


def _load_weights(load: Callable[..., Any], model: Any, weights: Weights, **options: Any) -> Any:
    checks = [_embeddings[module] for module in model.modules() if module in _embeddings]
    loaded = load(model, _emptied(weights) if checks else weights, **options)
    for check in checks:
        check()
    return loaded


def _emptied(weights: Weights) -> Iterator[tuple[str, torch.Tensor]]:
    """Shards are emptied and not dropped, because SGLang learns from them that rows are fp8."""
    for name, tensor in weights:
        if not re.search(qwen4.ROWS, name):
            yield name, tensor
        elif ".shard_" in name:
            yield name, tensor[:0]
