"""A small Qwen4 model on a GPU with its n-gram rows in a table, against the model with its own."""

from __future__ import annotations

from torch_devices import assert_same, no_wait, torch  # isort: skip

import contextlib
import copy
import pathlib
import runpy
from unittest import mock

import mneme
import pytest
from mneme import engram

transformers = pytest.importorskip("transformers")

import mneme.transformers  # noqa: E402

EXAMPLE = pathlib.Path(__file__).parents[2] / "examples/torch/engram_model.py"
Auto = transformers.AutoModelForCausalLM

#: The CPU, on which the stand-in's operators run, lacks one that the default experts use on a GPU.
OPTIONS = {"experts_implementation": "eager"}

#: 10 ends a text, and 0 is padding.
TOKENS = torch.tensor([[5, 9, 10, 7, 8], [0, 0, 6, 10, 1]])

# torch and transformers warn of their own code.
pytestmark = pytest.mark.filterwarnings("ignore")


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    torch.manual_seed(0)
    config = runpy.run_path(str(EXAMPLE))["small_config"](
        num_hidden_layers=3,
        layer_types=["linear_attention"] * 2 + ["full_attention"],
        ple_layer_ids=[1, 2],
        ngram_vocab_size_base=100,
        initializer_range=0.2,
    )
    folder = tmp_path_factory.mktemp("model")
    Auto.from_config(config).save_pretrained(folder)
    return folder


@pytest.fixture(scope="module")
def table(cluster, folder):
    return cluster.table(engram.import_checkpoint(cluster, "qwen4", folder).table)


@pytest.fixture
def model(folder, table):
    return mneme.transformers.from_pretrained(folder, table, **OPTIONS).cuda()


def generate(model, tokens=TOKENS, **options):
    tokens = tokens.cuda()
    return model.generate(tokens, attention_mask=tokens != 0, max_new_tokens=3, **options)


def logits(model):
    return torch.stack(generate(model, output_logits=True, return_dict_in_generate=True).logits)


def owners(model):
    return [own for own in model.modules() if hasattr(own, "ngram_embedding")]


def test_generate_gives_equal_logits_with_one_lookup_for_each_step(folder, model):
    wanted = logits(Auto.from_pretrained(folder, **OPTIONS).cuda())
    assert_same(logits(model), wanted)
    (lookup,) = owners(model)[0].ngram_embedding.engram._lookups._all
    before = lookup.stats()["lookups"]
    with torch.inference_mode():
        assert_same(logits(model), wanted)
    assert lookup.stats()["lookups"] - before == len(wanted)
    assert_same(logits(copy.deepcopy(model.cpu()).cuda()), wanted)


def test_the_rows_of_a_step_need_no_wait(folder, model):
    """The second layer is on the last GPU."""
    tokens, rows = TOKENS.cuda(), owners(model)[0].ngram_embedding
    given = tokens, tokens.cuda(torch.cuda.device_count() - 1)
    model(tokens)
    with no_wait():
        rows.prefetch(None, (), {"ple_input_ids": tokens})
        found = [own(ids, None) for own, ids in zip(owners(model), given)]
    assert [own.device for own in found] == [own.device for own in given]
    for own, local in zip(found, owners(Auto.from_pretrained(folder, **OPTIONS))):
        assert_same(own, local(TOKENS, None).detach())


def test_a_step_that_raises_leaves_no_rows_for_the_next(folder, model):
    local = owners(Auto.from_pretrained(folder, **OPTIONS))[1]
    with owners(model)[0].register_forward_hook(lambda *_: 1 / 0), pytest.raises(ZeroDivisionError):
        model(TOKENS.cuda())
    assert_same(owners(model)[1](TOKENS.cuda() + 1, None), local(TOKENS + 1, None).detach())


@pytest.mark.parametrize("is_taken", [False, True])
def test_no_token_comes_from_failed_rows(model, is_taken):
    """The third and last step fails. Another thread's call may take the error."""
    steps, streamer = [], mock.Mock()

    def spoil(_, arguments, options):
        steps.append(None)
        wrong = options["ple_input_ids"] + 1000 * (len(steps) == 3)
        return arguments, options | {"ple_input_ids": wrong}

    def take_error(*_):
        torch.cuda.synchronize()
        with contextlib.suppress(mneme.InvalidError):
            owners(model)[0].ngram_embedding.engram.check()

    model.model.layers[0].register_forward_pre_hook(spoil, with_kwargs=True, prepend=True)
    if is_taken:
        model.model.layers[0].register_forward_hook(take_error)
    with pytest.raises(mneme.MnemeError, match="another thread" if is_taken else "vocabulary"):
        generate(model, TOKENS[:1], streamer=streamer, do_sample=True, min_new_tokens=3)
    assert streamer.put.call_count == 3, "the prompt and two tokens"
    assert not logits(model).isnan().any()
