"""The one way from ids to rows. `attach`, the modules, `serve` and the traced operator call it.

| stage | where |
|---|---|
| submit | `prefetches` begins the pull of several tables, whose ids are given or guessed |
| wait | `prefetches` gives the distinct rows, or finished outputs |
| combine | one call into Rust pools them, and without a prefetch also reads them; or `on_device` |
| gradient | one more call sums the gradients by key, unless the GPU has done that |

Weights that need a derivative are applied by torch's own operators, to the row of each id.
A served model's ids on a GPU never reach the host: `streams` submits and waits there.
Nothing is pushed here. The sums go to a weight's `grad`, or to the optimizer that has the table.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np
import torch
from torch.autograd import forward_ad

from mneme import _mneme
from mneme.torch import on_device, prefetches, private, requests
from mneme.torch.gradients import Arriving, Part, SparseRows
from mneme.torch.lookup import Feature, Use, each_id, on_host
from mneme.torch.pooling import Pulled, pool_feature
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
    dtype: torch.dtype | None = None,
) -> list[torch.Tensor]:
    """The output of each feature, on the device of `like`, and by default in its dtype.

    With `is_joined` they may instead lie side by side in one tensor. `shape` is that of the only
    output, if that is no matrix. `given` is the caller's tensor of ids, which helps to guess later
    ones. `prefetched` are the prefetches of the caller's module. With `to_gradient`, `like` is the
    weight of the only table, and gets its gradient.
    """
    device, dtype = like.device, dtype or like.dtype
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
    weights = []
    if indexed is not None:
        is_joined = False
    elif has_weights:
        if any(map(_has_learned_weights, features)):
            return _with_learned_weights(uses, features, like, at_nodes, prefetched, to_gradient)
        weights = [_for_rust(own.weights) for own in features]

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
    if is_trained:
        _Node(batch, uses, features, to_gradient, indexed is not None).record(outputs, like)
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


def _for_rust(given: Any) -> Any:
    """A feature's weights as Rust takes them."""
    if given is None:
        return None
    weights = given if isinstance(given, torch.Tensor) else torch.as_tensor(given, device="cpu")
    weights = weights.detach().to("cpu", torch.float32).contiguous().view(-1)
    return shared_array(in_memory(weights))


def _has_learned_weights(feature: Feature) -> bool:
    """Whether autograd or `torch.func` follows its weights. Invalid ones go to Rust, which refuses
    them before it creates a row."""
    weights = feature.weights
    if not isinstance(weights, torch.Tensor):
        return False
    if feature.mode != "sum" or weights.numel() != len(feature.ids):
        return False
    if private.is_transformed() or (weights.requires_grad and torch.is_grad_enabled()):
        return True
    return forward_ad.unpack_dual(weights).tangent is not None


def _with_learned_weights(
    uses: list[Use],
    features: list[Feature],
    like: torch.Tensor,
    at_nodes: bool,
    prefetched: Iterable[Prefetch],
    to_gradient: ToGradient | None,
) -> list[torch.Tensor]:
    """`look_up`, with the features that have such weights pooled by torch, in f32."""
    _mneme.keys_to_pull(uses, features)  # checks the offsets
    learned = [at for at, own in enumerate(features) if _has_learned_weights(own)]
    plain = features[:]
    for at in learned:
        plain[at] = each_id(features[at].source, features[at].ids)
    options: dict[str, Any] = {"prefetched": prefetched, "dtype": torch.float32}
    if to_gradient is not None:  # the weight's gradient has its dtype, and not that of these rows
        options["to_gradient"] = lambda part, _: to_gradient(part, like)
    outputs = look_up(uses, plain, like, at_nodes, **options)
    for at in learned:
        feature, rows = features[at], outputs[at]
        is_left_out = np.isin(feature.ids, uses[feature.source].padding or [])
        if feature.offsets is not None and len(feature.offsets) > feature.bags:
            is_left_out[feature.offsets[feature.bags] :] = True
        if is_left_out.any():
            # The row and the weight of such an id may both be NaN.
            mask, weights = torch.from_numpy(is_left_out).to(rows.device), feature.weights.flatten()
            rows = rows.masked_fill(mask[:, None], 0)
            feature = feature._replace(weights=weights.to(rows.device).masked_fill(mask, 0))
        index = torch.arange(len(rows), device=rows.device)
        outputs[at] = pool_feature(Pulled(rows, index, None), feature)
    return [own.to(like.dtype) for own in outputs]


class _Node:
    """The backward pass of a lookup. Its outputs share one node of the graph, which saves time.

    A module's rows are no parameter, so an empty leaf stands for them. The sums go to the tables
    once the pass reaches that leaf. `autograd.grad` and `backward(inputs=)` may run the node too,
    but they do not reach the leaf, and so train no table.
    """

    #: A bit for each output that has had its one pass without `retain_graph`.
    spent = 0
    #: The sums of each table, until the pass reaches the empty leaf.
    parts: Sequence[Part | None] = ()

    def __init__(
        self,
        batch: _mneme.Batch,
        uses: list[Use],
        features: list[Feature],
        to_gradient: ToGradient | None,
        is_shared: bool,
    ) -> None:
        self.batch, self.uses, self.to_gradient = batch, uses, to_gradient
        #: The position of each feature's table.
        self.tables = [0] if len(features) == 1 else [own.source for own in features]
        #: Whether several of torch's operators read an output, each of which may have a pass.
        self.is_shared = is_shared

    def record(self, outputs: list[torch.Tensor], leaf: torch.Tensor) -> None:
        """Makes the outputs of the trained tables a node of the graph."""
        self.count, self.trained = len(outputs), [0]
        if self.count > 1:
            self.trained = [at for at, own in enumerate(self.tables) if self.uses[own].is_trained]
        if self.to_gradient is None:
            leaf = torch.empty(0, dtype=torch.float32, device="cpu", requires_grad=True)
            leaf.register_post_accumulate_grad_hook(self._deliver)
        apply = _Lookup.apply if private.is_transformed() else _apply
        for at, output in zip(self.trained, apply(self, outputs, leaf)):
            outputs[at] = output

    def backward(self, gradients: Sequence[Any]) -> torch.Tensor | None:
        """The gradient of the leaf, from those of the outputs."""
        given: list[Any] = [None] * self.count
        like, spends = None, not (self.is_shared or private.keeps_graph())
        for at, own in zip(self.trained, gradients):
            if own is not None:
                if self.spent >> at & 1:
                    raise RuntimeError(
                        "Trying to backward through a lookup a second time: give the first pass "
                        "retain_graph=True"
                    )
                self.spent |= spends << at
                given[at] = like = own
        if like is None:
            return None
        parts = self._arriving(given, like) if like.is_cuda else self._sums(given)
        if self.to_gradient is not None:
            return None if parts[0] is None else self.to_gradient(parts[0], like)
        self.parts = parts
        return torch.empty(0, dtype=torch.float32, device="cpu")

    def _sums(self, gradients: list[Any]) -> list[Any]:
        """The sums of each table."""
        matrices = gradients[:]
        for at, own in enumerate(gradients):
            if own is not None:
                matrices[at] = in_memory(own if own.ndim == 2 else own.reshape(-1, own.shape[-1]))
        return [own and SparseRows(*own) for own in self.batch.backward(matrices)]

    def _arriving(self, gradients: list[Any], like: torch.Tensor) -> list[Any]:
        """The sums of each table, which are made when the gradients have come from the GPU."""
        copies, stream = all_to_host(gradients, like.device)
        sums = functools.cache(lambda: self._sums(copies))
        is_joined = len(copies) == 1
        reached = {own for at, own in enumerate(self.tables) if is_joined or copies[at] is not None}
        return [
            Arriving(stream, sums, at) if at in reached and use.is_trained else None
            for at, use in enumerate(self.uses)
        ]

    def _deliver(self, leaf: torch.Tensor) -> None:
        parts, self.parts, leaf.grad = self.parts, (), None
        for use, part in zip(self.uses, parts):
            if part is not None:
                use.source.collect(part)


class _Lookup(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, node: _Node, outputs: Any, leaf: torch.Tensor) -> Any:
        ctx.node = node
        ctx.set_materialize_grads(False)
        return tuple(outputs if node.count == 1 else [outputs[at] for at in node.trained])

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor | None) -> Any:
        return None, None, ctx.node.backward(gradients)


_apply = private.direct_apply(_Lookup)
