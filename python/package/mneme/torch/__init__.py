"""Embeddings for torch whose rows, optimizer and optimizer state are in a mneme cluster.

    bag = mneme.torch.EmbeddingBag(client.table("items"), mode="sum")
    sparse = mneme.torch.Optimizer(model, lr=0.1)

`offload(model, client)` puts such modules in the place of a model's own embeddings.

A module pulls the rows of its batch in `forward`, and `Optimizer.step` pushes their gradients. The
rest of the package does not import torch. This part is tested with torch 2.13.
"""

try:
    import torch as _torch  # noqa: F401
except ModuleNotFoundError as _error:
    raise ModuleNotFoundError(
        "mneme.torch needs torch: pip install torch", name="torch"
    ) from _error

from mneme.torch.checkpoint import load, save
from mneme.torch.collection import EmbeddingBagCollection
from mneme.torch.combined import CombinedOptimizer
from mneme.torch.engram import Engram
from mneme.torch.modules import Embedding, EmbeddingBag, dense_state_dict
from mneme.torch.offloading import offload
from mneme.torch.operators import use_client
from mneme.torch.optimizer import Optimizer
from mneme.torch.tensors import as_tensor

__all__ = [
    "CombinedOptimizer",
    "Embedding",
    "EmbeddingBag",
    "EmbeddingBagCollection",
    "Engram",
    "Optimizer",
    "as_tensor",
    "dense_state_dict",
    "load",
    "offload",
    "save",
    "use_client",
]
