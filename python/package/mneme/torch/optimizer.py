"""The optimizer that pushes the gradients of a model's tables."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import torch

from mneme.errors import NotFiniteError
from mneme.torch.engram import Engram
from mneme.torch.gradients import SparseRows
from mneme.torch.modules import TableModule
from mneme.torch.overlap import OverlappingPusher
from mneme.torch.pushes import Push, Pusher, new_tuple
from mneme.torch.ranks import Ranks, is_distributed, push_together
from mneme.torch.tensors import refuse_captured_step
from mneme.torch.trained import Placeholder, TrainedTables
from mneme.torch.watch import parameters_of


class Optimizer(torch.optim.Optimizer):
    """Trains the tables of all mneme modules in `model`, each by its table's own rule.

    `step` pushes the gradients that backward passes have summed up, so that each key takes one
    step, and then clears them. Use it beside the optimizer of the model's other parameters.

    `lr` goes with each push, and a scheduler may change it. By default it is the rate that each
    table has. `model` may be a list of groups, such as `{"params": module, "lr": 0.1}`.

    If `torch.distributed` is initialized, the ranks of `process_group` train synchronously: each
    key takes one step with its gradient averaged over the ranks that have its table, and `step`
    returns when all ranks' pushes are acknowledged. With `synchronous=False` each process pushes
    its own gradients in the background, and lookups may read stale rows.

    With `overlap=True`, `step` only begins the push. The next lookup, save or `flush` waits for it,
    so no row is stale. That call raises the push's error, and a later one tries to finish the step.
    """

    # With this, GradScaler always calls `step`, and sets `grad_scale` and `found_inf` for it.
    _step_supports_amp_scaling = True

    def __init__(
        self,
        model: torch.nn.Module | Iterable[dict[str, Any]],
        lr: float | None = None,
        *,
        synchronous: bool = True,
        process_group: Any = None,
        overlap: bool = False,
    ) -> None:
        given = _given_groups(model)
        for module in (module for group in given for module in group["params"].modules()):
            if isinstance(module, Engram):
                module._warn_if_untrained()
        pusher = (OverlappingPusher if overlap else Pusher)(synchronous)
        self._tables = TrainedTables(given, lr, pusher, process_group)
        self._towers = [tower for group in given for tower in _towers(group["params"], [])]
        self._was_alone = synchronous and not is_distributed()
        # There is a parameter group for each given group and rate.
        self._groups = list(dict.fromkeys(table.group for table in self._tables))
        options = dict(enumerate(given))  # other ranks may have more groups
        groups = [{**options.get(at, {}), "params": [], "lr": rate} for at, rate in self._groups]
        for table in self._tables:
            groups[self._groups.index(table.group)]["params"].append(table.placeholder)
        # GradScaler finds here whether the gradients of any rank have overflowed.
        groups[0]["params"].append(Placeholder.of(self._tables.overflow))
        super().__init__(groups, {"lr": groups[0]["lr"]})

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Raises `TypeError`: the groups are those that the optimizer was made with."""
        if len(self.param_groups) == len(self._groups):
            raise TypeError("mneme.torch.Optimizer takes no more groups: make another optimizer")
        super().add_param_group(param_group)

    def __getstate__(self) -> Any:
        raise RuntimeError("a copy of the optimizer would train nothing: call mneme.torch.save")

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Forgets the gradients since the last step, and what a failed step has not applied."""
        self._tables.clear()
        self._tables.pusher.drop_failed()

    def clip_grad_norm_(
        self, max_norm: float, parameters: Iterable[torch.Tensor] = (), norm_type: float = 2.0
    ) -> torch.Tensor:
        """`torch.nn.utils.clip_grad_norm_` of the tables' gradients and of `parameters` together.

        Returns their norm. Synchronous ranks compute one norm; their `parameters` must have equal
        gradients, as those of `DistributedDataParallel` do.
        """
        parameters = [parameters] if isinstance(parameters, torch.Tensor) else parameters
        return clip_norm([self], max_norm, parameters, norm_type)

    def clip_grad_value_(self, clip_value: float) -> None:
        """`torch.nn.utils.clip_grad_value_` of the tables' gradients."""
        for values in self._tables.values():
            values.clamp_(-clip_value, clip_value)

    @torch.compiler.disable
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Pushes the gradients. Returns the result of `closure`, which is called first.

        Raises `NotFiniteError` and pushes nothing if a gradient is not finite. After any other
        `MnemeError` some rows may have taken the step. Call `step` again, on all ranks, to finish
        it: no row takes it twice. Or call `zero_grad` to give the rest of it up.
        """
        try:
            refuse_captured_step()
            with torch.enable_grad():
                loss = None if closure is None else closure()
            self._step()
        except BaseException:
            # GradScaler removes these only after a success, and would multiply the next scale in.
            for name in ("grad_scale", "found_inf"):
                self.__dict__.pop(name, None)
            raise
        return loss

    def _step(self) -> None:
        tables = self._tables
        if isinstance(tables.pusher, OverlappingPusher):
            tables.pusher.flush()
        tables.settle()
        self._warn()
        try:
            if getattr(self, "found_inf", None):
                return
            self._check_gradients()
            pushes = self._pushes()
        finally:
            tables.clear()
        if isinstance(tables.pusher, OverlappingPusher):
            own = (source.identity for table in tables for source in table.sources)
            tables.pusher.begin(tables.ranks, pushes, own)
        else:
            push_together(tables.ranks, tables.pusher, pushes)

    def _warn(self) -> None:
        watch = self._tables.watch
        watch.on_step()
        for table in self._tables:
            table.gradient.passes = 0
            for module in table.modules[:1]:
                if table.gradient.total is None and not (module.training or module.freeze):
                    watch.warn("eval", table.shared.name)
        for module, around in self._towers:
            if any(parameter.requires_grad for parameter in around):
                module._is_unfrozen = False
            elif module.training and not (module.freeze or module._is_unfrozen):
                watch.warn("frozen", module.sources[0].table.name)
        if self._was_alone and Ranks.of(None) is not None:
            watch.warn("late group")

    def _check_gradients(self) -> None:
        for table in self._tables:
            name, total = table.shared.name, table.gradient.total
            for source in table.sources:
                if source.gradient is not table.gradient:
                    line = f"a newer mneme.torch.Optimizer has taken table '{name}' over"
                    raise RuntimeError(line)
            if self._tables.ranks is None and total is not None and not total.is_finite():
                raise NotFiniteError(f"a gradient of table '{name}' is not finite: no step is made")
        if not self._tables.ranks_are_finite:
            raise NotFiniteError("a gradient of some rank is not finite: no step is made")

    def _pushes(self) -> list[Push]:
        """Counts a step for each table that has a gradient, and returns this rank's pushes."""
        pushes, scale = [], getattr(self, "grad_scale", None)
        rates = {key: float(group["lr"]) for key, group in zip(self._groups, self.param_groups)}
        for trained in self._tables:
            if (total := trained.gradient.total) is None:
                continue
            trained.steps = steps = trained.steps + 1
            for source in trained.sources[:1]:
                if scale is not None:
                    total = SparseRows(total.keys, total.values / float(scale))
                step = steps if source.options.get("step") in ("caller", "catch_up") else None
                fields = source.table, total.keys, total.array(), None, step, rates[trained.group]
                pushes.append(new_tuple(Push, fields))
        return pushes

    def flush(self) -> None:
        """Waits for a push in the background, and finishes a step that has failed."""
        self._tables.pusher.flush()

    def state_dict(self) -> dict[str, Any]:
        """The rates and the numbers of steps. All other optimizer state is in the tables."""
        for table in self._tables:
            # torch.distributed.checkpoint restores a tensor here, but not a plain number.
            self.state[table.placeholder] = {"step": torch.tensor(table.steps, device="cpu")}
        return dict(super().state_dict())

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Sets the rates and the numbers of steps."""
        super().load_state_dict(state_dict)
        for table in self._tables:
            table.steps = int(self.state[table.placeholder]["step"])


@torch.no_grad()
def clip_norm(
    optimizers: Sequence[Optimizer],
    max_norm: float,
    parameters: Iterable[torch.Tensor],
    norm_type: float,
) -> torch.Tensor:
    """Clips the tables of several optimizers and `parameters` by one norm, and returns it."""
    tables = {p for own in optimizers for group in own.param_groups for p in group["params"]}
    gradients = [own.grad for own in parameters if own not in tables and own.grad is not None]
    norm_type = float(norm_type)
    dense, norms = _norm(gradients, norm_type), []
    for optimizer in optimizers:
        sparse, ranks = optimizer._tables.values(), optimizer._tables.ranks
        norm = _norm(sparse, norm_type)
        if ranks is not None and norm_type == math.inf:
            norm = ranks.reduce(norm, largest=True)
        elif ranks is not None:
            norm = ranks.reduce(norm**norm_type) ** (1 / norm_type)
        norms.append(norm)
        gradients += sparse
    joined = torch.tensor([*norms, dense], dtype=torch.float64, device="cpu")
    total = torch.linalg.vector_norm(joined, norm_type)
    if (factor := max_norm / (float(total) + 1e-6)) < 1:
        for gradient in gradients:
            gradient.mul_(factor)
    return total.float()


def _towers(
    module: torch.nn.Module, around: list[torch.Tensor]
) -> Iterator[tuple[TableModule, list[torch.Tensor]]]:
    """Each module of mutable tables, with the parameters of the nearest module around it."""
    if not isinstance(module, TableModule):
        around = parameters_of(module) or around
        for child in module.children():
            yield from _towers(child, around)
    elif around and not module._is_sealed():
        yield module, around


def _given_groups(model: Any) -> list[dict[str, Any]]:
    groups = [{"params": model}] if isinstance(model, torch.nn.Module) else list(model)
    for group in groups:
        if not isinstance(group, dict) or not isinstance(group.get("params"), torch.nn.Module):
            raise TypeError("mneme.torch.Optimizer takes the model, not its parameters")
        if unknown := set(group) - {"params", "lr", "initial_lr", "name"}:
            raise ValueError(f"a group takes no {sorted(unknown)}: give them to create_table")
    return groups


def _norm(tensors: Iterable[torch.Tensor], norm_type: float) -> float:
    """The norm of all elements together."""
    norms = [torch.linalg.vector_norm(own, norm_type) for own in tensors if own.numel()]
    if not norms:
        return 0.0
    joined = torch.stack([norm.to(norms[0].device, torch.float64) for norm in norms])
    return float(torch.linalg.vector_norm(joined, norm_type))
