"""The `init` of a table that draws its rows as a function of torch would."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from typing import Any

import torch

from mneme.errors import InvalidError
from mneme.torch import private


class _Recorder(private.DispatchMode):
    """Notes what the last operation on all elements of a weight has left there."""

    def __init__(self, shape: torch.Size) -> None:
        super().__init__()
        self._shape = shape
        self.init: str | None = None

    def __torch_dispatch__(self, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        written = private.written(op, args, kwargs or {})
        if any(getattr(own, "shape", None) == self._shape for own in written):
            name = op.overloadpacket.__name__
            if name in ("normal_", "uniform_"):
                # Both have the defaults 0 and 1, which the dispatcher leaves out.
                first, second = (args[at] if at < len(args) else at - 1 for at in (1, 2))
                self.init = f"{name[:-1]}:{first}:{second}"
            elif name == "fill_" and isinstance(args[1], (int, float)):
                self.init = f"constant:{args[1]}"
            else:
                self.init = "zeros" if name == "zero_" else None
        return op(*args, **(kwargs or {}))


def recorded(
    module: torch.nn.Module, initialize: Callable[[Any], Any] | None
) -> tuple[str | None, int]:
    """What `initialize`, or else `reset_parameters`, does to the module's weight.

    Returns the `init`, or `None` if a table cannot do that, and the number of changes in place.
    """
    weight, recorder = module.weight, _Recorder(module.weight.shape)
    # Some functions of `nn.init` skip a tensor on the meta device, but not a fake one.
    with torch.inference_mode(False), private.FakeTensorMode():
        fake = torch.empty(weight.shape, dtype=weight.dtype, device="cpu")
        private.put_parameter(module, "weight", fake)
        try:
            with recorder:
                module.reset_parameters() if initialize is None else initialize(fake)
        except Exception:  # the model's own code, which may need the values
            recorder.init = None
        finally:
            private.put_parameter(module, "weight", weight)
    return recorder.init, private.version(fake)


def of_module(name: str, module: torch.nn.Module, initialize: Callable[[Any], Any] | None) -> str:
    """The distribution of the module's weight. With weights it counts only for new ids."""
    old = module.weight
    init, version = recorded(module, initialize)
    if old.is_meta and init is None:
        raise InvalidError(
            f"table '{name}' cannot draw its rows as its module on the meta device does: give "
            'attach an init, such as "normal:0:0.02" or "uniform:-0.1:0.1"'
        )
    if old.is_meta and initialize is None and private.version(old) > version:
        warnings.warn(
            f"table '{name}' gets the init {init} of its module's reset_parameters, and not what "
            "was done to the weight on the meta device since: give attach an init",
            stacklevel=4,
        )
    return init or "zeros"
