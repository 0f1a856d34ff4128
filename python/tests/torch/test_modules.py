"""The modules against those of torch."""

from __future__ import annotations

import copy
import io
import os
import pickle
import types

import mneme
import mneme.torch
import numpy as np
import pytest
import torch
from torch import nn
from torch.autograd import forward_ad
from torch.testing import assert_close

IDS, OFFSETS = torch.tensor([3, 0, 3, 9, 2, 2, 7]), torch.tensor([0, 3, 3, 4])


def rows_of(table, count=10):
    return torch.from_numpy(table.pull(np.arange(count)))


def step_both(local, remote, outputs):
    """One step of SGD for each side, with the same gradient of its output."""
    assert_close(*outputs, atol=1e-6, rtol=0)
    gradient = torch.randn_like(outputs[0])
    optimizers = torch.optim.SGD(local.parameters(), 0.5), mneme.torch.Optimizer(remote, 0.5)
    for output, optimizer in zip(outputs, optimizers):
        output.backward(gradient)
        optimizer.step()


@pytest.mark.filterwarnings("ignore:.*padding_idx . that is not zero")
@pytest.mark.parametrize("padding_idx", [None, 3, -1])
@pytest.mark.parametrize("mode", [None, "sum", "mean", "max", "weighted"])
def test_outputs_and_steps_equal_those_of_torch(create, mode, padding_idx):
    weights, table = torch.randn(10, 4), create(kind="dense", rows=10)
    options = {"freeze": False, "padding_idx": padding_idx}
    kind, inputs = "Embedding", [IDS.view(1, 7)]
    if mode is not None:
        kind, inputs = "EmbeddingBag", [IDS, OFFSETS]
        options["mode"] = mode.replace("weighted", "sum")
    local = getattr(nn, kind).from_pretrained(weights.clone(), **options)
    remote = getattr(mneme.torch, kind).from_pretrained(weights, table, **options)
    scales = [[torch.arange(7.0).requires_grad_()][: mode == "weighted"] for _ in range(2)]
    step_both(local, remote, [local(*inputs, *scales[0]), remote(*inputs, *scales[1])])
    assert_close(rows_of(table), local.weight.data, atol=1e-6, rtol=0)
    assert_close(*([scale.grad for scale in own] for own in scales))


@pytest.mark.parametrize("padding_idx", [None, 3])
@pytest.mark.parametrize("mode", ["sum", "mean", "weighted"])
@pytest.mark.parametrize("form", ["matrix", "last offset"])
def test_other_forms_of_bags_equal_those_of_torch(create, form, mode, padding_idx):
    weights, table = torch.randn(10, 4), create()
    options = {"freeze": False, "padding_idx": padding_idx, "mode": mode.replace("weighted", "sum")}
    inputs = [torch.tensor([[3, 3], [2, 3], [9, 2]], dtype=torch.int32), None]
    if form == "last offset":
        inputs, options["include_last_offset"] = [IDS, torch.tensor([0, 1, 1, 4, 7, 7])], True
    inputs.append(torch.randn(inputs[0].shape) if mode == "weighted" else None)
    local = nn.EmbeddingBag.from_pretrained(weights.clone(), **options)
    remote = mneme.torch.EmbeddingBag.from_pretrained(weights, table, **options)
    step_both(local, remote, [local(*inputs), remote(*inputs)])
    assert_close(rows_of(table), local.weight.data, atol=1e-6, rtol=0)


@pytest.mark.parametrize("ids", [[-1, 1, -1], [2**63 - 1, -(2**63), 2**63 - 1], [5, 10**12, 5]])
def test_ids_may_be_any_integers(create, ids):
    module = mneme.torch.Embedding(create())
    sparse = mneme.torch.Optimizer(module, lr=1)
    module(torch.tensor(ids)).sum().backward()
    sparse.step()
    assert module.table.pull(ids)[:, 0].tolist() == module(ids)[:, 0].tolist() == [-2, -1, -2]


@pytest.mark.parametrize("is_jagged", [False, True])
def test_features_that_share_a_table_equal_bags_of_torch(cluster, create, is_jagged):
    shared, own = create(init="normal:0:1"), create(init="normal:0:1", dim=2)
    local = nn.ParameterList(
        torch.from_numpy(t.pull(range(10), missing="init")) for t in (shared, own)
    )
    tables = {"a": shared, "b": own, "c": cluster.table(shared.name), "d": shared}
    modes = {"a": "sum", "b": "mean", "c": "max", "d": "sum"}
    remote = mneme.torch.EmbeddingBagCollection(tables, mode=modes)
    features = {name: (IDS.roll(at), OFFSETS) for at, name in enumerate("dcxba")}
    bag = nn.functional.embedding_bag
    wanted = [bag(features[f][0], local[int(f == "b")], OFFSETS, mode=modes[f]) for f in tables]
    if is_jagged:
        names, values = list(features), torch.cat([ids for ids, _ in features.values()])
        lengths = torch.tensor([3, 0, 1, 3] * 5)
        features = types.SimpleNamespace(
            keys=lambda: names, values=lambda: values, lengths=lambda: lengths
        )
    pooled = remote(features)
    assert list(pooled) == list(tables)
    step_both(local, remote, [torch.cat(wanted, 1), torch.cat(list(pooled.values()), 1)])
    assert_close([rows_of(shared), rows_of(own)], [p.data for p in local], atol=1e-6, rtol=0)


def test_a_collection_takes_weights_and_names_what_is_wrong(create):
    table = create(init="constant:1")
    bags = mneme.torch.EmbeddingBagCollection({"a": table, "b": table}, padding_idx=0)
    pooled = bags({"a": [[1, 2], [0, 5]], "b": (IDS, OFFSETS, torch.full((7,), 0.5))})
    assert [own[:, 0].tolist() for own in pooled.values()] == [[2, 1], [1, 0, 0.5, 1.5]]
    assert 0 not in table
    for features, said in [
        ({}, "lacks"),
        ({"a": IDS, "b": IDS}, "shape"),
        ({"a": (IDS, [1]), "b": [[1]]}, "from 0"),
        ({"a": ([[1]], None, [1.0, 2.0]), "b": ([[1, 2]], None, [3.0])}, "one weight for each"),
    ]:
        with pytest.raises(ValueError, match=said):
            bags(features)


@pytest.mark.parametrize("joined", [False, True])
@pytest.mark.parametrize("strides", [None, [1, 3]])
def test_a_collection_applies_inverse_indices(create, joined, strides):
    table, inverse = create(dim=1), [[0, 0, 0], [0, 1, 2]] if strides else [[0, 0, 1], [1, 0, 1]]
    table.push(range(5), np.arange(5.0), mode="assign")
    features = types.SimpleNamespace(
        keys=lambda: ["user", "item"],
        values=lambda: torch.tensor([1, 2, 3, 4]),
        lengths=lambda: torch.ones(4, dtype=torch.int64),
        variable_stride_per_key=lambda: strides is not None,
        stride_per_key=lambda: strides,
        inverse_indices_or_none=lambda: (["user", "item"], torch.tensor(inverse)),
    )
    bags = mneme.torch.EmbeddingBagCollection({"item": table, "user": table}, joined=joined)
    sparse, pooled = mneme.torch.Optimizer(bags, lr=1), bags(features)
    pooled = pooled if joined else torch.cat(list(pooled.values()), 1)
    assert pooled.T.tolist() == ([[2, 3, 4], [1, 1, 1]] if strides else [[4, 3, 4], [1, 1, 2]])
    pooled.sum().backward()
    sparse.step()
    assert table.pull([1]) == (-2 if strides else -1)


def test_bad_bags_are_refused_before_a_row_is_created(create):
    table = create()
    bag = mneme.torch.EmbeddingBag(table, include_last_offset=True)
    for arguments, said in [
        *[((IDS, own), "from 0") for own in ([1, 7], [0, 8], [0, -1, 7], [0, 5, 2, 7])],
        *[((IDS, own), "offsets of shape") for own in ([], [[0, 7]])],
        ((IDS[None], [0, 7]), "ids of shape"),
        ((IDS, [0, 7], torch.ones(6)), "weights of shape"),
        ((IDS, [0, 7], torch.ones(7)), "mode 'sum'"),
        ((IDS, [0, 7], torch.ones(7, requires_grad=True)), "mode 'sum'"),
    ]:
        with pytest.raises(ValueError, match=said):
            bag(*arguments)
    bags, learned = mneme.torch.EmbeddingBagCollection({"a": table}), torch.ones(7).requires_grad_()
    for arguments, said in [((IDS, [1], learned), "from 0"), ((IDS, [0], learned[1:]), "for each")]:
        with pytest.raises(ValueError, match=said):
            bags({"a": arguments})
    assert len(table) == 0


def test_a_table_takes_no_step_unless_backward_reaches_its_rows(create):
    tables = {name: create(init="constant:1") for name in "ab"}
    bags = mneme.torch.EmbeddingBagCollection(tables)
    sparse, weights = mneme.torch.Optimizer(bags, lr=1), torch.ones(1, requires_grad=True)
    loss = bags({"a": ([1], [0], weights), "b": [[1]]})["a"].sum()
    (gradient,) = torch.autograd.grad(loss, weights, create_graph=True)
    assert gradient == 4
    with pytest.raises(RuntimeError, match="derivative.*per_sample_weights"):
        gradient.backward(retain_graph=True)
    loss.backward()
    with pytest.raises(RuntimeError, match="a second time"):
        loss.backward()
    sparse.step()
    assert [table.pull([1])[0, 0] for table in tables.values()] == [0, 1]
    assert [own["step"] for own in sparse.state_dict()["state"].values()] == [1, 0]


@pytest.mark.parametrize("is_weighted", [False, True])
def test_each_table_of_a_collection_may_have_its_own_backward_pass(create, is_weighted):
    tables = {name: create(init="constant:1") for name in "ab"}
    bags = mneme.torch.EmbeddingBagCollection(tables)
    sparse, scale = mneme.torch.Optimizer(bags, lr=1), torch.ones(1, requires_grad=True)
    pooled = bags({name: ([1], [0], scale * scale if is_weighted else None) for name in tables})
    for output in pooled.values():
        output.sum().backward()
    sparse.step()
    assert [table.pull([1])[0, 0] for table in tables.values()] == [0, 0]
    assert scale.grad == (16 if is_weighted else None)


@pytest.mark.parametrize("weights", ["none", "fixed", "learned"])
def test_a_joined_collection_has_the_bits_of_the_concatenation(create, weights):
    def train(joined):
        torch.manual_seed(1)
        first, second = (create(dim=dim, init="constant:1") for dim in (5, 40))
        tables = {"a": first, "b": second, "c": first, "d": create(dim=1, init="constant:1")}
        modes = {"a": "sum", "b": "mean", "c": "mean", "d": "max"}
        bags = mneme.torch.EmbeddingBagCollection(tables, mode=modes, padding_idx=3, joined=joined)
        sparse = mneme.torch.Optimizer(bags, lr=1)
        scales = None if weights == "none" else torch.randn(7, requires_grad=weights == "learned")
        ids = torch.randint(10, (6, 4))
        features = {"a": (IDS, OFFSETS, scales), "b": ids.T, "c": ids[:4].int(), "d": ids[2:, 1:2]}
        for _ in range(3):
            pooled = bags(features) if joined else torch.cat(list(bags(features).values()), 1)
            pooled.backward(torch.randn(51, 4).T)
            sparse.step()
            yield pooled
        yield from map(rows_of, tables.values())
        yield from [scales.grad] if weights == "learned" else []

    assert all(map(torch.equal, list(train(True)), list(train(False))))


def test_joined_features_need_equally_many_bags(create):
    table = create(default=1)
    bags = mneme.torch.EmbeddingBagCollection(dict.fromkeys("ab", table), joined=True, freeze=True)
    assert bags(dict.fromkeys("ab", IDS[:0].view(0, 1))).shape == (0, 8)
    features = dict.fromkeys("ab", IDS[:6].view(3, 2))
    assert torch.equal(torch.export.export(bags, (features,)).module()(features), bags(features))
    with pytest.raises(ValueError, match="equally many bags.*'a': 1, 'b': 2"):
        bags({"a": [[1]], "b": [[1], [2]]})


@pytest.mark.parametrize("inputs", [(IDS, OFFSETS), (IDS[:6].view(2, 3), None)])
def test_batched_gradients_of_weights_equal_those_of_torch(create, inputs):
    rows, weights = torch.randn(10, 4), torch.randn(inputs[0].shape)
    rows[3] = 0
    options = {"freeze": False, "mode": "sum", "padding_idx": 3}
    local = nn.EmbeddingBag.from_pretrained(rows, **options)
    remote = mneme.torch.EmbeddingBag.from_pretrained(rows, create(), **options)
    jacobian = torch.autograd.functional.jacobian
    found = jacobian(lambda own: remote(*inputs, own), weights, vectorize=True)
    assert_close(found, jacobian(lambda own: local(*inputs, own), weights))


def test_the_learned_weight_of_an_id_that_is_left_out_may_be_nan(create):
    """A softmax over a history that has only padding gives such weights."""
    rows, table = torch.randn(10, 4), create(kind="dense", rows=10)
    options = {"freeze": False, "mode": "sum", "padding_idx": 3, "include_last_offset": True}
    local = nn.EmbeddingBag.from_pretrained(rows.clone(), **options)
    remote = mneme.torch.EmbeddingBag.from_pretrained(rows, table, **options)
    ids, offsets = torch.tensor([1, 2, 3, 3, 5]), torch.tensor([0, 2, 4])
    weights = [torch.tensor([1, 2, *[torch.nan] * 3], requires_grad=True) for _ in range(2)]
    outputs = [local(ids[:4], offsets, weights[0][:4]), remote(ids, offsets, weights[1])]
    step_both(local, remote, outputs)
    assert_close(rows_of(table), local.weight.data, atol=1e-6, rtol=0)
    assert_close(weights[1].grad, weights[0].grad)


@pytest.mark.parametrize("shape", [(0, 3), (2, 0), (2, 3)])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_an_attached_bag_trains_its_rows_and_learned_weights(attach, shape, dtype):
    def step(bag):
        weights = torch.full(ids.shape, 0.5, dtype=dtype, requires_grad=True)
        (pooled := bag(ids, offsets, weights)).sum().backward()
        assert bag.weight.grad.dtype == dtype
        torch.optim.SGD(bag.parameters(), 1).step()
        return pooled, weights.grad, bag.weight.detach().clone()

    rows, options = torch.arange(40, dtype=dtype).view(10, 4), {"mode": "sum", "padding_idx": 3}
    plain = nn.EmbeddingBag.from_pretrained(rows, freeze=False, **options)
    ids, offsets = IDS[: shape[0] * shape[1]], torch.arange(shape[0]) * shape[1]
    assert_close(step(attach(copy.deepcopy(plain))), step(plain))


def test_the_tensors_of_a_lookup_stay_resizable(create):
    bag = mneme.torch.EmbeddingBag(create(), mode="sum", freeze=True)
    weights, gradient = torch.ones(7, requires_grad=True), torch.ones(4, 4)
    pooled = bag(IDS, OFFSETS, weights)
    pooled.backward(gradient)
    tensors = pooled, gradient, weights, weights.grad
    assert [own.untyped_storage().resizable() for own in tensors] == [True] * 4


@pytest.mark.filterwarnings("ignore:There is a performance drop")
def test_string_ids_take_vmap_and_lose_no_tangent(create):
    table, ids = create(key_type="string", default=7), [["a", ""], ["a", "b"]]
    bag = mneme.torch.EmbeddingBag(table, mode="sum", padding_idx="").eval()
    for scaled in (lambda scale: bag(ids) * scale, lambda s: bag(ids, None, s.expand(2, 2))):
        assert torch.vmap(scaled)(torch.arange(2.0))[:, :, 0].tolist() == [[0, 0], [7, 14]]
    with forward_ad.dual_level(), pytest.raises(NotImplementedError, match="forward AD"):
        bag(ids, None, forward_ad.make_dual(torch.ones(2, 2), torch.ones(2, 2)))


def test_a_sealed_collection_opens_from_the_state_that_0_3_0_pickled(create):
    table = create(default=1)
    table.seal()
    bags = mneme.torch.EmbeddingBagCollection(dict.fromkeys("abc", table))
    del bags._pooling
    bags._groups = {bags.sources[0]: {"sum": ["a", "c"], "mean": ["b"]}}
    pooled = copy.deepcopy(bags)(dict.fromkeys("abc", [[1, 2]]))
    assert [(name, own[0, 0]) for name, own in pooled.items()] == [("a", 2), ("b", 1), ("c", 2)]


def test_a_module_opens_from_what_offload_of_0_7_0_pickled(create):
    table = create(default=1)
    table.seal()
    module = mneme.torch.Embedding(table)
    module._puller, module._shape = mneme.torch.lookup.Puller(), torch.Size([5, 4])
    old, new = (
        b"mneme.torch.modules\nEmbedding\n",
        b"mneme.torch.replacements\nOffloadedEmbedding\n",
    )
    assert old in (pickled := pickle.dumps(module, 2))
    assert pickle.loads(pickled.replace(old, new))([1]).tolist() == [[1] * 4]


def test_a_server_says_that_it_lacks_the_padding_row(create, caplog):
    (table := create()).push([1], [[1.0] * 4], mode="assign")
    for padding_idx in 0, 1:
        mneme.torch.Embedding(table, padding_idx=padding_idx, freeze=True)(IDS)
        assert ("reads as zeros" in caplog.text) == bool(padding_idx)


def test_only_training_creates_and_changes_rows(create):
    table = create(key_type="string", init="constant:1", default=7)
    words = mneme.torch.Embedding(table, padding_idx="")
    sparse = mneme.torch.Optimizer(words, lr=1)
    words([["a", "b"], ["a", ""]]).sum().backward()
    sparse.step()
    for module in (words.eval(), mneme.torch.Embedding(table, padding_idx="", freeze=True)):
        rows = module(["a", "b", "new", ""])
        assert rows[:, 0].tolist() == [-1, 0, 7, 0] and not rows.requires_grad
    assert len(table) == 2
    table.seal()
    sealed = copy.deepcopy(mneme.torch.Embedding(table).to(torch.bfloat16))
    assert_close(sealed(["a", "new"])[:, 0], torch.tensor([-1, 7], dtype=torch.bfloat16))
    assert sealed.state_dict() == {}


def test_inference_mode_creates_no_rows(create):
    module = mneme.torch.Embedding(create(init="constant:1", default=7))
    with torch.inference_mode():
        module.prefetch([1])
        assert [module([key])[0, 0] for key in (1, 2)] == [7, 7]
    assert len(module.table) == 0


def test_both_passes_of_reentrant_checkpointing_read_the_same_new_rows(create):
    from torch.utils.checkpoint import checkpoint

    module = mneme.torch.Embedding(create(init="constant:1", default=7))
    sparse, scale = mneme.torch.Optimizer(module, lr=1), torch.ones((), requires_grad=True)
    loss = checkpoint(lambda scale: module([1]).sum() * scale, scale, use_reentrant=True)
    loss.backward()
    sparse.step()
    assert loss == scale.grad == 4 and not module.table.pull([1]).any()


@pytest.mark.parametrize("kind", [mneme.torch.Embedding, mneme.torch.EmbeddingBag])
def test_sizes_and_weight_are_refused_with_a_remedy(create, kind):
    for call in (lambda: kind(12, 4), lambda: kind(num_embeddings=12, embedding_dim=4)):
        with pytest.raises(TypeError, match="not sizes: give it client.create_table"):
            call()
    with pytest.raises(AttributeError, match=r"has no weight.*table\.pull"):
        kind(create()).weight.sum()


def test_an_empty_batch_takes_no_step(create):
    bag = mneme.torch.EmbeddingBag(create(), mode="sum")
    sparse = mneme.torch.Optimizer(bag)
    pooled = bag(IDS[:0], torch.tensor([0, 0]))
    assert_close(pooled, torch.zeros(2, 4))
    pooled.sum().backward()
    sparse.step()
    assert len(bag.table) == 0


def test_ids_without_any_offset_give_no_rows(create):
    pooled = mneme.torch.EmbeddingBag(create(), mode="sum")(IDS, OFFSETS[:0])
    assert pooled.shape == (0, 4)


def test_bad_arguments_are_named(create):
    from torch.distributed.checkpoint.state_dict import get_model_state_dict

    model = nn.Sequential(mneme.torch.Embedding(create()), nn.Linear(4, 1))
    for call in (
        model.state_dict,
        lambda: copy.deepcopy(model),
        lambda: pickle.dumps(model),
        lambda: torch.save(model, io.BytesIO()),
        lambda: get_model_state_dict(model),
        lambda: copy.deepcopy(mneme.torch.Optimizer(mneme.torch.Embedding(create()))),
    ):
        with pytest.raises(RuntimeError, match=r"call mneme\.torch\.save"):
            call()
    assert list(mneme.torch.dense_state_dict(model)) == ["1.weight", "1.bias"]
    with pytest.raises(RuntimeError, match="from_pretrained"):
        model.load_state_dict({"0.weight": torch.zeros(10, 4)}, strict=False)
    with pytest.warns(UserWarning, match="is not trained"):
        model(IDS).sum().backward()
    with pytest.raises(TypeError, match="not its parameters"):
        mneme.torch.Optimizer(model.parameters())
    with pytest.raises(TypeError, match="integers"):
        model(IDS.float())
    with pytest.raises(ValueError, match="has no optimizer"):
        mneme.torch.Optimizer(mneme.torch.Embedding(create(optimizer=None)))
    with pytest.raises(ValueError, match="does not fit"):
        mneme.torch.Embedding.from_pretrained(torch.zeros(3, 5), create())


@pytest.mark.parametrize(
    "dtype", [torch.float32, torch.bfloat16, torch.float8_e4m3fn, torch.float8_e5m2]
)
def test_tensors_go_in_and_out(create, dtype):
    table, keys = create(dtype=dtype), torch.tensor([5, 0, -1])[::2]
    values, out = torch.randn(4, 2).to(dtype).T, torch.empty(2, 4, dtype=dtype)
    table.push(keys, values, mode="assign")
    assert table.pull(keys, out=out) is out
    later = table.pull_async(keys, out=torch.empty_like(out)).result()
    for rows in (out, later, mneme.torch.as_tensor(table.pull(keys))):
        assert rows.dtype == dtype and torch.equal(rows.float(), values.float())
    with pytest.raises(TypeError, match="detach"):
        table.push(keys, torch.ones(2, 4, requires_grad=True))
    with pytest.raises(mneme.InvalidError, match="contiguous"):
        table.pull(keys, out=values)


def test_a_pull_into_a_tensor_that_backward_needs_is_noticed(create):
    table, rows = create(), torch.empty(1, 4)
    output = nn.Linear(4, 1)(table.pull([1], out=rows))
    table.pull([2], out=rows)
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        output.backward()


def test_planes_go_in_and_out(create):
    table = create(planes=[("data", "f8e4m3", 3), ("scale", "bf16", 1)], options={"lr": 1})
    planes = {
        "data": torch.ones(1, 3).to(torch.float8_e4m3fn),
        "scale": torch.ones(1, 1).bfloat16(),
    }
    table.push([1], planes, mode="assign")
    table.push([2], table.pull([1], out=torch.empty(1, 5, dtype=torch.uint8)), mode="assign")
    table.push([2], torch.tensor([[0.0, 1, 2, 3]]))
    pulled = mneme.torch.as_tensor(table.pull([2]))
    assert [own.float().tolist() for own in pulled.values()] == [[[1, 0, -1]], [[-2]]]
    assert mneme.torch.Embedding(table, freeze=True)([2]).tolist() == [[1, 0, -1, -2]]


@pytest.mark.filterwarnings("default")
def test_a_language_model_gives_the_same_logits(create):
    """The soak run puts the whole vocabulary into the table, the short form 5,000 tokens."""
    import transformers

    name = "distilbert/distilgpt2"
    try:
        model = transformers.AutoModelForCausalLM.from_pretrained(name).eval()
        tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    except OSError as error:
        pytest.skip(f"{name} cannot be downloaded: {error}")
    tokens = tokenizer("The rows of this model are in a table.", return_tensors="pt")
    weights = model.get_input_embeddings().weight[: None if "MNEME_SOAK" in os.environ else 5000]
    tokens["input_ids"] %= len(weights)
    table = create(kind="dense", rows=len(weights), dim=weights.shape[1], optimizer=None)
    with torch.no_grad():
        wanted = model(**tokens).logits
        model.set_input_embeddings(mneme.torch.Embedding.from_pretrained(weights, table))
        assert torch.equal(model(**tokens).logits, wanted)


def test_a_module_gives_its_table_the_options_of_admission(create):
    table = create(init="zeros")
    module = mneme.torch.Embedding(table, admit_after=2, ttl="7d")
    optimizer = mneme.torch.Optimizer(module, lr=1)
    for ids, rows in [([7, 8, 8], 0), ([7, 9], 1)]:
        module(torch.tensor(ids)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        assert len(table) == rows
    assert table.pull([7, 8]).tolist() == [[-1] * 4, [0] * 4]
    with pytest.raises(TypeError, match="admit"):
        mneme.torch.Embedding(table, admit=2)
