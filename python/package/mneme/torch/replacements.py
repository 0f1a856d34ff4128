"""The names in the pickles of models that `offload` of releases 0.4.0 to 0.7.0 has changed."""

from __future__ import annotations

from typing import Any

from mneme.torch.modules import Embedding, EmbeddingBag

OffloadedEmbedding, OffloadedEmbeddingBag = Embedding, EmbeddingBag


def _warn_of_call(*_: Any) -> None:
    """A hook of a module that was replaced."""


def _remove(hook: Any, _: Any) -> None:
    hook.remove()
