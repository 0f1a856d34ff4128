"""Embeddings for torch whose rows, optimizer and optimizer state are in a mneme cluster.

    mneme.torch.attach(model, client, "model")

moves the weights of a model's embeddings into tables, and leaves them parameters of the model. The
modules `Embedding`, `EmbeddingBag` and `EmbeddingBagCollection` take tables of any kind, and
`Optimizer` trains those. `publish_bundle` ships a whole model, and `serve` follows it in a server.

A lookup pulls the rows of its batch, and a step pushes their gradients. The rest of the package
does not import torch. This part is tested with torch 2.13, and `attach` also with 2.10.
"""

try:
    import torch as _torch  # noqa: F401
except ModuleNotFoundError as _error:
    raise ModuleNotFoundError(
        "mneme.torch needs torch: pip install torch", name="torch"
    ) from _error

from mneme.torch.attached.attachment import AttachError
from mneme.torch.attached.models import attach, detach
from mneme.torch.batches import prefetch
from mneme.torch.bundles import ModelVersion, Served, publish_bundle, serve
from mneme.torch.checkpoint import load, save
from mneme.torch.collection import EmbeddingBagCollection
from mneme.torch.combined import CombinedOptimizer
from mneme.torch.engram import Engram
from mneme.torch.modules import Embedding, EmbeddingBag, dense_state_dict
from mneme.torch.operators import use_client
from mneme.torch.optimizer import Optimizer
from mneme.torch.places import flush
from mneme.torch.streams import check_graphs
from mneme.torch.tensors import as_tensor

__all__ = [
    "AttachError",
    "CombinedOptimizer",
    "Embedding",
    "EmbeddingBag",
    "EmbeddingBagCollection",
    "Engram",
    "ModelVersion",
    "Optimizer",
    "Served",
    "as_tensor",
    "attach",
    "check_graphs",
    "dense_state_dict",
    "detach",
    "flush",
    "load",
    "prefetch",
    "publish_bundle",
    "save",
    "serve",
    "use_client",
]
