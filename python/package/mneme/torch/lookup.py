"""Turns ids into a module's outputs, with one call into Rust for each of the two passes.

Nothing is pushed here. The backward pass hands each table's sums to the optimizer that has it.
"""

from __future__ import annotations

import collections
import itertools
import warnings
import weakref
from collections.abc import Container, Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch._C import _functorch
from torch.autograd import forward_ad

from mneme import _mneme, arrays
from mneme.calls import Call
from mneme.client import Client
from mneme.table import Table, checked_table
from mneme.torch.gradients import Gradient, Keys, SparseRows
from mneme.torch.pushes import unfinished
from mneme.torch.tensors import as_array, in_memory, staging, to_device, to_host

#: The batches that a module keeps from `prefetch`. A batch that is never asked for is dropped.
PREFETCHED_MAX = 8

#: This many backward passes without a step are taken for a forgotten `step`, not for accumulation.
PASSES_PER_STEP_MAX = 300

#: A tensor, array or nested list of integers; or an array or nested list of strings.
Ids = Any

_INTEGERS = (torch.int64, torch.int32)

#: The sources of this process. A graph holds a source's handle in place of its client.
by_handle: weakref.WeakValueDictionary[str, Source] = weakref.WeakValueDictionary()
_handles = itertools.count()


class Use(NamedTuple):
    """A table as one lookup uses it. Rust reads the fields by name."""

    table: Table
    dim: int
    #: The ids that are padding, and their row. Without a row, that of the first is pulled.
    padding: list[int | str] | None
    padding_row: Keys | None
    inserts: bool
    is_trained: bool


class Feature(NamedTuple):
    """The input of one output. Rust reads the fields by name, and checks offsets and weights."""

    #: Its name in error messages.
    name: str
    #: The position of its table among the module's.
    source: int
    #: A mode of pooling, or "select" for the row of each id.
    mode: str
    #: A one-dimensional array. Bags without weights may also have a tensor that `is_readable`.
    ids: Any
    bags: int
    #: The start of each bag, and perhaps the end of the last. Without it they are equally long.
    offsets: Keys | None = None
    weights: Any = None


def integers(given: Any) -> Keys:
    """Offsets or lengths as an array in host memory."""
    given = to_host(given).numpy() if isinstance(given, torch.Tensor) else given
    return np.asarray(given, np.int64)


def is_readable(ids: Ids) -> bool:
    """Whether Rust reads these ids from their tensor, which saves making an array of them."""
    return type(ids) is torch.Tensor and ids.is_cpu and ids.dtype in _INTEGERS


def bags_of(
    name: str, source: int, mode: str, ids: Any, offsets: Any, weights: Any, has_end: bool = False
) -> Feature:
    """The feature of an `EmbeddingBag`'s arguments. `has_end` is its `include_last_offset`."""
    shape = ids.shape
    if len(shape) != (2 if offsets is None else 1):
        raise ValueError(
            f"{name} has ids of shape {tuple(shape)}: give two dimensions, or one and offsets"
        )
    if isinstance(ids, np.ndarray):
        ids = ids.ravel()
    elif weights is not None:
        ids = integers(ids).ravel()
    if offsets is None:
        return Feature(name, source, mode, ids, shape[0], None, weights)
    offsets = integers(offsets)
    if offsets.ndim != 1 or len(offsets) < has_end:
        raise ValueError(f"{name} has offsets of shape {offsets.shape}: give one for each bag")
    if not len(offsets):  # no bags, so they end before the first id
        offsets, has_end = np.zeros(1, np.int64), True
    return Feature(name, source, mode, ids, len(offsets) - has_end, offsets, weights)


class Source:
    """A table as one module uses it."""

    #: A negative `padding_idx` that `from_pretrained` has counted from the end of a hashed table's
    #: rows. It is an id of such a table too, and that id is padding as well.
    negative_padding: int | None = None
    #: Whether padding reads as its row in the table, because another module trains that row.
    pulls_padding = False
    #: Whether its module has looked up a row.
    is_in_use = False
    #: The table's last reset that this job knows of: see `fence`.
    reset = 0

    def __init__(self, table: Table, padding_idx: int | str | None) -> None:
        described = checked_table(table)._shape()
        self.table = table
        self.reset = table._resets()[0]
        #: Equal for all handles of one table.
        self.identity = (table._client._link.about(), described["id"])
        self.dim: int = described["dim"]
        self.has_strings: bool = described["key_type"] == "string"
        #: The number of rows of a dense table.
        self.rows: int | None = described["rows"] if described["kind"] == "dense" else None
        self.is_sealed: bool = described["state"] == "sealed"
        #: The table's optimizer, and its options, which are empty if there is none.
        self.rule: str = described["optimizer"]["name"]
        self.options: dict[str, Any] = described["optimizer"]["options"]
        self.padding = self._padding(padding_idx, described["padding_key"])
        self.padding_row = torch.zeros(self.dim, dtype=torch.float32, device="cpu")
        #: Where gradients go. An optimizer sets it.
        self.gradient: Gradient | None = None
        #: The steps that the table has taken, for optimizers with `step=caller`.
        self.steps = 0
        self._register()

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state)
        self._register()

    def _register(self) -> None:
        # `torch.compile` cannot read the name from the table, which is a native object.
        self.name: str = self.table.name
        self.handle = str(next(_handles))
        by_handle[self.handle] = self

    def _padding(self, given: int | str | None, own: str | None) -> int | str | None:
        if given is None and own is None:
            return None
        if self.has_strings:
            return arrays.strings([given])[0][0]
        key = arrays.key(int(str(own)) if given is None else given)
        key = key - 2**64 if key >= 2**63 else key
        if self.rows is not None and not -self.rows <= key < self.rows:
            raise ValueError(f"padding_idx {key} is not among the {self.rows} rows of {self.table}")
        return key if self.rows is None else key % self.rows

    def ids(self, given: Ids) -> Keys:
        """Ids as an array in host memory."""
        if self.has_strings:
            ids, shape = arrays.strings(given)
            return np.array(ids, dtype=object).reshape(shape)
        if isinstance(given, torch.Tensor):
            if given.dtype in (torch.int64, torch.int32):
                return np.asarray(to_host(given).numpy(), np.int64)
            given = to_host(given)
        elif type(given) is np.ndarray and given.dtype == np.int64 and given.ndim:
            return given
        return arrays.keys(given).view(np.int64)

    def ids_of_bags(self, given: Ids) -> Any:
        """Ids as `bags_of` takes them."""
        return given if is_readable(given) and not self.has_strings else self.ids(given)

    def is_padding(self, ids: Any) -> Any:
        """Which ids of an array or tensor are padding."""
        found = ids == self.padding
        return found if self.negative_padding is None else found | (ids == self.negative_padding)

    def wait_for_step(self) -> None:
        """Finishes a step of the table that overlaps what follows it."""
        if pusher := unfinished.get(self.identity):
            pusher.flush()

    def use(self, is_training: bool) -> Use:
        """How a lookup uses the table now. In training, missing rows are created."""
        self.is_in_use = True
        changes = is_training and not self.is_sealed
        is_frozen = self.gradient is not None and not self.gradient.parameter.requires_grad
        is_trained = changes and not is_frozen and torch.is_grad_enabled()
        padding = row = None
        if self.padding is not None:
            padding = [own for own in (self.padding, self.negative_padding) if own is not None]
            row = None if self.pulls_padding else self.padding_row.numpy()
        table = self.table._without_staleness() if changes else self.table
        return Use(table, self.dim, padding, row, changes and self.rows is None, is_trained)

    def collect(self, sums: SparseRows) -> None:
        """Takes the gradient of a lookup after a backward pass."""
        if self.gradient is None:
            warnings.warn(
                f"table '{self.table.name}' is not trained: make a mneme.torch.Optimizer of the "
                "model, or give its module freeze=True",
                stacklevel=1,
            )
        else:
            self.gradient.parts.append(sums)
            self.gradient.watch.on_gradient(self.name)
            self._count_pass(self.gradient)

    def _count_pass(self, gradient: Gradient) -> None:
        gradient.passes += gradient.begins_pass
        gradient.begins_pass = False
        if gradient.passes >= PASSES_PER_STEP_MAX and not gradient.has_warned:
            gradient.has_warned = True
            warnings.warn(
                f"table '{self.table.name}' has had {gradient.passes} backward passes and no step: "
                "call step() of its mneme.torch.Optimizer",
                stacklevel=1,
            )


class _Prefetched:
    """The pull of a later batch from the tables of a module."""

    def __init__(self, uses: Sequence[Use], keys: list[Keys], is_training: bool) -> None:
        self.keys, self.is_training = keys, is_training
        self.rows = [np.empty((len(own), use.dim), np.float32) for use, own in zip(uses, keys)]
        by_client: dict[Client, dict[Table, int]] = {}
        for at, use in enumerate(uses):
            by_client.setdefault(use.table._client, {})[use.table] = at
        self.calls: list[Call[Any]] = [
            client.pull_many_async(
                {table: keys[at] for table, at in own.items()},
                out={table: self.rows[at] for table, at in own.items()},
                missing={table: "init" for table, at in own.items() if uses[at].inserts},
            )
            for client, own in by_client.items()
        ]


class Puller:
    """Looks up the batches of one module, whose rows it pulls at once or ahead of time."""

    def __init__(self) -> None:
        self._prefetched: collections.deque[_Prefetched] = collections.deque(maxlen=PREFETCHED_MAX)

    def __reduce__(self) -> tuple[Any, ...]:
        return Puller, ()

    def prefetch(self, sources: list[Source], features: list[Feature], is_training: bool) -> None:
        """Begins to pull a batch in the background."""
        for source in sources if unfinished else ():
            source.wait_for_step()
        uses = [source.use(is_training) for source in sources]
        self._prefetched.append(_Prefetched(uses, _mneme.keys_to_pull(uses, features), is_training))

    def forget(self) -> None:
        """Drops the batches that were pulled ahead of time."""
        self._prefetched.clear()

    def _take(self, keys: list[Keys], is_training: bool) -> list[Keys] | None:
        """The prefetched rows of these keys, if any. Batches before them are dropped."""
        for early in self._prefetched:
            if early.is_training == is_training and all(map(np.array_equal, early.keys, keys)):
                while self._prefetched.popleft() is not early:
                    continue
                for call in early.calls:
                    call.result()
                return early.rows
        return None

    def look_up(
        self,
        sources: list[Source],
        features: list[Feature],
        is_training: bool,
        like: torch.Tensor,
        is_joined: bool = False,
        at_nodes: bool = False,
    ) -> Sequence[torch.Tensor]:
        """The output of each feature, with the device and dtype of `like`.

        With `is_joined` they may instead lie side by side in one tensor.
        """
        for source in sources if unfinished else ():
            source.wait_for_step()
        uses, pulled = [source.use(is_training) for source in sources], None
        if self._prefetched:
            pulled = self._take(_mneme.keys_to_pull(uses, features), is_training)
        given: list[Any] = [None] * len(features)
        learned = {}
        for at in [at for at, own in enumerate(features) if own.weights is not None]:
            if _is_learned(weights := _host_floats(features[at].weights)):
                learned[at] = weights
            given[at] = as_array(weights), at in learned
        device = like.device
        if is_joined and not learned:
            dim = sum([uses[own.source].dim for own in features])
            outputs = [staging(features[0].bags, dim, device)]
            groups: Iterable[list[int]] = [[0]] if any(own.is_trained for own in uses) else []
        else:
            outputs = [staging(own.bags, uses[own.source].dim, device) for own in features]
            groups = _groups(uses, features, learned)
        batch = _mneme.look_up(uses, features, given, outputs, pulled, at_nodes)
        for group in groups:
            starts = {at: _starts(features[at]) for at in group if at in learned}
            is_trained = not starts or uses[features[group[0]].source].is_trained
            lookup = _Lookup(batch, sources, len(outputs), group, starts)
            lookup.record(outputs, is_trained, [learned[at] for at in starts])
        for source, use in zip(sources, uses):
            if use.is_trained and source.gradient is not None:
                source.gradient.begins_pass = True
                source.gradient.watch.on_lookup(source.name)
        if like.is_cpu and like.dtype == torch.float32:
            return outputs
        return [to_device(own, device, like.dtype) for own in outputs]


def _host_floats(given: Any) -> torch.Tensor:
    weights = given if isinstance(given, torch.Tensor) else torch.as_tensor(given, device="cpu")
    return weights.to("cpu", torch.float32).contiguous().view(-1)


def _is_learned(weights: torch.Tensor) -> bool:
    """Whether weights need a derivative. `_Pool` refuses the forward mode, as torch's bags do."""
    is_dual = forward_ad.unpack_dual(weights).tangent is not None
    return is_dual or (weights.requires_grad and torch.is_grad_enabled())


def _starts(feature: Feature) -> Keys:
    """The start of each bag. It is a copy, because the caller may change its offsets."""
    if feature.offsets is None:
        return np.arange(feature.bags) * (len(feature.ids) // max(feature.bags, 1))
    return feature.offsets[: feature.bags].copy()


def _is_batched(gradient: torch.Tensor | None) -> bool:
    """Whether a gradient comes from `is_grads_batched` or `vmap`, and so has no memory to read."""
    kinds = _functorch.is_legacy_batchedtensor, _functorch.is_batchedtensor
    return gradient is not None and any(is_kind(gradient) for is_kind in kinds)


def _groups(
    uses: list[Use], features: list[Feature], learned: Container[int]
) -> Iterable[list[int]]:
    """The outputs that need a gradient, for each node of the graph.

    A node costs time, so they share one. But those with learned weights have one for each table:
    a backward pass runs and frees all that precedes a node, whichever output it came from.
    """
    groups: dict[int | None, list[int]] = {}
    for at, feature in enumerate(features):
        if (has_weights := at in learned) or uses[feature.source].is_trained:
            groups.setdefault(feature.source if has_weights else None, []).append(at)
    return groups.values()


class _Lookup:
    """The backward pass of some outputs. Their sums go to the tables once it reaches the anchor.

    The anchor is an empty leaf that stands for the rows. `autograd.grad` and `backward(inputs=)`
    may run `_Pool.backward` too, but they do not reach the anchor, and so train no table.
    """

    def __init__(
        self,
        batch: _mneme.Batch,
        sources: list[Source],
        count: int,
        group: list[int],
        starts: dict[int, Keys],
    ) -> None:
        self.batch, self.sources = batch, sources
        #: The number of the batch's outputs, and the positions of those that are meant.
        self.count, self.group = count, group
        #: Where the bags begin, for each output with learned weights.
        self.starts = starts
        #: The outputs that have had a pass without `retain_graph`. Each output may have one.
        self.spent: set[int] = set()
        self.sums: list[tuple[Keys, Any, bool] | None] = []

    def record(self, outputs: list[torch.Tensor], is_trained: bool, weights: list[Any]) -> None:
        """Makes its outputs a node of the graph. Either all have `weights` or none."""
        anchor = None
        if is_trained:
            anchor = torch.empty(0, dtype=torch.float32, device="cpu", requires_grad=True)
            anchor.register_post_accumulate_grad_hook(self.deliver)
        for at, output in zip(self.group, _Pool.apply(self, outputs, anchor, *weights)):
            outputs[at] = output

    def spend(self, gradients: Sequence[torch.Tensor | None]) -> None:
        """Refuses a second pass through an output, unless the first has retained the graph."""
        given = [at for at, own in zip(self.group, gradients) if own is not None]
        if not self.spent.isdisjoint(given):
            raise RuntimeError(
                "Trying to backward through a lookup a second time: give the first pass "
                "retain_graph=True"
            )
        if not torch._C._autograd._get_current_graph_task_keep_graph():
            self.spent.update(given)

    def backward(self, gradients: Sequence[torch.Tensor | None]) -> list[Keys | None]:
        """Sums the gradients of its outputs, and returns those of their weights."""
        given = {at: in_memory(own) for at, own in zip(self.group, gradients) if own is not None}
        self.sums, found = self.batch.backward([given.get(at) for at in range(self.count)])
        return [found[at] for at in self.group]

    def of_batched(self, at: int, gradient: torch.Tensor | None) -> torch.Tensor | None:
        """The gradient of an output's weights, by torch's operators, which can be batched."""
        if gradient is None:
            return None
        given: list[Any] = [None] * self.count
        columns: list[Any] = []
        # For a unit vector, the gradient of the weights is a column of their ids' rows.
        for unit in np.eye(gradient.shape[1], dtype=np.float32):
            given[at] = torch.from_numpy(np.tile(unit, (gradient.shape[0], 1)))
            columns.append(self.batch.backward(given)[1][at])
        rows = torch.from_numpy(np.stack(columns, 1))
        if not gradient.shape[0]:
            return rows.new_zeros(len(rows))
        bag_of = np.searchsorted(self.starts[at], np.arange(len(rows)), "right") - 1
        return (gradient.index_select(0, torch.from_numpy(bag_of)) * rows).sum(1)

    def deliver(self, anchor: torch.Tensor) -> None:
        sums, self.sums, anchor.grad = self.sums, [], None
        for source, own in zip(self.sources, sums):
            if own is not None:
                source.collect(SparseRows(*own))


class _Pool(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, lookup: _Lookup, outputs: Any, anchor: Any, *weights: Any) -> Any:
        ctx.lookup, ctx.has_anchor, ctx.weights = lookup, anchor is not None, len(weights)
        ctx.set_materialize_grads(False)
        return tuple([outputs[at] for at in lookup.group])

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor | None) -> Any:
        ctx.lookup.spend(gradients)
        if ctx.weights and any(map(_is_batched, gradients)):
            return None, None, None, *map(ctx.lookup.of_batched, ctx.lookup.group, gradients)
        found = ctx.lookup.backward(gradients)[: ctx.weights]
        of_weights = [None if own is None else torch.tensor(own, device="cpu") for own in found]
        if torch.is_grad_enabled():  # create_graph=True
            of_weights = [
                None if own is None else _Final.apply(own.requires_grad_(), gradient)
                for own, gradient in zip(of_weights, gradients)
            ]
        of_anchor = torch.empty(0, dtype=torch.float32, device="cpu") if ctx.has_anchor else None
        return None, None, of_anchor, *of_weights


class _Final(torch.autograd.Function):
    """The gradient of weights, which has no derivative in torch either."""

    @staticmethod
    def forward(ctx: Any, gradient: torch.Tensor, of_output: torch.Tensor) -> torch.Tensor:
        return gradient.clone()

    @staticmethod
    def backward(ctx: Any, _: torch.Tensor) -> Any:
        raise NotImplementedError("the gradient of per_sample_weights has no derivative")
