"""The hooks around each step of torch's optimizers.

The first pushes the tables' gradients and hides them, so that no kernel of torch sees a table. The
second puts them back. If a push fails, the dense weights have not stepped, and the next call
finishes the push.
"""

from __future__ import annotations

import dataclasses
import warnings
import weakref
from typing import Any

import torch

from mneme.errors import MnemeError, NotFiniteError
from mneme.torch.attached import parallel, private
from mneme.torch.attached.attachment import AttachError
from mneme.torch.attached.gradient import RowGradient, Sums
from mneme.torch.attached.remote import OptimizerState, is_left_out
from mneme.torch.attached.rules import bind, rule_of
from mneme.torch.attached.stores import Rows
from mneme.torch.attached.weight import Weight, rows_of
from mneme.torch.pushes import Push, Pusher
from mneme.torch.ranks import push_together

#: After so many steps in a row that have read most of a table, each step is taken to do so.
WHOLE_STEPS = 3

Tables = list[tuple[Rows, dict[str, Any]]]


@dataclasses.dataclass
class _Step:
    pusher: Pusher = dataclasses.field(default_factory=lambda: Pusher(True))
    #: The tables that push, and the result of the closure. A repeated step uses both again.
    tables: Tables = dataclasses.field(default_factory=list)
    loss: Any = None
    hidden: list[Any] = dataclasses.field(default_factory=list)
    #: The dense gradients of a step that has failed, and the scale that they still have.
    dense: list[Any] = dataclasses.field(default_factory=list)
    scale: Any = None


_steps: weakref.WeakKeyDictionary[Any, _Step] = weakref.WeakKeyDictionary()


def on_any_step(optimizer: Any, args: Any, kwargs: Any) -> None:
    """The global hook. It gives an optimizer of tables the two hooks, inside the user's own."""
    # A compiled step without tables stays one graph.
    parameters = (own for group in optimizer.param_groups for own in group["params"])
    if not torch.compiler.is_compiling() or any(type(own) is Weight for own in parameters):
        _prepare(optimizer)


@torch.compiler.disable
def _prepare(optimizer: Any) -> None:
    fetch_state_of_plain_weights(optimizer)
    if tables := _tables(optimizer):
        if type(optimizer).__name__ == "ZeroRedundancyOptimizer":
            tables[0][0].weight.refuse(
                "ZeroRedundancyOptimizer", "give tables an optimizer of their own"
            )
        private.wrap_step(optimizer, _before_step, _after_step)


def _tables(optimizer: Any) -> Tables:
    groups = optimizer.param_groups
    return [(rows, group) for group in groups for own in group["params"] if (rows := rows_of(own))]


@torch.compiler.disable
def _before_step(optimizer: Any, args: Any, kwargs: Any) -> Any:
    """Pushes now, or after the closure, in which Lightning runs the backward pass."""
    step = _steps.get(optimizer) or _steps.setdefault(optimizer, _Step())
    closure = args[1] if len(args) > 1 else kwargs.get("closure")

    def run() -> Any:
        if callable(closure) and not step.pusher.has_failed:
            step.loss = closure()
        try:
            _push(optimizer, step)
        except BaseException:
            # GradScaler removes these only after a success, and would multiply the next scale in.
            for name in ("grad_scale", "found_inf"):
                vars(optimizer).pop(name, None)
            raise
        return step.loss

    if not callable(closure):
        run()
        return None
    eager = torch.compiler.disable(run, recursive=False)
    return (
        ((args[0], eager, *args[2:]), kwargs) if args[1:] else (args, {**kwargs, "closure": eager})
    )


@torch.compiler.disable
def _after_step(optimizer: Any, *_: Any) -> None:
    if step := _steps.get(optimizer):
        with private.no_torch_function():
            for weight, gradient in step.hidden:
                weight.grad = gradient
        step.hidden, step.loss = [], None


def fetch_state_of_plain_weights(optimizer: Any) -> None:
    """After `detach`, or in the optimizer of a plain model, a table's state becomes tensors."""
    for parameter, state in optimizer.state.items():
        for name, values in state.items() if type(state) is dict and not rows_of(parameter) else ():
            if type(values) is OptimizerState:
                state[name] = values.fetch("the optimizer of a plain weight")
            elif is_left_out(values) and parameter.grad is not None:
                raise AttachError(
                    f"this optimizer was saved without the {name} of a table: attach the model, "
                    "and call mneme.torch.load before mneme.torch.detach"
                )


@torch.compiler.disable
def _push(optimizer: Any, step: _Step) -> None:
    with private.no_torch_function():
        pushes = []
        if not step.pusher.has_failed:
            step.tables, step.dense = _pushing(optimizer, _tables(optimizer)), []
            # GradScaler leaves it to a fused optimizer to skip a step.
            if not getattr(optimizer, "found_inf", None):
                pushes = _pushes(optimizer, step)
        for rows, _ in step.tables:
            rows.version += 1
        if step.tables:
            _send(optimizer, step, pushes)
        step.hidden = [(rows.weight, rows.weight.grad) for rows, _ in step.tables]
        for weight, _ in step.hidden:
            weight.grad = None
        torch.autograd.graph.increment_version([weight for weight, _ in step.hidden])


def _send(optimizer: Any, step: _Step, pushes: list[Push]) -> None:
    attachment, scale = step.tables[0][0].attachment, getattr(optimizer, "grad_scale", None)
    if ranks := attachment.ranks():
        ranks.reduce(0)  # another rank may still be reading the rows of the last step
    try:
        push_together(ranks, step.pusher, pushes)
    except MnemeError:
        attachment.say_once("attach: a push has failed; call step() again to finish that step")
        # The pushes that are kept share the gradients' memory, which the caller may change.
        for weight in (rows.weight for rows, _ in step.tables if pushes):
            weight.grad = RowGradient(
                Sums.of(weight.store, weight.grad).copy(), weight.dtype, weight.device
            )
        if not step.dense:
            dense = (own for group in optimizer.param_groups for own in group["params"])
            dense = (own for own in dense if own.grad is not None and not rows_of(own))
            step.dense, step.scale = [(own, own.grad.clone()) for own in dense], scale
        raise
    except BaseException:
        # Nobody knows which rows have taken the step, and none may take it twice.
        step.pusher.drop_failed()
        for rows, _ in step.tables:
            rows.weight.grad = None
        attachment.say_once("attach: a step was interrupted, and some rows may not have taken it")
        raise
    for parameter, gradient in step.dense:
        parameter.grad = gradient * (float(scale or 1) / float(step.scale or 1))


def _pushing(optimizer: Any, tables: Tables) -> Tables:
    """The tables whose step the nodes make. The optimizer runs its own operators on the others."""
    found = []
    for rows, group in tables:
        if rows.weight.grad is None:
            continue
        rows.check_finished()
        if rule := rule_of(optimizer, group):
            bind(rows, optimizer, group, rule)
            found.append((rows, group))
        elif type(optimizer).__module__.startswith("torch.optim."):
            what = f"this {type(optimizer).__name__}"
            remedy = "use SGD, Adagrad, Adam or AdamW, without nesterov, dampening and amsgrad"
            if rows.attachment.ranks() or rows.rule:
                rows.weight.refuse(f"{what}, among ranks or after another optimizer,", remedy)
            rows.check_limit(rows.count, what, remedy)
            rows.check_writable("rows")
            rows.attachment.say_once(f"attach: {what} pulls and pushes whole tables: {remedy}")
        _count_whole_reads(rows)
    return found


def _count_whole_reads(rows: Rows) -> None:
    is_whole, rows.rows_read = rows.rows_read > rows.count / 2, 0
    if rows.whole_steps < WHOLE_STEPS:
        rows.whole_steps = rows.whole_steps + 1 if is_whole else 0
        if rows.whole_steps == WHOLE_STEPS:
            warnings.warn(
                f"each step reads the whole table '{rows.name}', so it gains nothing from mneme: "
                "use only a batch's rows, or leave its module out with attach's filter",
                stacklevel=1,
            )


def _pushes(optimizer: Any, step: _Step) -> list[Push]:
    """Counts a step for each table, and returns this rank's pushes."""
    scale, gradients = getattr(optimizer, "grad_scale", None), []
    for rows, group in step.tables:
        sums = Sums.of(rows, rows.weight.grad)
        if not sums.is_averaged() and (ranks := rows.attachment.ranks()):  # it was set by hand
            parallel.average(rows.attachment, ranks)
            sums = rows.weight.grad.store
        if not (sums.total().is_finite() if sums.norms is None else sums.norms[-1].isfinite()):
            raise NotFiniteError(
                f"a gradient of table '{rows.name}' is not finite: no step is made"
            )
        keys, values = sums.total()
        values = values if scale is None else values / float(scale)
        values = -values if group.get("maximize") else values
        if rows.rule.name == "adagrad" and group["weight_decay"]:  # the nodes' rule has none
            values = values + group["weight_decay"] * rows.read(keys)
            rows.rows_read = 0
        gradients.append((rows.table(), keys, values.numpy()))

    pushes = []
    for (rows, group), gradient in zip(step.tables, gradients):
        number = rows.source.steps + 1
        if rows.rule.name != "sgd":
            state = optimizer.state[rows.weight]
            number = int(count := state["step"]) + 1
            state["step"] = number if isinstance(count, int) else count.fill_(number)
        rows.source.steps, rows.pusher, rows.loaded_from = number, step.pusher, None
        lr = float(group["lr"]) / (1 + (number - 1) * group.get("lr_decay", 0))
        pushes.append(Push(*gradient, lr, number if "step" in rows.rule.options else None))
    return pushes
