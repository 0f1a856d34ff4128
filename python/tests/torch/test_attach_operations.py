"""Random sequences of operations on an attached and a plain weight: equal, or refused."""

from __future__ import annotations

import copy
import os
import pickle
import random

import mneme.torch
import numpy as np
import pytest
import torch
import torch.utils.checkpoint
from attached import ROWS, SMALL_LIMIT, adagrad, batch, weights
from torch import nn
from torch.testing import assert_close

SEEDS = 60 if "MNEME_SOAK" in os.environ else 4

# Each line runs with the module `m`, its weight `w`, the optimizer `o`, `ids`, their distinct
# values `u`, and a plain matrix `x`. It may leave a result in `r`, which gets a backward pass.

#: These must work at any size.
BY_ROWS = """
r = m(ids)
r = m(ids.int()).mul_(2)
r = m(ids[:0])
r = m(ids[0, 0])
r = F.embedding(ids, w, padding_idx=int(ids[0, 0]) - len(w))
r = F.embedding(ids % 3, w, scale_grad_by_freq=True)
r = F.embedding(ids, w, max_norm=1.0)
r = F.embedding_bag(ids, w, mode="mean", padding_idx=int(ids[0, 0]))
r = F.embedding_bag(u, w, torch.tensor([0, 0, 1]), mode="sum", per_sample_weights=w[u, 0])
r = w[ids] * w[-1 - ids]
r = w[u.tolist(), 1:]
r = w[u.numpy(), ...]
r = w[3] * w[-2, 1] + w[u[0]]
r = w[2:9:3] @ w[-2:].t()
r = w.index_select(0, u)
r = w.data[5:7].T.reshape(-1).tolist()
r = w.new_ones(2) * w.size(0) * w.numel() + x[0, :2].type_as(w)
r = torch.utils.checkpoint.checkpoint(m, ids, use_reentrant=False)
r = torch.autograd.grad(m(ids).sum(), w)[0].norm()
with torch.inference_mode(): r = m(ids) + w[1:2].reshape(4) + w.data[3]
with torch.autocast("cpu"): r = m(ids)
w[2].data.zero_()
w.data[u[0]].add_(1)
w.detach()[4:6, ::2] = 0.5
w.data[u] = x[u]
w.data.index_add_(0, ids[0], x[:3], alpha=0.5)
w.data.index_copy_(0, u, x[u])
w.data.index_fill_(0, u, 0.25)
w.data.mul_(0.5).add_(x[0]).clamp_(-1, 1)
w.data.lerp_(x, 0.5)
w.data[:, 0] = 1
w.data[2:22].mul_(0.5).copy_(x[:20])
r = (x[:3] @ w.data.T).softmax(1) @ w.data
r = w.data @ x[0] + (w.data @ x.T).sum(1) + (w.data.T @ x).sum()
r = m(ids) @ w.detach().T
with torch.no_grad(): r = F.linear(x[:2], w, x[:, 0]) + torch.einsum("bd,nd->bn", x[:2], w)
r = w.norm().detach() + w.data.norm(1, 1) + w.data.T.norm(float("inf"), 1).sum()
m(ids).sum().backward(); r = w.grad.isfinite().all() & ~torch.isnan(w.grad).any()
m(ids).sum().backward(); o.step(); [own.mul_(2) for own in o.state[w].values() if own.dim()]
w.data *= 0.9
w.data = x.clone()
torch.add(w.data[1], w.data[2], out=w.data[3])
torch._foreach_mul_([w.data[1:3], w.data[2:4]], 0.5)
torch.view_as_complex(w.data.view(-1, 2, 2))[5].mul_(1j)
nn.init.normal_(w[7:9])
m.load_state_dict({"weight": x})
m.double().float().cpu()
m.requires_grad_(False); r = m(ids); m.requires_grad_(True)
h = w.register_hook(lambda g: g * 2); m(ids).sum().backward(); h.remove()
kept = []; h = w.register_hook(kept.append); m(ids).sum().backward(); h.remove(); r = kept[0].norm()
m(ids).sum().backward(); w.grad[int(u[0])] = 0.5; r = w.grad[:9].clone()
m(ids).sum().backward(); w.grad = -w.grad.clone() / 2
m(ids).sum().backward(); w.grad.data /= 2
m(ids).sum().backward(); r = nn.utils.clip_grad_norm_(w, 0.5, 3)
m(ids).sum().backward(); nn.utils.clip_grad_value_(w, 0.5)
with o.register_step_pre_hook(lambda *_: m(ids).sum().backward()): o.step()
with o.register_step_post_hook(lambda *_: o.zero_grad()): o.step(); r = w.grad is None
o.zero_grad(set_to_none=False)
o.load_state_dict(o.state_dict())
o.step()
"""

#: These must work within the limit.
WHOLE = """
r = m(ids) @ w.t()
r = F.linear(x, w).softmax(1)
r = w.norm() + w.abs().mean()
r = w[:, 1] + w.chunk(2, 1)[1].sum(1)
r = w[x[:, 0] > 0]
r = w[u, u % 4]
r = torch.cat([w, x]).narrow(0, 2, 30)
r = torch.view_as_complex(w.view(-1, 2, 2)).conj().mul(1j).real
r = torch.tensor(np.asarray(w.detach().cpu()))
r = copy.deepcopy(m).weight.data + pickle.loads(pickle.dumps(m)).weight.data
r = torch.zeros_like(w) + torch.full_like(w, 2).add_(x)
nn.init.xavier_uniform_(w)
w.data[u, 1] += 1
w.data[x > 1] = 0
w.data = F.normalize(w.data)
old = w.data; w.data = x.clone(); r = m(ids).data + old[1]; w.data = old
old = w.data; w.data = x.clone(); w.data = old; w.data[1] = 3; r = old.clone()
old = w.data; m.double().float(); w.data[1] = 3; r = old.clone()
m.state_dict()["weight"][2].apply_(abs)
view = w.data.t(); w.data[0] = 2; r = view.clone()
state = m.state_dict(); m(ids).sum().backward(); o.step(); r = state["weight"].clone()
m.state_dict()["weight"][3:].data.mul_(0.5)
m.state_dict()["weight"].unbind()[2].zero_()
r = nn.utils.parameters_to_vector([w]); nn.utils.vector_to_parameters(r.data / 2, [w])
m(ids).sum().backward(); w.data.add_(w.grad, alpha=-0.1)
m(ids).sum().backward(); w.grad.add_(w.data, alpha=0.1).add_(1).clamp_(0.5, 2)
m(ids).sum().backward(); w.grad[u] = 0; w.grad += x
w.grad = x.clone()
m(ids).sum().backward(); x.data = w.grad.clone(); r = x
saved = copy.deepcopy(o.state_dict()); o.step(); o.load_state_dict(saved)
"""

REFUSED = """
w.data = x[:3]
w.data.t_()
w.data.resize_(3)
w.data.view(torch.int32)
w.data.apply_(abs)
w.data_ptr()
x.data = w.data
m.weight = nn.Parameter(x)
nn.Embedding.from_pretrained(w)
w.data = x; x.zero_(); m(ids)
torch.autograd.grad(m(ids).square().sum(), w, create_graph=True)
torch.jit.trace(m, ids)
torch.jit.script(m)
"""

#: Over the limit these work in pieces, or fail after a part of the line.
PARTLY = ("xavier", "backward", "o.step", "view =", "double", "w.grad =")


def lines(text):
    return text.strip().splitlines()


def run(line, module, optimizer, seed):
    torch.manual_seed(seed)
    names = {"torch": torch, "nn": nn, "F": nn.functional, "np": np, "copy": copy, "pickle": pickle}
    names.update(m=module, w=module.weight, o=optimizer, x=torch.randn(ROWS, 4), ids=batch(seed))
    names.update(u=names["ids"].unique(), r=0)
    try:
        exec(line, names)
        result = torch.as_tensor(names["r"])
    finally:
        names.clear()
    if result.requires_grad:
        result.tanh().sum().backward()
    return result.detach().clone()


@pytest.mark.filterwarnings("ignore:each step reads the whole")
@pytest.mark.parametrize("seed", range(SEEDS))
def test_random_operations_equal_torch(attach, seed):
    dice, is_large = random.Random(seed), seed % 2
    torch.manual_seed(seed)
    plain = nn.Embedding(ROWS, 4)
    module = attach(copy.deepcopy(plain), **{"limit": SMALL_LIMIT} if is_large else {})
    make = adagrad if seed % 4 < 2 else lambda own: torch.optim.SGD(own.parameters(), 0.05)
    pairs = [(own, make(own)) for own in (module, plain)]
    steps = lines(BY_ROWS) + lines(WHOLE) + ["o.step(); o.zero_grad()"] * 30
    for line in dice.sample(steps, len(steps)):
        own_seed = dice.randrange(1 << 30)
        print(line)
        if not is_large or line not in lines(WHOLE):
            assert_close(*(run(line, *pair, own_seed) for pair in pairs), atol=2e-4, rtol=1e-4)
        elif not any(word in line for word in PARTLY):
            with pytest.raises(mneme.torch.AttachError, match="limit="):
                run(line, *pairs[0], own_seed)
        assert_close(weights(module), weights(plain), atol=2e-4, rtol=1e-4)


@pytest.mark.parametrize("line", lines(REFUSED))
def test_what_would_be_lost_is_refused(attach, line):
    module = attach(nn.Embedding(ROWS, 4))
    with pytest.raises(mneme.torch.AttachError, match="table"):
        run(line, module, adagrad(module), 0)


def test_an_array_of_a_weight_is_read_only(attach):
    module = attach(nn.Embedding(ROWS, 4))
    for tensor in (module.weight.data, module.state_dict()["weight"]):
        with pytest.raises(ValueError, match="read-only"):
            tensor.numpy()[0] = 1
