"""Tensors as the keys, values and buffers of plain calls."""

import numpy as np
import pytest
import torch


@pytest.fixture
def table(create):
    table = create(dim=2, optimizer=None)
    table.push(range(-4, 20), [[key, 0.5] for key in range(-4, 20)], mode="assign")
    return table


class Subclass(torch.Tensor):
    pass


@pytest.mark.parametrize("kind", [torch.Tensor, Subclass])
@pytest.mark.parametrize("dtype", ["int64", "int32", "int8", "uint8", "uint32", "uint64"])
def test_keys_of_any_dtype_and_layout(table, kind, dtype):
    keys = torch.arange(12).to(getattr(torch, dtype)).reshape(3, 4).as_subclass(kind)
    for own in keys, keys.T, keys[1:], keys[:, 1], keys[:1, 2:], keys[:0], keys[1].expand(2, 4):
        assert table.pull(own)[..., 0].tolist() == own.tolist()
    assert table.pull(list(keys[1]))[:, 0].tolist() == [4, 5, 6, 7]


def test_negative_keys_and_those_of_inference(table):
    with torch.inference_mode():
        keys, out = torch.tensor([-4, 3], dtype=torch.int32), torch.empty(2, 2)
    assert table.pull(keys, out=out) is out
    assert out[:, 0].tolist() == [-4, 3]


@pytest.mark.parametrize(
    ("keys", "why"),
    [
        (lambda: torch.tensor(3), "single number"),
        (lambda: torch.tensor([3.0]), "give integers"),
        (lambda: torch.tensor([True]), "give integers"),
        (lambda: torch.tensor([3]).to_sparse(), "cannot be shared"),
        (lambda: torch._efficientzerotensor(3, dtype=torch.int64), "cannot be shared"),
    ],
)
def test_tensors_that_are_no_keys_are_refused(table, keys, why):
    with pytest.raises(TypeError, match=why):
        table.pull(keys())


def test_a_view_of_a_freed_storage_is_refused(table):
    whole = torch.arange(20)
    keys = whole[10:]
    whole.untyped_storage().resize_(0)
    with pytest.raises(TypeError, match="no memory"):
        table.pull(keys)


def test_a_negated_view_has_the_values_that_torch_shows(table):
    values = torch.tensor([[1 + 2j, 3 + 4j]]).conj().imag
    keys = torch._neg_view(torch.tensor([3]))
    assert values.is_neg()
    table.push(keys, values, mode="assign")
    assert table.pull([-3]).tolist() == values.tolist() == [[-2, -4]]
    with pytest.raises(TypeError, match="negated"):
        table.pull([1], out=torch._neg_view(torch.zeros(1, 2)))


def test_a_tensor_that_requires_a_gradient_is_refused(table):
    tensor = torch.zeros(1, 2, requires_grad=True)
    with pytest.raises(TypeError, match="detach"):
        table.push([1], tensor, mode="assign")
    with pytest.raises(TypeError, match="detach"):
        table.pull([1], out=tensor)


def test_a_backward_pass_sees_that_a_pull_has_overwritten_its_input(table):
    rows = torch.ones(1, 2)
    loss = (rows * torch.ones(2, requires_grad=True)).sum()
    table.pull([1], out=rows)
    with pytest.raises(RuntimeError, match="inplace"):
        loss.backward()


def test_a_background_push_has_copied_its_tensors(table):
    keys, values = torch.tensor([1]), torch.tensor([[7.0, 8.0]])
    call = table.push_async(keys, values, mode="assign")
    keys.zero_(), values.zero_()
    call.result()
    assert np.array_equal(table.pull([0, 1]), [[0, 0.5], [7, 8]])
