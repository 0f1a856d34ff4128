"""`mneme.torch.Engram`, and views as tensors."""

from __future__ import annotations

import dataclasses
import itertools
import pathlib
from typing import Any
from unittest import mock

import mneme
import mneme.torch
import numpy as np
import pytest
import torch
from mneme import engram

GEOMETRY = engram.Geometry(sizes=[101, 211], heads=2, layers=[1, 5], pad=2, vocab=50)
PLANES = [("weight", "f8e4m3", 32), ("scale", "u8", 4)]
_numbers = itertools.count()


def filled(cluster: mneme.Client, **options: Any) -> mneme.Table:
    name = f"engram{next(_numbers)}"
    return engram.create_table(cluster, name, GEOMETRY, optimizer=None, shards=1, **options)


def test_tokens_become_the_rows_of_each_layer(cluster: mneme.Embedded) -> None:
    table = filled(cluster, dim=8, dtype="bf16")
    rows = torch.randn(len(table), 8).bfloat16()
    table.push(np.arange(len(table)), rows, mode="assign")
    tokens, module = torch.randint(0, 50, (3, 7)), mneme.torch.Engram(table)
    wanted = rows[engram.Engram(table).row_ids(tokens).astype(np.int64)].float()
    assert wanted.shape == (2, 3, 7, 4, 8) and torch.equal(module(tokens), wanted)
    assert torch.equal(mneme.torch.Engram(table, 5)(tokens[0], last=2), wanted[1, 0, -2:])
    assert module(tokens[:, :0], 1).shape == (3, 0, 4, 8)

    module.prefetch(tokens)
    assert torch.equal(module(tokens[1:], 1), wanted[0, 1:])
    assert torch.equal(module(tokens, 1), wanted[0])
    table.push(np.arange(len(table)), rows * 0, mode="assign")
    assert torch.equal(module(tokens, 5), wanted[1])
    assert not module(tokens, 5).any()
    with pytest.raises(mneme.InvalidError, match="layer"):
        module(tokens, 2)
    with pytest.raises(RuntimeError, match="cannot be traced"):
        torch.jit.trace(module, tokens)


def test_fp8_is_dequantised_with_its_scales(cluster: mneme.Embedded) -> None:
    table = filled(cluster, planes=PLANES)
    weight = torch.randn(len(table), 32).to(torch.float8_e4m3fn)
    scale = torch.randint(120, 135, (len(table), 4), dtype=torch.uint8)
    table.push(np.arange(len(table)), {"weight": weight, "scale": scale}, mode="assign")
    table.seal()
    values = weight.float() * scale.view(torch.float8_e8m0fnu).float().repeat_interleave(8, 1)
    tokens = torch.randint(0, 50, (2, 5))
    wanted = values[engram.Engram(table).row_ids(tokens, 1).astype(np.int64)]
    got = mneme.torch.Engram(table, 1, dtype=torch.bfloat16)(tokens)
    assert torch.equal(got, wanted.bfloat16())

    view = table.view()
    codes, whole = torch.from_dlpack(view.array["weight"]), torch.from_dlpack(view)
    assert codes.data_ptr() == whole.data_ptr() == view.addresses[0]
    del view
    assert torch.equal(codes.float(), weight.float()) and torch.equal(whole[:, 32:], scale)


def test_mxfp4_has_two_values_in_each_byte(cluster: mneme.Embedded) -> None:
    table = filled(cluster, planes=[("weight", "u8", 16), ("scale", "u8", 1)])
    rows = np.tile(np.array([0xB7] * 16 + [128], np.uint8), (len(table), 1))
    table.push(np.arange(len(table)), rows, mode="assign")
    got = mneme.torch.Engram(table, 1, freeze=True)(torch.tensor([[7]]))
    assert got[0, 0, 0].tolist() == [12, -3] * 16


def test_no_n_gram_reaches_back_to_the_end_of_a_text(cluster: mneme.Embedded) -> None:
    table = filled(cluster, dim=4, init="normal:0:1")
    plain, module = mneme.torch.Engram(table, 1), mneme.torch.Engram(table, 1, eos=2)
    first, second = torch.tensor([[7, 8, 2]]), torch.tensor([[9, 10, 11]])
    both = torch.cat([first, second], 1)
    assert torch.equal(module(both), torch.cat([plain(first), plain(second)], 1))
    module.prefetch(both, last=3)
    assert torch.equal(module(both, last=3), plain(second))


def test_a_table_of_qwen4_needs_no_eos(cluster: mneme.Embedded) -> None:
    geometry = dataclasses.replace(GEOMETRY, sizes=[101] * 3, model="qwen4-exp")
    table = engram.create_table(cluster, "qwen4", geometry, dim=4, init="normal:0:1", shards=1)
    tokens = torch.randint(0, 5, (8, 30))
    assert torch.equal(mneme.torch.Engram(table)(tokens), mneme.torch.Engram(table, eos=2)(tokens))


def trainable(cluster: mneme.Client) -> mneme.Table:
    options = {"dim": 4, "init": "normal:0:1", "optimizer": "sgd", "shards": 1}
    return engram.create_table(cluster, f"engram{next(_numbers)}", GEOMETRY, **options)


@pytest.mark.parametrize(("layer", "last"), [(None, None), (5, 2)])
def test_rows_take_the_steps_of_torch(
    cluster: mneme.Embedded, tmp_path: pathlib.Path, layer: Any, last: Any
) -> None:
    table = trainable(cluster)
    keys, tokens = np.arange(len(table)), torch.randint(0, 5, (3, 9))
    weight = torch.tensor(table.pull(keys), requires_grad=True)
    row_ids = engram.Engram(table).row_ids(tokens, layer, last).astype(np.int64)
    weight[row_ids].square().sum().backward()

    module = mneme.torch.Engram(table, freeze=False)
    sparse = mneme.torch.Optimizer(module, lr=0.1)
    mneme.torch.save(module, tmp_path)
    module.prefetch(tokens, last)
    assert torch.equal(rows := module(tokens, layer, last), weight[row_ids])
    rows.square().sum().backward()
    sparse.step()
    torch.testing.assert_close(torch.tensor(table.pull(keys)), weight - 0.1 * weight.grad)
    mneme.torch.load(module, tmp_path)
    assert torch.equal(module(tokens, layer, last), rows)
    assert not module.eval()(tokens).requires_grad
    assert not module.train().requires_grad_(False)(tokens).requires_grad


@pytest.mark.parametrize("reader", ["forward", "prefetch"])
def test_evaluation_finishes_an_overlapping_step(cluster: mneme.Embedded, reader: str) -> None:
    module, tokens = mneme.torch.Engram(trainable(cluster), freeze=False), torch.tensor([1, 2])
    sparse = mneme.torch.Optimizer(module, lr=1, overlap=True)
    (rows := module(tokens)).sum().backward()
    with mock.patch.object(cluster, "_begin_pushes", side_effect=mneme.PushError("no")):
        sparse.step()
    getattr(module.eval(), reader)(tokens)
    assert module(tokens).lt(rows).all()


def test_the_optimizer_says_once_that_rows_are_not_trained(
    cluster: mneme.Embedded, create: Any
) -> None:
    table, words = trainable(cluster), mneme.torch.Embedding(create())

    def optimize(module: mneme.torch.Engram) -> None:
        mneme.torch.Optimizer(torch.nn.ModuleList([module, words]))

    module = mneme.torch.Engram(table)
    assert not module(torch.tensor([1])).requires_grad and not module.state_dict()
    with pytest.warns(UserWarning, match=f"'{table.name}' is not trained.*freeze=False"):
        optimize(module)
    optimize(module)
    optimize(mneme.torch.Engram(table, freeze=True))
    table.seal()
    optimize(mneme.torch.Engram(table))
    with pytest.warns(UserWarning, match="it is sealed"):
        optimize(mneme.torch.Engram(table, freeze=False))
    with pytest.raises(mneme.InvalidError, match="no gradients"):
        mneme.torch.Engram(filled(cluster, planes=PLANES), freeze=False)
