"""The functions of torch that read some rows. They are caught above autograd, whose own formulas
would give dense gradients. Each returns `None` for arguments that it leaves to torch."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn import functional

from mneme import _mneme, arrays
from mneme.torch import engine, operators, private, requests
from mneme.torch.attached.attachment import AttachError
from mneme.torch.attached.gradient import RowGradient, Sums
from mneme.torch.attached.remote import Remote
from mneme.torch.attached.stores import Rows
from mneme.torch.gradients import Arriving, Part, SparseRows
from mneme.torch.lookup import Feature, Use, bags_of, each_id, integers, is_readable
from mneme.torch.pooling import Pulled, checked_mode, pool
from mneme.torch.pushes import new_tuple
from mneme.torch.tensors import to_host


def is_table(tensor: Any) -> bool:
    """Whether a tensor is all rows of a table, and no other view."""
    return type(tensor) is not Remote and isinstance(getattr(tensor, "store", None), Rows)


def is_ids(ids: Any) -> bool:
    """Whether something is a tensor of the integers that torch takes for ids."""
    return isinstance(ids, torch.Tensor) and ids.dtype in (torch.int64, torch.int32)


def as_ids(given: Any, weight: Any) -> Any:
    """Turns the forms of ids that torch does not take into a tensor of int64."""
    rows, is_tensor = weight.store, isinstance(given, torch.Tensor)
    if is_tensor and given.dtype is not torch.uint64:
        return given
    if not rows.is_hashed and (is_tensor or _is_text(given)):
        raise AttachError(
            f"table '{rows.name}' is dense, and takes ids of int64 or int32: for strings and "
            'uint64, give attach kind="hashed"'
        )
    if is_tensor:
        return given.view(torch.int64)
    return torch.from_numpy(np.require(rows.source.ids(given), requirements="W"))


def _is_text(given: Any) -> bool:
    is_column = hasattr(given, "__array__") and not isinstance(given, torch.Tensor)
    is_sequence = isinstance(given, (str, list, tuple))
    return (is_column or is_sequence) and arrays.begin_with_text(
        np.asarray(given) if is_column else given
    )


def _padding(rows: Rows, index: int | str) -> list[Any]:
    """The ids that `padding_idx` stands for. The first has the row that padding reads as."""
    if not rows.is_hashed:
        return [range(rows.count)[index]]  # type: ignore[index]
    key = _mneme.string_key(index) if isinstance(index, str) else index
    key = key - 2**64 if key >= 2**63 else key
    if not -rows.count <= key < rows.count:
        return [key]
    # torch's modules turn -1 into the last row, but a hashed table takes -1 as an id too.
    is_from_end = key < 0 or key == rows.count - 1 > 0
    return [key % rows.count, key % rows.count - rows.count][: 1 + is_from_end]


def use_of(weight: Any, padding_idx: int | str | None, is_bag: bool) -> Use:
    """How a lookup uses an attached table now. One that needs a gradient creates missing rows."""
    rows = weight.store
    source = rows.source
    table = source.table if rows.attachment.serve else source.table._without_staleness()
    is_trained = inserts = weight.requires_grad
    if is_trained and not torch.is_grad_enabled():
        is_trained, inserts = False, rows.is_hashed and private.is_in_recorded_function()
    padding = row = None
    if padding_idx is not None:
        padding = _padding(rows, padding_idx)
        if is_bag or not 0 <= padding[0] < rows.count:
            row = np.zeros(rows.dim, np.float32)
        elif len(padding) == 1 and not is_trained:  # it is a row like any other
            padding = None
    inserts = inserts and rows.is_hashed
    return new_tuple(Use, (source, table, rows.dim, padding, row, inserts, is_trained))


def to_prefetch(module: Any, ids: Any, offsets: Any = None, weights: Any = None) -> Iterator[Any]:
    """The lookup of an attached embedding. Bags that the nodes pool need their offsets."""
    weight, is_bag = private.own_parameter(module, "weight"), isinstance(module, nn.EmbeddingBag)

    def uses() -> list[Use]:
        with private.no_torch_function():
            return [use_of(weight, module.padding_idx, is_bag)]

    if not is_table(weight):
        return
    keys = weight.store.source.ids(ids)
    at_nodes = is_bag and weight.store.attachment.pool_at_nodes and module.mode != "max"
    if not at_nodes or weights is not None:
        yield uses, [each_id(0, keys)], False
    elif offsets is not None:
        has_end = module.include_last_offset
        yield uses, [bags_of("the input", 0, module.mode, keys, offsets, None, has_end)], True


def _gradient(rows: Rows, counts: Any, part: Part, like: torch.Tensor) -> torch.Tensor:
    """A weight's gradient. `counts` are the distinct ids and their numbers, to divide it by."""
    if torch.is_grad_enabled():
        raise AttachError(
            f"the gradient of table '{rows.name}' has no derivative: with create_graph=True, "
            "differentiate by the module's output, or leave the module out with attach's filter"
        )
    rows.check_finished()
    if counts is not None:
        part = part.get() if isinstance(part, Arriving) else part
        divisors = torch.from_numpy(counts[1][np.searchsorted(counts[0], part.keys), None])
        part = SparseRows(part.keys, part.values / divisors)
    return RowGradient(Sums(rows, [part]), like.dtype, like.device)


def _look_up(
    weight: Any, feature: Feature, padding_idx: Any, input: Any = None, by_count: bool = False
) -> torch.Tensor:
    """The output of a feature. `input` is the tensor of ids of an `Embedding`."""
    rows = weight.store
    rows.is_in_use = True
    rows.check_data()
    use = use_of(weight, padding_idx, input is None)
    shape = None if input is None or input.ndim == 1 else (*input.shape, rows.dim)
    to_gradient = None
    if use.is_trained:
        counts = np.unique(integers(input), return_counts=True) if by_count else None
        to_gradient = functools.partial(_gradient, rows, counts)
    at_nodes = rows.attachment.pool_at_nodes
    return engine.look_up(
        [use], [feature], weight, at_nodes, shape=shape, given=input, to_gradient=to_gradient
    )[0]


def _by_operator(weight: Any, ids: torch.Tensor, padding_idx: Any, is_bag: bool) -> Pulled:
    """The rows of a frozen weight under `torch.func`, whose ids may have no memory to read."""
    weight.store.check_data()
    use = use_of(weight, padding_idx, is_bag)
    (pulled,) = operators.pull([use.source], [ids.reshape(-1)], weight.device)
    if use.padding:
        is_padding = torch.stack([ids.reshape(-1) == own for own in use.padding]).any(0)
        row = use.source.padding_row
        if use.padding_row is None:
            first = torch.tensor(use.padding[:1], device="cpu")
            row = operators.pull([use.source], [first], weight.device)[0].rows[0]
        pulled = operators.with_padding(pulled, row, is_padding)
    return Pulled(pulled.rows.to(weight.dtype), pulled.index.view_as(ids), pulled.padding_idx)


class _Slice(torch.autograd.Function):
    """It stays a view, since `weight[0].data.zero_()` must reach the table."""

    @staticmethod
    def forward(ctx: Any, weight: Any, ids: range) -> Any:
        ctx.rows, ctx.keys = weight.store, np.arange(ids.start, ids.stop, ids.step)
        return weight[ids.start : ids.stop : ids.step].detach()

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> Any:
        values = to_host(gradient).float().clone(memory_format=torch.contiguous_format)
        return _gradient(ctx.rows, None, SparseRows(ctx.keys, values), gradient), None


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
    if not weight.requires_grad and private.is_transformed():
        rows, index, _ = _by_operator(weight, input, padding_idx, False)
        return functional.embedding(index, rows)
    return _look_up(weight, each_id(0, input), padding_idx, input, scale_grad_by_freq)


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
    if scales is not None and (scales.shape != input.shape or isinstance(scales, Remote)):
        return None
    if max_norm is not None and weight.store.is_served:
        among, rows, padding_idx = _copy_of_rows(input, weight, padding_idx)
        rest = False, mode, False, per_sample_weights, include_last_offset, padding_idx
        return functional.embedding_bag(among, rows, offsets, max_norm, norm_type, *rest)
    if max_norm is not None:
        torch.embedding_renorm_(weight.detach(), input, max_norm, norm_type)
    if not weight.requires_grad and private.is_transformed():
        pulled = _by_operator(weight, input, padding_idx, True)
        return pool(pulled, offsets, scales, mode, include_last_offset)
    ids = input if is_plain else integers(input)
    bags = bags_of("the input", 0, checked_mode(mode), ids, offsets, scales, include_last_offset)
    return _look_up(weight, bags, padding_idx)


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
    count = weight.store.count
    ids = as_ids(ids, weight) if isinstance(ids, torch.Tensor) or _is_text(ids) else ids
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


def _common_weight(module: Any, input: Any) -> Any:
    """The weight, if a module's call needs neither torch's dispatch nor the checks above, which
    would take longer than the lookup."""
    if torch.compiler.is_dynamo_compiling() or private.compiler_callback():
        return None
    if not is_readable(input) or input.is_nested or module.max_norm is not None:
        return None
    weight = private.own_parameter(module, "weight")
    return weight if is_table(weight) and not private.is_observed() else None


def _embedding_forward(number: torch.Tensor, self: Any, input: Any) -> Any:
    if _takes_operator(self, input, None):
        return _served(
            number, input, None, None, [*input.shape, self.embedding_dim], self.weight.dtype
        )
    if (weight := _common_weight(self, input)) is None:
        return nn.Embedding.forward(self, input)
    with private.no_torch_function():
        return _look_up(weight, each_id(0, input), self.padding_idx, input, self.scale_grad_by_freq)


def _bag_forward(
    number: torch.Tensor, self: Any, input: Any, offsets: Any = None, per_sample_weights: Any = None
) -> Any:
    has_end = self.include_last_offset
    if _takes_operator(self, input, per_sample_weights) and input.ndim == 1 + (offsets is None):
        shape = [len(input) if offsets is None else len(offsets) - has_end, self.embedding_dim]
        return _served(number, input, offsets, per_sample_weights, shape, self.weight.dtype)
    is_special = per_sample_weights is not None or self.scale_grad_by_freq
    if is_special or (weight := _common_weight(self, input)) is None:
        return nn.EmbeddingBag.forward(self, input, offsets, per_sample_weights)
    bags = bags_of("the input", 0, checked_mode(self.mode), input, offsets, None, has_end)
    with private.no_torch_function():
        return _look_up(weight, bags, self.padding_idx)


def _takes_operator(module: Any, input: Any, weights: Any) -> bool:
    """Whether `torch.compile` traces a lookup that needs no gradient."""
    if not torch.compiler.is_dynamo_compiling() or torch.compiler.is_exporting():
        return False
    needs_gradient = module.weight.requires_grad or (weights is not None and weights.requires_grad)
    is_plain = isinstance(input, torch.Tensor) and not (input.is_nested or private.is_transformed())
    return is_plain and not needs_gradient and input.device == module.weight.device


@torch.library.custom_op(
    "mneme::served",
    mutates_args=(),
    schema="(Tensor number, Tensor ids, Tensor? offsets, Tensor? weights, SymInt[] shape, "
    "ScalarType dtype) -> Tensor",
    tags=(torch.Tag.cudagraph_unsafe,),
)
def _served(number: Any, ids: Any, offsets: Any, weights: Any, shape: Any, dtype: Any) -> Any:
    """A served embedding's `forward`. Its number is data, so that all versions share one graph."""
    module = requests.by_number[int(number)]
    more = (offsets, weights) if isinstance(module, nn.EmbeddingBag) else ()
    return module.forward(ids, *more)


@_served.register_fake
def _served_shape(number: Any, ids: Any, offsets: Any, weights: Any, shape: Any, dtype: Any) -> Any:
    return ids.new_empty(shape, dtype=dtype)


requests.SHORTCUTS[nn.Embedding.forward] = _embedding_forward
requests.SHORTCUTS[nn.EmbeddingBag.forward] = _bag_forward
private.never_compile(
    _embedding_forward, _bag_forward, _takes_operator, _common_weight, but_its_calls=True
)
