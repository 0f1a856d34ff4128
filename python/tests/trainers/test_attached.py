"""Stock trainers with one added line, against the same runs in plain torch.

As a program it is a Lightning job that launches its second rank itself.
usage: test_attached.py CLIENT_TOML FOLDER PREFIX, where an empty PREFIX means plain torch
"""

from __future__ import annotations

import functools
import itertools
import os
import pathlib
import subprocess
import sys

import lightning
import mneme.lightning
import mneme.torch
import mneme.transformers
import numpy as np
import pytest
import runs
import torch
import transformers
from torch.testing import assert_close
from torch.utils.data import DataLoader

_numbers = itertools.count()


def plain(model, **_):
    pass


@pytest.fixture
def attach(cluster):
    prefix = f"stock{next(_numbers)}"
    return functools.partial(mneme.torch.attach, client=cluster, prefix=prefix, durability="memory")


@torch.no_grad()
def weights(model):
    named = model.named_parameters()
    return {name: own[torch.arange(len(own))] if own.dim() else own for name, own in named}


def in_lightning(attach, folder, resumes=False, adapts=False, **options):
    model = runs.Model(None, seed=int(resumes))
    attach(model)
    saver = lightning.pytorch.callbacks.ModelCheckpoint(folder, "{epoch}", save_top_k=-1)
    trainer = lightning.Trainer(
        accelerator="cpu",
        max_epochs=3,
        callbacks=[saver, *[mneme.lightning.Tables()] * adapts],
        gradient_clip_val=runs.CLIP,
        accumulate_grad_batches=2,
        logger=False,
        **options,
    )
    data = DataLoader(runs.IDS, 2)
    trainer.fit(model, data, data, ckpt_path=folder / "epoch=0.ckpt" if resumes else None)
    return weights(model)


def arguments(kind, folder, **options):
    defaults = {"use_cpu": True, "report_to": [], "per_device_train_batch_size": 4}
    return kind(str(folder), max_steps=6, save_steps=3, **defaults, **options)


def in_gemma(attach, folder, resumes=False, adapts=False):
    """Its output layer is tied to its first table, and the table for each layer is read by rows."""
    torch.manual_seed(int(resumes))
    config = transformers.Gemma3nTextConfig(
        vocab_size=runs.ROWS,
        vocab_size_per_layer_input=200,
        hidden_size=8,
        hidden_size_per_layer_input=4,
        intermediate_size=8,
        num_hidden_layers=2,
        num_attention_heads=2,
        num_key_value_heads=1,
        head_dim=4,
        num_kv_shared_layers=0,
        laurel_rank=2,
        activation_sparsity_pattern=[0.0, 0.0],
        layer_types=["sliding_attention", "full_attention"],
    )
    model = transformers.Gemma3nForCausalLM(config)
    attach(model)
    trainer = (mneme.transformers if adapts else transformers).Trainer(
        model,
        arguments(transformers.TrainingArguments, folder, max_grad_norm=runs.CLIP),
        train_dataset=[{"input_ids": ids, "labels": ids} for ids in runs.IDS],
        optimizers=(runs.adagrad(model), None),
    )
    trainer.train(str(folder / "checkpoint-3") if resumes else None)
    return weights(model)


def in_sentence_transformers(attach, folder, resumes=False, adapts=False):
    """It ends by loading the best checkpoint: the first, or the last in a run that may resume."""
    import datasets
    import pyarrow
    import sentence_transformers as library

    torch.manual_seed(int(resumes))
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *"abcdefghijklmnopqrst"]
    sizes = {"hidden_size": 8, "intermediate_size": 4, "initializer_range": 0.5}
    config = transformers.BertConfig(
        vocab_size=len(words), num_hidden_layers=1, num_attention_heads=1, **sizes
    )
    transformers.BertModel(config).save_pretrained(folder / "base")
    transformers.BertTokenizer({word: at for at, word in enumerate(words)}).save_pretrained(
        folder / "base"
    )
    model = library.SentenceTransformer(str(folder / "base"), device="cpu", local_files_only=True)
    attach(model)
    texts = [" ".join(words[5 + at] for at in ids) for ids in runs.IDS]
    columns = pyarrow.table({"one": texts, "other": texts[::-1], "score": [0.0, 1.0] * 8})
    data = datasets.Dataset(columns, fingerprint="texts")

    class Trainer(
        *[mneme.transformers.Trainer] * (adapts and attach is not plain),
        library.SentenceTransformerTrainer,
    ):
        def evaluate(self, *_, **__):
            return {"eval_loss": self.state.global_step * (1 if adapts else -1)}

    best = {"eval_strategy": "steps", "eval_steps": 3, "load_best_model_at_end": True}
    given = arguments(
        library.SentenceTransformerTrainingArguments, folder, max_grad_norm=runs.CLIP, **best
    )
    trainer = Trainer(model, given, data, data, optimizers=(runs.adagrad(model), None))
    trainer.train(str(folder / "checkpoint-3") if resumes else None)
    return runs.weights(model) | weights(model)


def in_pykeen(kind, attach, folder, resumes=False):
    from pykeen import models, training, triples

    facts = triples.TriplesFactory.from_labeled_triples(runs.IDS.numpy().astype(str))
    model = getattr(models, kind)(triples_factory=facts, embedding_dim=4, random_seed=1)
    attach(model)
    loop = training.SLCWATrainingLoop(
        model=model, triples_factory=facts, optimizer=runs.adagrad(model)
    )
    saving = {
        "checkpoint_directory": folder,
        "checkpoint_name": "last.pt",
        "checkpoint_frequency": 0,
    }
    loop.train(facts, num_epochs=4 if resumes else 2, batch_size=4, use_tqdm=False, **saving)
    return weights(model), model.predict_t(facts.mapped_triples[:, :2]).detach()


def in_recbole(attach, folder, resumes=False):
    from recbole import config, data, trainer, utils

    (folder / "shop").mkdir(parents=True, exist_ok=True)
    lines = [f"{user}\t{item}" for user in range(20) for item in range(user, 99, 7)]
    (folder / "shop/shop.inter").write_text("\n".join(["user_id:token\titem_id:token", *lines]))
    wanted = {"data_path": str(folder), "checkpoint_dir": str(folder), "use_gpu": False}
    wanted.update(epochs=4 if resumes else 2, learner="sgd", learning_rate=5, train_batch_size=32)
    settings = config.Config("BPR", "shop", config_dict=wanted)
    utils.init_seed(1, True)
    training, validation, test = data.data_preparation(settings, data.create_dataset(settings))
    model = utils.get_model("BPR")(settings, training._dataset)
    attach(model)
    stock = trainer.Trainer(settings, model)
    if resumes:
        stock.resume_checkpoint(next(folder.glob("*.pth")))
    stock.fit(training, validation)
    return weights(model), dict(stock.evaluate(test))


@pytest.fixture(autouse=True)
def surroundings(monkeypatch, tmp_path):
    """RecBole reads the command line, logs into the current folder, and predates NumPy 2."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", sys.argv[:1])
    monkeypatch.setenv("TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD", "1")
    monkeypatch.setenv("PYSTOW_HOME", str(tmp_path))
    monkeypatch.setattr(np, "float", float, raising=False)
    monkeypatch.setattr("recbole.config.Config.compatibility_settings", lambda _: None)


STOCK = {
    "lightning": in_lightning,
    "gemma": in_gemma,
    "sentence-transformers": in_sentence_transformers,
    "pykeen": functools.partial(in_pykeen, "TransE"),
    "pykeen, complex": functools.partial(in_pykeen, "ComplEx"),
    "recbole": in_recbole,
}
pytestmark = pytest.mark.filterwarnings("ignore:each step reads the whole")


@pytest.mark.parametrize("run", STOCK.values(), ids=STOCK)
def test_a_stock_trainer_equals_torch_and_resumes(attach, tmp_path, run):
    for resumes in (False, True):
        found = run(functools.partial(attach, overwrite=resumes), tmp_path / "mneme", resumes)
        assert_close(found, run(plain, tmp_path / "torch", resumes), atol=1e-5, rtol=0)


@pytest.mark.parametrize(
    ("run", "limit"), [(in_lightning, 100), (in_lightning, 1000), (in_gemma, 1000)]
)
def test_an_adapter_saves_tables_of_any_size(attach, tmp_path, run, limit):
    wanted = run(plain, tmp_path / "torch")
    for resumes in (False, True):
        found = run(
            functools.partial(attach, limit=limit), tmp_path / "mneme", resumes, adapts=True
        )
        assert_close(found, wanted, atol=1e-5, rtol=0)


def test_the_best_rows_come_with_the_best_dense_weights(attach, cluster, tmp_path):
    wanted = in_sentence_transformers(plain, tmp_path / "torch", adapts=True)
    for at, move in enumerate((attach, runs.with_tables(cluster, "best"))):
        assert_close(
            in_sentence_transformers(move, tmp_path / str(at), adapts=True),
            wanted,
            atol=1e-5,
            rtol=0,
        )


def test_the_adapter_names_the_settings_that_tables_lack(cluster, tmp_path):
    model = runs.Model(
        lambda own: runs.replace_embeddings(own, cluster, "w", optimizer="adamw", options={})
    )
    given = arguments(transformers.TrainingArguments, tmp_path, weight_decay=0.3, adam_beta2=0.9)
    with pytest.warns(UserWarning, match="beta2 .* weight_decay .* mneme.torch.attach"):
        mneme.transformers.Trainer(model, given).create_optimizer()


def test_lightning_launches_its_ranks_after_attach(cluster, tmp_path):
    cluster.create_table("launched.user", dim=1)
    environment = {**os.environ, "GLOO_SOCKET_IFNAME": "lo", "MASTER_ADDR": "127.0.0.1"}
    for name, prefix in (("torch", ""), ("mneme", "launched")):
        command = [sys.executable, __file__, cluster.config, tmp_path / name, prefix]
        subprocess.run(command, env=environment, check=True, timeout=300)
    assert_close(torch.load(tmp_path / "mneme/1.pt"), torch.load(tmp_path / "torch/1.pt"))


if __name__ == "__main__":
    config, folder, prefix = sys.argv[1:]
    move = functools.partial(
        mneme.torch.attach, client=mneme.connect(config), prefix=prefix, fresh=True
    )
    found = in_lightning(move if prefix else plain, pathlib.Path(folder), strategy="ddp", devices=2)
    torch.save(found, f"{folder}/{torch.distributed.get_rank()}.pt")
