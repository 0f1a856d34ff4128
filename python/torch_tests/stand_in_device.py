"""Trains on a device that is not the CPU, and counts what crosses its bus.

usage: stand_in_device.py CLIENT_TOML

It is a program, because torch cannot forget a device. As on a GPU, numpy cannot read its tensors,
and they mix only with numbers of the CPU.
"""

from __future__ import annotations

import sys
from unittest import mock

import attached
import mneme.torch
import torch
from torch import nn
from torch.testing import assert_close
from torch.utils._pytree import tree_leaves, tree_map_only

torch.utils.backend_registration._setup_privateuseone_for_python_backend("standin")
DEVICE = torch.device("standin:0")

#: Where each matrix of floats was copied to.
crossings = []


class OnDevice(torch.Tensor):
    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, held):
        layout = held.shape, held.stride(), held.storage_offset()
        own = torch.Tensor._make_wrapper_subclass(cls, *layout, dtype=held.dtype, device=DEVICE)
        own.held = held
        return own

    @classmethod
    def __torch_dispatch__(cls, op, types, args=(), kwargs=None):
        if set(types) - {cls}:
            return NotImplemented
        name, kwargs = op.overloadpacket.__name__, dict(kwargs or {})
        if name == "to":
            return op.decompose(*args, **kwargs)
        leaves = kwargs.pop("device", DEVICE).type == "cpu"
        mixes = any(type(own) is torch.Tensor and own.dim() for own in tree_leaves(args))
        assert not mixes or name in ("copy_", "index"), f"{name} mixes devices"
        if (leaves or mixes) and args[0].is_floating_point() and args[0].dim() > 1:
            crossings.append("cpu" if leaves else args[0].device.type)
        given, named = tree_map_only(cls, lambda own: own.held, (args, kwargs))
        found = op(*given, **named)
        if found is given[0]:
            return args[0]
        return found if leaves else tree_map_only(torch.Tensor, cls, found)


@torch.library.impl("aten::empty_strided", "standin")
def empty_strided(size, stride, dtype=None, **_):
    return OnDevice(torch.empty_strided(size, stride, dtype=dtype))


@torch.library.impl("aten::empty.memory_format", "standin")
def empty(size, dtype=None, **_):
    return OnDevice(torch.empty(size, dtype=dtype))


def train(module, optimizer, device, clip):
    for step in range(3):
        optimizer.zero_grad()
        module(attached.batch(step).to(device)).square().sum().backward()
        clip(0.5)
        optimizer.step()


def run(client):
    plain, moved, made_there = (attached.Model().words for _ in range(3))
    mneme.torch.attach(moved, client, "moved")
    # A parameter on this device is a subclass, which `attach` would leave alone.
    with mock.patch("mneme.torch.attached.models._obstacle", return_value=None):
        mneme.torch.attach(made_there.to(DEVICE), client, "there")
    optimizers = {own: attached.adagrad(own) for own in (plain, moved.to(DEVICE), made_there)}
    for own, optimizer in optimizers.items():
        crossings.clear()
        train(
            own,
            optimizer,
            own.weight.device,
            lambda most, own=own: nn.utils.clip_grad_norm_(own.weight, most),
        )
        if own is not plain:
            assert crossings == [DEVICE.type, "cpu"] * 3, crossings
            assert own.weight.device == own.weight.grad.device == (own.weight * 2).device == DEVICE
            assert_close(
                optimizer.state[own.weight]["sum"].cpu() + 0,
                optimizers[plain].state[plain.weight]["sum"],
            )
            own.weight.data[1:3] *= 2
            assert_close(own.cpu().state_dict()["weight"][1:3].clone(), plain.weight[1:3] * 2)

    module = mneme.torch.Embedding(client.table("moved.weight"), device=DEVICE)
    optimizer = mneme.torch.Optimizer(module)
    crossings.clear()
    train(module, optimizer, DEVICE, optimizer.clip_grad_norm_)
    assert crossings == [DEVICE.type, "cpu"] * 3, crossings


if __name__ == "__main__":
    torch.autograd.set_multithreading_enabled(False)
    with mneme.connect(sys.argv[1], deadline=60) as client:
        run(client)
