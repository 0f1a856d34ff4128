"""Every use that attached tables make of torch's private API."""

from __future__ import annotations

import contextlib
import ctypes
import functools
import operator
import sys
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import islice
from types import FrameType
from typing import Any

import torch

_NEEDED = (
    "Tensor._backward_hooks",
    "Tensor._make_wrapper_subclass",
    "Tensor._post_accumulate_grad_hooks",
    "Tensor._version",
    "_C.DisableTorchFunctionSubclass",
    "_C._EnableTorchFunction",
    "_C._ForceDispatchKeyGuard",
    "_C._are_functorch_transforms_active",
    "_C._disabled_torch_function_impl",
    "_C._dynamo.eval_frame.get_eval_frame_callback",
    "_C._dynamo.eval_frame.set_code_exec_strategy",
    "_C._is_alias_of",
    "_C.DispatchKey.PythonTLSSnapshot",
    "_C._set_throw_on_mutable_data_ptr",
    "_C._storage_Use_Count",
    "_C._swap_tensor_impl",
    "_dynamo.utils.orig_code_map",
    "_functionalize_unsafe_set",
    "_guards.CompileContext.try_get",
    "autograd.Variable._execution_engine.queue_callback",
    "distributed.distributed_c10d._get_process_group_store",
    "nn.Module._apply",
    "nn.parallel.DistributedDataParallel._build_debug_param_to_name_mapping",
    "nn.parallel.DistributedDataParallel._build_params_for_reducer",
    "ops.aten._amp_foreach_non_finite_check_and_unscale_",
    "ops.aten._foreach_norm",
    "ops.aten._has_compatible_shallow_copy_type",
    "ops.aten._to_copy.default._schema",
    "utils._foreach_utils._foreach_supported_types",
    "utils._pytree.tree_leaves",
    "utils._pytree.tree_map_only",
    "utils.swap_tensors",
)

#: The names of operators, and the prefix of those that take lists.
CONVERT = "_to_copy"
UNSCALE = "_amp_foreach_non_finite_check_and_unscale_"
FOREACH = "_foreach_"


NO_TORCH_FUNCTION: Any = getattr(torch._C, "_disabled_torch_function_impl", None)

#: A context in which no subclass's `__torch_function__` is called.
no_torch_function: Any = getattr(torch._C, "DisableTorchFunctionSubclass", None)

#: Whether a transform of functorch is active.
is_transformed: Any = getattr(torch._C, "_are_functorch_transforms_active", None)

#: Returns what `torch.compile` gives each new frame to: `None` outside of a compiled function.
compiler_callback: Any = getattr(torch._C._dynamo.eval_frame, "get_eval_frame_callback", None)

#: Exchanges what two tensors are in C++, without the checks of `swap`.
swap_contents: Any = getattr(torch._C, "_swap_tensor_impl", None)

with torch.inference_mode(False):
    #: The dispatch keys that a thread without modes includes and excludes.
    _KEYS = torch._C._dispatch_tls_local_include_set(), torch._C._dispatch_tls_local_exclude_set()


def check() -> None:
    """Refuses a torch that lacks one of the names."""
    for name in _NEEDED:
        try:
            operator.attrgetter(name)(torch)
        except AttributeError:
            raise ImportError(
                f"attach needs torch.{name}, which torch {torch.__version__} lacks: install a "
                "torch from 2.10 to 2.16, or use mneme.torch.Embedding"
            ) from None


def without_storage(cls: type, geometry: tuple[Any, ...], dtype: Any, device: Any) -> Any:
    """A tensor of a subclass, with these sizes, strides and offset."""
    make = torch.Tensor._make_wrapper_subclass
    tensor = make(cls, *geometry, None, dtype, torch.strided, device)
    torch._C._set_throw_on_mutable_data_ptr(tensor)
    return tensor


def never_compile(*functions: Any, but_its_calls: bool = False) -> None:
    """Makes `torch.compile` run these as they are. `torch.compiler.disable` costs for each call."""
    frames: Any = torch._C._dynamo.eval_frame
    if hasattr(frames, "set_code_exec_strategy"):
        skip, default = frames._FrameAction.SKIP, frames._FrameAction.DEFAULT
        strategy = frames._FrameExecStrategy(skip, default if but_its_calls else skip)
        for function in functions:
            frames.set_code_exec_strategy(function.__code__, strategy)


def is_observed() -> bool:
    """Whether a tracer or a mode wants to see this thread's calls of torch."""
    return bool(torch._C._is_torch_function_mode_enabled() or torch._C._is_tracing())


def without_modes() -> Any:
    """A context that sets this thread's modes aside, such as `no_grad` and `autocast`, so that
    other greenlets can run. `None` if it cannot."""
    has_stack = torch._C._len_torch_function_stack() or torch._C._len_torch_dispatch_stack()
    return None if has_stack or is_transformed() or is_compiler_at_work() else _without_modes()


@contextlib.contextmanager
def _without_modes() -> Iterator[None]:
    c: Any = torch._C
    dtypes = {device: torch.get_autocast_dtype(device) for device in ("cpu", "cuda")}
    try:
        with (
            c._EnableTorchFunction(),
            torch.inference_mode(False),
            c._ForceDispatchKeyGuard(*_KEYS),
        ):
            yield
    finally:
        for device, dtype in dtypes.items():
            torch.set_autocast_dtype(device, dtype)


def is_compiler_at_work() -> bool:
    """Whether this thread compiles. `torch.compiler.is_compiling` is true if any does."""
    return torch._guards.CompileContext.try_get() is not None


def is_compiler_error(error: BaseException) -> bool:
    """Whether `torch.compile` has raised it."""
    return type(error).__module__ == "torch._dynamo.exc"


def direct_apply(function: Any) -> Any:
    """`apply` of an autograd function without its part for functorch, which must not be active."""
    return super(torch.autograd.Function, function).apply


def on_data_assignment(is_allowed: Callable[[Any, Any], bool]) -> object:
    """Asks `is_allowed(old, new)` before `old.data = new`, if either is a subclass of tensor.

    No method of `new` learns of that assignment. If it is false, torch decides. The result
    must be kept alive.
    """
    op = torch.ops.aten._has_compatible_shallow_copy_type.default

    def ask(old: Any, new: Any) -> Any:
        with no_torch_function():
            return is_allowed(old, new) or op.decompose(old, new)

    library = torch.library.Library("aten", "IMPL")
    library.impl(op, ask, "PythonTLSSnapshot")
    return library


def leaves(tree: Any) -> Any:
    """The elements of nested lists, tuples and dicts."""
    return torch.utils._pytree.tree_leaves(tree)


def map_leaves(kind: type, change: Callable[[Any], Any], tree: Any) -> Any:
    """Changes those of the elements that have this type."""
    return torch.utils._pytree.tree_map_only(kind, change, tree)


def written(op: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> list[Any]:
    """The arguments that an operator changes."""
    found = []
    for at, own in enumerate(op._schema.arguments):
        if own.alias_info is not None and own.alias_info.is_write:
            found += leaves(args[at] if at < len(args) else kwargs.get(own.name))
    return found


def version(tensor: torch.Tensor) -> int:
    """A number that grows with each change in place. An inference tensor has none."""
    return 0 if tensor.is_inference() else int(tensor._version)


def count_step(count: torch.Tensor) -> int:
    """Adds one to an optimizer's count of steps, and returns it."""
    is_plain = type(count) is torch.Tensor and count.dtype is torch.float32
    if not (is_plain and count.is_cpu and count.ndim == 0):
        return int(count.add_(1))
    # `int` and `add_` cost several times as much, for each table and step.
    cell = ctypes.c_float.from_address(count.data_ptr())
    cell.value = number = int(cell.value) + 1
    return number


def is_alias(one: torch.Tensor, other: torch.Tensor) -> bool:
    """Whether two tensors have the same storage."""
    return bool(torch._C._is_alias_of(one, other))


def give_memory(tensor: torch.Tensor, other: torch.Tensor) -> None:
    """Gives a tensor without storage that of another."""
    torch._functionalize_unsafe_set(tensor, other)


def has_alias(tensor: torch.Tensor) -> bool:
    """Whether any other tensor has its storage."""
    return bool(torch._C._storage_Use_Count(tensor.untyped_storage()._cdata) > 2)


def after_backward(call: Callable[[], object]) -> None:
    """Makes a call when the running backward pass ends."""
    torch.autograd.Variable._execution_engine.queue_callback(call)


def is_converting_module() -> bool:
    """Whether `Module.to`, `to_empty` or the like is making new `data` for a parameter.

    Its operators are those of any copy, but their result must stay the table.
    """
    return any(frame.f_code is torch.nn.Module._apply.__code__ for frame in _frames())


def is_called_by(package: str) -> bool:
    """Whether the innermost caller outside mneme and torch's plumbing is in this package."""
    plumbing = ("mneme.", "torch._", "torch.overrides", "torch.utils.")
    names = (frame.f_globals.get("__name__", "") for frame in _frames())
    return next((own for own in names if not own.startswith(plumbing)), "").startswith(package)


def is_called_by_compiled_code() -> bool:
    """Whether `torch.compile` has rewritten the innermost caller outside mneme and torch.

    It leaves a loop as it is if the graph breaks there.
    """
    libraries = ("mneme.", "torch.")
    callers = (f for f in _frames() if not f.f_globals.get("__name__", "").startswith(libraries))
    return any(own.f_code in torch._dynamo.utils.orig_code_map for own in islice(callers, 1))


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
    torch.utils._foreach_utils._foreach_supported_types.append(kind)


def swap(parameter: torch.Tensor, other: torch.Tensor) -> None:
    """Exchanges the contents of two tensors. The hooks stay with `parameter`."""
    torch.utils.swap_tensors(parameter, other)
    # They are still listed, but run only once they are assigned again.
    parameter._backward_hooks = parameter._backward_hooks
    parameter._post_accumulate_grad_hooks = parameter._post_accumulate_grad_hooks


def own_parameter(module: torch.nn.Module, name: str) -> Any:
    """A module's parameter or `None`, without running a property of that name."""
    return module._parameters.get(name)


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
