"""Quantized tables against torch's own operators, and behind the modules of `mneme.torch`."""

from __future__ import annotations

import mneme
import mneme.torch
import pytest
import torch
from mneme import engram
from torch.nn.functional import embedding_bag
from torch.testing import assert_close

OPERATORS = {"int8": "embedding_bag_byte", "int4": "embedding_bag_4bit"}
pytestmark = pytest.mark.parametrize("to", OPERATORS)


def operator(to, name):
    return getattr(torch.ops.quantized, f"{OPERATORS[to]}_{name}")


def quantized(cluster, source, rows, to):
    source.push(range(len(rows)), rows, mode="assign")
    cluster.publish(f"{source.name}-{to}", source=source, quantize=to)
    return cluster.table(f"{source.name}-{to}")


def hard_rows(dim):
    def sizes(least, most):
        return 10 ** torch.empty(500, 1).uniform_(least, most)

    def ties(largest):
        rows = torch.randint(2 * largest, (100, dim)) / 2
        rows[:, :2] = torch.tensor([0, largest])
        return rows

    def drawn(*values):
        return torch.tensor(values)[torch.randint(len(values), (100, dim))]

    noise = torch.randn(500, dim)
    constant = (torch.randn(500, 1) * sizes(-9, 3)).expand(-1, dim)
    tiny_ranges = [constant + noise * sizes(-9, -2), noise * sizes(-44, -6)]
    zeros = [drawn(-0.0), drawn(0.0, -0.0), drawn(0.0, -0.0, 1), drawn(0.0, -0.0, -1)]
    return torch.cat([noise * sizes(-6, 4), constant, *tiny_ranges, ties(15), ties(255), *zeros])


@pytest.mark.parametrize(
    ("dtype", "dim"),
    [*((torch.float32, dim) for dim in (2, 20, 64)), (torch.float16, 70), (torch.bfloat16, 128)],
)
def test_bytes_and_values_are_those_of_torch(cluster, create, to, dtype, dim):
    source = create(dim=dim, dtype=dtype)
    rows = hard_rows(dim).to(dtype)
    table = quantized(cluster, source, rows, to)
    # torch packs no bf16, which f32 holds exactly.
    packed = operator(to, "prepack")(rows.float() if dtype == torch.bfloat16 else rows)
    assert_close(torch.from_numpy(table.pull_raw(range(len(rows)))), packed)
    values = torch.from_numpy(table.pull(range(len(rows))))
    assert_close(values.view(torch.int32), operator(to, "unpack")(packed).view(torch.int32))


def test_modules_decode_and_views_do_not(cluster, create, to):
    rows = torch.randn(30, 8)
    table = quantized(cluster, create(dim=8, kind="dense", rows=30), rows, to)
    packed = operator(to, "prepack")(rows)
    weights = operator(to, "unpack")(packed)
    ids = torch.randint(30, (5, 3))
    sums = embedding_bag(ids, weights, mode="sum")

    embedding = mneme.torch.Embedding(table)
    assert embedding.embedding_dim == 8 and torch.equal(embedding(ids), weights[ids])
    assert torch.equal(torch.jit.trace(embedding, ids[:1])(ids), weights[ids])
    bag = mneme.torch.EmbeddingBag(table, mode="sum")
    assert_close(bag(ids), sums)
    bag.prefetch(ids)
    assert_close(bag(ids), sums)
    bags = mneme.torch.EmbeddingBagCollection({"a": table}, mode="sum")
    assert_close(bags({"a": ids})["a"], sums)
    with table.view() as view:
        assert torch.equal(torch.from_dlpack(view), packed)


def test_engram_rows_are_decoded(cluster, to):
    geometry = engram.Geometry(sizes=[11, 23], heads=2, layers=[1], pad=2, vocab=50)
    source = engram.create_table(cluster, f"ngrams-{to}", geometry, dim=6, shards=1, optimizer=None)
    table = quantized(cluster, source, torch.randn(len(source), 6), to)
    tokens = torch.randint(50, (3, 7))
    wanted = table.pull(engram.Engram(source).row_ids(tokens))
    lookups = engram.Engram(table)
    assert (lookups.lookup(tokens) == wanted).all()
    assert (lookups.prefetch(tokens).wait() == wanted).all()
    assert torch.equal(mneme.torch.Engram(table)(tokens, 1), torch.from_numpy(wanted))
