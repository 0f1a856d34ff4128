"""The functions of torch that read some rows. They are caught above autograd, whose own formulas
would give dense gradients. Each returns `None` for arguments that it leaves to torch."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn import functional

from mneme import _mneme, arrays
from mneme.torch import deferred
from mneme.torch.attached import private
from mneme.torch.attached.attachment import AttachError
from mneme.torch.attached.gradient import Arriving, RowGradient, Sums
from mneme.torch.attached.remote import Remote
from mneme.torch.attached.stores import Rows
from mneme.torch.gradients import SparseRows
from mneme.torch.lookup import Feature, Use, bags_of, integers, is_readable
from mneme.torch.pooling import checked_mode
from mneme.torch.tensors import as_array, in_memory, staging, to_device, to_host


def is_table(tensor: Any) -> bool:
    """Whether a tensor is all rows of a table, and no other view."""
    return type(tensor) is not Remote and isinstance(getattr(tensor, "store", None), Rows)


def is_ids(ids: Any) -> bool:
    """Whether something is a tensor of the integers that torch takes for ids."""
    return isinstance(ids, torch.Tensor) and ids.dtype in (torch.int64, torch.int32)


def as_ids(given: Any, weight: Any) -> Any:
    """Turns what only a hashed table takes, strings and uint64, into int64."""
    if isinstance(given, torch.Tensor):
        if given.dtype is not torch.uint64 or not is_table(weight):
            return given
    elif not (is_table(weight) and arrays.begin_with_text(given)):
        return given
    if not weight.store.is_hashed:
        raise AttachError(
            f"table '{weight.store.name}' is dense, and takes ids of int64 or int32: for strings "
            'and uint64, give attach kind="hashed"'
        )
    if isinstance(given, torch.Tensor):
        return given.view(torch.int64)
    keys = torch.from_numpy(arrays.string_keys([given] if isinstance(given, str) else given))
    return keys[0] if isinstance(given, str) else keys


def _pull(
    weight: Any, scales: Any, feature: Feature, padding: int | None, learns: tuple[bool, ...]
) -> tuple[torch.Tensor, _mneme.Batch]:
    rows, device = weight.store, weight.device
    rows.is_in_use = True
    paddings = None if padding is None else [range(rows.count)[padding]]
    table, inserts = rows.table(), rows.is_hashed and learns[0]
    use = Use(table, rows.dim, paddings, None, inserts, learns[0])  # type: ignore[arg-type]
    given = None if scales is None else (as_array(scales), learns[1])
    output = staging(feature.bags, rows.dim, device)
    batch = _mneme.look_up([use], [feature], [given], [output], None, rows.attachment.pool_at_nodes)
    return to_device(output, device, weight.dtype), batch


def _check_backward(rows: Rows) -> None:
    if torch.is_grad_enabled():
        raise AttachError(
            f"the gradient of table '{rows.name}' has no derivative: with create_graph=True, "
            "differentiate by the module's output, or leave the module out with attach's filter"
        )
    rows.check_finished()


def _gradient(rows: Rows, part: SparseRows | Arriving, like: torch.Tensor) -> torch.Tensor:
    return RowGradient(Sums(rows, [part]), like.dtype, like.device)


class _Lookup(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, weight: Any, scales: Any, rest: tuple[Feature, Any, bool]) -> Any:
        feature, padding, by_count = rest
        output, ctx.batch = _pull(weight, scales, feature, padding, ctx.needs_input_grad)
        ctx.rows = weight.store
        ctx.counts = np.unique(feature.ids, return_counts=True) if by_count else None
        ctx.save_for_backward(None)  # so that autograd refuses a second pass
        return output

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> Any:
        (of_weight,), batch, counts = ctx.saved_tensors, ctx.batch, ctx.counts
        _check_backward(ctx.rows)
        is_on_host = gradient.is_cpu
        waits = is_on_host or ctx.needs_input_grad[1] or not gradient.is_cuda
        copy = gradient if is_on_host else to_host(gradient, waits=waits)

        def sums() -> tuple[Any, Any]:
            (found,), (scales,) = batch.backward([in_memory(copy)])
            if found is not None:
                keys, values, is_finite = found
                if counts is not None:
                    values /= counts[1][np.searchsorted(counts[0], keys), None]
                found = SparseRows(keys, values, is_finite)
            return found, scales

        if waits:
            part, scales = sums()
        else:
            stream = torch.accelerator.current_stream(gradient.device)
            part, scales = Arriving(stream, lambda: sums()[0]), None
        of_weight = None if part is None else _gradient(ctx.rows, part, gradient)
        of_scales = None if scales is None else torch.tensor(scales, device="cpu")
        return of_weight, of_scales, None


class _Slice(torch.autograd.Function):
    """It stays a view, since `weight[0].data.zero_()` must reach the table."""

    @staticmethod
    def forward(ctx: Any, weight: Any, ids: range) -> Any:
        ctx.rows, ctx.keys = weight.store, np.arange(ids.start, ids.stop, ids.step)
        return weight[ids.start : ids.stop : ids.step].detach()

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> Any:
        _check_backward(ctx.rows)
        values = to_host(gradient).float().clone(memory_format=torch.contiguous_format)
        return _gradient(ctx.rows, SparseRows(ctx.keys, values), gradient), None


_apply_lookup = private.direct_apply(_Lookup)


def _in_request(weight: Any, feature: Feature, padding: int | None, shape: Any = None) -> Any:
    """The output if a served model is answering a request, or `None`. Its pull may wait."""
    if (request := deferred.current()) is None or weight.requires_grad:
        return None
    rows = weight.store
    rows.is_in_use = True
    paddings: Any = None if padding is None else [range(rows.count)[padding]]
    use = Use(rows.table(), rows.dim, paddings, None, False, False)
    return request.look_up(rows.source, use, feature, weight, rows.attachment.pool_at_nodes, shape)


def _look_up(weight: Any, scales: Any, feature: Feature, padding: Any, by_count: bool) -> Any:
    if not (torch.is_grad_enabled() and weight.requires_grad):
        if (
            weight.store.attachment.serve
            and (rows := _in_request(weight, feature, padding)) is not None
        ):
            return rows
        if scales is None or not torch.is_grad_enabled():
            return _pull(weight, scales, feature, padding, (False, False))[0]
    apply = _Lookup.apply if private.is_transformed() else _apply_lookup
    return apply(weight, scales, (feature, padding, by_count))


def _copy_of_rows(ids: Any, weight: Any, padding: int | None) -> tuple[Any, Any, int | None]:
    """The ids, weight and padding of a copy of these rows, which `max_norm` may change."""
    last = ids.new_tensor([(padding or 0) % len(weight)])
    keys, among = torch.cat([ids.flatten(), last]).unique(return_inverse=True)
    padding = None if padding is None else int(among[-1])
    return among[:-1].view_as(ids).to(ids), _embedding(keys, weight), padding


def _embedding(
    input: Any,
    weight: Any,
    padding_idx: int | None = None,
    max_norm: float | None = None,
    norm_type: float = 2.0,
    scale_grad_by_freq: bool = False,
    sparse: bool = False,
) -> Any:
    if not (is_table(weight) and (is_ids(input) or is_ids(input := as_ids(input, weight)))):
        return None
    if max_norm is not None and weight.store.is_served:
        return functional.embedding(
            *_copy_of_rows(input, weight, None)[:2], None, max_norm, norm_type
        )
    if max_norm is not None:
        torch.embedding_renorm_(weight.detach(), input, max_norm, norm_type)
    is_plain = type(input) is torch.Tensor and input.is_cpu and input.dtype is torch.int64
    ids = (input.numpy() if is_plain else integers(input)).ravel()
    feature = Feature("the input", 0, "select", ids, len(ids))
    shape = None if input.dim() == 1 else (*input.shape, weight.store.dim)
    is_served = weight.store.attachment.serve
    if is_served and (rows := _in_request(weight, feature, None, shape)) is not None:
        return rows
    if weight.is_cuda:  # each row crosses the bus once
        ids, among = np.unique(ids, return_inverse=True)
        among = to_device(torch.from_numpy(among).view(input.shape), weight.device, torch.int64)
        feature = Feature("the input", 0, "select", ids, len(ids))
    rows = _look_up(weight, None, feature, padding_idx, scale_grad_by_freq)
    if weight.is_cuda:
        return functional.embedding(among, rows, scale_grad_by_freq=scale_grad_by_freq)
    return rows if shape is None else rows.view(shape)


def _embedding_bag(
    input: Any,
    weight: Any,
    offsets: Any = None,
    max_norm: float | None = None,
    norm_type: float = 2,
    scale_grad_by_freq: bool = False,
    mode: str = "mean",
    sparse: bool = False,
    per_sample_weights: Any = None,
    include_last_offset: bool = False,
    padding_idx: int | None = None,
) -> Any:
    scales, is_plain = per_sample_weights, is_readable(input)
    if not (is_table(weight) and (is_plain or is_ids(input := as_ids(input, weight)))):
        return None
    if scale_grad_by_freq or input.is_nested:
        return None
    if scales is not None:
        deferred.settle([scales])
        if scales.shape != input.shape or isinstance(scales, Remote):
            return None
        scales = scales.to("cpu", torch.float32).contiguous().view(-1)
    if max_norm is not None and weight.store.is_served:
        among, rows, padding_idx = _copy_of_rows(input, weight, padding_idx)
        rest = False, mode, False, per_sample_weights, include_last_offset, padding_idx
        return functional.embedding_bag(among, rows, offsets, max_norm, norm_type, *rest)
    if max_norm is not None:
        torch.embedding_renorm_(weight.detach(), input, max_norm, norm_type)
    ids = input if is_plain else integers(input)
    bags = bags_of("the input", 0, checked_mode(mode), ids, offsets, scales, include_last_offset)
    return _look_up(weight, scales, bags, padding_idx, False)


def _index_select(input: Any, dim: int, index: Any, out: Any = None) -> Any:
    takes_rows = dim in (0, -2) and index.dim() <= 1 and out is None
    return _embedding(index.reshape(-1), input) if takes_rows else None


def _columns(rows: Any, chosen: list[Any]) -> Any:
    return rows[(..., *chosen)] if chosen else rows


def _getitem(weight: Any, index: Any) -> Any:
    ids, *rest = index if isinstance(index, tuple) and index else (index,)
    rest = [] if len(rest) == 1 and rest[0] is ... else rest
    if not is_table(weight) or len(rest) > 1 or not all(type(own) in (int, slice) for own in rest):
        return None
    count, ids = weight.store.count, as_ids(ids, weight)
    if isinstance(ids, (np.ndarray, np.integer)) or (
        isinstance(ids, list) and all(type(own) is int for own in ids)
    ):
        ids = as_ids(torch.tensor(ids, device="cpu"), weight)
    # A negative id is a key like any other. A single row of the weight stays a view.
    if is_ids(ids) and weight.store.is_hashed and (ids.dim() or not 0 <= int(ids) < count):
        return _columns(_embedding(ids, weight), rest)
    if is_ids(ids) and ids.dim():
        return _columns(_embedding(torch.where(ids < 0, ids + count, ids), weight), rest)
    if not (weight.requires_grad and torch.is_grad_enabled()):
        return None
    if type(ids) is int or is_ids(ids):
        first = range(count)[int(ids)]
        return _Slice.apply(weight, range(first, first + 1))[(0, *rest)]
    if type(ids) is slice and len(chosen := range(count)[ids]) < count:
        weight.store.check_limit(len(chosen), "a slice")
        return _Slice.apply(weight, chosen)[(..., *rest)]
    return None


LOOKUPS: dict[Any, Callable[..., Any]] = {
    functional.embedding: _embedding,
    functional.embedding_bag: _embedding_bag,
    torch.index_select: _index_select,
    torch.Tensor.index_select: _index_select,
    torch.Tensor.__getitem__: _getitem,
}


def _is_common(module: Any, weight: Any, input: Any) -> bool:
    """Whether a module's call needs neither torch's dispatch nor the checks above, which would take
    longer than the lookup."""
    is_plain = is_readable(input) and not (input.is_nested or private.is_observed())
    return is_plain and module.max_norm is None and is_table(weight)


@functools.wraps(nn.Embedding.forward)
def _embedding_forward(self: Any, input: Any) -> Any:
    is_compiled = torch.compiler.is_dynamo_compiling() or private.compiler_callback()
    if not is_compiled and _is_common(self, weight := self._parameters.get("weight"), input):
        ids = input.numpy().astype(np.int64, copy=False)
        feature = Feature("the input", 0, "select", ids.ravel(), ids.size)
        shape = None if ids.ndim == 1 else (*ids.shape, weight.store.dim)
        with private.no_torch_function():
            if (rows := _in_request(weight, feature, None, shape)) is not None:
                return rows
    return nn.Embedding.forward(self, input)


@functools.wraps(nn.EmbeddingBag.forward)
def _bag_forward(self: Any, input: Any, offsets: Any = None, per_sample_weights: Any = None) -> Any:
    is_compiled = torch.compiler.is_dynamo_compiling() or private.compiler_callback()
    is_plain = not is_compiled and per_sample_weights is None
    if is_plain and _is_common(self, weight := self._parameters.get("weight"), input):
        ids = input.numpy().astype(np.int64, copy=False)
        bags = bags_of(
            "the input", 0, checked_mode(self.mode), ids, offsets, None, self.include_last_offset
        )
        with private.no_torch_function():
            if (rows := _in_request(weight, bags, self.padding_idx)) is not None:
                return rows
    return nn.EmbeddingBag.forward(self, input, offsets, per_sample_weights)


deferred.SHORTCUTS[nn.Embedding.forward] = _embedding_forward
deferred.SHORTCUTS[nn.EmbeddingBag.forward] = _bag_forward
private.never_compile(_embedding_forward, _bag_forward, but_its_calls=True)
