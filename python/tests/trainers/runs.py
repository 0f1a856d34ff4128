"""A training in each framework, with or without tables. As a program it is one of two ranks.

usage: runs.py CLIENT_TOML RANK FOLDER

Each run returns its last weights. It takes a function that gives its model tables, or `None`, the
folder of its checkpoints, and whether it resumes from the checkpoint in its middle.
"""

from __future__ import annotations

import functools
import os
import pathlib
import sys
import warnings

import accelerate
import lightning
import mneme.accelerate
import mneme.lightning
import mneme.torch
import mneme.transformers
import numpy as np
import torch
import transformers
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import distributed, nn
from torch.testing import assert_close
from torch.utils.data import DataLoader

ROWS, CLIP, LR = 20, 0.05, 0.1
IDS = torch.randint(ROWS, (16, 3), generator=torch.Generator().manual_seed(0))


def replace_embeddings(model, client, prefix, **options):
    """Puts modules of mneme in the place of a model's embeddings. A new table gets their rows."""
    options = {"options": {"acc0": 0.1}, **options, "durability": "memory", "exist_ok": True}
    is_first = not distributed.is_initialized() or distributed.get_rank() == 0
    for name, old in list(model.named_modules()):
        if isinstance(old, (nn.Embedding, nn.EmbeddingBag)):
            (rows, dim), table = old.weight.shape, f"{prefix}.{name}"
            is_new = table not in [own["name"] for own in client.list()]
            if distributed.is_initialized():
                distributed.barrier()
            table = client.create_table(table, "dense", rows=rows, dim=dim, **options)
            if is_first and is_new:
                table.push(range(rows), old.weight.detach(), mode="assign")
            kind = getattr(mneme.torch, type(old).__name__)
            model.set_submodule(name, kind(table, padding_idx=old.padding_idx))
    if distributed.is_initialized():
        distributed.barrier()


def with_tables(client, prefix):
    return functools.partial(replace_embeddings, client=client, prefix=prefix)


def adagrad(model):
    return torch.optim.Adagrad(model.parameters(), LR, initial_accumulator_value=0.1)


def optimizers(model, replace):
    optimizer = adagrad(model)
    if replace:
        optimizer = mneme.torch.CombinedOptimizer(optimizer, mneme.torch.Optimizer(model, LR))
    return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)


def weights(model):
    found = {name: own.clone() for name, own in mneme.torch.dense_state_dict(model).items()}
    for name, module in model.named_modules():
        if hasattr(module, "table"):
            rows = module.table.pull(np.arange(module.num_embeddings))
            found[f"{name}.weight"] = torch.from_numpy(rows)
    return found


class Model(lightning.LightningModule):
    def __init__(self, replace, seed=0):
        super().__init__()
        torch.manual_seed(seed)
        self.user, self.items = nn.Embedding(ROWS, 4), nn.EmbeddingBag(ROWS, 4)
        self.head, self.replace = nn.Linear(4, 1), replace
        if replace:
            replace(self)

    def forward(self, ids):
        return (self.head(self.user(ids[:, 0]) * self.items(ids)) - ids[:, :1] / 9).square().mean()

    def training_step(self, ids):
        return self(ids)

    def validation_step(self, ids):
        self.log("distance", abs(self.current_epoch - 1.0), batch_size=1)

    def configure_optimizers(self):
        return tuple([own] for own in optimizers(self, self.replace))


def in_lightning(replace, folder, resumes=False, **options):
    """The checkpoint of the second of four epochs is the best, and the only one that is kept."""
    model = Model(replace, seed=int(resumes))
    saver = ModelCheckpoint(folder, "{epoch}", monitor="distance", save_last="link")
    options = {"gradient_clip_val": CLIP, "accumulate_grad_batches": 2, **options}
    if distributed.is_initialized():
        options.update(strategy="ddp", devices=2)
    trainer = lightning.Trainer(
        accelerator="cpu",
        max_epochs=4,
        callbacks=[saver, *([mneme.lightning.Tables()] if replace else [])],
        logger=False,
        enable_progress_bar=False,
        **options,
    )
    data = DataLoader(IDS, 2)
    trainer.fit(model, data, data, ckpt_path=folder / "epoch=1.ckpt" if resumes else None)
    last = weights(model)
    trainer.validate(model, data, ckpt_path="best", verbose=False)
    return last, weights(model)


def in_accelerate(replace, folder, resumes=False):
    """It keeps the last two of four checkpoints."""
    project = accelerate.utils.ProjectConfiguration(
        str(folder), automatic_checkpoint_naming=True, total_limit=2
    )
    accelerator = (mneme.accelerate if replace else accelerate).Accelerator(
        cpu=True, gradient_accumulation_steps=2, project_config=project
    )
    inner = Model(replace, seed=int(resumes))
    model, optimizer, schedule, data = accelerator.prepare(
        inner, *optimizers(inner, replace), DataLoader(IDS, 2)
    )
    if resumes:
        accelerator.load_state(folder / "checkpoints/checkpoint_2")
    for _ in range(3 if resumes else 0, 4):
        for ids in data:
            with accelerator.accumulate(model):
                accelerator.backward(model(ids))
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(model.parameters(), CLIP)
                optimizer.step()
                schedule.step()
                optimizer.zero_grad()
        if not resumes:
            accelerator.save_state()
    return weights(inner)


def in_trainer(replace, folder, resumes=False):
    """A BERT. The second of four checkpoints is the best, which is kept and loaded at the end."""
    torch.manual_seed(int(resumes))
    sizes = {"hidden_size": 4, "intermediate_size": 4, "max_position_embeddings": 3}
    config = transformers.BertConfig(
        vocab_size=ROWS, num_hidden_layers=1, num_attention_heads=1, initializer_range=0.5, **sizes
    )
    model, last = transformers.BertForSequenceClassification(config), {}
    if replace:
        replace(model)

    class KeepLast(transformers.TrainerCallback):
        def on_epoch_end(self, *_, **__):
            last.update(weights(model))

    arguments = transformers.TrainingArguments(
        str(folder),
        use_cpu=True,
        num_train_epochs=4,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        max_grad_norm=CLIP,
        eval_strategy="epoch",
        save_strategy="epoch",
        save_total_limit=2,
        load_best_model_at_end=True,
        metric_for_best_model="closeness",
        disable_tqdm=True,
        report_to=[],
    )
    data = [{"input_ids": ids, "labels": int(ids[0]) % 2} for ids in IDS]
    trainer = (mneme.transformers if replace else transformers).Trainer(
        model,
        arguments,
        train_dataset=data,
        eval_dataset=data[:2],
        optimizers=(adagrad(model), None),
        compute_metrics=lambda _: {"closeness": -abs(trainer.state.epoch - 2)},
        callbacks=[KeepLast()],
    )
    best = min(folder.glob("checkpoint-*"), key=_step) if resumes else None
    trainer.train(best and str(best))
    return last, weights(model)


def _step(folder):
    return int(folder.name.split("-")[1])


def compare(run, client, folder):
    """A run with tables ends as that in torch, and one that resumes ends with the same bits."""
    replace = with_tables(client, folder.name)
    wanted, found = run(None, folder / "torch"), run(replace, folder / "mneme")
    assert_close(found, wanted, atol=1e-5, rtol=0)
    assert_close(run(replace, folder / "mneme", resumes=True), found, atol=0, rtol=0)
    return found


def main_process_saves_alone(folder):
    """Also a model that no optimizer of tables trains, such as a teacher."""
    accelerator = mneme.accelerate.Accelerator(cpu=True)
    accelerator.prepare(nn.Linear(1, 1))
    if accelerator.is_main_process:
        accelerator.save_state(folder)
    accelerator.wait_for_everyone()
    accelerator.load_state(folder)


if __name__ == "__main__":
    config, rank, folder = sys.argv[1:]
    torch.set_num_threads(1)
    os.environ.update(RANK=rank, LOCAL_RANK=rank, WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="1")  # unused: the group has a file
    os.environ["ACCELERATE_TORCH_DEVICE"] = "cpu"  # Trainer cannot load its optimizer to "cpu:0"
    warnings.filterwarnings("error", r".*(table '|mneme\.torch)")
    store = distributed.FileStore(f"{folder}/store", 2)
    distributed.init_process_group("gloo", store=store, rank=int(rank), world_size=2)
    main_process_saves_alone(f"{folder}/alone")
    with mneme.connect(config, deadline=60) as client:
        for run in (in_accelerate, in_trainer, in_lightning):
            compare(run, client, pathlib.Path(folder, f"ranks-{run.__name__}"))
    distributed.destroy_process_group()
