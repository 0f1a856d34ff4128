"""Lightning, accelerate and transformers' `Trainer`, with and without tables."""

from __future__ import annotations

import os
import subprocess
import sys

import lightning
import mneme.accelerate
import mneme.lightning
import mneme.torch
import mneme.transformers
import pytest
import runs
import torch
import transformers
from torch.testing import assert_close


def test_mneme_torch_imports_no_framework():
    frameworks = {"accelerate", "lightning", "torchrec", "transformers"}
    code = f"import sys, mneme.torch; assert not {frameworks} & set(sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_lightning(cluster, tmp_path):
    last, best = runs.compare(runs.in_lightning, cluster, tmp_path)
    assert not torch.equal(last["user.weight"], best["user.weight"])
    folder = tmp_path / "mneme"
    assert [path.name for path in folder.glob("epoch*.mneme")] == ["epoch=1.ckpt.mneme"]
    (folder / "link.ckpt").symlink_to("epoch=1.ckpt")
    replace = runs.with_tables(cluster, "loaded")
    with pytest.raises(RuntimeError, match=r"call mneme\.lightning\.load"):
        runs.Model.load_from_checkpoint(folder / "link.ckpt", strict=False, replace=replace)
    model = runs.Model(replace, seed=2)
    mneme.lightning.load(model, folder / "link.ckpt")
    assert_close(runs.weights(model), best, atol=0, rtol=0)
    with pytest.raises(RuntimeError, match=r"mneme\.lightning\.Tables"):
        model.state_dict()
    for module in (model.user, model.items):
        module.table.seal()
    served = runs.Model.load_from_checkpoint(folder / "link.ckpt", replace=replace)
    assert_close(runs.weights(served), best, atol=0, rtol=0)


@pytest.mark.parametrize("case", ["value", "overflow"])
def test_lightning_clips_by_value_and_skips_overflows(cluster, tmp_path, case):
    def run(replace, folder):
        if case == "value":
            return runs.in_lightning(replace, folder, gradient_clip_algorithm="value")
        scaler = torch.amp.GradScaler("cpu", init_scale=2.0**20)
        precision = lightning.pytorch.plugins.MixedPrecision("16-mixed", "cpu", scaler)
        found = runs.in_lightning(replace, folder, plugins=[precision])
        assert 2**5 < scaler.get_scale() < 2**20
        return found

    found = run(runs.with_tables(cluster, case), tmp_path / "mneme")
    assert_close(found, run(None, tmp_path / "torch"), atol=1e-5, rtol=0)


def test_lightning_replaces_a_checkpoint_and_leaves_that_of_a_link(cluster, tmp_path):
    model = runs.Model(runs.with_tables(cluster, "replaced"))
    trainer = lightning.Trainer(
        callbacks=[mneme.lightning.Tables()], max_steps=1, logger=False, enable_checkpointing=False
    )
    trainer.fit(model, torch.utils.data.DataLoader(runs.IDS, 2))
    for weights_only in (False, True):
        trainer.save_checkpoint(tmp_path / "x.ckpt", weights_only)
    (tmp_path / "link.ckpt").symlink_to("x.ckpt")
    trainer.save_checkpoint(tmp_path / "link.ckpt")
    trainer.strategy.remove_checkpoint(tmp_path / "link.ckpt")
    assert sorted(os.listdir(tmp_path)) == ["x.ckpt", "x.ckpt.mneme"]
    assert len(os.listdir(tmp_path / "x.ckpt.mneme")) == 1
    mneme.lightning.load(model, tmp_path / "x.ckpt")


def test_accelerate(cluster, tmp_path):
    runs.compare(runs.in_accelerate, cluster, tmp_path)
    kept = tmp_path.glob("mneme/checkpoints/*/mneme/tables")
    assert sorted(path.parents[1].name for path in kept) == ["checkpoint_2", "checkpoint_3"]


def test_trainer(cluster, tmp_path):
    last, best = runs.compare(runs.in_trainer, cluster, tmp_path)
    words = "bert.embeddings.word_embeddings.weight"
    assert not torch.equal(last[words], best[words])
    kept = tmp_path.glob("mneme/*/mneme/tables")
    assert sorted(path.parents[1].name for path in kept) == ["checkpoint-16", "checkpoint-8"]
    folder = tmp_path / "mneme/checkpoint-8"
    model = transformers.BertForSequenceClassification.from_pretrained(folder)
    runs.with_tables(cluster, "pretrained")(model)
    mneme.torch.load(model, folder / "mneme")
    assert_close(runs.weights(model), best, atol=0, rtol=0)

    dense = runs.adagrad(model)
    given = dense, torch.optim.lr_scheduler.ExponentialLR(dense, 0.9)
    arguments = transformers.TrainingArguments(str(tmp_path), use_cpu=True, report_to=[])
    with pytest.raises(ValueError, match="would not set the tables' rate"):
        mneme.transformers.Trainer(model, arguments, optimizers=given).create_optimizer()
    with pytest.warns(UserWarning, match="trains with adagrad .* with AdamW"):
        mneme.transformers.Trainer(model, arguments).create_optimizer()


def test_two_ranks_in_each_framework(cluster, tmp_path):
    command = [sys.executable, runs.__file__, cluster.config]
    environment = {**os.environ, "GLOO_SOCKET_IFNAME": "lo"}
    ranks = [subprocess.Popen([*command, rank, tmp_path], env=environment) for rank in "01"]
    try:
        assert [rank.wait(300) for rank in ranks] == [0, 0]
    finally:
        for rank in ranks:
            rank.kill()
            rank.wait()


@pytest.mark.parametrize("framework", ["lightning", "accelerate", "transformers"])
def test_a_checkpoint_from_before_an_erasure_needs_its_keys(cluster, tmp_path, framework):
    model = runs.Model(runs.with_tables(cluster, tmp_path.name))
    users, file = model.user.table, tmp_path / "saved.ckpt"

    def adapter(**options):
        """Its functions that save and load."""
        if framework == "accelerate":
            accelerator = mneme.accelerate.Accelerator(cpu=True, **options)
            accelerator.prepare(model, torch.nn.Linear(1, 1))
            return lambda: accelerator.save_state(file), lambda: accelerator.load_state(file)
        if framework == "transformers":
            arguments = transformers.TrainingArguments(str(tmp_path), use_cpu=True, report_to=[])
            own = mneme.transformers.Trainer(model, arguments, **options)
            return lambda: own.save_model(str(file)), lambda: own._load_from_checkpoint(str(file))
        tables = mneme.lightning.Tables(**options)
        trainer = lightning.Trainer(accelerator="cpu", callbacks=[tables], logger=False)
        data = torch.utils.data.DataLoader(runs.IDS, 16)
        trainer.validate(model, data, verbose=False)
        return lambda: trainer.save_checkpoint(file), lambda: trainer.validate(model, data, file)

    save, load = adapter()
    save()
    users.erase([3])
    wanted = users.pull([2, 3]).tolist()
    users.push([2], [[9] * 4], mode="assign")
    with pytest.raises(mneme.TableStateError, match="erased since"):
        load()
    _, load = adapter(erased_keys={users.name: [3]})
    load()
    assert users.pull([2, 3]).tolist() == wanted
    users.erase([2])
    with pytest.raises(mneme.TableStateError, match="after erased_keys was given"):
        load()
