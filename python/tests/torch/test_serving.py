"""Lookups that only read are one operator, which torch compiles, exports and traces."""

from __future__ import annotations

import copy
import gc

import mneme
import mneme.torch
import pytest
import torch
from torch import nn
from torch.testing import assert_close


class Served(nn.Module):
    """Has each kind of module, over a sealed table and over a mutable one in `eval()` mode."""

    def __init__(self, sealed, mutable):
        super().__init__()
        self.rows = mneme.torch.Embedding(sealed, padding_idx=2)
        self.bag = mneme.torch.EmbeddingBag(mutable, mode="mean", padding_idx=1).eval()
        tables, modes = {"a": sealed, "b": mutable, "c": sealed}, {"a": "sum", "b": "max"}
        self.bags = mneme.torch.EmbeddingBagCollection(tables, mode={**modes, "c": "sum"}).eval()

    def forward(self, ids):
        flat = ids.flatten()
        offsets = torch.arange(ids.shape[0]) * 2
        pooled = self.bags({"a": ids, "b": ids + 1, "c": (flat, offsets, flat / 2)})
        return torch.cat([self.rows(ids).flatten(1), self.bag(ids), *pooled.values()], 1)


@pytest.fixture
def served(create):
    tables = create(), create(default=7)
    for table in tables:
        table.push(range(8), torch.randn(8, 4), mode="assign")
    tables[0].seal()
    return Served(*tables)


def batch(size):
    return torch.randint(10, (size, 3))


@pytest.mark.filterwarnings("ignore::torch.jit.TracerWarning:torch.nn.functional")
@pytest.mark.parametrize(
    "record",
    [
        lambda model: torch.compile(model, fullgraph=True, backend="aot_eager"),
        lambda model: torch.jit.trace(model, batch(2)),
        lambda model: lambda ids: torch.vmap(model.rows, 1, 1)(ids).flatten(1),
    ],
)
def test_a_recorded_model_reads_the_rows_of_any_ids_and_creates_none(served, record):
    recorded = record(served)
    for ids in (batch(2), batch(5)):
        served.bag.table.push([3], torch.randn(1, 4), mode="assign")
        found = recorded(ids)
        assert torch.equal(found, served(ids)[:, : found.shape[1]])
    assert len(served.bag.table) == 8


def test_jagged_features_compile_into_one_graph(served):
    class Jagged:
        def __init__(self, values, lengths):
            self.values, self.lengths = lambda: values, lambda: lengths

        def keys(self):
            return ["c", "x", "a", "b"]

    def pool(values, lengths):
        return served.bags(Jagged(values, lengths))

    compiled = torch.compile(pool, fullgraph=True, backend="aot_eager")
    for lengths in torch.tensor([[1, 2, 0, 1, 3, 0, 1, 1], [0, 0, 2, 2, 1, 1, 0, 3]]):
        values = torch.randint(10, (9,))
        assert_close(compiled(values, lengths), pool(values, lengths), atol=0, rtol=0)


@pytest.mark.parametrize("padding_idx", [None, 0])
@pytest.mark.parametrize("mode", ["sum", "mean", "max"])
def test_ids_after_the_last_offset_are_in_no_bag(create, mode, padding_idx):
    options = {"mode": mode, "padding_idx": padding_idx, "include_last_offset": True}
    bag = mneme.torch.EmbeddingBag(create(default=1), freeze=True, **options)
    ids, offsets = torch.arange(1, 6), torch.tensor([0, 1, 2, 2])
    sizes = [{0: torch.export.Dim.DYNAMIC}] * 2
    for module in (bag, torch.export.export(bag, (ids, offsets), dynamic_shapes=sizes).module()):
        assert module(ids, offsets)[:, 0].tolist() == [1, 1, 0]
        assert module(ids[:3], offsets[:3])[:, 0].tolist() == [1, 1]


def test_an_exported_program_finds_its_tables_by_name(cluster, served, tmp_path, monkeypatch):
    ids, dynamic = batch(5), {"ids": {0: torch.export.Dim.DYNAMIC}}
    wanted, name = served(ids), served.rows.table.name
    program = torch.export.export(served, (batch(2),), dynamic_shapes=dynamic)
    assert torch.equal(program.module()(ids), wanted)
    torch.export.save(program, tmp_path / "served.pt2")
    loaded = torch.export.load(tmp_path / "served.pt2").module()

    # As in another process, where the program's handles mean nothing.
    monkeypatch.setattr(mneme.torch.operators, "_PROCESS", "other:")
    monkeypatch.setenv("MNEME_CONFIG", str(tmp_path / "none.toml"))
    with pytest.raises(mneme.ConfigError):
        loaded(ids)
    mneme.torch.use_client(cluster)
    assert torch.equal(loaded(ids), wanted)
    mneme.torch.use_client(None)
    monkeypatch.setenv("MNEME_CONFIG", cluster.config)
    assert torch.equal(loaded(ids), wanted)
    mneme.torch.operators._open(name).table._client.close()
    mneme.torch.use_client(None)


def test_a_copy_of_a_module_compiles_without_its_original(served):
    module, ids = copy.deepcopy(mneme.torch.Embedding(served.rows.table)), batch(2)
    gc.collect()
    assert torch.equal(torch.compile(module, fullgraph=True, backend="eager")(ids), module(ids))


def test_a_lookup_that_trains_is_no_part_of_a_full_graph(served):
    with pytest.raises(torch._dynamo.exc.Unsupported, match=r"eval\(\) mode"):
        torch.compile(served.train(), fullgraph=True, backend="eager")(batch(2))


def test_only_lookups_that_do_not_train_may_be_stale(create):
    module = mneme.torch.Embedding(create(dim=4).with_max_staleness(10))
    (source,) = module.sources
    assert [source.use(trains).table.max_staleness for trains in (False, True)] == [10, None]
