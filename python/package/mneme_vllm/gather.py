"""The lookup that the Engram layers of a model share on the GPU's stream, inside CUDA graphs."""

from __future__ import annotations

import functools
import os
import weakref
from collections.abc import Callable
from typing import Any

import torch
from mneme import Client, connect, gpu, plugins, salts
from vllm.config import get_current_vllm_config
from vllm.logger import init_logger
from vllm.v1.core.sched.scheduler import Scheduler

from mneme_vllm import VARIABLE, unsupported
from mneme_vllm.step import Step

log = init_logger("vllm.mneme")

#: By the `id` of what the layers of a model have in common.
_gathers: weakref.WeakValueDictionary[int, Gather] = weakref.WeakValueDictionary()


@functools.cache
def _client() -> Client:
    return connect()


def shared(model: object) -> Gather:
    """The gather of the layers that are built with this object."""
    _install()
    gather = _gathers[id(model)] = _gathers.get(id(model)) or Gather(model)
    return gather


def check() -> None:
    """Raises if a lookup of this process has failed."""
    for gather in _gathers.values():
        if gather.is_checked and gather.lookup is not None:
            plugins.check(gather.lookup)


@functools.cache
def _install() -> None:
    """Only a worker that builds the model imports the model runner."""
    from vllm.v1.worker.gpu.model_runner import GPUModelRunner

    plugins.wrap(GPUModelRunner, "execute_model", _execute_model)


def _execute_model(
    execute: Callable[..., Any], runner: Any, scheduler_output: Any, *given: Any, **named: Any
) -> Any:
    # The steps of a warm-up have no version.
    if version := getattr(scheduler_output, "mneme_version", None):
        for gather in _gathers.values():
            gather.follow(version)
    return execute(runner, scheduler_output, *given, **named)


def _is_checked(config: Any) -> bool:
    """Whether nothing that a step computes leaves this process before the scheduler checks it.

    Other ranks never learn of this one's failure, and a connector stores blocks during the step.
    """
    parallel = config.parallel_config
    return bool(
        parallel.distributed_executor_backend == "uni"
        and parallel.data_parallel_size == 1
        and config.kv_transfer_config is None
        and config.aux_output_config.object_key_prefix is None
        and issubclass(config.scheduler_config.get_scheduler_cls(), Scheduler)
    )


class Gather:
    """Begins one lookup when all layers have their ids, and finishes it for the first reader.

    Padded lanes need no mask: both models reduce any token to a row of the layer.
    """

    def __init__(self, model: object) -> None:
        self.table = _client().table(os.environ[VARIABLE])
        #: Serves the layers on the host if there is no `lookup`.
        self.step = Step(self.table)
        self.is_checked = _is_checked(get_current_vllm_config())
        #: What each layer has added: its module, its rows, and its buffers for their planes.
        self.layers: list[tuple[Any, range, list[torch.Tensor]]] = []
        self._model, self._version = model, salts.Version((), None)
        self._ids: dict[int, torch.Tensor] = {}
        self._unread: set[int] = set()
        self._pending: gpu.Pending | None = None
        self._tokens = 0

    def add(self, module: Any, rows: range, buffers: list[torch.Tensor]) -> int:
        """Adds a layer, and returns its number. A buffer is (tokens, heads, width)."""
        self.layers.append((module, rows, buffers))
        return len(self.layers) - 1

    @functools.cached_property
    def lookup(self) -> gpu.Lookup | None:
        """It is made at the first step, when all layers are known."""
        buffer = self.layers[0][2][0]
        if not buffer.is_cuda or not buffer.numel():
            return None
        # -1 is the id of vLLM's dummy runs.
        sources = [gpu.Source(self.table, rows=rows, padding_id=-1) for _, rows, _ in self.layers]
        options = {"device": buffer.device, "checked": self.is_checked}
        return plugins.stream_lookup(sources, buffer.shape[:2].numel(), **options)

    def announce(self, layer: int, ids: torch.Tensor) -> None:
        """Takes a layer's ids of this step: (tokens, heads)."""
        assert self.lookup is not None
        self._ids[layer] = ids
        if len(self._ids) == len(self.layers):
            wanted, self._ids = [self._ids[own] for own in range(len(self.layers))], {}
            if self._pending is not None:  # the last step has raised
                self._pending.cancel()
            self._pending, self._tokens = self.lookup.begin(wanted), len(ids)
            self._unread = set(range(len(self.layers)))

    def finish(self, layer: int) -> None:
        """Makes the stream fill the layer's buffers before it goes on."""
        if layer not in self._unread:
            raise unsupported(LookupError("a layer is read before all layers have their ids"))
        self._unread.remove(layer)
        pending, self._pending = self._pending, None
        if pending is not None:
            planes = [tuple(own[: self._tokens] for own in buffers) for *_, buffers in self.layers]
            pending.finish([own if len(own) > 1 else own[0] for own in planes])

    def follow(self, version: salts.Version) -> None:
        """Makes the next step read the scheduler's version or a later one."""
        if version != self._version:
            salts.catch_up(self.table, version)
            self._version = version
