"""One optimizer for a model's parameters and its tables."""

from __future__ import annotations

import collections
from collections.abc import Callable, Iterable
from typing import Any

import torch

from mneme.torch.filling import is_same
from mneme.torch.modules import TableModule
from mneme.torch.optimizer import Optimizer


class CombinedOptimizer(torch.optim.Optimizer):
    """Steps `dense`, an optimizer of torch, and `sparse` together, for trainers that take only one.

    Its `param_groups` are those of both, so one scheduler or `GradScaler` serves both. After an
    overflow `GradScaler` skips the step, and the gradients stay until `zero_grad`.
    """

    def __init__(self, dense: torch.optim.Optimizer, sparse: Optimizer) -> None:
        if not isinstance(dense, torch.optim.Optimizer) or not isinstance(sparse, Optimizer):
            raise TypeError("give an optimizer of torch, and then a mneme.torch.Optimizer")
        self.dense, self.sparse = dense, sparse
        # The constructor would make groups of its own. This sets up only the hooks.
        super().__setstate__({"defaults": {"lr": dense.defaults.get("lr")}})

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        """The groups of `dense`, and then those of `sparse`."""
        return [*self.dense.param_groups, *self.sparse.param_groups]

    @property
    def state(self) -> Any:
        """The state of both."""
        return collections.ChainMap(dict(self.dense.state), dict(self.sparse.state))

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Adds a group to `dense`."""
        self.dense.add_param_group(param_group)

    def __getstate__(self) -> Any:
        return self.sparse.__getstate__()

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Forgets the gradients of both."""
        self.dense.zero_grad(set_to_none)
        self.sparse.zero_grad()

    def clip_grad_norm_(self, max_norm: float, norm_type: float = 2.0) -> torch.Tensor:
        """Clips all gradients by one norm, and returns it."""
        return self.sparse.clip_grad_norm_(max_norm, self._parameters(), norm_type)

    def clip_grad_value_(self, clip_value: float) -> None:
        """Clips each element of all gradients."""
        if parameters := [own for own in self._parameters() if own.grad is not None]:
            torch.nn.utils.clip_grad_value_(parameters, clip_value)
        self.sparse.clip_grad_value_(clip_value)

    def _parameters(self) -> Iterable[torch.Tensor]:
        return (own for group in self.dense.param_groups for own in group["params"])

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Calls `closure` once and returns its result, after a step of both.

        The tables come first. So if they raise, `dense` has not stepped, and another call finishes
        the step as `Optimizer.step` says.
        """
        with torch.enable_grad():
            loss = None if closure is None else closure()
        self.sparse.step()
        self.dense.step()
        return loss

    def state_dict(self) -> dict[str, Any]:
        """The `state_dict` of both."""
        return {"dense": self.dense.state_dict(), "sparse": self.sparse.state_dict()}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Loads what `state_dict` has returned."""
        if set(state_dict) != {"dense", "sparse"}:
            raise ValueError("this is not a CombinedOptimizer's state: load it into `dense`")
        self.dense.load_state_dict(state_dict["dense"])
        self.sparse.load_state_dict(state_dict["sparse"])


def sparse_of(optimizer: Any) -> Optimizer | None:
    """The optimizer of tables in an optimizer, which a trainer may have wrapped."""
    while hasattr(optimizer, "optimizer"):
        optimizer = optimizer.optimizer
    optimizer = optimizer.sparse if isinstance(optimizer, CombinedOptimizer) else optimizer
    return optimizer if isinstance(optimizer, Optimizer) else None


def difference(trained: Iterable[TableModule], dense: torch.optim.Optimizer) -> str | None:
    """Says how a table's rule differs from that of `dense`, whose rate it has.

    The rate of one rule does not suit another: Adagrad learns little with that of AdamW.
    """
    kind, group = type(dense).__name__, dense.param_groups[0]
    wanted = dict(zip(("beta1", "beta2"), group.get("betas") or ()))
    wanted["momentum"] = group.get("momentum", 0)
    wanted["weight_decay"] = max(own.get("weight_decay") or 0 for own in dense.param_groups)
    for source in (own for module in trained for own in module.sources if not own.is_sealed):
        pairs = [
            (name, source.options.get(name, 0), value)
            for name, value in wanted.items()
            if isinstance(value, (int, float))
        ]
        lost = [
            f"{name} {has} and not {value}" for name, has, value in pairs if not is_same(has, value)
        ]
        if source.rule.removeprefix("rowwise_").removesuffix("w") not in kind.lower():
            lost = [source.rule, *(own for own in lost if own.startswith("weight_decay"))]
        if lost:
            return (
                f"table '{source.name}' trains with {', '.join(lost)} at the rate of a trainer "
                f"with {kind}: create it with the same optimizer and options, or use "
                "mneme.torch.attach"
            )
    return None
