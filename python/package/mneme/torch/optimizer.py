"""The optimizer that pushes the gradients of a model's tables."""

from __future__ import annotations

import math
import warnings
from collections.abc import Iterable, Iterator
from typing import Any, Callable, Optional, Union

import torch

from mneme.errors import MnemeError, NotFiniteError, PushError
from mneme.torch.gradients import Gradient
from mneme.torch.lookup import Source
from mneme.torch.modules import TableModule, table_modules
from mneme.torch.pushes import Push, Pusher
from mneme.torch.ranks import Ranks, is_distributed
from mneme.torch.tensors import to_host
from mneme.torch.watch import Watch, parameters_of


class _Placeholder(torch.nn.Parameter):
    """An empty parameter in `param_groups` whose `grad` is computed when it is read."""

    read: Callable[[], Optional[torch.Tensor]]

    @classmethod
    def of(cls, read: Callable[[], Optional[torch.Tensor]]) -> _Placeholder:
        placeholder = cls(torch.empty(0, device="cpu"))
        placeholder.read = read
        return placeholder

    @property
    def grad(self) -> Optional[torch.Tensor]:
        return self.read()


class _Trained:
    """A table that an optimizer trains, with all its uses in the model."""

    def __init__(
        self, group: int, module: TableModule, gradient: Gradient, settle: Callable[[], None]
    ) -> None:
        #: The index of its parameter group.
        self.group = group
        #: The first module that uses it.
        self.module = module
        self.sources: list[Source] = []
        self.gradient = gradient
        self.placeholder = _Placeholder.of(self._settled_values)
        self._settle = settle
        self._has_warned = False

    def warn_if_in_eval(self) -> None:
        """Warns at the first step that has no gradient because the module is in `eval()` mode."""
        if self.values is None and not (
            self.module.training or self.module.freeze or self._has_warned
        ):
            self._has_warned = True
            warnings.warn(
                f"table '{self.sources[0].table.name}' is not trained, because its module is in "
                "eval() mode: call model.train(), or give the module freeze=True",
                stacklevel=1,
            )

    def _settled_values(self) -> Optional[torch.Tensor]:
        self._settle()
        self.gradient.watch.on_handled()
        return self.values

    @property
    def device(self) -> torch.device:
        return self.module._like.device

    @property
    def values(self) -> Optional[torch.Tensor]:
        return None if self.gradient.total is None else self.gradient.total.values

    @property
    def steps(self) -> int:
        return max(source.steps for source in self.sources)

    @steps.setter
    def steps(self, steps: int) -> None:
        for source in self.sources:
            source.steps = steps


class Optimizer(torch.optim.Optimizer):
    """Trains the tables of all mneme modules in `model`, each by its table's own rule.

    `step` pushes the gradients that backward passes have summed up, so that each key takes one
    step, and then clears them. Use it beside the optimizer of the model's other parameters.

    `lr` goes with each push, and a scheduler may change it. By default it is the rate that each
    table has. `model` may be a list of groups, such as `{"params": module, "lr": 0.1}`.

    If `torch.distributed` is initialized, the ranks of `process_group` train synchronously: each
    key takes one step with its average gradient, and `step` returns when all ranks' pushes are
    acknowledged. With `synchronous=False` each process pushes its own gradients in the background,
    and lookups may read stale rows.
    """

    # With this, GradScaler always calls `step`, and sets `grad_scale` and `found_inf` for it.
    _step_supports_amp_scaling = True

    def __init__(
        self,
        model: Union[torch.nn.Module, Iterable[dict[str, Any]]],
        lr: Optional[float] = None,
        *,
        synchronous: bool = True,
        process_group: Any = None,
    ) -> None:
        self._tables: dict[object, _Trained] = {}
        self._pusher = Pusher(synchronous)
        given = _given_groups(model)
        self._watch = Watch([own for group in given for own in parameters_of(group["params"])])
        self._towers = [tower for group in given for tower in _towers(group["params"], [])]
        groups = self._find_tables(given, lr)
        for table in self._tables.values():
            groups[table.group]["params"].append(table.placeholder)
        # GradScaler finds here whether the gradients of any rank have overflowed.
        groups[0]["params"].append(_Placeholder.of(self._overflow))
        super().__init__(groups, {"lr": groups[0]["lr"]})
        devices = [table.device for table in self._tables.values()]
        self._ranks = Ranks.of(process_group, devices) if synchronous else None
        self._was_alone = synchronous and not is_distributed()
        self._is_settled, self._ranks_are_finite = False, True
        self._check_ranks_agree()
        for table in self._tables.values():
            for source in table.sources:
                source.gradient = table.gradient

    def _find_tables(self, given_groups: Any, lr: Optional[float]) -> list[dict[str, Any]]:
        """Returns the parameter groups, still empty: one for each given group and rate."""
        groups: list[dict[str, Any]] = []
        for given in given_groups:
            first, by_rate = len(groups), dict[float, int]()
            for module, source in _trainable(given["params"]):
                rate = given.get("lr", lr)
                rate = source.options["lr"] if rate is None else rate
                if rate not in by_rate:
                    by_rate[rate] = len(groups)
                    groups.append({**given, "params": [], "lr": rate})
                gradient = Gradient(self._pusher, self._watch)
                table = self._tables.setdefault(
                    source.identity, _Trained(by_rate[rate], module, gradient, self._settle)
                )
                if table.group < first:
                    raise ValueError(f"table '{source.table.name}' is in two parameter groups")
                table.sources.append(source)
        if not groups:
            raise ValueError("the model has no mneme module of a mutable table with an optimizer")
        return groups

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Raises `TypeError`: the groups are those that the optimizer was made with."""
        if hasattr(self, "_ranks"):
            raise TypeError("mneme.torch.Optimizer takes no more groups: make another optimizer")
        super().add_param_group(param_group)

    def __getstate__(self) -> Any:
        raise RuntimeError("a copy of the optimizer would train nothing: call mneme.torch.save")

    def _check_ranks_agree(self) -> None:
        names = [table.sources[0].table.name for table in self._tables.values()]
        for rank, theirs in enumerate(self._ranks.gather(names) if self._ranks else ()):
            if theirs != names:
                raise ValueError(f"rank {rank} trains the tables {theirs}, this one {names}")

    def _settle(self) -> None:
        """Sums up the new gradients. Synchronous ranks exchange them, so all must come here."""
        tables = self._tables.values()
        if self._is_settled and not any(table.gradient.parts for table in tables):
            return
        self._is_settled = True
        new = [table.gradient.take_parts() for table in tables]
        if self._ranks is not None:
            new, are_finite = self._ranks.average([table.sources[0] for table in tables], new)
            self._ranks_are_finite &= are_finite
        for table, rows in zip(tables, new):
            table.gradient.add(rows and rows._replace(values=rows.values.to(table.device)))

    def _overflow(self) -> torch.Tensor:
        self._settle()
        device = next(iter(self._tables.values())).device
        return torch.tensor([0.0 if self._ranks_are_finite else math.nan], device=device)

    def _values(self) -> list[torch.Tensor]:
        self._settle()
        self._watch.on_handled()
        return [table.values for table in self._tables.values() if table.values is not None]

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Forgets the gradients since the last step, and what a failed step has not applied."""
        self._clear()
        self._pusher.drop_failed()

    def _clear(self) -> None:
        self._is_settled, self._ranks_are_finite = False, True
        self._watch.on_clear()
        for table in self._tables.values():
            table.gradient.clear()

    @torch.no_grad()
    def clip_grad_norm_(
        self, max_norm: float, parameters: Iterable[torch.Tensor] = (), norm_type: float = 2.0
    ) -> torch.Tensor:
        """`torch.nn.utils.clip_grad_norm_` of the tables' gradients and of `parameters` together.

        Returns their norm. Synchronous ranks compute one norm; their `parameters` must have equal
        gradients, as those of `DistributedDataParallel` do.
        """
        parameters = [parameters] if isinstance(parameters, torch.Tensor) else parameters
        dense, sparse = [p.grad for p in parameters if p.grad is not None], self._values()
        norm_type = float(norm_type)
        norm = _norm(sparse, norm_type)
        if self._ranks is not None and norm_type == math.inf:
            norm = self._ranks.reduce(norm, largest=True)
        elif self._ranks is not None:
            norm = self._ranks.reduce(norm**norm_type) ** (1 / norm_type)
        norms = torch.tensor([norm, _norm(dense, norm_type)], dtype=torch.float64, device="cpu")
        total = torch.linalg.vector_norm(norms, norm_type)
        if (factor := max_norm / (float(total) + 1e-6)) < 1:
            for gradient in (*dense, *sparse):
                gradient.mul_(factor)
        return total.float()

    def clip_grad_value_(self, clip_value: float) -> None:
        """`torch.nn.utils.clip_grad_value_` of the tables' gradients."""
        for values in self._values():
            values.clamp_(-clip_value, clip_value)

    @torch.compiler.disable
    def step(self, closure: Optional[Callable[[], Any]] = None) -> Any:
        """Pushes the gradients. Returns the result of `closure`, which is called first.

        Raises `NotFiniteError` and pushes nothing if a gradient is not finite. After any other
        `MnemeError` some rows may have taken the step. Call `step` again, on all ranks, to finish
        it: no row takes it twice. Or call `zero_grad` to give the rest of it up.
        """
        try:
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
        self._settle()
        self._warn()
        for table in self._tables.values():
            table.gradient.passes = 0
        try:
            if getattr(self, "found_inf", None):
                return
            self._check_gradients()
            pushes = self._pushes()
        finally:
            self._clear()
        failure = None
        try:
            self._pusher.push(pushes)
        except MnemeError as error:
            failure = error
        # This also keeps every rank from pulling before all pushes are acknowledged.
        failures = self._ranks.reduce(failure is not None) if self._ranks else 0
        if failure is not None:
            raise failure
        if failures:
            self._pusher.has_failed = True
            raise PushError(f"the push failed on {failures:.0f} of the ranks: see their errors")

    def _warn(self) -> None:
        self._watch.on_step()
        for table in self._tables.values():
            table.warn_if_in_eval()
        for tower in self._towers:
            tower.warn_if_frozen()
        if self._was_alone and Ranks.of(None) is not None:
            self._was_alone = False
            warnings.warn(
                "the ranks do not train synchronously, because this mneme.torch.Optimizer is older "
                "than their process group: make it after init_process_group",
                stacklevel=1,
            )

    def _check_gradients(self) -> None:
        for table in self._tables.values():
            name, total = table.sources[0].table.name, table.gradient.total
            if any(source.gradient is not table.gradient for source in table.sources):
                raise RuntimeError(f"a newer mneme.torch.Optimizer has taken table '{name}' over")
            if self._ranks is None and total is not None and not total.is_finite():
                raise NotFiniteError(f"a gradient of table '{name}' is not finite: no step is made")
        if not self._ranks_are_finite:
            raise NotFiniteError("a gradient of some rank is not finite: no step is made")

    def _pushes(self) -> list[Push]:
        """Counts a step for each table that has a gradient, and returns its push."""
        pushes, scale = [], getattr(self, "grad_scale", None)
        for trained in self._tables.values():
            if trained.gradient.total is None:
                continue
            (keys, values), source = trained.gradient.total, trained.sources[0]
            trained.steps += 1
            values = to_host(values if scale is None else values / float(scale))
            step = trained.steps if source.options.get("step") == "caller" else None
            lr = float(self.param_groups[trained.group]["lr"])
            pushes.append(Push(source.table, keys, values.numpy(), lr, step))
        return pushes

    def flush(self) -> None:
        """Waits for the push of `synchronous=False`, and finishes a step that has failed."""
        self._pusher.flush()

    def state_dict(self) -> dict[str, Any]:
        """The rates and the numbers of steps. All other optimizer state is in the tables."""
        for table in self._tables.values():
            # torch.distributed.checkpoint restores a tensor here, but not a plain number.
            self.state[table.placeholder] = {"step": torch.tensor(table.steps, device="cpu")}
        return dict(super().state_dict())

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Sets the rates and the numbers of steps."""
        super().load_state_dict(state_dict)
        for table in self._tables.values():
            table.steps = int(self.state[table.placeholder]["step"])


class _Tower:
    """A module of tables, and the parameters of the nearest module around it that has any."""

    def __init__(self, module: TableModule, parameters: list[torch.nn.Parameter]) -> None:
        self._module, self._parameters = module, parameters

    def warn_if_frozen(self) -> None:
        """Warns at the first step that trains the tables although the parameters are frozen."""
        module = self._module
        if not self._parameters or any(own.requires_grad for own in self._parameters):
            module._is_unfrozen = False
        elif module.training and not (module.freeze or module._is_unfrozen):
            self._parameters = []
            warnings.warn(
                f"table '{module.sources[0].table.name}' is trained although all parameters around "
                "it are frozen: freeze it with its own module's requires_grad_(False), or confirm "
                "with requires_grad_(True)",
                stacklevel=1,
            )


def _towers(module: torch.nn.Module, around: list[torch.nn.Parameter]) -> Iterator[_Tower]:
    if not isinstance(module, TableModule):
        around = parameters_of(module) or around
        for child in module.children():
            yield from _towers(child, around)
    elif around and not all(source.is_sealed for source in module.sources):
        yield _Tower(module, around)


def _given_groups(model: Any) -> list[dict[str, Any]]:
    groups = [{"params": model}] if isinstance(model, torch.nn.Module) else list(model)
    for group in groups:
        if not isinstance(group, dict) or not isinstance(group.get("params"), torch.nn.Module):
            raise TypeError("mneme.torch.Optimizer takes the model, not its parameters")
        if unknown := set(group) - {"params", "lr", "initial_lr", "name"}:
            raise ValueError(f"{sorted(unknown)}: give these options when creating the table")
    return groups


def _trainable(model: torch.nn.Module) -> Iterable[tuple[TableModule, Source]]:
    for _, module in table_modules(model):
        for source in (source for source in module.sources if not source.is_sealed):
            if source.options:
                yield module, source
            elif not module.freeze:
                raise ValueError(
                    f"table '{source.table.name}' has no optimizer: create it with one, or give "
                    "its module freeze=True"
                )


def _norm(tensors: Iterable[torch.Tensor], norm_type: float) -> float:
    """The norm of all elements together."""
    norms = [torch.linalg.vector_norm(own, norm_type) for own in tensors if own.numel()]
    if not norms:
        return 0.0
    joined = torch.stack([norm.to(norms[0].device, torch.float64) for norm in norms])
    return float(torch.linalg.vector_norm(joined, norm_type))
