"""Lookups that pool the stored rows in place give the bits of those that pull them."""

import mneme
import mneme.torch
import pytest
import torch

QUANTIZED = [{"quantize": "int8"}, {"quantize": "int4"}]


@pytest.mark.parametrize("kind", [{"kind": "dense", "rows": 500}, {"default": 0.1}])
@pytest.mark.parametrize("form", [{}, *({"cast": own} for own in ("f16", "bf16")), *QUANTIZED])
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


@pytest.mark.parametrize("path", ["local", "tcp"])
def test_large_batches_that_threads_share_equal_torch(cluster, create, path):
    torch.manual_seed(1)
    # Sums of small whole numbers are exact in any order.
    rows = torch.randint(-9, 9, (3000, 256)).float().requires_grad_()
    tables = [create(kind="dense", rows=3000, dim=256) for _ in range(2)]
    ids = torch.randint(3000, (2, 2500, 2))
    with mneme.connect(cluster.config, path=path) as client:
        tables = [client.table(own.name) for own in tables]
        for table in tables:
            table.push(range(3000), rows.detach(), mode="assign")
            table.pull([0])
        assert torch.equal(mneme.torch.Embedding(tables[0])(ids), rows[ids])
        means = mneme.torch.EmbeddingBag(tables[0], mode="mean")
        assert torch.equal(means(ids[0]), rows[ids[0]].mean(1))
        bags = mneme.torch.EmbeddingBagCollection(dict(zip("ab", tables)), joined=True)
        sparse = mneme.torch.Optimizer(bags, lr=1.0)
        pooled, plain = bags(dict(zip("ab", ids))), torch.cat([*rows[ids].sum(2)], 1)
        assert torch.equal(pooled, plain)
        gradient = torch.randint_like(pooled, -9, 9)
        pooled.backward(gradient)
        sparse.step()
        plain.backward(gradient)
        changes = sum(rows - torch.from_numpy(own.pull(range(3000))) for own in tables)
        assert torch.equal(changes, rows.grad)


@pytest.mark.parametrize("kind", [{"kind": "dense", "rows": 3000}, {}, {"admit_after": 2}])
def test_training_in_place_equals_that_over_the_network(cluster, create, kind):
    def train(path):
        torch.manual_seed(1)
        names = [create(dim=dim, init="constant:1", **kind).name for dim in (32, 11)]
        for table in map(cluster.table, names):  # an empty shard is mapped only later
            table.push(range(20), torch.randn(20, table.dim), mode="assign")
        with mneme.connect(cluster.config, path=path) as client:
            tables = dict(zip("ab", map(client.table, names)))
            bags = mneme.torch.EmbeddingBagCollection(tables, joined=True)
            sparse = mneme.torch.Optimizer(bags, lr=0.1)
            for _ in range(4):
                # The first table soon has all its rows, and the second gets new ones in each step.
                pooled = bags(
                    {"a": torch.randint(50, (300, 3)), "b": torch.randint(3000, (300, 3))}
                )
                pooled.backward(torch.randn_like(pooled))
                sparse.step()
                yield pooled
            for table in tables.values():
                yield torch.tensor(len(table))
                yield torch.from_numpy(table.pull(range(3000)))

    assert all(map(torch.equal, list(train("local")), list(train("tcp"))))


def test_padding_without_a_row_does_not_keep_training_from_pooling_in_place(cluster, create):
    name = create(init="constant:1").name
    cluster.table(name).pull([5, 6], missing="init")  # an empty shard is mapped only later
    with mneme.connect(cluster.config, path="local") as client:
        bag = mneme.torch.EmbeddingBag(client.table(name), mode="sum", padding_idx=0)

        def keys_read():
            before = client.stats()["tables"][name]["pulls"]["keys"]
            assert bag(torch.tensor([[0, 5, 5], [0, 0, 0], [6, 5, 0]]))[:, 0].tolist() == [2, 0, 2]
            return client.stats()["tables"][name]["pulls"]["keys"] - before

        # Pooling in place reads a row for each id, and a pull one for each distinct key.
        assert any(keys_read() == 9 for _ in range(20))
        assert len(bag.table) == 2
