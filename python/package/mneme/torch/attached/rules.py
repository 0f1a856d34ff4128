"""Gives a table the rule and the state of one of torch's optimizers."""

from __future__ import annotations

import functools
import inspect
import warnings
import weakref
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import optim

from mneme.errors import LimitError, MnemeError
from mneme.torch import fence, private
from mneme.torch.attached.attachment import AttachError
from mneme.torch.attached.gradient import Sums
from mneme.torch.attached.remote import LeftOut, OptimizerState, is_left_out
from mneme.torch.attached.state_dicts import LAST_STEPS, after_optimizer_state_dict
from mneme.torch.attached.stores import PIECE_ELEMENTS, LastSteps, Local, Rows, State
from mneme.torch.attached.weight import rows_of
from mneme.torch.filling import is_same
from mneme.torch.gradients import Keys
from mneme.torch.ranks import together


class Rule(NamedTuple):
    """A table's optimizer."""

    name: str
    options: dict[str, Any]
    #: What torch calls the planes of its state.
    planes: tuple[str, ...]
    #: The table's option `step`, once it is known.
    step: str | None = None

    @property
    def catches_up(self) -> bool:
        """Whether a row makes up for the steps that it has missed."""
        return self.step == "catch_up"


def with_step(name: Any, options: Mapping[str, Any]) -> dict[str, Any]:
    """The options of a new table's optimizer, with the `step` that is nearest to torch."""
    is_adam = name in ("adam", "adamw")
    if "step" in options or not (is_adam or name == "sgd"):
        return dict(options)
    momentum = options.get("beta1", 0.9) if is_adam else options.get("momentum", 0)
    has_momentum = float(momentum) >= 0.001 and options.get("eps_form") != "torch_sparse"
    if has_momentum:
        return {**options, "step": "catch_up"}
    return {**options, "step": "caller"} if is_adam else dict(options)


@functools.lru_cache(maxsize=64)
def _kind(optimizer: Any) -> Any:
    """The class of torch whose `step` a class has."""
    kinds = optim.SGD, optim.Adagrad, optim.SparseAdam, optim.Adam
    step = inspect.unwrap(optimizer.step)
    return next((kind for kind in kinds if inspect.unwrap(kind.step) is step), None)


def rule_of(optimizer: optim.Optimizer, group: dict[str, Any]) -> Rule | None:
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
    options["eps_form"] = "torch_sparse" if kind is optim.SparseAdam else "standard"
    name = "adamw" if group.get("decoupled_weight_decay") else "adam"
    return Rule(name, options, ("exp_avg", "exp_avg_sq"))


def bind(rows: Rows, optimizer: optim.Optimizer, group: dict[str, Any], rule: Rule) -> Any:
    """Makes sure that the table has the rule, and that `optimizer.state` stands for its state.

    Returns its entry there, which is empty if the rule has no state.
    """
    if (chosen := rows.attachment.table_options["optimizer"]) not in (None, "none", rule.name):
        rule = Rule(chosen, {}, ())
        rows.attachment.say_once(
            f"attach: the tables are trained with {chosen}, and take only the learning rate of "
            f"this {type(optimizer).__name__}; only mneme.torch.save keeps their optimizer state"
        )
    state = optimizer.state[rows.weight] if rule.planes else {}
    stores = {}
    for name in rule.planes:
        if type(own := state.get(name)) is LeftOut and own.state is not None:
            own = state[name] = own.state
        stores[name] = getattr(own, "store", None)
    is_known = rows.optimizer is not None and rows.optimizer() is optimizer
    last = rows.rule  # its planes follow from the rest
    is_same_rule = last is not None and rule.name == last.name and rule.options == last.options
    if is_same_rule and stores == rows.states:
        if not is_known:
            rows.optimizer = weakref.ref(optimizer)
        state.pop(LAST_STEPS, None)
        if rows.loaded_from in ("snapshot", "rows") and "step" in state:
            state["step"] = state["step"] * 0 + rows.source.steps
        return state
    if rows.is_served:
        rows.check_writable("rows")
    for store in stores.values():
        if isinstance(store, State):
            store.check_current()
    is_cycled = rule.planes and group.get("max_momentum") != group.get("base_momentum")
    if is_cycled or (is_known and not is_same_rule):
        raise AttachError(
            f"only the learning rate of table '{rows.name}' can change, and not its betas, "
            "momentum, eps or weight decay: give a scheduler cycle_momentum=False"
        )

    ranks, steps = rows.attachment.ranks(), 0
    with together(ranks, "the optimizer's first step"), rows.loading():
        fence.check([rows.source])
        if not (ranks and ranks.rank):
            rule, is_new = _give_rule(rows, rule)
            steps = _give_state(rows, rule, state, is_known, is_new)
    if ranks:
        rule, steps = ranks.gather((rule, steps))[0]
    rows.reopen()

    rows.rule, rows.optimizer, rows.source.steps = rule, weakref.ref(optimizer), steps
    if not is_known:
        rows.states = {name: State(rows, at) for at, name in enumerate(rule.planes)}
    for name, plane in rows.states.items():
        state[name] = OptimizerState(plane, rows.weight.dtype, rows.weight.device)
    state.pop(LAST_STEPS, None)
    if isinstance(optimizer, optim.SparseAdam):
        state["step"] = steps
    elif rule.name != "sgd" or rule.catches_up:
        state["step"] = torch.tensor(float(steps), dtype=torch.float32, device="cpu")
    private.on_state_dict(optimizer, after_optimizer_state_dict)
    _log_differences_from_torch(rows, rule, optimizer, group)
    return state if rule.planes else {}


def _log_differences_from_torch(
    rows: Rows, rule: Rule, optimizer: Any, group: dict[str, Any]
) -> None:
    has_momentum = rule.planes and (group.get("momentum") or isinstance(optimizer, optim.Adam))
    if has_momentum and not rule.catches_up:
        rows.attachment.say_once(
            "attach: in these tables Adam and momentum move only the rows of a batch, so rare rows "
            "learn more slowly than in torch, and may need a higher learning rate"
        )
    if group.get("weight_decay") and not (rule.catches_up and rule.name != "adam"):
        rows.attachment.say_once(
            "attach: this weight decay acts on only the rows of a batch, where torch decays all "
            "rows in each step"
        )


def _give_rule(rows: Rows, rule: Rule) -> tuple[Rule, bool]:
    """Returns the rule with the table's `step`, and whether the table's state is new."""
    found = rows.table().describe()["optimizer"]
    has = {"optimizer": found["name"], **found["options"]}
    wanted = {"optimizer": rule.name, **rule.options}
    what = next((own for own in wanted if not is_same(has.get(own), wanted[own])), None)
    if what is None and (has.get("step") != "row" or not rule.planes):
        is_new = rows.is_created and rows.rule is None and rows.loaded_from != "snapshot"
        return rule._replace(step=has.get("step")), is_new or rows.loaded_from == "rows"
    if found["name"] != "none":
        if not (rows.is_created and rows.reload and rows.reload[1] == rows.version):
            what, wanted["step"] = what or "step", "caller"
            raise AttachError(
                f"table '{rows.name}' is trained with {what} {has[what]}, not {wanted[what]}: keep "
                "that, or call mneme.torch.save, and load that checkpoint into a model that is "
                "attached under another prefix"
            )
        # The table has the optimizer of the checkpoint that it was loaded from.
        rows.attachment.say_once(
            "attach: the checkpoint's optimizer differs, so its state is dropped"
        )
        rows.reload[0]()
        rows.loaded_from, rows.source.steps = "rows", 0
    given = rows.attachment.table_options["options"] or {}
    options = with_step(rule.name, {**given, **rule.options})
    try:
        rows.table().set(optimizer=rule.name, **options)
    except LimitError:
        raise
    except MnemeError as error:
        raise type(error)(
            f"table '{rows.name}' cannot get its optimizer: {error}; attach(optimizer="
            f"'{rule.name}') creates tables with it"
        ) from None
    return rule._replace(step=options.get("step")), True


def _give_state(rows: Rows, rule: Rule, state: Any, is_known: bool, is_new: bool) -> int:
    """Writes the state that the optimizer has loaded. Returns the table's number of steps."""
    loaded, steps = _loaded_state(rows, rule, state, is_known), int(state.get("step", 0))
    if not loaded:
        return _keep_state(rows, rule, state, is_new) if rule.planes or rule.step else steps
    changed = [State(rows, rule.planes.index(name)).replace(own) for name, own in loaded.items()]
    if rule.catches_up:
        last = state.get(LAST_STEPS, {}).get("step")
        if isinstance(last, torch.Tensor):
            LastSteps(rows, len(rule.planes)).replace(last[:, None])
        elif any(changed) or is_new:  # in torch, every row has taken every step
            last = torch.tensor(float(steps), device="cpu").expand(rows.count, 1)
            LastSteps(rows, len(rule.planes)).replace(last)
    return steps


def _loaded_state(rows: Rows, rule: Rule, state: Any, is_known: bool) -> dict[str, torch.Tensor]:
    """The state that replaces the table's. A new optimizer has none."""
    shape, loaded = rows.layout.shape, {}
    # An Adagrad that is older than `attach` has allocated its first state.
    is_loaded = is_known or rows.loaded_from == "state_dict"
    is_unused = state.get("step") == 0 and not is_loaded
    is_reset = is_loaded and rows.loaded_from not in ("snapshot", "rows")
    for name in rule.planes:
        values = state.get(name)
        if values is None and is_reset:
            first = float(rule.options.get("acc0", 0))
            loaded[name] = torch.tensor(first, device="cpu").expand(shape)
        elif isinstance(store := getattr(values, "store", None), Local):
            loaded.update({} if store.is_constant() and not is_reset else {name: store.values})
        elif isinstance(values, torch.Tensor) and not is_unused:
            if values.shape != shape:
                raise AttachError(
                    f"the optimizer's {name} has the shape {tuple(values.shape)}, and table "
                    f"'{rows.name}' {tuple(shape)}: load the state of this model's optimizer"
                )
            loaded[name] = values.to_dense()
    return loaded


def _keep_state(rows: Rows, rule: Rule, state: Any, is_new: bool) -> int:
    """Logs that the table keeps its state, and returns the steps that produced that state."""
    steps = 0 if rows.loaded_from == "rows" else int(state.get("step", 0)) or rows.source.steps
    if is_new and not steps:
        return steps
    if rows.loaded_from != "snapshot":
        rows.attachment.say_once(
            "attach: this optimizer goes on with the state that the tables have; to begin anew, "
            "call mneme.torch.save, and then load with rows_only=True"
        )
    elif rule.planes and not any(map(is_left_out, state.values())):
        rows.attachment.say_once(
            "attach: this optimizer goes on with the state that the checkpoint's tables have; to "
            "begin anew, load with rows_only=True"
        )
    if steps or not rule.step:
        return steps
    if rule.catches_up:
        planes = 1 if rule.name == "sgd" else 2
        return int(LastSteps(rows, planes).pull(_sample(rows)).numpy().max(initial=0))
    if "beta2" not in rule.options or not State(rows, 1).pull(_sample(rows)).any():
        return steps
    warnings.warn(
        f"table '{rows.name}' has Adam's moments, and this optimizer lacks their number of steps, "
        "so it goes on without bias correction: load the optimizer's state to resume exactly",
        stacklevel=1,
    )
    return int(10 / (1 - max(rule.options["beta1"], rule.options["beta2"])))


def _sample(rows: Rows) -> Keys:
    """The keys of this step, and others from all over a dense table."""
    count = 0 if rows.is_hashed else rows.count
    keys = np.arange(0, count, 1 + count * rows.dim // PIECE_ELEMENTS)
    if rows.weight.grad is not None:
        keys = np.union1d(keys, Sums.of(rows, rows.weight.grad).total().keys)
    return keys


def bind_loaded(optimizer: Any) -> None:
    """Lets an optimizer that was loaded beside a snapshot stand for the tables' state again."""
    while hasattr(optimizer, "optimizer"):
        optimizer = optimizer.optimizer
    for group in optimizer.param_groups if isinstance(optimizer, optim.Optimizer) else ():
        for rows in filter(None, map(rows_of, group["params"])):
            lacks_state = any(map(is_left_out, optimizer.state.get(rows.weight, {}).values()))
            if lacks_state and rows.weight.requires_grad and (rule := rule_of(optimizer, group)):
                bind(rows, optimizer, group, rule)
