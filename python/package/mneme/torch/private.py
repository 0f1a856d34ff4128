"""Every use of torch's private API.

Each name is looked up by `_find`, so a torch that lacks one can still be imported with mneme.
`attach` and `serve` then refuse it. The modules work without any: what they use has a fallback.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import operator
import sys
from collections.abc import Callable, Collection, Iterator, Sequence
from types import FrameType
from typing import Any

import torch
import torch._dynamo
from torch import nn

#: What `check` tests. The names of `_find` are added to these.
_NAMES = [
    "Tensor._backward_hooks",
    "Tensor._post_accumulate_grad_hooks",
    "Tensor._version",
    "UntypedStorage._cdata",
    "nn.Module._replicate_for_data_parallel",
    "nn.parallel.DistributedDataParallel._build_debug_param_to_name_mapping",
    "nn.parallel.DistributedDataParallel._build_params_for_reducer",
    "ops.aten._amp_foreach_non_finite_check_and_unscale_",
    "ops.aten._foreach_norm",
    "ops.aten._to_copy.default._schema",
]

#: The attributes that each module and each optimizer must have.
_OF_MODULES = (
    "_buffers _load_state_dict_pre_hooks _non_persistent_buffers_set _parameters _state_dict_hooks"
)
_OF_OPTIMIZERS = (
    "_optimizer_state_dict_post_hooks _optimizer_step_post_hooks _optimizer_step_pre_hooks"
)

#: The names of operators, and the prefix of those that take lists.
CONVERT = "_to_copy"
UNSCALE = "_amp_foreach_non_finite_check_and_unscale_"
FOREACH = "_foreach_"

#: The method by which `DataParallel` copies a module.
REPLICATE = "_replicate_for_data_parallel"

#: The methods by which `Module.requires_grad_` reaches each module.
_WALKS = frozenset(("parameters", "named_parameters", "_named_members", "named_modules"))


def _find(name: str, fallback: Any = None) -> Any:
    _NAMES.append(name)
    try:
        return operator.attrgetter(name)(torch)
    except AttributeError:
        return fallback


def _never(*_: object) -> bool:
    return False


NO_TORCH_FUNCTION = _find("_C._disabled_torch_function_impl")

#: A context in which no subclass's `__torch_function__` is called.
no_torch_function = _find("_C.DisableTorchFunctionSubclass")

#: Whether a transform of functorch is active.
is_transformed = _find("_C._are_functorch_transforms_active", _never)

#: Whether `torch.jit.trace` records this thread.
is_tracing = _find("_C._is_tracing", torch.jit.is_tracing)

#: Returns what `torch.compile` gives each new frame to: `None` outside of a compiled function.
compiler_callback = _find("_C._dynamo.eval_frame.get_eval_frame_callback", lambda: None)

#: Whether the running backward pass has `retain_graph`.
keeps_graph = _find("_C._autograd._get_current_graph_task_keep_graph", lambda: True)

#: Whether a tensor stands for zeros, and has no memory.
is_zero_tensor = _find("Tensor._is_zerotensor", _never)

#: Makes a call when the running backward pass ends.
after_backward = _find("autograd.Variable._execution_engine.queue_callback", _never)

#: `embedding_bag` with a `padding_idx` that does not fix the number of rows in a trace.
embedding_bag = _find("ops.aten._embedding_bag", torch.embedding_bag)

#: The key-value store of a process group.
store_of = _find("distributed.distributed_c10d._get_process_group_store", lambda _: None)

#: The elements of nested lists, tuples and dicts.
leaves = _find("utils._pytree.tree_leaves")

#: Takes a type, a function and such a tree, and changes the elements of that type.
map_leaves = _find("utils._pytree.tree_map_only")

#: Whether two tensors have the same storage.
is_alias = _find("_C._is_alias_of")

FakeTensorMode = _find("_subclasses.fake_tensor.FakeTensorMode")
DispatchMode = _find("utils._python_dispatch.TorchDispatchMode", object)

_make_wrapper = _find("Tensor._make_wrapper_subclass")
_forbid_data_ptr = _find("_C._set_throw_on_mutable_data_ptr")
_set_strategy = _find("_C._dynamo.eval_frame.set_code_exec_strategy")
_Strategy = _find("_C._dynamo.eval_frame._FrameExecStrategy")
_Action = _find("_C._dynamo.eval_frame._FrameAction")
_compile_context = _find("_guards.CompileContext.try_get")
_has_forward_mode = _find("_C._is_fwd_grad_enabled")
_has_function_mode = _find("_C._is_torch_function_mode_enabled", _never)
_function_modes = _find("_C._len_torch_function_stack")
_dispatch_modes = _find("_C._len_torch_dispatch_stack")
_enable_torch_function = _find("_C._EnableTorchFunction")
_force_keys = _find("_C._ForceDispatchKeyGuard")
_included_keys = _find("_C._dispatch_tls_local_include_set", _never)
_excluded_keys = _find("_C._dispatch_tls_local_exclude_set", _never)
_storage_users = _find("_C._storage_Use_Count")
_snapshot_key = _find("_C.DispatchKey.PythonTLSSnapshot.name")
_can_assign_data = _find("ops.aten._has_compatible_shallow_copy_type.default")
_convert_module = _find("nn.Module._apply.__code__")
_types_in_lists = _find("utils._foreach_utils._foreach_supported_types")

with torch.inference_mode(False):
    #: The dispatch keys that a thread without modes includes and excludes.
    _KEYS = _included_keys(), _excluded_keys()


def _lacking() -> Iterator[str]:
    module, optimizer = nn.Module(), torch.optim.SGD([torch.empty(0, device="cpu")])
    wanted = [("torch", torch, name) for name in _NAMES]
    wanted += [("Module", module, name) for name in _OF_MODULES.split()]
    wanted += [("Optimizer", optimizer, name) for name in _OF_OPTIMIZERS.split()]
    for owner_name, owner, name in wanted:
        try:
            operator.attrgetter(name)(owner)
        except AttributeError:
            yield f"{owner_name}.{name}"


def check() -> None:
    """Refuses a torch that lacks one of the names."""
    for name in _lacking():
        raise ImportError(
            f"attach and serve need {name}, which torch {torch.__version__} lacks: install "
            "torch 2.13 or 2.16, or use mneme.torch.Embedding"
        )


def without_storage(cls: type, geometry: tuple[Any, ...], dtype: Any, device: Any) -> Any:
    """A tensor of a subclass, with these sizes, strides and offset."""
    tensor = _make_wrapper(cls, *geometry, None, dtype, torch.strided, device)
    _forbid_data_ptr(tensor)
    return tensor


def never_compile(*functions: Any, but_its_calls: bool = False) -> None:
    """Makes `torch.compile` run these as they are. `torch.compiler.disable` costs for each call."""
    for function in functions if _set_strategy and _Strategy and _Action else ():
        calls = _Action.DEFAULT if but_its_calls else _Action.SKIP
        _set_strategy(function.__code__, _Strategy(_Action.SKIP, calls))


def is_observed() -> bool:
    """Whether a tracer, a transform or a mode wants to see this thread's calls of torch."""
    return bool(_has_function_mode() or is_tracing() or is_transformed())


def is_in_recorded_function() -> bool:
    """Whether the caller is in the `forward` of an autograd function that has a backward pass.

    Reentrant activation checkpointing runs a block there without gradients, and later with them.
    """
    if _has_forward_mode() or torch.is_inference_mode_enabled():  # `no_grad` leaves that mode on
        return False
    firsts = (
        frame.f_locals.get(frame.f_code.co_varnames[0])
        for frame in _frames()
        if frame.f_code.co_name == "forward" and frame.f_code.co_argcount
    )
    kind = torch.autograd.function.BackwardCFunction
    return any(isinstance(own, kind) and own.next_functions for own in firsts)


def without_modes() -> Any:
    """A context that sets this thread's modes aside, such as `no_grad` and `autocast`, so that
    other greenlets can run. `None` if it cannot."""
    if not (_function_modes and _dispatch_modes and _compile_context and _force_keys):
        return None
    is_busy = _function_modes() or _dispatch_modes() or is_transformed() or _compile_context()
    return None if is_busy or not _enable_torch_function else _without_modes()


@contextlib.contextmanager
def _without_modes() -> Iterator[None]:
    dtypes = {device: torch.get_autocast_dtype(device) for device in ("cpu", "cuda")}
    try:
        with _enable_torch_function(), torch.inference_mode(False), _force_keys(*_KEYS):
            yield
    finally:
        for device, dtype in dtypes.items():
            torch.set_autocast_dtype(device, dtype)


def direct_apply(function: Any) -> Any:
    """`apply` of an autograd function without its part for functorch, which must not be active."""
    return super(torch.autograd.Function, function).apply


def on_data_assignment(is_allowed: Callable[[Any, Any], bool]) -> object:
    """Asks `is_allowed(old, new)` before `old.data = new`, if either is a subclass of tensor.

    No method of `new` learns of that assignment. If it is false, torch decides. The result
    must be kept alive.
    """

    def ask(old: Any, new: Any) -> Any:
        with no_torch_function():
            return is_allowed(old, new) or _can_assign_data.decompose(old, new)

    library = torch.library.Library("aten", "IMPL")
    library.impl(_can_assign_data, ask, _snapshot_key)
    return library


def written(op: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> list[Any]:
    """The arguments that an operator changes."""
    found = []
    for at, own in enumerate(op._schema.arguments):
        if own.alias_info is not None and own.alias_info.is_write:
            found += leaves(args[at] if at < len(args) else kwargs.get(own.name))
    return found


def version(tensor: torch.Tensor) -> int:
    """A number that grows with each change in place. An inference tensor has none."""
    return 0 if tensor.is_inference() else int(getattr(tensor, "_version", 0))


def count_step(count: torch.Tensor) -> int:
    """Adds one to an optimizer's count of steps, and returns it."""
    is_plain = type(count) is torch.Tensor and count.dtype is torch.float32
    if not (is_plain and count.is_cpu and count.ndim == 0):
        return int(count.add_(1))
    # `int` and `add_` cost several times as much, for each table and step.
    cell = ctypes.c_float.from_address(count.data_ptr())
    cell.value = number = int(cell.value) + 1
    return number


def has_alias(tensor: torch.Tensor) -> bool:
    """Whether any other tensor has its storage."""
    return bool(_storage_users(tensor.untyped_storage()._cdata) > 2)


def is_converting_module() -> bool:
    """Whether `Module.to`, `to_empty` or the like is making new `data` for a parameter.

    Its operators are those of any copy, but their result must stay the table.
    """
    return any(frame.f_code is _convert_module for frame in _frames())


def requires_grad_of_caller() -> bool | None:
    """The argument of the `Module.requires_grad_` for which the caller's modules are walked."""
    frame: Any = sys._getframe(2)
    while frame.f_code.co_name in _WALKS and frame.f_back is not None:
        frame = frame.f_back
    is_setting = frame.f_code.co_qualname == "Module.requires_grad_"
    return bool(frame.f_locals["requires_grad"]) if is_setting else None


def is_called_by(package: str) -> bool:
    """Whether the innermost caller outside mneme and torch's plumbing is in this package."""
    plumbing = ("mneme.", "torch._", "torch.overrides", "torch.utils.")
    names = (frame.f_globals.get("__name__", "") for frame in _frames())
    return next((own for own in names if not own.startswith(plumbing)), "").startswith(package)


def is_within(package: str) -> bool:
    """Whether any caller is in this package."""
    return any(frame.f_globals.get("__name__", "").startswith(package) for frame in _frames())


def _frames() -> Iterator[FrameType]:
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        yield frame
        frame = frame.f_back


def allow_in_lists(kind: type) -> None:
    """Lets clipping use its kernels for lists although such a tensor is among the gradients."""
    _types_in_lists.append(kind)


def swap(parameter: torch.Tensor, other: torch.Tensor) -> None:
    """Exchanges the contents of two tensors. The hooks stay with `parameter`."""
    torch.utils.swap_tensors(parameter, other)
    # They are still listed, but run only once they are assigned again.
    parameter._backward_hooks = parameter._backward_hooks
    parameter._post_accumulate_grad_hooks = parameter._post_accumulate_grad_hooks


def own_parameter(module: torch.nn.Module, name: str) -> Any:
    """A module's parameter or `None`, without running a property of that name."""
    return module._parameters.get(name)


def put_parameter(module: torch.nn.Module, name: str, tensor: torch.Tensor) -> None:
    """Replaces a module's parameter without any check or hook."""
    module._parameters[name] = tensor


def has_own_state(module: torch.nn.Module) -> bool:
    """Whether a module has parameters or buffers, apart from those of its submodules."""
    return bool(module._parameters or module._buffers)


def unsaved_buffers(module: torch.nn.Module) -> list[str]:
    """The names of a module's own buffers that a `state_dict` leaves out."""
    return list(module._non_persistent_buffers_set)


def remove_state_dict_hooks(module: torch.nn.Module, unwanted: Collection[Any]) -> None:
    """Removes hooks without their handles, which a copy of a module does not have."""
    for hooks in (module._state_dict_hooks, module._load_state_dict_pre_hooks):
        for key in [key for key, hook in hooks.items() if getattr(hook, "hook", hook) in unwanted]:
            del hooks[key]


def wrap_step(optimizer: Any, before: Callable[..., Any], after: Callable[..., None]) -> None:
    """Makes two hooks the innermost ones of an optimizer, also for the step that is beginning."""
    optimizer._optimizer_step_pre_hooks[__name__] = before
    optimizer._optimizer_step_pre_hooks.move_to_end(__name__)
    optimizer._optimizer_step_post_hooks[__name__] = after
    optimizer._optimizer_step_post_hooks.move_to_end(__name__, last=False)


def on_state_dict(optimizer: Any, hook: Callable[[Any, Any], None]) -> None:
    """Makes a hook the first that sees an optimizer's `state_dict`. A second call replaces it."""
    optimizer._optimizer_state_dict_post_hooks[__name__] = hook
    optimizer._optimizer_state_dict_post_hooks.move_to_end(__name__, last=False)


def is_assigning(metadata: dict[str, Any]) -> bool:
    """Whether `load_state_dict` has `assign=True`."""
    return bool(metadata.get("assign_to_params_buffers"))


def hide_from_ddp(ddp: Any, names: Sequence[str], spare: torch.Tensor | None) -> None:
    """Makes a `DistributedDataParallel` that is being constructed ignore parameters.

    It needs at least one, so it gets `spare` if none would be left.
    """
    ddp.parameters_to_ignore.update(names, [f".{name}" for name in names])
    if spare is not None:
        ddp._build_params_for_reducer = functools.partial(_only_spare, ddp, spare)
        ddp._build_debug_param_to_name_mapping = _spare_name


def _only_spare(ddp: Any, spare: torch.Tensor) -> tuple[list[torch.Tensor], list[bool]]:
    del ddp._build_params_for_reducer
    ddp._build_params_for_reducer()  # it lists the buffers too
    return [spare], [False]


def _spare_name(_: Any) -> dict[int, str]:
    return {0: "spare"}
