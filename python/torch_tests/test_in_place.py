"""Lookups that pool the stored rows in place give the bits of those that pull them."""

import mneme
import mneme.torch
import pytest
import torch


@pytest.mark.parametrize("kind", [{"kind": "dense", "rows": 500}, {"default": 0.1}])
@pytest.mark.parametrize("form", [{}, {"cast": "f16"}, {"quantize": "int8"}, {"quantize": "int4"}])
def test_bags_in_place_equal_those_over_the_network(cluster, create, kind, form):
    torch.manual_seed(1)
    source = create(dim=70, shards=2, **kind)
    name = f"{source.name}-live"
    ids, weights = torch.randint(500, (5000,)), torch.randn(5000)
    # Bags are empty, span several pieces, and end before the last id.
    offsets = torch.tensor([0, 0, *torch.randint(2000, (300,)).sort().values, 4900, 4900])

    def outputs(table):
        yield mneme.torch.Embedding(table)(ids)
        both = mneme.torch.EmbeddingBagCollection({"a": table, "b": table})
        yield from both({"a": ids[:999].view(-1, 3), "b": ids.view(-1, 20)}).values()
        for padding in (None, 7):
            for mode, scales in [("sum", None), ("sum", weights), ("mean", None)]:
                options = {"mode": mode, "padding_idx": padding, "include_last_offset": True}
                yield mneme.torch.EmbeddingBag(table, **options)(ids, offsets, scales)

    source.push(range(450), torch.randn(450, 70), mode="assign")
    cluster.publish(name, source=source, **form)
    with (
        mneme.connect(cluster.config, path="local") as near,
        mneme.connect(cluster.config, path="tcp") as far,
    ):
        (table := near.table(name)).pull(ids)
        assert all(map(torch.equal, outputs(table), outputs(far.table(name))))
