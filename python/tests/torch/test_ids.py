"""Each form of ids and of padding works in an attached table, in a module and in a server."""

from __future__ import annotations

import mneme
import mneme.torch
import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

OFFSETS = torch.tensor([0, 2])


class Column:
    """As one of Arrow, it iterates over scalars of its own, and converts itself to an array."""

    def __init__(self, values):
        self.values = values

    def __iter__(self):
        return map(Column, self.values)

    def __array__(self, dtype=None, copy=None):
        return np.array(self.values, dtype or object)


def hashed(kind=nn.EmbeddingBag, **options):
    return kind(2**52, 4, device="meta", **options)


@pytest.fixture
def ways(attach, cluster):
    """Gives a bag that is attached, a module of its table, and its server, after a training."""

    def ways(trained, padding_idx=None):
        def build():
            bag = hashed(mode="sum", padding_idx=-1 if padding_idx == -1 else None)
            bag.padding_idx = bag.padding_idx or padding_idx
            return bag

        bag = attach(build(), kind="hashed", init="normal:0:1")
        for ids in trained:
            bag(ids, OFFSETS)
        table = cluster.table(f"{attach.prefix}.weight")
        module = mneme.torch.EmbeddingBag(table, mode="sum", padding_idx=padding_idx)
        mneme.torch.publish_bundle(bag, f"{attach.prefix}-ids", label="live")
        return bag, module, mneme.torch.serve(build, cluster, f"{attach.prefix}-ids")

    return ways


def test_all_forms_of_ids_give_the_same_rows(ways):
    words = ["ann", "bob", "eve"]
    keys = mneme.string_keys(words)
    forms = [lambda: words, lambda: iter(words), lambda: np.array(words), lambda: Column(words)]
    forms += [lambda: keys, keys.tolist, lambda: keys.view(np.uint64)]
    forms += [lambda: torch.from_numpy(keys), lambda: torch.from_numpy(keys).view(torch.uint64)]
    bag, *others = ways([words])
    wanted = bag(words, OFFSETS)
    assert wanted.all()
    for way in bag, *others:
        assert all(torch.equal(way(form(), OFFSETS), wanted) for form in forms)
        for none in [], np.array([], str), np.array([]), Column([]):
            assert way(none, torch.tensor([0, 0])).tolist() == [[0] * 4] * 2


@pytest.mark.parametrize(
    ("padding_idx", "ids"),
    [(-1, [5, -1, -1]), ("", ["ann", "", ""]), (mneme.string_key(""), ["ann", "", ""])],
)
def test_padding_is_in_no_bag_and_gets_no_row(ways, padding_idx, ids):
    bag, module, served = ways([ids], padding_idx)
    rows = len(module.table)
    for way in bag, module, served:
        assert torch.equal(way([ids]), way([ids[:1]]))
    assert len(module.table) == rows == 1 + (padding_idx == -1)  # a meta weight has a zero row


@pytest.mark.parametrize("padding", [-1, ""])
def test_the_padding_of_an_embedding_reads_as_zeros_and_is_not_trained(attach, padding):
    module = attach(hashed(nn.Embedding, padding_idx=-1), kind="hashed")
    module.padding_idx = module.padding_idx if padding == -1 else padding
    optimizer = torch.optim.SGD(module.parameters(), 1)
    ids = ["ann" if padding == "" else 5, padding]
    module(ids).sum().backward()
    optimizer.step()
    assert module(ids).any(1).tolist() == [True, False]


def test_a_padding_idx_in_the_upper_half_leaves_negative_ids_alone(attach, caplog):
    bag = nn.EmbeddingBag(10, 1, mode="sum", padding_idx=8, device="meta")
    attach(bag, kind="hashed", init="constant:1")
    assert bag(torch.tensor([[-2], [8]])).tolist() == [[1], [0]]
    assert "if the ids have -2 for padding" in caplog.text
    bag.padding_idx = -2
    assert bag(torch.tensor([[-2], [8]])).tolist() == [[0], [0]]


@pytest.mark.parametrize("is_nested", [False, True])
def test_both_passes_of_reentrant_checkpointing_read_the_same_new_rows(attach, cluster, is_nested):
    def block(scale, ids):
        return module(ids).sum() * scale

    def recomputed(scale, ids):
        inner = (lambda *own: checkpoint(block, *own, use_reentrant=True)) if is_nested else block
        return checkpoint(inner, scale, ids, use_reentrant=True)

    module = attach(hashed(nn.Embedding), kind="hashed", init="constant:1")
    scale = torch.ones((), requires_grad=True)
    (loss := recomputed(scale, torch.tensor([1]))).backward()
    assert loss == scale.grad == 4
    for mode in torch.no_grad, torch.inference_mode:
        with mode():
            assert recomputed(scale, torch.tensor([2])) == module(torch.tensor([3])).sum() == 0
    assert len(cluster.table(f"{attach.prefix}.weight")) == 1
