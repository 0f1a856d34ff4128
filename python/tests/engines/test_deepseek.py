"""DeepSeek-V4.1's Engram modules of vLLM and SGLang over a table, against the checkpoint's rows."""

from __future__ import annotations

import functools
import json
import pathlib
from contextlib import ExitStack

import mneme
import numpy as np
import pytest
import safetensors.torch
import tokenizers
import torch
import transformers
from mneme import engram
from ranks import Ranks

ENGINES = ["vllm", "sglang"]
#: Two ranks get unequal parts of the 9 heads. The layers do not ascend.
LAYERS, HEADS, DIM, SIZE = [14, 1], 3, 64, 1000
PAD, IMAGE, PROMPT, STEPS = 2, 3, 7, 300
#: Compression makes one id of each word's two spellings.
WORDS = ["<s>", "</s>", "<pad>", "<image>", *(f"{w}{n}" for n in range(200) for w in "wW")]
VOCAB = 204


def write(folder: pathlib.Path, kind: str, draw: int = 0) -> pathlib.Path:
    """Writes the Engram tensors of a checkpoint, with random rows, and its tokenizer."""
    words = tokenizers.models.WordLevel({word: at for at, word in enumerate(WORDS)}, "<pad>")
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizers.Tokenizer(words))
    tokenizer.save_pretrained(folder)
    layers = engram.Geometry([SIZE] * 3, HEADS, LAYERS, PAD, VOCAB).numbers()["layers"]
    config = {
        "model_type": "deepseek_v41",
        "hidden_size": 8,
        "hc_mult": 1,
        "rms_norm_eps": 1e-6,
        "image_token_id": IMAGE,
        "engram_layer_ids": LAYERS,
        "engram_num_embeddings": [layer["rows"] for layer in layers],
        "engram_max_ngram_size": 4,
        "engram_vocab_size": SIZE,
        "engram_n_heads": HEADS,
        "engram_head_dim": DIM,
        "engram_pad_token_id": PAD,
        "engram_compressed_vocab_size": VOCAB,
        "quantization_config": {"engram_embed_quant": kind},
    }
    (folder / "config.json").write_text(json.dumps(config))
    random, tensors = torch.Generator().manual_seed(draw), {}
    for layer in layers:
        drawn = functools.partial(torch.randint, dtype=torch.uint8, generator=random)
        name, codes = f"layers.{layer['layer']}.engram.embed", drawn(256, (layer["rows"], DIM))
        codes[codes & 0x7F == 0x7F] = 0  # no NaN
        is_fp8 = kind == "fp8"
        codes = codes.view(torch.float8_e4m3fn) if is_fp8 else codes[:, ::2].contiguous()
        scales = drawn(100, 150, (layer["rows"], DIM // 32)).view(torch.float8_e8m0fnu)
        tensors |= {f"{name}.weight": codes, f"{name}.scale": scales}
    safetensors.torch.save_file(tensors, folder / "model.safetensors")
    return folder


def rows_in(folder: pathlib.Path, table: mneme.Table, texts: np.ndarray) -> np.ndarray:
    """The checkpoint's values at the row ids that mneme computes from the table's parameters."""
    tensors, values = safetensors.torch.load_file(folder / "model.safetensors"), []
    for layer in LAYERS:
        codes, scales = (tensors[f"layers.{layer}.engram.embed.{n}"] for n in ("weight", "scale"))
        if codes.dtype == torch.uint8:
            sizes = torch.tensor([0, 0.5, 1, 1.5, 2, 3, 4, 6])
            halves = torch.stack([codes % 16, codes // 16], -1).flatten(1)
            codes = torch.cat([sizes, -sizes])[halves.long()]
        exponents = scales.view(torch.uint8).int().repeat_interleave(32, 1) - 127
        values.append(np.ldexp(codes.float().numpy(), exponents.numpy()))
    compressed = engram.vocabulary(transformers.AutoTokenizer.from_pretrained(folder))
    tokens = np.where(texts == IMAGE, -1, compressed.astype(np.int64)[texts])
    return np.concatenate(values)[engram.Engram(table).row_ids(tokens)]


@pytest.fixture(scope="module")
def engines(cluster):
    """Starts each engine once. In vLLM the plug-in is on or off for a whole process."""
    with ExitStack() as stack:

        @functools.cache
        def started(engine, size, table):
            return Ranks(stack, f"{engine}_deepseek", size, MNEME_ENGRAM_TABLE=table)

        yield lambda engine, size=1, plain=False: started(
            engine, size, "any" if engine == "vllm" and not plain else ""
        )


@pytest.fixture(scope="module")
def model(cluster, tmp_path_factory):
    """The folder of a checkpoint, which is imported under the folder's name."""

    @functools.cache
    def imported(kind):
        folder = write(tmp_path_factory.mktemp(f"deepseek-{kind}"), kind)
        engram.import_checkpoint(cluster, folder.name, folder)
        return folder

    return imported


@pytest.mark.parametrize("kind", ["fp8", "mxfp4"])
@pytest.mark.parametrize("engine", ENGINES)
def test_each_step_gets_the_checkpoint_s_rows_and_no_table_is_allocated(
    cluster, engines, model, engine, kind
):
    folder = model(kind)
    texts = np.random.default_rng(0).integers(0, len(WORDS), (2, PROMPT + STEPS))
    texts[0, [2, 11]], texts[1, [4, 9]] = IMAGE, PAD
    wanted = rows_in(folder, cluster.table(folder.name), texts)
    for size, plain, length in (1, False, PROMPT + STEPS), (2, False, 20), (1, True, 20):
        ranks = engines(engine, size, plain)
        allocated = ranks("load", folder, "" if plain else folder.name)
        assert all(allocated) if plain else not any(allocated)
        for rows in ranks("generate", texts[:, :length], PROMPT):
            assert np.array_equal(rows, wanted[:, :, :length])


@pytest.mark.parametrize("engine", ENGINES)
def test_a_table_of_another_model_is_refused(cluster, engines, model, name, engine):
    folder = model("fp8")

    def refused(says, table=folder.name, **changes):
        with pytest.raises(mneme.MnemeError, match=says):
            engines(engine)("load", folder, table, **changes)

    refused("nothing", table="nothing")
    refused("name an Engram table", table=cluster.create_table(name).name)
    refused("32 x u8 . 2 x u8, the model needs 64 x f8e4m3", table=model("mxfp4").name)
    refused("the model needs 128 x f8e4m3", engram_head_dim=128)
    refused("engram_layer_ids", engram_layer_ids=[1, 14])
    for setting in ("compressed_vocab_size", "max_ngram_size", "n_heads", "vocab_size"):
        refused(f"in its engram_{setting}", **{f"engram_{setting}": 2})
    seeded = engram.Geometry([SIZE] * 3, HEADS, LAYERS, PAD, VOCAB, seed=1)
    names = {own: [f"layers.{n}.engram.embed.{own}" for n in LAYERS] for own in ("weight", "scale")}
    engram.import_checkpoint(
        cluster, f"{name}.1", folder, metadata=seeded, tensor=names["weight"], scale=names["scale"]
    )
    refused("hash multipliers", table=f"{name}.1")
    if engine == "sglang":
        refused("mneme engram import", options={"load_rows": True})
        refused("unknown options .'verify'", options={"verify": True})


def test_vllm_refuses_a_model_that_would_not_read_the_table(engines):
    deepseek = "configure", "DeepseekV41ForCausalLM"
    assert engines("vllm", plain=True)(*deepseek)[0]["dp_shared_memory"]
    for options in ({}, {"use_thp": True}):
        (chosen,) = engines("vllm")(*deepseek, **options)
        assert not (chosen["dp_shared_memory"] or chosen["use_thp"] or chosen["disk_offload"])
    with pytest.raises(mneme.InvalidError, match="unused, because --engram-config"):
        engines("vllm")(*deepseek, peer_group_size=2, peer_group_store="file")
    with pytest.raises(mneme.InvalidError, match="only on NVIDIA"):
        engines("vllm")(*deepseek, is_cuda=False)
    with pytest.raises(mneme.InvalidError, match="unused, because HYV4FlashForCausalLM"):
        engines("vllm")("configure", "HYV4FlashForCausalLM")


def test_sglang_warns_of_a_model_that_will_not_read_the_table(engines):
    def warnings(model_type, **settings):
        return "".join(engines("sglang")("warnings", model_type=model_type, **settings)[0])

    assert not warnings("deepseek_v41", engram_layer_ids=[1])
    assert not warnings("qwen4_exp_text", ple_layer_ids=[2])
    assert not warnings("llama", is_draft=True)
    assert "this llama model has no n-gram rows" in warnings("llama")
    assert "this hy_v4_flash_text model" in warnings("hy_v4_flash_text", engram_layer_ids=[1])
    assert "--enable-hi-engram" in warnings("deepseek_v41", engram_layer_ids=[1], is_enabled=False)
