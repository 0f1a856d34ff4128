"""Warns when a training loop treats a model's parameters in one way and its tables in another.

Rows are not parameters, so whatever goes through `model.parameters()` misses them. `Watch` notices
that by its effect on the parameters. It only ever warns, once for each cause and table.
"""

from __future__ import annotations

import functools
import warnings
import weakref
from collections.abc import Sequence
from typing import Any

import torch
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from mneme.torch import private

_WARNINGS = {
    "forgotten": "table '{}' is not trained: another optimizer has stepped twice while its "
    "gradients wait: call step() of its mneme.torch.Optimizer too",
    "changed": "the gradients of the model's parameters were cleared or changed, and those of "
    "table '{}' were not: model.zero_grad() and torch.nn.utils.clip_grad_* do not see tables, so "
    "call zero_grad, clip_grad_norm_ or clip_grad_value_ of its mneme.torch.Optimizer",
    "no gradient": "table '{}' was looked up and has no gradient: backward(inputs=...) and "
    "torch.autograd.grad do not reach tables, so call backward() without inputs",
    "eval": "table '{}' is not trained, because its module is in eval() mode: call model.train(), "
    "or give the module freeze=True",
    "frozen": "table '{}' is trained although all parameters around it are frozen: freeze it with "
    "its own module's requires_grad_(False), or confirm with requires_grad_(True)",
    "late group": "the ranks do not train synchronously, because this mneme.torch.Optimizer is "
    "older than their process group: make it after init_process_group",
}


def parameters_of(module: torch.nn.Module) -> list[torch.nn.Parameter]:
    """`module.parameters()`, without the warning that a module of tables gives."""
    return [parameter for _, parameter in torch.nn.Module.named_parameters(module)]


class Watch:
    """Follows the parameters of one optimizer's model from a backward pass to the next step."""

    def __init__(self, parameters: Sequence[torch.nn.Parameter]) -> None:
        self.parameters = parameters
        self._warned: set[tuple[str, str | None]] = set()
        #: A table that was looked up for training, and the gradients that tables have had.
        self._looked_up: str | None = None
        self._gradients = 0
        #: `_gradients` at the last step of each other optimizer since the tables' own.
        self._steps: dict[int, int] = {}
        #: The first table whose gradients wait for a step.
        self._waiting: str | None = None
        self._hook: Any = None
        self.on_clear()
        _watches().add(self)

    def on_lookup(self, table: str) -> None:
        """A lookup will ask for a gradient."""
        self._looked_up = table

    def on_gradient(self, table: str) -> None:
        """A backward pass, which is still running, has reached a table."""
        self._waiting = self._waiting or table
        self._gradients += 1
        self._remember_after_pass()

    def on_handled(self) -> None:
        """The tables' gradients are clipped or unscaled too."""
        self._is_handled = True

    def on_step(self) -> None:
        """The tables take a step."""
        self._compare()
        if self._has_changed and not self._is_handled:
            self.warn("changed", self._waiting)
        if self._looked_up is not None and not self._gradients:
            self.warn("no gradient", self._looked_up)
        self._steps.clear()

    def on_clear(self) -> None:
        """The tables' gradients are gone."""
        if self._hook is not None:
            self._hook.remove()
        self._waiting = self._hook = None
        #: One parameter with its gradient, and the versions of both after the last pass.
        self._seen: tuple[torch.Tensor, torch.Tensor, int, int] | None = None
        self._is_queued = self._has_changed = self._is_handled = self._is_over = False

    def before_other_step(self) -> None:
        """Any optimizer begins a step, in and after which it may change its gradients."""
        if self._waiting is not None:
            self._compare()
            self._seen, self._is_over = None, True

    def after_other_step(self, optimizer: object) -> None:
        """Any optimizer has made a step."""
        if self._waiting is not None:
            self._seen, self._is_over = None, True
            # Only a new gradient shows a new iteration: a subclass's step runs the hooks twice.
            if self._steps.setdefault(id(optimizer), self._gradients) != self._gradients:
                self.warn("forgotten", self._waiting)

    def _compare(self) -> None:
        if self._seen is not None:
            parameter, gradient, own_version, version = self._seen
            if private.version(parameter) == own_version:  # or it has stepped without an optimizer
                is_same = parameter.grad is gradient and private.version(gradient) == version
                self._has_changed |= not is_same
            self._seen = None

    def _before_accumulation(self, _: torch.Tensor) -> None:
        # This cannot wait for a step: GradScaler makes none while the tables keep an overflow.
        is_cleared = self._seen is not None and self._seen[0].grad is None
        self._compare()
        if is_cleared and self._has_changed:
            self.warn("changed", self._waiting)
        self._remember_after_pass()

    def _remember_after_pass(self) -> None:
        if not (self._is_queued or self._is_over):
            self._is_queued = True
            # Queued twice, it comes after DistributedDataParallel has written its averages.
            private.after_backward(functools.partial(private.after_backward, self._remember))

    def _remember(self) -> None:
        self._is_queued = False
        parameter = next(
            (p for p in self.parameters if p.requires_grad and p.grad is not None), None
        )
        if parameter is not None:
            gradient = parameter.grad
            self._seen = parameter, gradient, private.version(parameter), private.version(gradient)
            if self._hook is not None:
                self._hook.remove()
            self._hook = parameter.register_hook(self._before_accumulation)

    def warn(self, cause: str, table: str | None = None) -> None:
        """Gives a warning, unless it was given for this table before."""
        if (cause, table) not in self._warned:
            self._warned.add((cause, table))
            warnings.warn(_WARNINGS[cause].format(table), stacklevel=1)


@functools.cache
def _watches() -> weakref.WeakSet[Watch]:
    """All watches of the process. The first call registers the hooks that tell them of steps."""
    watches: weakref.WeakSet[Watch] = weakref.WeakSet()

    def before(*_: Any) -> None:
        for watch in () if torch.compiler.is_compiling() else list(watches):
            watch.before_other_step()

    def after(optimizer: object, *_: Any) -> None:
        for watch in () if torch.compiler.is_compiling() else list(watches):
            watch.after_other_step(optimizer)

    register_optimizer_step_pre_hook(before)
    register_optimizer_step_post_hook(after)
    return watches
