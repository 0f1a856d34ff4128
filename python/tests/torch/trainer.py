"""A small model with tables of several kinds, and its training. As a program it is one rank.

usage: trainer.py CLIENT_TOML PREFIX RANK RANKS FOLDER
"""

from __future__ import annotations

import math
import sys
import warnings

import mneme
import mneme.torch
import numpy as np
import pytest
import torch
from torch import distributed, nn

WORDS = np.array([f"wörd-{at}" for at in range(40)])


class Model(nn.Module):
    def __init__(self, client, prefix):
        super().__init__()
        options = {"dim": 4, "shards": 2, "init": "constant:0.1", "exist_ok": True}
        adam = {"step": "caller", "eps_form": "torch_sparse", "eps": 1e-3}
        users = client.create_table(f"{prefix}-u", optimizer="adam", options=adam, **options)
        options["options"] = {"acc0": 0.1}
        items = client.create_table(f"{prefix}-i", "dense", rows=40, **options)
        words = client.create_table(f"{prefix}-w", key_type="string", **options)
        self.tables = users, items, words
        self.bags = mneme.torch.EmbeddingBagCollection({"u": users, "i": items, "w": words})
        self.unused = mneme.torch.Embedding(client.create_table(f"{prefix}-x", **options))
        torch.manual_seed(0)
        self.head = nn.Linear(12, 1)

    def forward(self, ids):
        pooled = self.bags({"u": ids[:, :1], "i": ids, "w": WORDS[ids]})
        return (self.head(torch.cat(list(pooled.values()), 1)) - ids[:, :1] / 9).square().mean()

    def weights(self):
        keys = np.arange(40), np.arange(40), WORDS
        rows = [torch.from_numpy(table.pull(own)) for table, own in zip(self.tables, keys)]
        return [*rows, self.head.weight.data]


class Trainer:
    def __init__(self, client, prefix, rank=0, ranks=1, overlap=False):
        self.model = Model(client, prefix)
        self.rank, self.ranks = rank, ranks
        self.wrapped = nn.parallel.DistributedDataParallel(self.model) if ranks > 1 else self.model
        self.dense = torch.optim.SGD(self.model.parameters(), 0.1, momentum=0.5)
        self.sparse = mneme.torch.Optimizer(self.wrapped, 0.1, overlap=overlap)
        self.schedule = torch.optim.lr_scheduler.ExponentialLR(self.sparse, 0.95)
        self.scaler = torch.amp.GradScaler("cpu")
        self.state = {name: vars(self)[name] for name in ("dense", "sparse", "schedule", "scaler")}

    def backward(self, step):
        """In step 3 the gradients overflow in the last rank's half of the batch."""
        ids = torch.randint(40, (16, 3), generator=torch.Generator().manual_seed(step))
        loss = self.wrapped(ids.chunk(self.ranks)[self.rank])
        self.dense.zero_grad()
        self.scaler.scale(loss).backward()
        if step == 3 and self.rank == self.ranks - 1:
            (self.model.unused([1]).sum() * math.inf).backward()
        self.scaler.unscale_(self.dense)
        self.scaler.unscale_(self.sparse)
        if step != 3:
            self.sparse.clip_grad_norm_(1.0, self.model.parameters())

    def finish(self):
        self.scaler.step(self.dense)
        self.scaler.update()
        self.schedule.step()

    def train(self, steps):
        for step in steps:
            self.backward(step)
            self.scaler.step(self.sparse)
            self.finish()
        self.sparse.flush()
        return self.model.weights()


def unsynchronized(client, prefix, rank, folder):
    """Rank r makes r + 1 steps in the background. Returns their row as the checkpoint has it."""
    table = client.create_table(f"{prefix}-async", dim=1, optimizer="sgd", exist_ok=True)
    module = mneme.torch.Embedding(table)
    sparse = mneme.torch.Optimizer(module, lr=1, synchronous=False)
    for call in (mneme.torch.save, mneme.torch.load):
        for _ in range(rank + 1):
            module([1]).sum().backward()
            sparse.step()
        call(module, f"{folder}/async")
    return module([1]).item()


def own_tables(client, prefix, rank, folder, synchronous):
    """Rank 0 has one table, and rank 1 that and two more. Each row has the gradient rank + 1."""

    def make(suffix):
        adam = {"optimizer": "adam", "options": {"step": "caller", "lr": 0.5}}
        kinds = {"a": adam, "b": {"optimizer": "sgd", "key_type": "string"}} if rank else {}
        kinds["both"] = {"optimizer": "sgd"}
        tables = [
            client.create_table(f"{prefix}-{synchronous}-{name}{suffix}", dim=1, exist_ok=True, **k)
            for name, k in kinds.items()
        ]
        model = nn.ModuleList(mneme.torch.Embedding(table) for table in tables)
        sparse = mneme.torch.Optimizer(model, synchronous=synchronous)
        schedule = torch.optim.lr_scheduler.ExponentialLR(sparse, 0.5)
        return model, {"sparse": sparse, "schedule": schedule}

    def step(model, state):
        ids = [["x" if module.table.key_type == "string" else 7] for module in model]
        sum(module(own).sum() for module, own in zip(model, ids)).mul(rank + 1).backward()
        state["sparse"].step()
        state["schedule"].step()
        state["sparse"].flush()
        distributed.barrier()
        return [module.table.pull(own).item() for module, own in zip(model, ids)]

    model, state = make("")
    both = -0.015 if synchronous else -0.03
    assert step(model, state) == pytest.approx([-0.5, -0.02, both] if rank else [both], rel=1e-4)
    if rank == 0 or not synchronous:
        mneme.torch.save(model, f"{folder}/own-{synchronous}", state)
    wanted = step(model, state)
    for loaded in ((model, state), make("-renamed")):
        mneme.torch.load(loaded[0], f"{folder}/own-{synchronous}", loaded[1])
        assert step(*loaded) == pytest.approx(wanted)


def without_tables(client, prefix, rank, folder):
    """Rank 1 has no table at all."""
    table = client.create_table(f"{prefix}-only", dim=1, optimizer="sgd", exist_ok=True)
    model = nn.ModuleList([] if rank else [mneme.torch.Embedding(table)])
    sparse = mneme.torch.Optimizer(model, lr=1)
    for call in (mneme.torch.save, mneme.torch.load):
        for module in model:
            module([1]).sum().backward()
        sparse.step()
        call(model, f"{folder}/only", {"sparse": sparse})
    assert table.pull([1]).item() == -1
    with pytest.warns(UserWarning, match="lacks the gradients that other ranks have"):
        nn.utils.clip_grad_norm_(sparse.param_groups[0]["params"], 1)


def own_groups(client, prefix, rank):
    """Rank r has r + 1 tables, and a parameter group for each."""
    names = [f"{prefix}-group-{rank}-{at}" for at in range(rank + 1)]
    tables = [client.create_table(name, dim=1, optimizer="sgd") for name in names]
    modules = [mneme.torch.Embedding(table) for table in tables]
    sparse = mneme.torch.Optimizer([{"params": own, "lr": rank + 1} for own in modules])
    sum(module([1]).sum() for module in modules).backward()
    sparse.step()
    assert [table.pull([1]).item() for table in tables] == [-rank - 1] * (rank + 1)


def sharded(rank, folder):
    """Each rank has half of a parameter, as with FSDP."""
    from torch.distributed import tensor

    model, mesh = nn.Linear(1, 2), tensor.init_device_mesh("cpu", (2,))
    model.weight = nn.Parameter(tensor.distribute_tensor(model.weight, mesh, [tensor.Shard(0)]))
    with pytest.raises(mneme.MnemeError, match="each rank has a part of weight"):
        mneme.torch.save(model, f"{folder}/sharded")
    mneme.torch.save(nn.Linear(1, 2), f"{folder}/sharded")
    with pytest.raises(mneme.MnemeError, match="each rank has a part of weight"):
        mneme.torch.load(model, f"{folder}/sharded")


def uneven(client, prefix, rank, synchronous):
    """Rank r has r + 1 batches under `join()`. Returns their rows, or why they were refused."""
    table = client.create_table(f"{prefix}-join", dim=1, optimizer="sgd", exist_ok=True)
    model = nn.Sequential(mneme.torch.Embedding(table), nn.Linear(1, 1))
    sparse = mneme.torch.Optimizer(model, lr=1, synchronous=synchronous)
    model = nn.parallel.DistributedDataParallel(model)
    try:
        with model.join():
            for step in range(rank + 1):
                model(torch.tensor([rank + step])).sum().backward()
                sparse.step()
                sparse.flush()
    except RuntimeError as error:
        return str(error)
    return table.pull([0, 1, 2]).ravel().tolist()


def overlapped(client, prefix, rank, folder):
    """Rank 0 alone reads and saves after a step. Then the push of one rank is refused."""
    table = client.create_table(
        f"{prefix}-overlap", dim=1, optimizer="sgd", shards=1, exist_ok=True
    )
    module, ids = mneme.torch.Embedding(table).eval(), list(range(8))
    sparse = mneme.torch.Optimizer(module, lr=1, overlap=True)
    module.train()(ids).sum().backward()
    sparse.step()
    if rank == 0:
        assert module.eval()(ids).eq(-1).all()
        mneme.torch.save(module, f"{folder}/overlap")
    module.train()(ids).sum().backward()
    distributed.barrier()
    if rank == 0:
        table.delete([0])
        table.set(max_rows=7)
    sparse.step()
    with pytest.raises(mneme.MnemeError):
        module(ids)
    if rank == 0:
        table.set(max_rows=None)
    distributed.barrier()
    assert module(ids).ravel().tolist() == [-1] + [-2] * 7


def late_process_group(client, prefix):
    """Returns a check, for later, that an optimizer which is older than the group warns."""
    table = client.create_table(f"{prefix}-early", dim=1, exist_ok=True)
    sparse = mneme.torch.Optimizer(mneme.torch.Embedding(table))

    def check():
        with pytest.warns(UserWarning, match="after init_process_group"):
            sparse.step()

    return check


if __name__ == "__main__":
    config, prefix, rank, ranks, folder = sys.argv[1:]
    torch.set_num_threads(1)
    warnings.filterwarnings("error", category=UserWarning, module="mneme|__main__")
    store = distributed.FileStore(f"{folder}/store", int(ranks))
    with mneme.connect(config, deadline=60) as client:
        check = late_process_group(client, prefix)
        distributed.init_process_group(store=store, rank=int(rank), world_size=int(ranks))
        check()
        trainer = Trainer(client, prefix, int(rank), int(ranks))
        trainer.train(range(5))
        mneme.torch.save(trainer.wrapped, folder, trainer.state)
        trainer.train(range(20, 22))
        mneme.torch.load(trainer.wrapped, folder, trainer.state)
        weights = trainer.train(range(5, 10))
        overlapping = Trainer(client, f"{prefix}-o", int(rank), int(ranks), overlap=True)
        assert all(map(torch.equal, overlapping.train(range(10)), weights))
        overlapped(client, prefix, int(rank), folder)
        row = unsynchronized(client, prefix, int(rank), folder)
        torch.save((weights, trainer.scaler.get_scale(), row), f"{folder}/{rank}.pt")
        for synchronous in (True, False):
            own_tables(client, prefix, int(rank), folder, synchronous)
        without_tables(client, prefix, int(rank), folder)
        sharded(int(rank), folder)
        own_groups(client, prefix, int(rank))
        assert all(uneven(client, prefix, int(rank), synchronous=False))
        # This comes last: rank 0 waits in `join()` until the refused rank has ended.
        refusal = uneven(client, prefix, int(rank), synchronous=True)
        assert rank == "0" or "synchronous=False" in refusal
