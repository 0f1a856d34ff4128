"""A model for the tests of `attach`. As a program it is one of two ranks.

usage: attached.py CLIENT_TOML FOLDER, with RANK and WORLD_SIZE set
"""

from __future__ import annotations

import contextlib
import io
import os
import sys
import warnings

import mneme.torch
import pytest
import torch
from torch import distributed, nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.testing import assert_close

ROWS = 24
#: Half a table.
SMALL_LIMIT = ROWS * 4 * 2


class Model(nn.Module):
    def __init__(self, seed=0, has_head=True, **options):
        super().__init__()
        torch.manual_seed(seed)
        self.words = nn.Embedding(ROWS, 4, padding_idx=0, **options)
        self.bags = nn.EmbeddingBag(ROWS, 4, **options)
        self.tied = nn.EmbeddingBag(ROWS, 4, mode="sum", **options)
        self.tied.weight = self.bags.weight
        self.head = nn.Linear(4, 1) if has_head else nn.Identity()
        nn.init.normal_(self.words.weight)

    def forward(self, ids):
        if ids is None:
            return self.head(torch.ones(4)).sum()
        return self.head(self.words(ids).mean(1) * self.bags(ids) + self.tied(ids)).square().mean()


def batch(step):
    return torch.randint(ROWS, (2, 3), generator=torch.Generator().manual_seed(step))


def adagrad(model):
    return torch.optim.Adagrad(model.parameters(), 0.1, initial_accumulator_value=0.1)


def train(model, optimizer, steps, batch=batch):
    for step in steps:
        optimizer.zero_grad()
        model(batch(step)).backward()
        optimizer.step()
    return model


@torch.no_grad()
def weights(model):
    """They are read by ids, which works at any limit."""
    return [own[torch.arange(len(own))] for own in model.parameters()]


def assert_same(model, other, atol=1e-5):
    assert_close(weights(model), weights(other), atol=atol, rtol=0)


def reloaded(state):
    buffer = io.BytesIO()
    torch.save(state, buffer)
    return torch.load(io.BytesIO(buffer.getvalue()), weights_only=True)


def train_with_everything(model, batch=batch):
    """Accumulation, scaling with an overflow, both kinds of clipping, and a schedule."""
    optimizer, scaler, norms = adagrad(model), torch.amp.GradScaler("cpu"), []
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: step / 4)
    for step in range(6):
        model.zero_grad(set_to_none=step % 2 == 0)
        overflows = step == 2 and os.environ.get("RANK", "0") == "0"
        for half in (0, 1):
            scaler.scale(model(batch(2 * step + half)) * (1e38 if overflows else 1)).backward()
        scaler.unscale_(optimizer)
        order = (2, 1, "inf")[step % 3]
        norms.append(nn.utils.clip_grad_norm_(model.parameters(), 1, order, foreach=step > 3))
        nn.utils.clip_grad_value_(model.parameters(), 0.1, foreach=step > 3)
        scaler.step(optimizer)
        scaler.update()
        schedule.step()
    return weights(model), norms[:2] + norms[3:], scaler.get_scale()


def as_rank(client, rank, folder):
    def attach(model, prefix, **options):
        mneme.torch.attach(model, client, prefix, durability="memory", shards=2, **options)
        return model

    def in_ddp(model, batch=lambda step: batch(2 * step + rank), **options):
        return train_with_everything(
            nn.parallel.DistributedDataParallel(nn.Sequential(model), **options), batch
        )

    early = attach(Model(seed=rank), "early", fresh=True, limit=SMALL_LIMIT)
    early.load_state_dict(Model(seed=5).state_dict())
    store = distributed.FileStore(f"{folder}/store", 2)
    distributed.init_process_group("gloo", store=store, rank=rank, world_size=2)
    assert_close(in_ddp(early), in_ddp(Model(seed=5)))
    assert_close(in_ddp(attach(Model(has_head=False), "bare")), in_ddp(Model(has_head=False)))

    def accumulated(model):
        """The ranks make unequally many passes under `no_sync`."""
        wrapped = nn.parallel.DistributedDataParallel(model)
        for step in range(2 + rank):
            with wrapped.no_sync() if step <= rank else contextlib.nullcontext():
                wrapped(batch(2 * step + rank)).backward()
        adagrad(model).step()
        return model

    assert_same(accumulated(attach(Model(), "no-sync")), accumulated(Model()))

    def sharded(model, ignored):
        fully_shard(model, mesh=distributed.init_device_mesh("cpu", (2,)), ignored_params=ignored)
        train(model, adagrad(model), range(3), lambda step: batch(2 * step + rank))
        return model(batch(0))

    model = attach(Model(), "fsdp", limit=SMALL_LIMIT)
    assert_close(sharded(model, {model.words.weight, model.bags.weight}), sharded(Model(), None))
    with pytest.raises(mneme.torch.AttachError, match="ignored_params"):
        sharded(attach(Model(), "fsdp"), None)

    uneven = {"batch": lambda step: None if rank else batch(step), "find_unused_parameters": True}
    model, plain = attach(Model(), "uneven"), Model()
    assert_close(in_ddp(model, **uneven), in_ddp(plain, **uneven))
    with pytest.raises(mneme.torch.AttachError, match="only a part"):
        model.words.weight.grad.sum()
    with pytest.raises(mneme.torch.AttachError, match="collective"):
        distributed.all_reduce(model.words.weight.grad)
    with pytest.raises(mneme.torch.AttachError, match="ZeroRedundancyOptimizer"):
        ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1).step()
    for own in (model, plain):
        own.words.weight.data.mul_(2)
    assert_same(model, plain)

    if rank == 0:
        mneme.torch.save(model, folder)
    mneme.torch.load(early, folder)
    assert_same(early, plain)
    with pytest.raises(mneme.MnemeError, match="overwrite=True"):
        attach(Model(), "uneven").load_state_dict(Model(seed=6).state_dict())
    with pytest.raises(mneme.torch.AttachError, match="same prefix"):
        attach(Model(), f"own{rank}")
    wrapped = nn.parallel.DistributedDataParallel(model)
    train(wrapped, optimizer := adagrad(model), [rank])
    before = weights(model)
    wrapped(batch(rank)).backward()
    for _ in range(50 * rank):  # the other rank is in its step meanwhile
        assert_close(weights(model), before)
    optimizer.step()
    with pytest.raises(mneme.torch.AttachError, match="wrap it again"):
        mneme.torch.detach(wrapped)(batch(0))
    distributed.destroy_process_group()


if __name__ == "__main__":
    torch.set_num_threads(1)
    warnings.filterwarnings("error", category=UserWarning, module="mneme")
    with mneme.connect(sys.argv[1], deadline=60) as client:
        as_rank(client, int(os.environ["RANK"]), sys.argv[2])
