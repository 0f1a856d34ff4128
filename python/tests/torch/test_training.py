"""Whole trainings: several ranks, a node that is killed, checkpoints, and the documents."""

from __future__ import annotations

import argparse
import json
import os
import pathlib
import re
import runpy
import signal
import socket
import subprocess
import sys
import threading
import zipfile
from unittest import mock

import mneme
import mneme.torch
import numpy as np
import pytest
import torch
from mneme.torch import places
from torch.testing import assert_close
from trainer import Trainer

HERE = pathlib.Path(__file__).parent
ROOT = HERE.parents[2]

#: The times that a node is killed during a training.
KILLS = 10 if "MNEME_SOAK" in os.environ else 2


def test_two_ranks_equal_one_process_with_the_joined_batch(cluster, tmp_path):
    """With clipping, an overflow on one rank, and a checkpoint that both go back to."""
    command = [sys.executable, HERE / "trainer.py", cluster.config, "ranks"]
    environment = {**os.environ, "GLOO_SOCKET_IFNAME": "lo"}
    ranks = [subprocess.Popen([*command, rank, "2", tmp_path], env=environment) for rank in "01"]
    try:
        alone = Trainer(cluster, "alone")
        wanted = alone.train(range(10))
        assert [rank.wait(120) for rank in ranks] == [0, 0]
    finally:
        for rank in ranks:
            rank.kill()
            rank.wait()
    for rank in "01":
        weights, scale, unsynchronized = torch.load(tmp_path / f"{rank}.pt")
        assert_close(weights, wanted, atol=1e-6, rtol=0)
        assert unsynchronized == -3
        assert scale == alone.scaler.get_scale() == 2**15
    # One process takes the tables of both ranks by their names.
    tables = [cluster.table(f"ranks-True-{name}") for name in ("both", "b", "a")]
    mneme.torch.load(torch.nn.ModuleList(map(mneme.torch.Embedding, tables)), tmp_path / "own-True")
    assert tables[2].pull([7]).item() == pytest.approx(-0.5, rel=1e-4)


class Server:
    """`mneme dev` at a fixed port, so that a client finds it again after a restart."""

    def __init__(self, folder):
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.bind(("127.0.0.1", 0))
            self.listen = f"127.0.0.1:{probe.getsockname()[1]}"
        self.folder = folder
        self.start()

    def start(self):
        command = [sys.executable, "-m", "mneme", "dev", "--data", self.folder / "data"]
        self.process = subprocess.Popen(
            [*command, "--listen", self.listen],
            stdout=subprocess.PIPE,
            env={**os.environ, "XDG_STATE_HOME": str(self.folder)},
            text=True,
        )
        self.config = self.process.stdout.readline().strip().removeprefix("ready config=")

    def kill(self):
        self.process.kill()
        self.process.communicate()

    def restart(self):
        self.kill()
        self.start()


@pytest.fixture
def server(tmp_path):
    started = Server(tmp_path)
    yield started
    started.kill()


def test_no_step_is_lost_or_doubled_when_the_node_is_killed(cluster, server):
    steps = range(6 * KILLS)
    with mneme.connect(server.config, deadline=60) as client:
        trainer = Trainer(client, "killed")
        for step in steps:
            trainer.backward(step)
            # The kill races with the push: it comes before, during or after it.
            restart = threading.Timer(step / 5000, server.restart if step % 6 == 4 else int)
            restart.start()
            trainer.scaler.step(trainer.sparse)
            trainer.finish()
            restart.join()
        assert_close(trainer.model.weights(), Trainer(cluster, "calm").train(steps), atol=0, rtol=0)


def test_a_step_that_timed_out_is_finished_by_the_next_call(server):
    with mneme.connect(server.config, deadline=60) as patient:
        table = patient.create_table("t", dim=1, optimizer="sgd")
        with mneme.connect(server.config, deadline=1) as client:
            module = mneme.torch.Embedding(client.table("t"))
            sparse = mneme.torch.Optimizer(module, lr=1)
            module([1, 2]).sum().backward()
            sparse.step()
            module([1, 2]).sum().backward()
            server.process.send_signal(signal.SIGSTOP)
            os.waitpid(server.process.pid, os.WUNTRACED)
            with pytest.raises(mneme.MnemeError):
                sparse.step()
            server.process.send_signal(signal.SIGCONT)
            with pytest.raises(mneme.PushError, match="call step"):
                mneme.torch.save(module, server.folder)
            assert len(table) == 2
            sparse.step()
            sparse.step()
        assert table.pull([1, 2]).ravel().tolist() == [-2, -2]


@pytest.mark.parametrize("is_attached", [False, True])
def test_an_overlapping_step_returns_at_once_and_leaves_no_stale_row(server, is_attached):
    with mneme.connect(server.config, deadline=2) as client:
        if is_attached:
            module = torch.nn.Embedding.from_pretrained(torch.zeros(3, 1), freeze=False)
            mneme.torch.attach(module, client, "t", overlap=True)
            optimizer = torch.optim.SGD(module.parameters(), 1)
        else:
            module = mneme.torch.Embedding(client.create_table("t", dim=1, optimizer="sgd"))
            optimizer = mneme.torch.Optimizer(module, lr=1, overlap=True)
        ids = torch.tensor([1, 2])
        for step in range(20):
            assert (rows := module(ids)).eq(-step).all()
            rows.sum().backward()
            if step == 10:
                server.process.send_signal(signal.SIGSTOP)
                os.waitpid(server.process.pid, os.WUNTRACED)
            optimizer.step()
            optimizer.zero_grad()
            if step == 10:
                with pytest.raises(mneme.MnemeError):
                    module(ids)
                server.process.send_signal(signal.SIGCONT)
                optimizer.zero_grad()
    with mneme.connect(server.config, deadline=60) as client:
        assert client.table(client.list()[0]["name"]).pull([1]) == -20


def test_a_checkpoint_waits_for_an_overlapping_step(cluster, tmp_path):
    trainer = Trainer(cluster, "overlapping", overlap=True)
    for step in range(3):
        trainer.backward(step)
        trainer.scaler.step(trainer.sparse)
        trainer.finish()
        if step == 1:
            mneme.torch.save(trainer.model, tmp_path, trainer.state)
    mneme.torch.load(trainer.model, tmp_path, trainer.state)
    assert_close(trainer.train([]), Trainer(cluster, "waiting").train(range(2)), atol=0, rtol=0)


def overlapping(client, name, is_attached):
    """A module, and a function that makes a step which subtracts 1 from row 1."""
    if is_attached:
        module = torch.nn.Embedding.from_pretrained(torch.zeros(3, 1), freeze=False)
        mneme.torch.attach(module, client, name, overlap=True)
        optimizer = torch.optim.SGD(module.parameters(), 1)
    else:
        module = mneme.torch.Embedding(client.create_table(name, dim=1, optimizer="sgd"))
        optimizer = mneme.torch.Optimizer(module, lr=1, overlap=True)

    def step():
        optimizer.zero_grad()
        module(torch.tensor([1])).sum().backward()
        optimizer.step()

    return module, optimizer, step


def test_a_last_overlapping_step_that_fails_sets_the_exit_status(cluster):
    """The fork waits for the step, as the thread of ranks does, and so takes its error."""
    program = """if True:
        import mneme.torch, os, sys
        table = mneme.connect(sys.argv[1]).create_table("last", dim=1, optimizer="sgd", shards=1)
        module = mneme.torch.Embedding(table)
        optimizer = mneme.torch.Optimizer(module, lr=1, overlap=True)
        module([1, 2]).sum().backward()
        table.delete([1, 2])
        table.set(max_rows=1)
        optimizer.step()
        os.fork() or os._exit(0)
    """
    command = [sys.executable, "-c", program, cluster.config]
    ended = subprocess.run(command, capture_output=True, text=True)
    assert ended.returncode == 120 and "max_rows" in ended.stderr, ended.stderr


@pytest.mark.parametrize("is_attached", [False, True])
def test_a_load_gives_up_the_overlapping_step_of_any_optimizer(cluster, tmp_path, is_attached):
    module, _, step = overlapping(cluster, f"given-up-{int(is_attached)}", is_attached)
    mneme.torch.save(module, tmp_path)
    refusing = mock.patch.object(cluster, "_begin_pushes", side_effect=mneme.PushError("no"))
    with refusing:
        step()
    if not is_attached:
        mneme.torch.Optimizer(module, lr=1)
    with mock.patch.object(cluster, "_push_all") as pushing:
        mneme.torch.load(module, tmp_path)
        assert module(torch.tensor([1])) == 0
    pushing.assert_not_called()


@pytest.mark.parametrize("reader", ["save", "publish", "flush", "prefetch"])
def test_readers_finish_the_overlapping_step_of_an_earlier_optimizer(cluster, tmp_path, reader):
    module, _, step = overlapping(cluster, f"earlier-{reader}", False)
    with mock.patch.object(cluster, "_begin_pushes", side_effect=mneme.PushError("no")):
        step()
    mneme.torch.Optimizer(module, lr=1)
    {
        "save": lambda: mneme.torch.save(module, tmp_path),
        "publish": lambda: mneme.torch.publish_bundle(torch.nn.Sequential(module), "earlier"),
        "flush": lambda: mneme.torch.flush(module),
        "prefetch": lambda: module.prefetch(torch.tensor([1])),
    }[reader]()
    assert cluster.table(f"earlier-{reader}").pull([1]) == -1


@pytest.mark.parametrize("is_attached", [False, True])
def test_ctrl_c_applies_no_overlapping_step_twice(cluster, is_attached):
    module, optimizer, step = overlapping(cluster, f"ctrl-c-{int(is_attached)}", is_attached)
    begin = cluster._begin_pushes

    def interrupted(*arguments):
        for call in begin(*arguments):
            call.result()
        raise KeyboardInterrupt

    with mock.patch.object(cluster, "_begin_pushes", interrupted), pytest.raises(KeyboardInterrupt):
        step()
    optimizer.step()
    assert module(torch.tensor([1])) == -1


@pytest.mark.filterwarnings("ignore:.*fork")
def test_a_fork_waits_for_an_overlapping_step(cluster):
    module, _, step = overlapping(cluster, "forked", False)
    call = mock.Mock()
    with mock.patch.object(cluster, "_begin_pushes", return_value=[call]):
        step()
    if not (child := os.fork()):
        os._exit(0)
    os.waitpid(child, 0)
    call.result.assert_called()
    mneme.torch.flush(module)


def test_a_checkpoint_reaches_no_later_table_of_the_same_name(cluster, tmp_path):
    module = mneme.torch.Embedding(cluster.create_table("replaced", dim=1, optimizer="sgd"))
    mneme.torch.save(module, tmp_path)
    cluster.drop("replaced")
    cluster.create_table("replaced", dim=1, optimizer="sgd")
    for call in mneme.torch.save, mneme.torch.load:
        with pytest.raises(mneme.NoTableError):
            call(module, tmp_path)


def test_training_goes_on_in_a_new_cluster(cluster, tmp_path):
    first = Trainer(cluster, "saved")
    for steps in (range(2), range(2, 5)):
        first.train(steps)
        mneme.torch.save(first.model, tmp_path, {**first.state, "step": steps.stop})
    assert len(cluster.snapshots(tmp_path / "tables").list()) == 1
    with mneme.dev(deadline=60) as client:
        second = Trainer(client, "loaded")
        second.model.tables[0].push([99], [[1.0] * 4], mode="assign")
        with pytest.raises(mneme.FileError, match="has no checkpoint.pt"):
            mneme.torch.load(second.model, tmp_path / "typo")
        with pytest.raises(mneme.InvalidError, match="has the tables"):
            mneme.torch.load(second.model.bags, tmp_path)
        steps = range(mneme.torch.load(second.model, tmp_path, second.state)["step"], 10)
        assert 99 not in second.model.tables[0]
        assert_close(second.train(steps), first.train(steps), atol=0, rtol=0)


def test_a_serving_model_takes_the_parameters_and_changes_no_table(cluster, create, tmp_path):
    def model(table):
        rows = mneme.torch.Embedding(table, padding_idx=0, freeze=True)
        return torch.nn.Sequential(rows, torch.nn.Linear(4, 1))

    table, ids = create(), torch.tensor([0, 1])
    trained = model(table)
    with pytest.warns(UserWarning, match="padding_idx"):
        trained[0] = mneme.torch.Embedding.from_pretrained(torch.randn(2, 4), table, padding_idx=0)
    mneme.torch.save(trained, tmp_path)
    cluster.publish(f"{table.name}-served", source=table)
    wanted = trained(ids)
    table.push([1], torch.ones(1, 4), mode="assign")
    served, live = model(cluster.table(f"{table.name}-served")), model(table)
    mneme.torch.load(served, tmp_path)
    mneme.torch.load(live, tmp_path, tables=False)
    assert torch.equal(served(ids), wanted) and torch.equal(live(ids), trained(ids))
    assert (table.pull([1]) == 1).all()


def test_ranks_outside_the_optimizers_group_load_by_place(create, tmp_path):
    """Two of four ranks train together, and the third loads into a table of another name."""
    saved, loaded = (mneme.torch.Embedding(create(init="normal:0:1")) for _ in range(2))
    mneme.torch.Optimizer(saved)._tables.pusher.entries = [places.entries(saved)] * 2
    ranks = mock.Mock(size=4, rank=0, gather=lambda own: [own] * 4)
    with mock.patch.object(mneme.torch.ranks.Ranks, "of", return_value=ranks):
        saved.sources[0].gradient.pusher.learn([places.entries(saved)])
        with pytest.raises(mneme.InvalidError, match="the same process_group"):
            mneme.torch.save(saved, tmp_path)
        ranks.size = 2
        mneme.torch.save(saved, tmp_path)
        ranks.size = 4
        for ranks.rank in (2, 0):
            mneme.torch.load(loaded, tmp_path)
    assert torch.equal(loaded([1]), saved([1]))


def test_a_load_fails_if_another_ranks_table_would_get_no_rows(create, tmp_path):
    model, other = mneme.torch.Embedding(create()), create()
    mneme.torch.save(model, tmp_path)

    def gather(own):
        """The second rank wants the same rows in another table."""
        is_names = isinstance(own, tuple) and isinstance(own[0], dict)
        return [own, (dict.fromkeys(own[0], other.name), own[1]) if is_names else own]

    ranks = mock.Mock(size=2, rank=0, gather=gather)
    with mock.patch.object(mneme.torch.ranks.Ranks, "of", return_value=ranks):
        with pytest.raises(mneme.InvalidError, match="of other ranks: strict=False"):
            mneme.torch.load(model, tmp_path)
        with pytest.warns(UserWarning, match="they stay as they are"):
            mneme.torch.load(model, tmp_path, strict=False)


def test_a_table_that_was_lost_is_loaded(server):
    with mneme.connect(server.config, deadline=60) as client:
        table = client.create_table("t", dim=1, optimizer="sgd", durability="memory")
        module = mneme.torch.Embedding(table)
        sparse = mneme.torch.Optimizer(module, lr=1)
        module([1]).sum().backward()
        sparse.step()
        mneme.torch.save(module, server.folder / "saved")
        module([1]).sum().mul(100).backward()
        server.restart()
        with pytest.raises(mneme.MnemeError):
            sparse.step()
        mneme.torch.load(module, server.folder / "saved")
        module([1]).sum().backward()
        sparse.step()
        assert table.pull([1]).item() == -2


def test_a_restart_attaches_to_a_lost_table_and_loads_it(server):
    def attached():
        rows = torch.nn.Embedding.from_pretrained(torch.randn(3, 2), padding_idx=0)
        model = torch.nn.Sequential(rows)
        mneme.torch.attach(model, client, "lost", durability="memory")
        return model

    with mneme.connect(server.config, deadline=60) as client:
        model, ids = attached(), torch.arange(3)
        wanted = model(ids)
        mneme.torch.save(model, server.folder / "saved")
        server.restart()
        model = attached()
        mneme.torch.load(model, server.folder / "saved")
        assert torch.equal(model(ids), wanted)


def test_a_failed_save_leaves_the_earlier_checkpoint(cluster, create, tmp_path, monkeypatch):
    module = mneme.torch.Embedding(create())
    sparse = mneme.torch.Optimizer(module, lr=1, synchronous=False)
    module([1]).sum().backward()
    sparse.step()
    mneme.torch.save(module, tmp_path)
    module([1]).sum().backward()
    sparse.step()
    with pytest.raises(TypeError, match="pickle"):
        mneme.torch.save(module, tmp_path, {"lock": threading.Lock()})
    for key, value in {"best": np.float64(0.3), "args": [argparse.Namespace(a=1)]}.items():
        with pytest.raises(TypeError, match=f"cannot save '{key}'"):
            mneme.torch.save(module, tmp_path, {"step": 1, key: value})
    with monkeypatch.context() as patch, pytest.raises(OSError, match="disk is full"):
        patch.setattr(os, "fsync", mock.Mock(side_effect=OSError("the disk is full")))
        mneme.torch.save(module, tmp_path)
    assert len(cluster.snapshots(tmp_path / "tables").list()) == 1
    mneme.torch.load(module, tmp_path)
    assert module([1])[0, 0] == -1


@pytest.mark.parametrize("junk", [b"", b"x\n", b"PK\x03\x04 cut short"])
def test_a_damaged_checkpoint_is_named_and_kept(create, tmp_path, junk):
    module = mneme.torch.Embedding(create())
    (tmp_path / "checkpoint.pt").write_bytes(junk)
    for call in (mneme.torch.save, mneme.torch.load):
        with pytest.raises(mneme.FileError, match="checkpoint.pt is damaged"):
            call(module, tmp_path)
        with pytest.raises(mneme.InvalidError, match="folder: it is a URL"):
            call(module, "s3://bucket/checkpoint")
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [junk]


def test_the_checkpoint_of_another_model_does_not_advise_a_drop(create, tmp_path):
    other, own = (mneme.torch.Embedding(create(kind="dense", rows=rows)) for rows in (6, 5))
    mneme.torch.save(other, tmp_path)
    with pytest.raises(mneme.InvalidError, match="does not fit.*number of rows. The rows are unch"):
        mneme.torch.load(own, tmp_path)


def test_a_checkpoint_that_unpacks_to_much_more_is_not_loaded(tmp_path):
    module, file = torch.nn.Embedding(1 << 20, 1, _weight=torch.zeros(1 << 20, 1)), "checkpoint.pt"
    mneme.torch.save(module, tmp_path / "saved")
    with (
        zipfile.ZipFile(tmp_path / "saved" / file) as saved,
        zipfile.ZipFile(tmp_path / file, "w", zipfile.ZIP_DEFLATED) as packed,
    ):
        for name in saved.namelist():
            packed.writestr(name, saved.read(name))
    with pytest.raises(mneme.FileError, match="is damaged"):
        mneme.torch.load(module, tmp_path)


def test_new_keys_get_the_same_rows_after_a_load_from_a_repository(cluster, create, tmp_path):
    modules = [mneme.torch.Embedding(create(init="normal:0:1")) for _ in range(2)]
    modules[0]([1])
    cluster.repositories.add("shared", tmp_path)
    mneme.torch.save(modules[0], tmp_path / "saved", repository="shared")
    assert os.listdir(tmp_path / "saved") == ["checkpoint.pt"]
    mneme.torch.load(modules[1], tmp_path / "saved")
    assert torch.equal(modules[0]([1, 2]), modules[1]([1, 2]))


def test_the_recorded_api_is_still_there():
    surface = runpy.run_path(str(ROOT / "python/tests/core/surface.py"))
    record, found = (
        json.loads(surface["TORCH_RECORD"].read_text()),
        surface["surface"](["mneme.torch"]),
    )
    assert surface["differences"](record, found) == []


def test_the_example_trains_publishes_and_serves(cluster, monkeypatch, capfd):
    monkeypatch.setenv("MNEME_CONFIG", cluster.config)
    runpy.run_path(ROOT / "python/examples/torch/recommender.py")["main"](["60"])
    assert "user 7 gets items" in capfd.readouterr().out


def test_the_whole_example_has_no_failed_or_mixed_request(tmp_path):
    command = [
        sys.executable,
        ROOT / "python/examples/torch/movielens.py",
        "--generated",
    ]
    said = subprocess.check_output(command, cwd=tmp_path, text=True)
    aucs = re.findall(r" (\d\.\d{4})", said)
    assert len(aucs) == 6 and all(float(auc) > 0.9 for auc in aucs[3:]), said
    assert re.findall(r"(\d+) +(\d+) +\{", said) == [("0", "0")] * 7, said


@pytest.mark.parametrize(("page", "served"), [("torch", ".0"), ("torch-modules", "items-serve")])
def test_the_blocks_of_the_guide_run_in_order(cluster, monkeypatch, tmp_path, page, served):
    monkeypatch.setenv("MNEME_CONFIG", cluster.config)
    monkeypatch.chdir(tmp_path)
    marked = r"<!-- test: (file |needs a GPU).*\n```python"
    text = re.sub(marked, "", (ROOT / f"docs/{page}.md").read_text())
    blocks, names = text.split("```python\n")[1:], {}
    for block in blocks:
        exec(block.split("```")[0], names)
    names["client"].close()
    prefix = names["ranker"].current().version.prefix if page == "torch" else ""
    assert cluster.describe(prefix + served)["state"] == "sealed"
