"""The n-gram modules of vLLM and SGLang over a table, against the same modules with their rows."""

from __future__ import annotations

import functools
import os
import pathlib
import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import checkpoints
import mneme
import mneme.torch
import numpy as np
import pytest
import safetensors.torch
import torch
from mneme import engram
from nodes import Nodes
from ranks import Ranks

MIB = int(os.environ.get("MNEME_TABLE_MIB", 1024))
ENGINES = ["vllm", "sglang"]


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with Nodes(tmp_path_factory.mktemp("nodes"), 2, "dram:9GiB") as nodes:
        with open(nodes.config, "a") as config:
            config.write('path = "tcp"\n')
        yield nodes
    shutil.rmtree(nodes.folder)


@pytest.fixture(scope="module")
def cluster(nodes):
    with mneme.connect(nodes.config, deadline=60) as client:
        yield client


@pytest.fixture(scope="module")
def engines(nodes):
    """Starts each engine once. In vLLM the plug-in is on or off for a whole process."""
    with ExitStack() as stack:

        @functools.cache
        def started(engine, size, table):
            return Ranks(stack, engine, size, MNEME_CONFIG=nodes.config, MNEME_ENGRAM_TABLE=table)

        yield lambda engine, size=1, plain=False: started(engine, size, "" if plain else "any")


@pytest.fixture(scope="module")
def model(nodes, cluster):
    """The folder of a checkpoint, which is imported under the folder's name."""

    @functools.cache
    def imported(kind, mib=1):
        folder = checkpoints.write(nodes.folder / f"{kind}-{mib}", kind, mib)
        engram.import_checkpoint(cluster, folder.name, folder, nodes=1)
        return folder

    return imported


@pytest.fixture(scope="module")
def resident(engines):
    """A step's rows from an engine that holds them."""

    def rows(engine, folder, tokens):
        ranks = engines(engine, plain=True)
        ranks("load", folder)
        (found,) = ranks("step", tokens)
        assert found.any()
        return found

    return rows


def assert_serves(ranks, wanted):
    for rows in ranks("step", wanted.shape[1]):
        assert np.array_equal(rows, wanted)


@pytest.mark.parametrize("engine", ENGINES)
def test_the_engine_s_memory_does_not_grow_with_the_table(engines, model, engine):
    ranks, peaks = engines(engine), []
    for folder in (model("bf16"), model("bf16", MIB)):
        assert not any(ranks("load", folder, folder.name))
        for draw in range(200):
            ranks("step", 64, draw)
        peaks.append(ranks.peak_bytes())
    assert peaks[1] - peaks[0] < 0.05 * (MIB << 20)


@pytest.mark.parametrize(
    ("engine", "kind"),
    [*((e, kind) for e in ENGINES for kind in ("bf16", "fp8")), ("vllm", "nvfp4")],
)
def test_rows_equal_the_resident_ones_and_come_back_by_export(
    cluster, engines, model, resident, tmp_path, engine, kind
):
    folder = model(kind, MIB)
    wanted = resident(engine, folder, 2000)
    for size in (1, 2):
        engines(engine, size)("load", folder, folder.name)
        for tokens in (1, 2000, 256):
            assert_serves(engines(engine, size), wanted[:, :tokens])
    engram.export_checkpoint(cluster.table(folder.name), tmp_path, model=folder)
    assert np.array_equal(resident(engine, tmp_path, 2000), wanted)
    shutil.rmtree(tmp_path)


def test_torch_decodes_nvfp4_as_vllm_does(cluster, model, resident):
    folder = model("nvfp4")
    rows = mneme.torch.Engram(cluster.table(folder.name), 2)(checkpoints.tokens(53), last=50)
    assert np.array_equal(rows.flatten(1) * 0.5, resident("vllm", folder, 50)[0])


def altered(folder: pathlib.Path, to: pathlib.Path, change) -> pathlib.Path:
    """A copy of a checkpoint with the tensors that `change` makes of its own."""
    shutil.copy(folder / "config.json", to)
    tensors = change(safetensors.torch.load_file(folder / "model.safetensors"))
    safetensors.torch.save_file(tensors, to / "model.safetensors")
    return to


@pytest.mark.parametrize("engine", ENGINES)
def test_a_checkpoint_needs_no_shards_of_rows(engines, model, resident, tmp_path, engine):
    def change(tensors):
        whole = {f"{checkpoints.prefix(2)}.ngram_embedding.weight": torch.ones(9, 9)}
        return whole | {name: own for name, own in tensors.items() if ".shard_" not in name}

    folder = model("fp8")
    engines(engine)("load", altered(folder, tmp_path, change), folder.name)
    assert_serves(engines(engine), resident(engine, folder, 9))


@pytest.mark.parametrize("engine", ENGINES)
def test_a_table_of_another_model_is_refused(cluster, engines, model, tmp_path, name, engine):
    folder = model("bf16")

    def refused(says, folder=folder, table=folder.name, **changes):
        with pytest.raises(mneme.MnemeError, match=says):
            engines(engine)("load", folder, table, **changes)

    refused("nothing", table="nothing")
    refused("name an Engram table", table=cluster.create_table(name).name)
    refused("eos_token_id", eos_token_id=11)
    refused("ple_layer_ids", ple_layer_ids=[2])
    refused("ngram_vocab_size_base", table=model("fp8").name)
    refused("160 x bf16, the model needs 160 x f8e4m3", ple_embedding_dtype="float8_e4m3fn")
    cluster.publish(f"{name}.wide", source=folder.name, cast="f32")
    refused("--cast bf16", table=f"{name}.wide")
    other = {f"{checkpoints.prefix(11)}.layer_multipliers": torch.tensor([1, 3, 5, 7])}
    refused("layer_multipliers", altered(folder, tmp_path, lambda tensors: tensors | other))
    if engine == "sglang":
        refused("NVFP4", model("nvfp4"), model("nvfp4").name)
        refused("own rows", options={"load_rows": False, "verify": True})
    else:
        refused("would go unused", disk_offload=False)


def test_sglang_finds_fp8_rows_that_the_configuration_does_not_declare(engines, model, resident):
    folder = model("fp8")
    assert engines("sglang")("load", folder, folder.name, ple_embedding_dtype=None) == [0]
    assert_serves(engines("sglang"), resident("sglang", folder, 9))


def test_sglang_that_loads_its_rows_compares_or_uploads_them(cluster, engines, model, resident):
    folder, ranks = model("bf16"), engines("sglang", 2)
    for table in (folder.name, "own"):
        assert all(ranks("load", folder, table, {"verify": True}))
        assert_serves(ranks, resident("sglang", folder, 300))
    assert cluster.describe("own.layer1.rank1of2")["state"] == "sealed"


def test_sglang_breaks_its_graph_at_each_lookup_on_the_main_stream(engines, model):
    folder, ranks = model("bf16"), engines("sglang")
    ranks("load", folder, folder.name)
    assert ranks("breaks", offloads=False) == [2]
    with pytest.raises(mneme.InvalidError, match="--no-ple-offload-embedding"):
        ranks("breaks", offloads=True)


def test_naming_a_table_is_all_that_vllm_needs(engines):
    qwen4 = ("resolve", "Qwen4ExpForCausalLM", [2])
    assert engines("vllm", plain=True)(*qwen4) == [False]
    assert engines("vllm")(*qwen4) == engines("vllm")(*qwen4, cpu_offload=False) == [True]
    with pytest.raises(mneme.InvalidError, match="unused, because --engram-config"):
        engines("vllm")(*qwen4, peer_group_size=2, peer_group_store="file")
    with pytest.raises(mneme.InvalidError, match="unused, because LlamaForCausalLM"):
        engines("vllm")("resolve", "LlamaForCausalLM", [])


def test_a_vllm_without_an_overridden_method_does_not_start():
    code = """if True:
        from vllm.models.qwen4_exp.nvidia import ngram_embedding
        from vllm.plugins import load_general_plugins
        del ngram_embedding.Qwen4ExpPLEDiskOffloadEmbedding.accept_checkpoint_shard
        load_general_plugins()"""
    variables = os.environ | {"MNEME_ENGRAM_TABLE": "t", "VLLM_TARGET_DEVICE": "cpu"}
    ran = subprocess.run([sys.executable, "-c", code], env=variables, capture_output=True)
    assert ran.returncode and b"'accept_checkpoint_shard'): install vLLM" in ran.stderr


@pytest.mark.parametrize("engine", ENGINES)
def test_no_step_fails_in_a_publish_a_rollback_or_the_death_of_a_node(
    nodes, cluster, engines, model, resident, name, engine
):
    folders = model("bf16", MIB), checkpoints.write(nodes.folder / name, "bf16", MIB, draw=1)
    first, second = (resident(engine, folder, 16) for folder in folders)
    engram.import_checkpoint(cluster, name, folders[0], create=True, replicas=2, nodes=1)
    ranks = engines(engine)
    ranks("load", folders[0], name)

    def steps_during(wanted, event, *arguments):
        with ThreadPoolExecutor() as pool:
            running, until = pool.submit(event, *arguments), time.monotonic() + 300
            while True:
                has_ended, (rows,) = running.done(), ranks("step", 16)
                assert np.all((rows == first).all((1, 2)) | (rows == second).all((1, 2)))
                if has_ended and np.array_equal(rows, wanted):
                    return running.result()
                assert time.monotonic() < until, running

    steps_during(second, engram.import_checkpoint, cluster, name, folders[1])
    steps_during(first, cluster.table(name).rollback)
    if engine == "vllm":
        for wanted in (first, second):
            assert np.array_equal(ranks("step_across_a_rollback", 16)[0], wanted)
    # The engine reads from one of the two.
    for node in ("n0", "n1"):
        steps_during(first, nodes.kill, node)
        steps_during(first, nodes.start, node)
        steps_during(first, cluster.cluster.wait)
    cluster.drop(name)
