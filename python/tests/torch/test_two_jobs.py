"""A job whose tables another has restored or reset cannot step, save or publish."""

from __future__ import annotations

import contextlib
import copy
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import mneme
import mneme.torch
import pytest
import torch
from attached import Model, adagrad, assert_same, batch, train
from mneme.torch import fence
from test_attach import run_ranks
from torch import distributed, nn

STOPPED = {"expected_exception": mneme.TableStateError, "match": "another job has restored"}


class Own(nn.Module):
    def __init__(self, client, prefix, **options):
        super().__init__()
        name = f"{prefix}.words"
        client.create_table(name, dim=4, shards=2, exist_ok=True, **options)
        self.words = mneme.torch.Embedding(client.table(name))

    def forward(self, ids):
        return self.words(ids).sum()


def job(client, prefix, kind, **options):
    overlap = kind.endswith("overlap")
    if kind.startswith("attach"):
        mneme.torch.attach(model := Model(), client, prefix, shards=2, overlap=overlap, **options)
        return model, adagrad(model)
    model = Own(client, prefix, **options)
    return model, mneme.torch.Optimizer(model, synchronous=kind != "asynchronous", overlap=overlap)


@pytest.fixture
def other(cluster):
    with mneme.connect(cluster.config, deadline=60) as client:
        yield client


@pytest.mark.parametrize("kind", ["attach", "modules", "asynchronous"])
@pytest.mark.parametrize("replicas", [1, 2])
def test_the_later_load_stops_the_earlier_job(cluster, other, attach, tmp_path, kind, replicas):
    model, optimizer = job(cluster, attach.prefix, kind, replicas=replicas)
    mneme.torch.save(train(model, optimizer, range(2)), tmp_path)
    train(model, optimizer, range(2))
    getattr(optimizer, "flush", bool)()
    second = job(other, attach.prefix, kind, replicas=replicas)
    mneme.torch.load(second[0], tmp_path)
    files, table = sorted(tmp_path.rglob("*")), other.table(f"{attach.prefix}.words")
    rows = table.pull(range(24))

    with pytest.raises(**STOPPED):
        mneme.torch.publish_bundle(model, attach.prefix + "-live")
    with pytest.raises(**STOPPED):
        mneme.torch.save(model, tmp_path)
    for own in optimizer, optimizer, adagrad(model) if kind == "attach" else optimizer:
        with pytest.raises(**STOPPED):
            train(model, own, [0])
    assert (table.pull(range(24)) == rows).all() and sorted(tmp_path.rglob("*")) == files
    mneme.torch.save(train(*second, range(2)), tmp_path)

    mneme.torch.load(model, tmp_path)
    mneme.torch.save(train(model, optimizer, range(2)), tmp_path)
    with pytest.raises(**STOPPED):
        train(*second, [0])


@pytest.mark.parametrize("kind", ["attach", "attach-overlap", "modules", "overlap"])
def test_a_step_notices_a_load_after_its_lookups(cluster, other, attach, tmp_path, kind):
    model, optimizer = job(cluster, attach.prefix, kind)
    mneme.torch.save(train(model, optimizer, range(2)), tmp_path)
    model(batch(0)).sum().backward()
    mneme.torch.load(job(other, attach.prefix, kind)[0], tmp_path)
    rows = (table := other.table(f"{attach.prefix}.words")).pull(range(24))
    with pytest.raises(**STOPPED):
        optimizer.step()
    assert (table.pull(range(24)) == rows).all()
    mneme.torch.load(model, tmp_path)
    train(model, optimizer, range(2))
    other.table(table.name).reset()  # with overlap, a step is under way
    mneme.torch.load(model, tmp_path)
    mneme.torch.save(train(model, optimizer, range(2)), tmp_path)


@pytest.mark.parametrize("kind", ["attach", "attach-overlap", "modules", "asynchronous"])
def test_the_nodes_refuse_a_step_that_its_job_has_checked(cluster, other, attach, tmp_path, kind):
    """The job is paused between its own check and its push."""
    model, optimizer = job(cluster, attach.prefix, kind)
    mneme.torch.save(train(model, optimizer, range(2)), tmp_path)
    table = other.table(f"{attach.prefix}.words")
    name = "begin_pushes" if kind in ("attach-overlap", "asynchronous") else "push_many"
    push, rows = getattr(mneme._mneme, name), []

    def reset_and_push(*arguments):
        patch.stop()
        table.reset()
        rows.extend(table.pull(range(24)))
        return push(*arguments)

    (patch := mock.patch.object(mneme._mneme, name, reset_and_push)).start()
    with pytest.raises(**STOPPED):
        train(model, optimizer, [0])(batch(0))
        optimizer.flush()
    assert (table.pull(range(24)) == rows).all()
    mneme.torch.load(model, tmp_path)
    mneme.torch.save(train(model, optimizer, range(2)), tmp_path)


def test_a_step_follows_a_reset_of_its_own_job_that_overtakes_it(cluster, attach):
    model, optimizer = job(cluster, attach.prefix, "modules", optimizer="sgd")
    push, table = mneme._mneme.push_many, cluster.table(f"{attach.prefix}.words")

    def reset_and_push(*arguments):
        patch.stop()
        table.reset()
        return push(*arguments)

    (patch := mock.patch.object(mneme._mneme, "push_many", reset_and_push)).start()
    model(torch.tensor([3])).backward()
    optimizer.step()
    assert table.pull([3])[0, 0] == pytest.approx(-optimizer.param_groups[0]["lr"])


def test_of_two_loads_at_one_time_at_most_one_goes_on(cluster, other, attach, tmp_path):
    def go_on(model, _):
        with contextlib.suppress(mneme.MnemeError):
            try:
                meeting.wait(60)
                mneme.torch.load(model, tmp_path / "first")
            finally:
                meeting.wait(60)
            fence.check_now(model.words.sources)
            return True
        return False

    jobs = [job(client, attach.prefix, "modules") for client in (cluster, other)]
    mneme.torch.save(train(*jobs[0], [0]), tmp_path / "first")
    with ThreadPoolExecutor(2) as threads:
        meeting = threading.Barrier(2)
        assert max(sum(threads.map(go_on, *zip(*jobs))) for _ in range(10)) == 1


@pytest.mark.parametrize("way", ["publish_bundle", "save"])
def test_a_reset_while_the_rows_are_read_is_noticed(cluster, other, attach, tmp_path, way):
    model = train(*job(cluster, attach.prefix, "attach"), range(2))
    owner, name = (mneme.Snapshots, "create") if way == "save" else (mneme.Client, "publish_all")
    read = getattr(owner, name)

    def reset_and_read(*arguments, **options):
        other.table(f"{attach.prefix}.bags").reset()
        return read(*arguments, **options)

    with mock.patch.object(owner, name, reset_and_read), pytest.raises(**STOPPED):
        getattr(mneme.torch, way)(model, tmp_path if way == "save" else attach.prefix + "-live")
    assert not [own for own in cluster.list() if own["name"].startswith(attach.prefix + "-live")]
    assert not list(tmp_path.rglob("*.snapshot")) + list(tmp_path.glob("*.pt*"))


def test_a_state_dict_does_not_hide_a_load(cluster, other, attach, tmp_path):
    model = train(*job(cluster, attach.prefix, "attach"), [0])
    mneme.torch.save(model, tmp_path)
    state, watcher = model.state_dict(), job(cluster, attach.prefix, "attach")[0]
    mneme.torch.load(job(other, attach.prefix, "attach")[0], tmp_path)
    for call in model.state_dict, lambda: model.load_state_dict(state):
        with pytest.raises(**STOPPED):
            call()
    watcher.state_dict()  # it does not train


def test_a_detached_table_stops_nothing(cluster, attach):
    optimizer = adagrad(model := Model())
    for at in range(2):
        with mneme.connect(cluster.config, deadline=60) as client:
            mneme.torch.attach(model, client, f"{attach.prefix}-{at}", shards=2)
            mneme.torch.detach(train(model, optimizer, [0]))
    assert optimizer.state[model.words.weight]["step"] == 2


def test_a_paused_job_notices_a_load_after_a_restart_of_its_node(tmp_path):
    program = """if True:
        import sys, torch, mneme.torch
        mneme.torch.attach(model := torch.nn.Embedding(64, 4), mneme.connect(sys.argv[1]), "paused")
        mneme.torch.save(model, sys.argv[2])
        input("ready\\n")
        mneme.torch.publish_bundle(model, "live")
    """
    with mneme.dev(memory="dram:256MiB", deadline=60) as client:
        node = client.start_node("added")
        client.cluster.drain("node-1", wait=True)
        pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
        command = [sys.executable, "-c", program, client.config, tmp_path]
        with subprocess.Popen(command, text=True, **pipes) as first:
            assert first.stdout.readline() == "ready\n"
            first.send_signal(signal.SIGSTOP)
            try:
                node.kill()
                node.wait()
                client.start_node("added")
                mneme.torch.attach(model := nn.Embedding(64, 4), client, "paused")
                mneme.torch.load(model, tmp_path)
            finally:
                first.send_signal(signal.SIGCONT)
            assert STOPPED["match"] in first.communicate("\n", 120)[1]


def test_own_resets_erasures_and_stock_checkpoints_stop_nothing(cluster, other, attach, tmp_path):
    model, optimizer = job(cluster, attach.prefix, "attach", overwrite=True)
    name, plain = f"{attach.prefix}.words", Model(1)
    train(model, optimizer, [0])
    other.erase(name, batch(0).flatten())
    train(model, optimizer, [0])
    cluster.table(name).reset()
    mneme.torch.save(train(model, optimizer, [0]), tmp_path)
    other.table(name).reset()
    model.load_state_dict(plain.state_dict())
    assert_same(model, plain)
    mneme.torch.save(train(model, optimizer, [0]), tmp_path)


@pytest.mark.parametrize("kind", ["attach", "modules"])
def test_a_checkpoint_from_before_an_erasure_needs_its_keys(cluster, attach, tmp_path, kind):
    model, optimizer = job(cluster, attach.prefix, kind)
    mneme.torch.save(train(model, optimizer, range(2)), tmp_path)
    words = cluster.table(f"{attach.prefix}.words")
    saved = words.pull([1, 2]).tolist()
    train(model, optimizer, range(2))
    words.erase([1])
    erased = words.pull([1]).tolist()
    before = copy.deepcopy(mneme.torch.dense_state_dict(model))
    with pytest.raises(mneme.TableStateError, match="erased_keys.*allow_erased=True"):
        mneme.torch.load(model, tmp_path)
    with pytest.raises(mneme.InvalidError, match="erased_keys names 'words'"):
        mneme.torch.load(model, tmp_path, erased_keys={"words": [1]})
    torch.testing.assert_close(mneme.torch.dense_state_dict(model), before, rtol=0, atol=0)
    mneme.torch.load(model, tmp_path, erased_keys=lambda: {words.name: [1]})
    assert words.pull([1, 2]).tolist() == [*erased, saved[1]]
    with pytest.warns(UserWarning, match="erased after the snapshot"):
        mneme.torch.load(model, tmp_path, allow_erased=True)
    assert words.pull([1, 2]).tolist() == saved


def test_rows_among_the_parameters_undo_no_erasure(cluster, attach, tmp_path):
    mneme.torch.save(model := Model(), tmp_path)
    attach(model)
    words = cluster.table(f"{attach.prefix}.words")
    words.erase([1])
    with pytest.raises(mneme.TableStateError, match="allow_erased=True"):
        mneme.torch.load(model, tmp_path, strict=False, erased_keys={words.name: [1]})


@pytest.mark.parametrize("listed", [[], [4]])
def test_another_optimizer_after_an_erasure_costs_no_loaded_rows(cluster, attach, tmp_path, listed):
    mneme.torch.save(train(*job(cluster, attach.prefix, "attach"), range(2)), tmp_path)
    model, _ = job(cluster, f"{attach.prefix}-b", "attach")
    words = f"{attach.prefix}-b.words"
    mneme.torch.load(model, tmp_path, erased_keys={words: listed})
    cluster.erase([words], [1])
    before = cluster.table(words).pull([2, 3]).tolist()
    with pytest.raises(mneme.TableStateError, match="erased since"):
        train(model, torch.optim.SGD(model.parameters(), 0.1), range(1))
    assert cluster.table(words).pull([2, 3]).tolist() == before


def test_a_restart_of_a_node_and_a_move_stop_nothing(tmp_path):
    with mneme.dev(memory="dram:256MiB", deadline=60) as client:
        node = client.start_node("added")
        client.cluster.drain("node-1", wait=True)
        model, optimizer = job(client, "moved", "modules")
        # Shards without a push are made anew at a restart.
        node.kill()
        node.wait()
        client.start_node("added")
        train(model, optimizer, [0])
        client.cluster.undrain("node-1")
        client.cluster.drain("added", wait=True)
        mneme.torch.save(train(model, optimizer, [0]), tmp_path)


def test_a_job_that_resumes_gives_no_notice(attach, tmp_path, caplog):
    def start():
        model = nn.Sequential(nn.Embedding(2**52, 4, device="meta"), nn.Linear(4, 1))
        return attach(model, kind="hashed"), adagrad(model)

    def step(model, optimizer):
        model(batch(0)).sum().backward()
        optimizer.step()

    step(*(first := start()))
    mneme.torch.save(first[0], tmp_path, {"optimizer": first[1]})
    assert "get the init" in caplog.text and "cannot hold" in caplog.text
    caplog.clear()
    model, optimizer = start()
    mneme.torch.load(model, tmp_path, {"optimizer": optimizer})
    step(model, optimizer)
    assert not caplog.text
    step(*start())
    assert "keep their rows" in caplog.text


def test_ranks_are_one_job(cluster, tmp_path):
    run_ranks(__file__, cluster.config, tmp_path)


def as_rank(client, other, rank, folder):
    store = distributed.FileStore(f"{folder}/store", 2)
    distributed.init_process_group("gloo", store=store, rank=rank, world_size=2)
    for kind in ("attach", "modules", "attach-overlap", "overlap"):
        model, optimizer = job(client, f"ranks-{kind}", kind)
        mneme.torch.save(train(model, optimizer, [rank]), f"{folder}/{kind}")
        mneme.torch.load(model, f"{folder}/{kind}")
        for resetter in client, other:
            train(model, optimizer, [rank])(batch(0))  # which waits for an overlapping step
            if rank == 0:
                resetter.table(f"ranks-{kind}.words").reset()
            distributed.barrier()
        with pytest.raises(**STOPPED), mock.patch("mneme.torch.fence._RANKS_WAIT_S", 0):
            train(model, optimizer, [rank])(batch(0))
        mneme.torch.load(model, f"{folder}/{kind}")
        train(model, optimizer, [rank])(batch(0))

    # A rank need not step before the others learn that a reset was its own.
    model, optimizer = job(client, "ranks-apart", "asynchronous")
    snapshots = client.snapshots(f"{folder}/{rank}")
    snapshots.create([(table := client.table("ranks-apart.words")).name])
    for reset in table.reset, lambda: snapshots.restore(replace=True):
        distributed.barrier()
        if rank == 0:
            reset()
        distributed.barrier()
        if rank == 1:
            fence.check_now(model.words.sources)
    distributed.barrier()
    distributed.destroy_process_group()


if __name__ == "__main__":
    with mneme.connect(sys.argv[1], deadline=60) as own, mneme.connect(sys.argv[1]) as another:
        torch.set_num_threads(1)
        as_rank(own, another, int(os.environ["RANK"]), sys.argv[2])
