"""The hooks around each step of torch's optimizers.

The first pushes the tables' gradients and hides them, so that no kernel of torch sees a table. The
second puts them back. If a push fails, the dense weights have not stepped, and the next call
finishes the push.
"""

from __future__ import annotations

import dataclasses
import itertools
import weakref
from collections.abc import Iterator
from typing import Any

import torch

from mneme.errors import MnemeError, NotFiniteError
from mneme.torch import private
from mneme.torch.attached import parallel
from mneme.torch.attached.attachment import AttachError
from mneme.torch.attached.gradient import Sums
from mneme.torch.attached.remote import LeftOut, OptimizerState, is_left_out
from mneme.torch.attached.rules import bind, rule_of
from mneme.torch.attached.state_dicts import LAST_STEPS, Mirror
from mneme.torch.attached.stores import Rows
from mneme.torch.attached.weight import GRAD, IGNORE_IT, Weight, rows_of
from mneme.torch.gradients import SparseRows
from mneme.torch.overlap import OverlappingPusher
from mneme.torch.pushes import Push, Pusher, new_tuple
from mneme.torch.ranks import is_distributed, push_together
from mneme.torch.tensors import refuse_captured_step

#: A table, its weight, its parameter group, and its entry of `optimizer.state` if it has one.
Tables = list[tuple[Rows, Weight, dict[str, Any], dict[str, Any]]]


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

#: The embeddings that are attached, with the names of their tables.
embeddings: weakref.WeakKeyDictionary[torch.nn.Module, str] = weakref.WeakKeyDictionary()


def on_any_step(optimizer: Any, args: Any, kwargs: Any) -> None:
    """The global hook. It gives an optimizer of tables the two hooks, inside the user's own."""
    # A compiled step without tables stays one graph.
    parameters = (own for group in optimizer.param_groups for own in group["params"])
    if not torch.compiler.is_compiling() or any(type(own) is Weight for own in parameters):
        _prepare(optimizer)


@torch.compiler.disable
def _prepare(optimizer: Any) -> None:
    fetch_state_of_plain_weights(optimizer)
    _check_attached(optimizer)
    for rows, _ in itertools.islice(_tables(optimizer), 1):
        if type(optimizer).__name__ == "ZeroRedundancyOptimizer":
            rows.weight.refuse("ZeroRedundancyOptimizer", "give tables an optimizer of their own")
        private.wrap_step(optimizer, _before_step, _after_step)


def _check_attached(optimizer: Any) -> None:
    """Refuses to train a weight that a library has put in the place of a table, past all hooks."""
    for module, name in embeddings.items():
        weight = private.own_parameter(module, "weight")
        if type(weight) is not Weight and any(
            own is weight for group in optimizer.param_groups for own in group["params"]
        ):
            raise AttachError(
                f"the weight of table '{name}' was replaced, so the table would not be trained: "
                f"{IGNORE_IT}, or call mneme.torch.detach first"
            )


def _tables(optimizer: Any) -> Iterator[tuple[Rows, dict[str, Any]]]:
    groups = optimizer.param_groups
    return ((rows, group) for group in groups for own in group["params"] if (rows := rows_of(own)))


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
                GRAD.__set__(weight, gradient)
        step.hidden, step.loss = [], None


def fetch_state_of_plain_weights(optimizer: Any) -> None:
    """After `detach`, or in the optimizer of a plain model, a table's state becomes tensors."""
    for parameter, state in optimizer.state.items():
        if type(state) is not dict or type(parameter) is Weight:
            continue
        if isinstance(last := state.get(LAST_STEPS), dict) and list(last) == ["step"]:
            del state[LAST_STEPS]
        for name, values in state.items():
            if type(values) is LeftOut and values.state is not None:
                values = values.state
            if type(values) is OptimizerState:
                state[name] = values.fetch("the optimizer of a plain weight").to(parameter.device)
                _move_step(optimizer, parameter)
            elif type(values) is Mirror:
                state[name] = values.clone()
            elif is_left_out(values) and parameter.grad is not None:
                raise AttachError(
                    f"this optimizer was saved without the {name} of a table: attach the model, "
                    "and call mneme.torch.load before mneme.torch.detach"
                )


def _move_step(optimizer: Any, parameter: torch.Tensor) -> None:
    """A fused or capturable optimizer counts a plain weight's steps on its device."""
    state = optimizer.state[parameter]
    for group in optimizer.param_groups if "step" in state else ():
        is_on_device = group.get("fused") or group.get("capturable")
        if is_on_device and any(own is parameter for own in group["params"]):
            state["step"] = state["step"].to(parameter.device)


@torch.compiler.disable
def _push(optimizer: Any, step: _Step) -> None:
    with private.no_torch_function():
        pushes = []
        if not step.pusher.has_failed:
            step.tables, step.dense = _pushing(optimizer), []
            if step.tables and step.tables[0][0].attachment.overlap:
                if type(step.pusher) is Pusher:
                    step.pusher = OverlappingPusher()
                step.pusher.flush()
            # GradScaler leaves it to a fused optimizer to skip a step.
            if not getattr(optimizer, "found_inf", None):
                pushes = _pushes(optimizer, step)
        for rows, _, _, _ in step.tables:
            rows.version += 1
        if step.tables:
            _send(optimizer, step, pushes)
        weights = [weight for _, weight, _, _ in step.tables]
        step.hidden = list(zip(weights, map(GRAD.__get__, weights)))
        for weight in weights:
            GRAD.__set__(weight, None)
        torch.autograd.graph.increment_version(weights)


def _send(optimizer: Any, step: _Step, pushes: list[Push]) -> None:
    attachment, scale = step.tables[0][0].attachment, getattr(optimizer, "grad_scale", None)
    if ranks := attachment.ranks():
        ranks.reduce(0)  # another rank may still be reading the rows of the last step
    try:
        if type(step.pusher) is OverlappingPusher:
            step.pusher.begin(ranks, pushes, (own[0].source.identity for own in step.tables))
            return
        push_together(ranks, step.pusher, pushes)
    except MnemeError:
        if step.pusher.has_failed:
            attachment.say_once("attach: a push has failed; call step() again to finish that step")
        if not step.dense:
            dense = (own for group in optimizer.param_groups for own in group["params"])
            dense = (own for own in dense if own.grad is not None and not rows_of(own))
            step.dense, step.scale = [(own, own.grad.clone()) for own in dense], scale
        raise
    except BaseException:
        # It is unknown which rows have taken the step, and none may take it twice.
        step.pusher.drop_failed()
        for _, weight, _, _ in step.tables:
            weight.grad = None
        attachment.say_once("attach: a step was interrupted, and some rows may not have taken it")
        raise
    for parameter, gradient in step.dense:
        parameter.grad = gradient * (float(scale or 1) / float(step.scale or 1))


def _pushing(optimizer: Any) -> Tables:
    """The tables whose step the nodes make. The optimizer runs its own operators on the others."""
    found, last_group, rule = [], None, None
    for rows, group in _tables(optimizer):
        if GRAD.__get__(weight := rows.weight) is None:
            continue
        if last_group is None:
            refuse_captured_step()
        rows.check_finished()
        if group is not last_group:
            last_group, rule = group, rule_of(optimizer, group)
        if rule:
            found.append((rows, weight, group, bind(rows, optimizer, group, rule)))
        elif type(optimizer).__module__.startswith("torch.optim."):
            what = f"this {type(optimizer).__name__}"
            remedy = "use SGD, Adagrad, Adam or AdamW, without nesterov, dampening and amsgrad"
            if rows.attachment.ranks() or rows.rule:
                rows.weight.refuse(f"{what}, among ranks or after another optimizer,", remedy)
            rows.check_limit(rows.count, what, remedy)
            rows.check_writable("rows")
            rows.attachment.say_once(f"attach: {what} pulls and pushes whole tables: {remedy}")
        rows.whole_reads.on("step")
    return found


def _pushes(optimizer: Any, step: _Step) -> list[Push]:
    """Counts a step for each table, and returns this rank's pushes."""
    scale, gradients, is_alone = getattr(optimizer, "grad_scale", None), [], not is_distributed()
    for rows, weight, group, _ in step.tables:
        sums = Sums.of(rows, GRAD.__get__(weight))
        if not (is_alone or sums.is_averaged()) and (ranks := rows.attachment.ranks()):
            # It was set by hand, or under `no_sync`.
            parallel.average(rows.attachment, ranks)
            sums = weight.grad.store
        total = sums.total()
        if not (total if sums.norms is None else sums).is_finite():
            raise NotFiniteError(
                f"a gradient of table '{rows.name}' is not finite: no step is made"
            )
        if scale is not None:
            total = SparseRows(total.keys, total.values / float(scale))
        if group.get("maximize"):
            total = SparseRows(total.keys, -total.values)
        if rows.rule.planes == ("sum",) and group["weight_decay"]:  # the nodes' adagrad has none
            decay = group["weight_decay"] * rows.read(total.keys)
            total = SparseRows(total.keys, total.values + decay)
            rows.whole_reads.rows -= len(total.keys)
        gradients.append((rows.table(), total.keys, total.array()))

    pushes = []
    for (rows, _, group, state), (table, keys, values) in zip(step.tables, gradients):
        number = rows.source.steps + 1
        if type(count := state.get("step")) is int:
            number = state["step"] = count + 1
        elif count is not None:
            number = private.count_step(count)
        if rows.pusher is not step.pusher:
            rows.pusher = step.pusher
            step.pusher.fence.add(rows.source)
            for line in rows.attachment.unless_loaded:
                rows.attachment.say_once(line)
        rows.source.steps, rows.loaded_from = number, None
        lr = float(group["lr"]) / (1 + (number - 1) * group.get("lr_decay", 0))
        told = number if rows.rule.step in ("caller", "catch_up") else None
        pushes.append(new_tuple(Push, (table, keys, values, None, told, lr)))
    return pushes
