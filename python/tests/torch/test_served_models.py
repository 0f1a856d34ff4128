"""Models that are composed from random idioms answer as in plain torch, when they are served."""

from __future__ import annotations

import abc
import contextlib
import copy
import os
import random
import typing

import pytest
import torch
from mneme.torch import serve
from test_requests import ROWS, published
from torch import nn
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint

IS_SOAK = "MNEME_SOAK" in os.environ
SEEDS = 400 if IS_SOAK else 40

# A model runs some lines of each kind in turn. They have the model `m`, the request's ids `x` and
# its floats `f`. Ids are in `i`, the last rows in `r`, and `out` collects the results.

IDS = """
i = x
i = x[:, :1]
i = x[:, 1:].int()
i = x.t()
i = x.flip(1)
i = (x + 3) % ROWS
i = (x * 7 + 1) % ROWS
i = f[:, :2].detach().mul(ROWS - 1).long()
i = torch.arange(x.shape[1]).expand_as(x)
i = r.detach().sum().abs().mul(9).long().remainder(ROWS).expand(2, 2)
i = x[:0]
i = x if x[0, 0] % 2 else x // 2
x.add_(1).remainder_(ROWS); i = x
"""

LOOKUPS = """
r = m.a(i)
r = m.b(input=i)
r = m.b(i.flatten()[:1].sum())
r = m.sums(i)
r = m.means(i.flatten(), torch.arange(len(i)) * i.shape[1])
r = m.largest(i)
r = m.sums(i, per_sample_weights=f.sum().expand(i.shape))
r = m.tower(i)
r = m.tower.both(i)[1]
r = m.own(i)
r = m.b.weight[i.long().contiguous()]
r = nn.functional.embedding(i, m.a.weight)
r = sum(own(i) for own in m.children() if type(own) is nn.Embedding)
"""

USES = """
out.append(r)
out += [r, r.view(-1)]; r.mul_(2)
out += [r, r[..., :2], r.detach()]
out.append(r.unsqueeze_(0))
out.append(squeezed(r.unsqueeze(0)))
out.append(r if r.requires_grad else r.detach_())
out.append(r if r.requires_grad else r.resize_(r.numel() + 4).zero_())
out.append(StraightThrough.apply(f.sum() * torch.ones_like(r), r))
out.append(m.head(r) * f[0, 0])
out.append(r.add_(f[0, 0]))
out.append(torch.from_numpy(r.detach().numpy()))
out.append(r @ m.b.weight.T)
out.append(r @ m.projection["fixed"][0])
"""


class StraightThrough(torch.autograd.Function):
    @staticmethod
    def forward(ctx, z, code):
        return code.view(z.shape)

    @staticmethod
    def backward(ctx, gradient):
        return gradient, None


def squeezed(rows: torch.Tensor):
    return rows.squeeze_(0)


class Abstract(abc.ABC, nn.Module):
    pass


class Typed(typing.Generic[typing.TypeVar("T")], nn.Module):
    pass


class Doubled(nn.Embedding):
    def forward(self, ids):
        return super(self.__class__, self).forward(ids) * 2


class Tower(Typed):
    def __init__(self):
        super().__init__()
        self.first, self.second = nn.Embedding(ROWS, 4), nn.EmbeddingBag(ROWS, 4)

    def forward(self, ids):
        return self.first(ids).sum(1) + self.second(ids)

    def both(self, ids):
        return self.second(ids), self.first(ids)


class Composed(Abstract):
    def __init__(self, program=None):
        super(self.__class__, self).__init__()
        torch.manual_seed(0)
        self.a, self.b = nn.Embedding(ROWS, 4, padding_idx=0), nn.Embedding(ROWS, 4)
        self.sums = nn.EmbeddingBag(ROWS, 4, mode="sum", padding_idx=2)
        self.means, self.largest = nn.EmbeddingBag(ROWS, 4), nn.EmbeddingBag(ROWS, 4, mode="max")
        self.tower, self.own, self.head = Tower(), Doubled(ROWS, 4), nn.Linear(4, 2)
        self.projection, self.program = {"fixed": [torch.randn(4, 3)]}, program

    def forward(self, x, f):
        return self.program(self, x, f)


def compose(dice, without=()):
    """A function of random lines, and its text."""
    kinds = [own.strip().splitlines() for own in (IDS, LOOKUPS, USES)]
    kinds = [[line for line in own if not any(word in line for word in without)] for own in kinds]
    lines = [dice.choice(own) for _ in range(dice.randint(2, 6)) for own in kinds]
    text = "\n    ".join(["def program(m, x, f):", "out, r = [], f", *lines, "return out"])
    names = {**globals(), "squeezed": torch.jit.script(squeezed)}
    exec(text, names)
    return names["program"], text


def described(results):
    """All that a program can ask of some tensors, apart from their values."""
    memory = [own.untyped_storage().data_ptr() if own.numel() else None for own in results]
    return [
        (type(own), own.shape, own.dtype, own.requires_grad, own.is_inference(), own.is_leaf)
        + (own.is_contiguous(), own._is_view(), own.untyped_storage().resizable(), vars(own))
        + (memory.index(address),)
        for own, address in zip(results, memory)
    ]


def with_gradient(model, x, f):
    results = model(x, f.requires_grad_())
    total = sum(own.sum() for own in results) + f.sum()
    return [*results, torch.autograd.grad(total, f)[0]]


def under(context):
    def call(model, x, f):
        with context():
            return model(x, f)

    return call


def recomputed(model, x, f):
    return with_gradient(lambda *own: checkpoint(model, *own, use_reentrant=False), x, f)


def by_func(model, x, f):
    return [torch.func.grad(lambda f: sum(own.sum() for own in model(x, f)) + f.sum())(f)]


def mapped(model, x, f):
    results = torch.vmap(model, (0, None))(torch.stack([x, x.flip(0)]), f)
    return [own.clone(memory_format=torch.contiguous_format) for own in results]


def compiled(model, x, f):
    return torch.compile(model, backend="aot_eager")(x, f)


_IN_PLACE = ("x.add_", "mul_", "add_(", "squeeze", "resize_", "detach_")
_NOT_FUNCTIONAL = (*_IN_PLACE, "numpy", "Straight", "weight.T")

#: Ways to call a model, and the lines that plain torch does not take there.
TOOLS = [
    (under(contextlib.nullcontext), ()),
    (under(torch.no_grad), ()),
    (under(torch.inference_mode), ()),
    (under(lambda: torch.autocast("cpu")), ("numpy",)),
    (under(lambda: torch.device("cpu")), ()),
    (with_gradient, ("x.add_", "mul_", "squeeze")),
    (recomputed, _IN_PLACE),
    (by_func, _NOT_FUNCTIONAL),
    (mapped, (*_NOT_FUNCTIONAL, " if x", "x[:0]")),
    (lambda model, x, f: copy.copy(model)(x, f), ()),
]


@pytest.fixture(scope="module")
def composed(cluster):
    return published(cluster, Composed)


def compare(seed, tool, without, client, composed, requests):
    dice, (name, plain) = random.Random(seed), composed
    plain.program, text = compose(dice, without)
    with serve(lambda: Composed(plain.program), client, name) as served:
        model = served.current().model
        assert [type(own) for own in model.modules()] == [type(own) for own in plain.modules()]
        for _ in range(requests):
            generator = torch.Generator().manual_seed(dice.randrange(1 << 30))
            x = torch.randint(ROWS, (dice.randint(1, 3), dice.randint(2, 3)), generator=generator)
            f = torch.rand(len(x), 4, generator=generator)
            answers = []
            for own in model, plain:
                given = x.clone(), f.clone()
                answers.append([*tool(own, *given), *given])
            assert described(answers[0]) == described(answers[1]), text
            assert_close(*answers, atol=1e-5, rtol=1e-5, msg=lambda own: f"{own}\n{text}")


@pytest.mark.filterwarnings("ignore:There is a performance drop")
@pytest.mark.parametrize("seed", range(SEEDS))
def test_a_served_model_equals_the_plain_one(cluster, remote, composed, seed):
    tool, without = TOOLS[seed % len(TOOLS)]
    client = cluster if seed // len(TOOLS) % 4 == 3 else remote
    compare(seed, tool, without, client, composed, requests=8)


@pytest.mark.filterwarnings("ignore:Dynamo does not know")
@pytest.mark.parametrize("seed", range(SEEDS // 20))
def test_a_compiled_model_equals_the_plain_one(remote, composed, seed):
    torch.compiler.reset()
    without = ("numpy", "resize_", "detach_", "squeeze", "x[:0]", "add_(")
    compare(seed, compiled, without, remote, composed, requests=3 if IS_SOAK else 1)
