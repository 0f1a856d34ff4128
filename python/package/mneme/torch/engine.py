"""The one way from ids to rows. `attach`, the modules, `serve` and the traced operator call it.

| stage | where |
|---|---|
| submit | `prefetches` begins the pull of several tables, whose ids are given or guessed |
| wait | `prefetches` gives the distinct rows, or finished outputs |
| combine | one call into Rust pools them, and without a prefetch also reads them; or `on_device` |
| gradient | one more call sums the gradients by key, unless the GPU has done that |

A served model's ids on a GPU never reach the host: `streams` submits and waits there.
Nothing is pushed here. The sums go to a weight's `grad`, or to the optimizer that has the table.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Container, Iterable, Sequence
from typing import Any

import numpy as np
import torch
from torch.autograd import forward_ad

from mneme import _mneme
from mneme.torch import on_device, prefetches, private, requests
from mneme.torch.gradients import Arriving, Keys, Part, SparseRows
from mneme.torch.lookup import Feature, Use, on_host
from mneme.torch.prefetches import Prefetch
from mneme.torch.pushes import unfinished
from mneme.torch.tensors import (
    HOST,
    all_to_device,
    all_to_host,
    in_memory,
    refuse_captured_lookup,
    shared_array,
    staging,
)

#: Makes the `grad` of a weight from its table's sums, with the device and dtype of a tensor.
ToGradient = Callable[[Part, torch.Tensor], torch.Tensor]


def look_up(
    uses: list[Use],
    features: list[Feature],
    like: torch.Tensor,
    at_nodes: bool = False,
    *,
    is_joined: bool = False,
    shape: Sequence[int] | None = None,
    given: Any = None,
    prefetched: Iterable[Prefetch] = (),
    to_gradient: ToGradient | None = None,
) -> list[torch.Tensor]:
    """The output of each feature, with the device and dtype of `like`. None of them is a view.

    With `is_joined` they may instead lie side by side in one tensor. `shape` is that of the only
    output, if that is no matrix. `given` is the caller's tensor of ids, which helps to guess later
    ones. `prefetched` are the prefetches of the caller's module. With `to_gradient`, `like` is the
    weight of the only table, and gets its gradient.
    """
    device, dtype = like.device, like.dtype
    is_trained = inserts = False
    is_in_place = True
    for use in uses:
        is_trained |= use.is_trained
        inserts |= use.inserts
        is_in_place &= use.source.is_in_place
    has_weights, on_gpu, indexed = False, 0, None
    for feature in features:
        has_weights |= feature.weights is not None
        on_gpu += type(feature.ids) is not np.ndarray and feature.ids.is_cuda
    is_host = device == HOST
    is_cuda = not is_host and like.is_cuda
    if on_gpu or is_cuda:
        is_there = on_gpu == len(features) and all(own.ids.device == device for own in features)
        is_there = is_there and not private.is_transformed()
        only_reads = is_there and not (is_trained or inserts)
        if only_reads and (found := on_device.on_stream(uses, features, like, at_nodes, shape)):
            return list(found)
        refuse_captured_lookup()
        if is_there and is_trained and _may_combine_there(features, like, True, at_nodes):
            indexed = on_device.distinct_on_gpu(uses, features, like)
        features = on_host(features) if indexed is None else indexed.selected
    weights, learned = _weights(features) if has_weights and indexed is None else ([], {})
    is_joined = is_joined and not (learned or indexed)

    for use in uses if unfinished else ():
        use.source.wait_for_step()
    outputs = rows = None
    if prefetched or prefetches.current:
        rows = prefetches.take([*prefetched, *prefetches.current], uses, features, at_nodes)
    request = None if is_in_place or rows is not None else requests.current()
    if request is not None and not private.is_transformed():
        needs_rows = bool(is_trained or inserts or weights)
        outputs, rows = request.read(uses, features, at_nodes, device, needs_rows, given)
    if outputs is None:
        if is_cuda and not (weights or indexed):
            if _may_combine_there(features, like, is_trained, at_nodes):
                indexed = on_device.distinct_on_host(uses, features, like)
            if indexed is not None:
                features, is_joined = indexed.selected, False
        if len(features) == 1:
            outputs = [staging(features[0].bags, uses[features[0].source].dim, device)]
        elif is_joined:
            dim = sum([uses[own.source].dim for own in features])
            outputs = [staging(features[0].bags, dim, device)]
        else:
            outputs = [staging(own.bags, uses[own.source].dim, device) for own in features]
        batch = _mneme.look_up(uses, features, weights, outputs, rows, at_nodes)
        if rows is None:
            if batch.is_in_place is not is_in_place:
                for use in uses:
                    use.source.is_in_place = prefetches.was_in_place(batch)
            if inserts:
                prefetches.note_created(uses, features)
    elif is_trained:  # the nodes have pooled the bags, and the backward pass needs only their ids
        keys = _mneme.keys_to_pull(uses, features)
        zeros = [np.zeros((len(own), use.dim), np.float32) for own, use in zip(keys, uses)]
        batch = _mneme.look_up(uses, features, [], [*map(torch.empty_like, outputs)], zeros)
    elif is_joined:
        outputs = [torch.cat(outputs, 1)]

    if shape is not None and indexed is None:
        outputs[0].resize_(shape)
    if dtype is not torch.float32 or not is_host:
        outputs = all_to_device(outputs, device, dtype)
    if learned:
        for group in _groups(uses, features, learned):
            node = _Node(batch, uses, features, group, to_gradient)
            node.starts = {at: _starts(features[at]) for at in group if at in learned}
            has_leaf = not node.starts or uses[features[group[0]].source].is_trained
            node.record(outputs, like if has_leaf else None, [learned[at] for at in node.starts])
    elif is_trained:
        group = [0] if len(outputs) == 1 else next(iter(_groups(uses, features, ())))
        node = _Node(batch, uses, features, group, to_gradient)
        node.is_shared = indexed is not None
        node.record(outputs, like, ())
    return outputs if indexed is None else indexed.combine(outputs, shape)


def _may_combine_there(
    features: list[Feature], like: torch.Tensor, is_trained: bool, at_nodes: bool
) -> bool:
    """Whether a GPU may combine the rows. Its sums have other bits than those of the host, so it
    makes none in a narrow dtype, nor in a server, whose answers must not depend on the batch."""
    if all(own.mode == "select" for own in features):
        return not is_trained or like.dtype is torch.float32 or like.requires_grad
    is_f32 = like.dtype is torch.float32
    return is_trained and is_f32 and not prefetches.pools_at_nodes(features, at_nodes)


def _weights(features: list[Feature]) -> tuple[list[Any], dict[int, torch.Tensor]]:
    """The weights of each feature as Rust takes them, and those that need a derivative."""
    arrays: list[Any] = [None] * len(features)
    learned = {}
    for at, given in enumerate(own.weights for own in features):
        if given is None:
            continue
        weights = given if isinstance(given, torch.Tensor) else torch.as_tensor(given, device="cpu")
        weights = weights.to("cpu", torch.float32).contiguous().view(-1)
        # `_Lookup` then refuses the forward mode, as torch's bags do.
        is_dual = forward_ad.unpack_dual(weights).tangent is not None
        if is_dual or (weights.requires_grad and torch.is_grad_enabled()):
            learned[at] = weights
        arrays[at] = shared_array(in_memory(weights)), at in learned
    return arrays, learned


def _starts(feature: Feature) -> Any:
    """The start of each bag. It is a copy, because the caller may change its offsets."""
    if feature.offsets is None:
        return np.arange(feature.bags) * (len(feature.ids) // max(feature.bags, 1))
    return feature.offsets[: feature.bags].copy()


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


class _Node:
    """The backward pass of some outputs.

    A module's rows are no parameter, so an empty leaf stands for them. The sums go to the tables
    once the pass reaches that leaf. `autograd.grad` and `backward(inputs=)` may run the node too,
    but they do not reach the leaf, and so train no table.
    """

    #: The number of the batch's outputs.
    count = 1
    #: Where the bags begin, for each output with learned weights.
    starts: dict[int, Keys] = {}  # noqa: RUF012
    #: A bit for each output that has had its one pass without `retain_graph`.
    spent = 0
    #: Whether several of torch's operators read an output, each of which may have a pass.
    is_shared = False
    #: The sums of each table, until the pass reaches the empty leaf.
    parts: Sequence[Part | None] = ()

    def __init__(
        self,
        batch: _mneme.Batch,
        uses: list[Use],
        features: list[Feature],
        group: list[int],
        to_gradient: ToGradient | None,
    ) -> None:
        self.batch, self.uses, self.to_gradient = batch, uses, to_gradient
        #: The position of each feature's table, and the positions of the outputs that are meant.
        self.tables = [0] if len(features) == 1 else [own.source for own in features]
        self.group = group

    def record(self, outputs: list[torch.Tensor], leaf: Any, weights: Sequence[Any]) -> None:
        """Makes its outputs a node of the graph. Either all have `weights` or none."""
        self.count, self.has_leaf = len(outputs), leaf is not None
        if self.has_leaf and self.to_gradient is None:
            leaf = torch.empty(0, dtype=torch.float32, device="cpu", requires_grad=True)
            leaf.register_post_accumulate_grad_hook(self._deliver)
        apply = _Lookup.apply if private.is_transformed() else _apply
        for at, output in zip(self.group, apply(self, outputs, leaf, *weights)):
            outputs[at] = output

    def backward(self, gradients: Sequence[Any]) -> tuple[Any, ...]:
        """The gradients of the leaf and of the learned weights, from those of the outputs."""
        given: list[Any] = [None] * self.count
        like, spends = None, not (self.is_shared or private.keeps_graph())
        for at, own in zip(self.group, gradients):
            if own is not None:
                if self.spent >> at & 1:
                    raise RuntimeError(
                        "Trying to backward through a lookup a second time: give the first pass "
                        "retain_graph=True"
                    )
                self.spent |= spends << at
                given[at] = like = own
        if like is None:
            return (None,) * (1 + len(self.starts))
        if self.starts and any(map(private.is_batched, gradients)):
            return None, *map(self._of_batched, self.group, gradients)

        if not self.starts and like.is_cuda:
            parts = self._arriving(given, like)
        else:
            parts, of_weights = self._sums(given)
        of_leaf = None
        if self.has_leaf and self.to_gradient is None:
            self.parts, of_leaf = parts, torch.empty(0, dtype=torch.float32, device="cpu")
        elif self.to_gradient is not None and parts[0] is not None:
            of_leaf = self.to_gradient(parts[0], like)
        if not self.starts:
            return (of_leaf,)
        return of_leaf, *[_of_weights(of_weights[at], given[at]) for at in self.group]

    def _sums(self, gradients: list[Any]) -> tuple[list[Any], list[Any]]:
        """The sums of each table, and the gradients of each feature's weights."""
        matrices = gradients[:]
        for at, own in enumerate(gradients):
            if own is not None:
                matrices[at] = in_memory(own if own.ndim == 2 else own.reshape(-1, own.shape[-1]))
        sums, of_weights = self.batch.backward(matrices)
        return [own and SparseRows(*own) for own in sums], of_weights

    def _arriving(self, gradients: list[Any], like: torch.Tensor) -> list[Any]:
        """The sums of each table, which are made when the gradients have come from the GPU."""
        copies, stream = all_to_host(gradients, like.device)
        sums = functools.cache(lambda: self._sums(copies)[0])
        is_joined = len(copies) == 1
        reached = {own for at, own in enumerate(self.tables) if is_joined or copies[at] is not None}
        return [
            Arriving(stream, sums, at) if at in reached and use.is_trained else None
            for at, use in enumerate(self.uses)
        ]

    def _of_batched(self, at: int, gradient: torch.Tensor | None) -> torch.Tensor | None:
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
        return (gradient.to(rows).index_select(0, torch.from_numpy(bag_of)) * rows).sum(1)

    def _deliver(self, leaf: torch.Tensor) -> None:
        parts, self.parts, leaf.grad = self.parts, (), None
        for use, part in zip(self.uses, parts):
            if part is not None:
                use.source.collect(part)


def _of_weights(found: Keys | None, of_output: torch.Tensor) -> torch.Tensor | None:
    if found is None:
        return None
    gradient = torch.tensor(found, device="cpu")
    if torch.is_grad_enabled():  # create_graph=True
        return _Final.apply(gradient.requires_grad_(), of_output)
    return gradient


class _Lookup(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, node: _Node, outputs: Any, *_: Any) -> Any:
        ctx.node = node
        ctx.set_materialize_grads(False)
        return tuple(outputs if node.count == 1 else [outputs[at] for at in node.group])

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor | None) -> Any:
        return None, None, *ctx.node.backward(gradients)


class _Final(torch.autograd.Function):
    """Marks the gradient of weights, which has no derivative in torch either."""

    @staticmethod
    def forward(ctx: Any, gradient: torch.Tensor, of_output: torch.Tensor) -> torch.Tensor:
        return gradient.clone()

    @staticmethod
    def backward(ctx: Any, _: torch.Tensor) -> Any:
        raise NotImplementedError("the gradient of per_sample_weights has no derivative")


_apply = private.direct_apply(_Lookup)
