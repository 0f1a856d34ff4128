"""Qwen4 models with their n-gram rows in a table, against the same models with their own."""

from __future__ import annotations

import copy
import itertools
import json
import pathlib
import runpy
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import mneme
import mneme.torch
import mneme.transformers
import numpy as np
import pytest
import safetensors.torch
import torch
import transformers
from mneme import engram
from mneme.transformers import create_table, from_config, from_pretrained

ROOT = pathlib.Path(__file__).parents[3]
EXAMPLE = ROOT / "python/examples/torch/engram_model.py"
Auto = transformers.AutoModelForCausalLM

#: 10 ends a text, and 0 is padding.
TOKENS = torch.tensor([[5, 9, 10, 7, 8, 10, 10, 3, 4], [0, 0, 0, 6, 5, 9, 2, 10, 1]])
_names = (f"qwen{number}" for number in itertools.count())


def config(**changes: Any) -> Any:
    settings = {
        "num_hidden_layers": 4,
        "layer_types": ["linear_attention"] * 3 + ["full_attention"],
        "ple_layer_ids": [2, 3],
        "ngram_vocab_size_base": 100,
        "split_ngram_parts": 13,
        "initializer_range": 0.2,
        "seed": 0,
    }
    return runpy.run_path(str(EXAMPLE))["small_config"](**{**settings, **changes})


def imported(cluster: mneme.Client, folder: pathlib.Path, **options: Any) -> mneme.Table:
    return cluster.table(engram.import_checkpoint(cluster, next(_names), folder, **options).table)


def owners(model: Any) -> list[Any]:
    return [own for own in model.modules() if hasattr(own, "ngram_embedding")]


def logits(model: Any, tokens: torch.Tensor = TOKENS, **options: Any) -> torch.Tensor:
    options |= {"max_new_tokens": 4, "output_logits": True, "return_dict_in_generate": True}
    return torch.stack(model.generate(tokens, attention_mask=tokens != 0, **options).logits)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> pathlib.Path:
    torch.manual_seed(0)
    folder = tmp_path_factory.mktemp("model")
    Auto.from_config(config()).save_pretrained(folder, max_shard_size="40KB")
    return folder


@pytest.fixture(scope="module")
def table(cluster: mneme.Embedded, folder: pathlib.Path) -> mneme.Table:
    return imported(cluster, folder)


def test_a_plain_lookup_has_the_rows_of_the_model(folder: pathlib.Path, table: mneme.Table) -> None:
    wanted = torch.stack([own(TOKENS, None) for own in owners(Auto.from_pretrained(folder))])
    assert torch.equal(torch.tensor(engram.Engram(table).lookup(TOKENS)).flatten(-2), wanted)


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"num_beams": 3},
        {"use_cache": False},
        {"cache_implementation": "static"},
        {"tokens": TOKENS[:1, :1]},
    ],
)
def test_generate_gives_equal_logits_from_prefetched_rows(
    folder: pathlib.Path, table: mneme.Table, options: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(engram.Engram, "lookup")
    model, report = from_pretrained(folder, table, output_loading_info=True)
    assert not any(report.values())
    assert torch.equal(logits(model, **options), logits(Auto.from_pretrained(folder), **options))


def test_a_step_keeps_its_rows_while_another_thread_takes_one(
    folder: pathlib.Path, table: mneme.Table, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(engram.Engram, "lookup")
    model = from_pretrained(folder, table)
    wanted = model(TOKENS).logits

    def between_layers(*_: Any) -> None:
        hook.remove()
        with ThreadPoolExecutor() as other:
            other.submit(model, TOKENS + 1).result()

    hook = owners(model)[0].register_forward_hook(between_layers)
    assert torch.equal(model(TOKENS).logits, wanted)


def test_a_copy_in_another_dtype_agrees(folder: pathlib.Path, table: mneme.Table) -> None:
    local, model = Auto.from_pretrained(folder), copy.deepcopy(from_pretrained(folder, table))
    assert torch.equal(logits(model.bfloat16()), logits(local.bfloat16()))


def test_packed_sequences_have_their_own_rows(folder: pathlib.Path, table: mneme.Table) -> None:
    """A whole model takes them only with kernels for GPUs."""
    local, own = owners(Auto.from_pretrained(folder))[0], owners(from_pretrained(folder, table))[0]
    tokens, seq_idx = torch.arange(20, 28)[None], torch.tensor([[0, 0, 0, 1, 2, 2, 2, 2]])
    wanted = torch.cat([local(text, None) for text in tokens.split([3, 1, 4], 1)], 1)
    assert torch.equal(own(tokens, None, seq_idx=seq_idx), wanted)


def test_a_model_gives_an_older_table_its_rule(
    cluster: mneme.Embedded, folder: pathlib.Path, table: mneme.Table
) -> None:
    """Multipliers that do not follow from the seed make a table without the rule."""
    older = imported(cluster, folder, metadata={**table.describe()["engram"], "seed": 1})
    assert "pad_ends_text" not in older.describe()
    assert torch.equal(logits(from_pretrained(folder, older)), logits(Auto.from_pretrained(folder)))


@pytest.mark.parametrize("model_type", ["qwen4_exp", "qwen4_moe"])
def test_a_model_with_vision_in_bf16(
    cluster: mneme.Embedded, tmp_path: pathlib.Path, model_type: str
) -> None:
    if model_type not in transformers.CONFIG_MAPPING:
        pytest.skip(f"transformers {transformers.__version__} has no {model_type}")
    text = config().to_dict()
    del text["model_type"]
    vision = {"depth": 1, "hidden_size": 16, "intermediate_size": 16, "num_heads": 2}
    whole = transformers.AutoConfig.for_model(
        model_type, text_config=text, vision_config={**vision, "out_hidden_size": 32}
    )
    with_vision = transformers.AutoModelForImageTextToText
    with_vision.from_config(whole, dtype=torch.bfloat16).save_pretrained(tmp_path)
    table = imported(cluster, tmp_path, optimizer="sgd")
    assert table.describe()["master"] == "f32"
    for model_class in (with_vision, Auto):
        model = from_pretrained(tmp_path, table, model_class=model_class)
        assert torch.equal(logits(model), logits(model_class.from_pretrained(tmp_path)))


def test_fp8_rows_get_the_factor_of_their_checkpoint(
    cluster: mneme.Embedded, table: mneme.Table, tmp_path: pathlib.Path
) -> None:
    Auto.from_config(config()).save_pretrained(tmp_path)
    tensors = safetensors.torch.load((tmp_path / "model.safetensors").read_bytes())
    for name in [name for name in tensors if ".shard_" in name]:
        tensors[name] = (tensors[name] * 8).to(torch.float8_e4m3fn)
        tensors[name.split(".shard_")[0] + ".weight_scale"] = torch.tensor([0.125])
    safetensors.torch.save_file(tensors, tmp_path / "model.safetensors")
    saved = json.loads((tmp_path / "config.json").read_text())
    saved["quantization_config"] = {
        "quant_method": "fp8",
        "modules_to_convert": ["ngram_embedding"],
    }
    (tmp_path / "config.json").write_text(json.dumps(saved))
    with pytest.warns(UserWarning, match="weight_scale"):
        codes = imported(cluster, tmp_path)
    wanted = mneme.torch.Engram(codes, 2)(TOKENS).flatten(-2) / 8
    model = from_pretrained(tmp_path, codes)
    # transformers cannot write dequantized experts in their original format.
    mneme.transformers.save_pretrained(model, tmp_path / "dense", save_original_format=False)
    for own in (model, from_pretrained(tmp_path / "dense", codes)):
        assert torch.equal(owners(own)[0](TOKENS, None), wanted)
    with pytest.warns(UserWarning, match="no factor"):
        from_config(config(), codes)
    with pytest.raises(mneme.InvalidError, match="quantization_config"):
        from_pretrained(tmp_path, table)


def test_no_tensor_of_rows_is_ever_made(cluster: mneme.Embedded, tmp_path: pathlib.Path) -> None:
    large = config(ngram_vocab_size_base=100_000, ple_layer_ids=[2], tie_word_embeddings=True)
    Auto.from_config(large).save_pretrained(tmp_path)
    table = imported(cluster, tmp_path)

    def peak_bytes() -> int:
        return (
            int(pathlib.Path("/proc/self/status").read_text().split("VmHWM:")[1].split()[0]) << 10
        )

    for load, source in ((from_pretrained, tmp_path), (from_config, large)):
        pathlib.Path("/proc/self/clear_refs").write_text("5")  # resets the peak
        before = peak_bytes()
        model = load(source, table)
        assert peak_bytes() - before < len(table) * table.dim * 4 / 2
        assert model.lm_head.weight is model.model.embed_tokens.weight
        assert logits(model).isfinite().all()


@pytest.mark.parametrize("recomputes", [False, True])
def test_training_takes_the_steps_of_the_local_model(
    cluster: mneme.Embedded, folder: pathlib.Path, recomputes: bool
) -> None:
    table = imported(cluster, folder, optimizer="sgd", options={"lr": 0.1})
    local, model = Auto.from_pretrained(folder), from_pretrained(folder, table)
    if recomputes:
        model.gradient_checkpointing_enable()
    optimizers = [torch.optim.SGD(own.parameters(), lr=0.1) for own in (local, model)]
    optimizers.append(mneme.torch.Optimizer(model))
    for _ in range(2):
        for own in (local, model):
            own.train()(TOKENS, labels=TOKENS, use_cache=False).loss.backward()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
    wanted = [own.ngram_embedding.weight[: own.total_vocab_size] for own in owners(local)]
    torch.testing.assert_close(torch.tensor(table.pull(np.arange(len(table)))), torch.cat(wanted))


def test_the_trainer_trains_and_saves_the_rows(
    cluster: mneme.Embedded, tmp_path: pathlib.Path
) -> None:
    table = create_table(cluster, next(_names), config(), optimizer="adamw")
    model, before = from_config(config(), table), engram.Engram(table).lookup(TOKENS)
    arguments = transformers.TrainingArguments(str(tmp_path), max_steps=2, use_cpu=True)
    data = [{"input_ids": text, "labels": text} for text in TOKENS]
    mneme.transformers.Trainer(model, arguments, train_dataset=data).train()
    assert (engram.Engram(table).lookup(TOKENS) != before).any()
    other = create_table(cluster, next(_names), config(), optimizer="adamw")
    loaded = from_pretrained(tmp_path / "checkpoint-2", other)
    mneme.torch.load(loaded, tmp_path / "checkpoint-2/mneme")
    assert torch.equal(logits(loaded), logits(model.eval()))
    with pytest.raises(mneme.InvalidError, match="saved with its rows"):
        imported(cluster, tmp_path / "checkpoint-2")


@pytest.mark.parametrize(
    "change",
    [
        {"seed": 1},
        {"eos_token_id": 11},
        {"ple_layer_ids": [2]},
        {"ple_embed_dim": 48},
        {"ngram_vocab_size_base": 200},
    ],
)
def test_the_table_of_another_model_is_refused(
    cluster: mneme.Embedded, folder: pathlib.Path, change: Any
) -> None:
    with pytest.raises(mneme.InvalidError, match=f"in its {next(iter(change))}"):
        from_pretrained(folder, create_table(cluster, next(_names), config(**change), shards=1))


def test_no_save_deletes_the_rows_of_a_checkpoint(
    folder: pathlib.Path, table: mneme.Table, tmp_path: pathlib.Path
) -> None:
    own = shutil.copytree(folder, tmp_path / "own")
    model = from_pretrained(own, table)
    for save in (model.save_pretrained, lambda to: mneme.transformers.save_pretrained(model, to)):
        with pytest.raises(mneme.InvalidError, match="another folder"):
            save(own)
        save(tmp_path / "dense")
    assert torch.equal(logits(Auto.from_pretrained(own)), logits(model))


def test_an_exported_checkpoint_loads_without_mneme(
    folder: pathlib.Path, table: mneme.Table, tmp_path: pathlib.Path
) -> None:
    model = from_pretrained(folder, table)
    mneme.transformers.save_pretrained(model, tmp_path / "dense")
    engram.export_checkpoint(table, tmp_path / "dense")
    engram.export_checkpoint(table, tmp_path / "copy", model=folder)
    for exported in (tmp_path / "dense", tmp_path / "copy"):
        assert torch.equal(logits(Auto.from_pretrained(exported)), logits(model))


def test_bad_arguments_are_named(
    cluster: mneme.Embedded, folder: pathlib.Path, table: mneme.Table
) -> None:
    with pytest.raises(TypeError, match=r"client\.table"):
        from_pretrained(folder, table.name)
    with pytest.raises(mneme.InvalidError, match="no multipliers"):
        from_pretrained(folder, cluster.create_table(next(_names), dim=16))
    with pytest.raises(mneme.TableStateError, match="no rows yet"):
        from_pretrained(folder, imported(cluster, folder, no_publish=True))
    with pytest.raises(mneme.InvalidError, match="no n-gram rows"):
        from_config(config(ple_layer_ids=[]), table)


def test_the_example_prints_what_its_page_shows() -> None:
    ran = subprocess.run(
        [sys.executable, EXAMPLE], capture_output=True, text=True, timeout=600, check=False
    )
    assert ran.returncode == 0 and "UserWarning: table" not in ran.stderr, ran.stderr
    assert f"```text\n{ran.stdout}```" in (ROOT / "docs/engram-models.md").read_text()
