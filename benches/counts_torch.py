"""The trainer of counts.py. It takes the lines of counts_caller.c, with `step` or `bags`.

A step is the timed part of `embeddings_ms` in torch_step.py, and bags are those of
quantized_bags.py. The first line of a case makes its tables and its ids, and is not counted.
"""

import functools
import inspect
import itertools
import sys
from collections.abc import Callable, Iterator

import mneme
import mneme.torch
import torch
from torch import nn

ROWS, DIM, INT8_DIM, LR = 20_000, 32, 64, 0.01
#: Different batches of ids, all of which are looked up once before a case is counted.
BATCHES = 8

Call = Callable[[torch.Tensor], object]


def step(client: mneme.Client, kind: str, tables: int, batch: int) -> tuple[Call, torch.Tensor]:
    if kind == "attach":
        bags = nn.ModuleList(nn.EmbeddingBag(ROWS, DIM, mode="sum") for _ in range(tables))
        mneme.torch.attach(bags, client, kind, durability="memory")
        optimizer = torch.optim.Adagrad(bags.parameters(), LR)
    else:
        options = {"rows": ROWS, "dim": DIM, "init": "normal:0:0.1", "durability": "memory"}
        names = [f"{kind}-{at}" for at in range(tables)]
        made = {name: client.create_table(name, "dense", **options) for name in names}
        collection = mneme.torch.EmbeddingBagCollection
        # The build that `BEFORE=` names may lack the option.
        can_join = "joined" in inspect.signature(collection).parameters
        bags = collection(made, joined=True) if can_join else collection(made)
        optimizer = mneme.torch.Optimizer(bags, LR)
    gradient = torch.randn(batch, tables * DIM)

    def call(ids: torch.Tensor) -> None:
        if kind == "attach":
            pooled = torch.cat([bag(own) for bag, own in zip(bags, ids)], 1)
        else:
            pooled = bags(dict(zip(names, ids)))
            pooled = pooled if can_join else torch.cat(list(pooled.values()), 1)
        pooled.backward(gradient)
        optimizer.step()
        optimizer.zero_grad()

    return call, torch.randint(ROWS, (BATCHES, tables, batch, 1))


def bags(client: mneme.Client, kind: str, count: int, size: int) -> tuple[Call, torch.Tensor]:
    options = {"rows": ROWS, "dim": INT8_DIM, "init": "normal:0:1", "durability": "memory"}
    client.publish(kind, source=client.create_table("floats", "dense", **options), quantize=kind)
    bag = mneme.torch.EmbeddingBag(client.table(kind), mode="sum", include_last_offset=True)
    offsets = torch.arange(count + 1) * size
    call = torch.no_grad()(lambda ids: bag(ids, offsets))
    return call, torch.randint(ROWS, (BATCHES, count * size))


def main() -> None:
    torch.set_num_threads(1)
    torch.manual_seed(1)
    client = mneme.connect()

    @functools.cache
    def prepare(verb: str, kind: str, *shape: int) -> tuple[Call, Iterator[torch.Tensor]]:
        call, batches = {"step": step, "bags": bags}[verb](client, kind, *shape)
        for ids in batches:
            call(ids)
        return call, itertools.cycle(batches.unbind())

    for line in sys.stdin:
        verb, kind, *numbers = line.split()
        *shape, calls, _ = map(int, numbers)
        call, batches = prepare(verb, kind, *shape)
        for ids in itertools.islice(batches, calls):
            call(ids)
        print(end=".", flush=True)


if __name__ == "__main__":
    main()
