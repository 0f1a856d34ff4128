"""Gives a table the rule and the state of one of torch's optimizers."""

from __future__ import annotations

import functools
import inspect
import warnings
import weakref
from typing import Any, NamedTuple, Optional

import numpy as np
import torch
from torch import optim

from mneme.errors import LimitError, MnemeError
from mneme.torch.attached.attachment import AttachError
from mneme.torch.attached.gradient import Sums
from mneme.torch.attached.remote import OptimizerState, is_left_out
from mneme.torch.attached.stores import PIECE_ELEMENTS, Local, Rows, State
from mneme.torch.attached.weight import rows_of
from mneme.torch.filling import is_same
from mneme.torch.ranks import together


class Rule(NamedTuple):
    """A table's optimizer."""

    name: str
    options: dict[str, Any]
    #: What torch calls the planes of its state.
    planes: tuple[str, ...]


@functools.lru_cache(maxsize=64)
def _kind(optimizer: Any) -> Any:
    """The class of torch whose `step` a class has."""
    kinds = optim.SGD, optim.Adagrad, optim.SparseAdam, optim.Adam
    step = inspect.unwrap(optimizer.step)
    return next((kind for kind in kinds if inspect.unwrap(kind.step) is step), None)


def rule_of(optimizer: optim.Optimizer, group: dict[str, Any]) -> Optional[Rule]:
    """The rule of a parameter group, or `None` if the nodes have no such rule."""
    kind, decay = _kind(optimizer.__class__), float(group.get("weight_decay") or 0)
    if kind is None or any(map(group.get, ("nesterov", "dampening", "amsgrad", "differentiable"))):
        return None
    if kind is optim.SGD:
        momentum = float(group["momentum"])
        planes = ("momentum_buffer",) if momentum else ()
        return Rule("sgd", {"momentum": momentum, "weight_decay": decay}, planes)
    if kind is optim.Adagrad:
        first = optimizer.defaults["initial_accumulator_value"]
        return Rule("adagrad", {"eps": group["eps"], "acc0": first}, ("sum",))
    beta1, beta2 = map(float, group["betas"])
    options = {"beta1": beta1, "beta2": beta2, "eps": group["eps"], "weight_decay": decay}
    options.update(
        step="caller", eps_form="torch_sparse" if kind is optim.SparseAdam else "standard"
    )
    name = "adamw" if group.get("decoupled_weight_decay") else "adam"
    return Rule(name, options, ("exp_avg", "exp_avg_sq"))


def bind(rows: Rows, optimizer: optim.Optimizer, group: dict[str, Any], rule: Rule) -> None:
    """Makes sure that the table has the rule, and that `optimizer.state` stands for its state."""
    state = optimizer.state[rows.weight] if rule.planes else {}
    is_known = rows.optimizer is not None and rows.optimizer() is optimizer
    stores = {name: getattr(state.get(name), "store", None) for name in rule.planes}
    if rule == rows.rule and stores == rows.states:
        rows.optimizer = weakref.ref(optimizer)
        if rows.loaded_from == "snapshot" and "step" in state:
            state["step"] = state["step"] * 0 + rows.source.steps
        return
    if rows.is_served:
        rows.check_writable("rows")
    for store in stores.values():
        if isinstance(store, State):
            store.check_current()
    is_cycled = group.get("max_momentum") != group.get("base_momentum")
    if is_cycled or (is_known and rule != rows.rule):
        raise AttachError(
            f"only the learning rate of table '{rows.name}' can change, and not its betas, "
            "momentum, eps or weight decay: give a scheduler cycle_momentum=False"
        )

    planes = {name: State(rows, at) for at, name in enumerate(rule.planes)}
    ranks, steps = rows.attachment.ranks(), 0
    with together(ranks, "the optimizer's first step"):
        if not (ranks and ranks.rank):
            is_new = _give_rule(rows, rule) or (rows.is_created and rows.rule is None)
            loaded = _loaded_state(rows, rule, state, is_known)
            for name, values in loaded.items():
                planes[name].replace(values)
            steps = int(state.get("step", 0))
            if planes and not loaded:
                steps = _keep_state(rows, rule, steps, is_new)
    if ranks:
        steps = ranks.gather(steps)[0]
    rows.attachment.client.table(rows.name)  # fetches the map with the rule

    rows.rule, rows.states, rows.optimizer = rule, planes, weakref.ref(optimizer)
    for name, plane in planes.items():
        state[name] = OptimizerState(plane, rows.weight.dtype, rows.weight.device)
    if isinstance(optimizer, optim.SparseAdam):
        state["step"] = steps
    elif rule.name != "sgd":
        state["step"] = torch.tensor(float(steps), dtype=torch.float32, device="cpu")
    if group.get("momentum") or group.get("weight_decay") or isinstance(optimizer, optim.Adam):
        rows.attachment.say_once(
            "attach: Adam, momentum and weight decay move only the rows of a batch, where torch "
            "moves all rows in each step"
        )


def _give_rule(rows: Rows, rule: Rule) -> bool:
    """Returns whether the table had none."""
    found = rows.table().describe()["optimizer"]
    if found["name"] == "none":
        try:
            rows.table().set(optimizer=rule.name, **rule.options)
        except LimitError:
            raise
        except MnemeError as error:
            raise type(error)(
                f"table '{rows.name}' cannot get its optimizer: {error}; attach(optimizer="
                f"'{rule.name}') creates tables with it"
            ) from None
        return True
    has = {"optimizer": found["name"], **found["options"]}
    for what, wanted in {"optimizer": rule.name, **rule.options}.items():
        if not is_same(has[what], wanted):
            raise AttachError(
                f"table '{rows.name}' is trained with {what} {has[what]}, not {wanted}: keep that, "
                "or detach the model and attach it under another prefix or with fresh=True"
            )
    return False


def _loaded_state(rows: Rows, rule: Rule, state: Any, is_known: bool) -> dict[str, torch.Tensor]:
    """The state that replaces the table's. A new optimizer has none."""
    shape, loaded = rows.layout.shape, {}
    # An Adagrad that is older than `attach` has allocated its first state.
    is_loaded = is_known or rows.loaded_from == "state_dict"
    is_unused = state.get("step") == 0 and not is_loaded
    for name in rule.planes:
        values = state.get(name)
        if values is None and is_loaded and rows.loaded_from != "snapshot":
            loaded[name] = torch.tensor(float(rule.options.get("acc0", 0)), device="cpu").expand(
                shape
            )
        elif isinstance(store := getattr(values, "store", None), Local):
            loaded.update({} if store.is_constant() else {name: store.values})
        elif isinstance(values, torch.Tensor) and not is_unused:
            if values.shape != shape:
                raise AttachError(
                    f"the optimizer's {name} has the shape {tuple(values.shape)}, and table "
                    f"'{rows.name}' {tuple(shape)}: load the state of this model's optimizer"
                )
            loaded[name] = values.to_dense()
    return loaded


def _keep_state(rows: Rows, rule: Rule, steps: int, is_new: bool) -> int:
    """Says that the table keeps its state, and returns the number of steps behind that state."""
    steps = steps or rows.source.steps
    if is_new and not steps:
        return steps
    if rows.loaded_from != "snapshot":
        rows.attachment.say_once(
            "attach: this optimizer goes on with the state that the tables have; to begin anew, "
            "give attach fresh=True"
        )
    if steps or "beta2" not in rule.options or not _has_moments(rows):
        return steps
    warnings.warn(
        f"table '{rows.name}' has Adam's moments, and this optimizer lacks their number of steps, "
        "so it goes on without bias correction: load the optimizer's state to resume exactly",
        stacklevel=1,
    )
    return int(10 / (1 - max(rule.options["beta1"], rule.options["beta2"])))


def _has_moments(rows: Rows) -> bool:
    """Whether any row of this step, or of a sample, has taken a gradient."""
    keys = np.arange(0, rows.count, 1 + rows.count * rows.dim // PIECE_ELEMENTS)
    if rows.weight.grad is not None:
        keys = np.union1d(keys, Sums.of(rows, rows.weight.grad).total().keys)
    return bool(State(rows, 1).pull(keys).any())


def bind_loaded(optimizer: Any) -> None:
    """Lets an optimizer that was loaded beside a snapshot stand for the tables' state again."""
    while hasattr(optimizer, "optimizer"):
        optimizer = optimizer.optimizer
    for group in optimizer.param_groups if isinstance(optimizer, optim.Optimizer) else ():
        for rows in filter(None, map(rows_of, group["params"])):
            lacks_state = any(map(is_left_out, optimizer.state.get(rows.weight, {}).values()))
            if lacks_state and rows.weight.requires_grad and (rule := rule_of(optimizer, group)):
                bind(rows, optimizer, group, rule)
