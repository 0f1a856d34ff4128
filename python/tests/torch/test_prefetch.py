"""Prefetching changes no bit. As a program this is one of two ranks.

usage: test_prefetch.py CLIENT_TOML FOLDER, with RANK set
"""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import subprocess
import sys
from unittest import mock

import mneme
import mneme.torch
import numpy as np
import pytest
import torch
from mneme.torch import fence, prefetch, prefetches
from test_training import Server
from torch import distributed, nn

ROWS = 1000
RANK_TABLES = 26 if "MNEME_SOAK" in os.environ else 2
RANK_STEPS = 200 if "MNEME_SOAK" in os.environ else 40

_numbers = itertools.count()


class Job:
    """Trains `count` tables of several kinds, with Zipf ids, clipping and an overflow."""

    def __init__(self, client, way, count, prefix=None, **options):
        prefix, self.way = prefix or f"ahead{next(_numbers)}", way
        torch.manual_seed(0)
        common = {"init": "constant:0.3", "shards": 2}
        common["durability"] = options.pop("durability", "memory")
        if way == "attach":
            bags = [nn.EmbeddingBag(ROWS, 4, padding_idx=1, device="meta") for _ in range(count)]
            self.model = nn.ModuleList([nn.ModuleList(bags), nn.Linear(4 * count, 1)])
            self.tables = []
            for kind, own in ("dense", bags[::2]), ("hashed", bags[1::2]):
                more = {"kind": kind, "filter": lambda _, bag, own=own: bag in own, **common}
                made = mneme.torch.attach(self.model, client, prefix, **more, **options)
                self.tables += made.values()
            self.optimizer = torch.optim.Adam(self.model.parameters(), 0.1)
            return
        kinds = [{"kind": "dense", "rows": ROWS}, {"admit_after": 2}, {"key_type": "string"}]
        self.tables = [
            client.create_table(f"{prefix}-{at}", dim=4, exist_ok=True, **common, **kinds[at % 3])
            for at in range(count)
        ]
        bags = nn.ModuleList(map(mneme.torch.EmbeddingBag, self.tables))
        self.model = nn.ModuleList([bags, nn.Linear(4 * count, 1)])
        sparse = mneme.torch.Optimizer(self.model, 0.1, **options)
        self.optimizer = mneme.torch.CombinedOptimizer(
            torch.optim.SGD(self.model.parameters(), 0.1), sparse
        )

    def batches(self, steps, seed=0):
        for step in range(steps):
            ids = np.random.default_rng([seed, step]).zipf(1.3, (len(self.tables), 8, 3)) % ROWS
            ids = [self.keys(table, own) for table, own in zip(self.tables, ids)]
            yield step, ids

    @staticmethod
    def keys(table, ids):
        return ids.astype(str) if table.key_type == "string" else torch.from_numpy(ids)

    @staticmethod
    def ids(batch):
        return {f"0.{at}": own for at, own in enumerate(batch[1])}

    def train(self, batches, after_step=lambda _: None):
        """Returns the losses, and then all rows."""
        scaler, losses = torch.amp.GradScaler("cpu"), []
        for step, ids in batches:
            self.optimizer.zero_grad()
            pooled = torch.cat([bag(own) for bag, own in zip(self.model[0], ids)], 1)
            losses.append((loss := self.model[1](pooled).square().mean()).detach())
            scaler.scale(loss * (math.inf if step == 3 else 1)).backward()
            scaler.unscale_(self.optimizer)
            if self.way == "attach":
                nn.utils.clip_grad_norm_(self.model.parameters(), 0.5)
            else:
                self.optimizer.clip_grad_norm_(0.5)
            scaler.step(self.optimizer)
            scaler.update()
            after_step(step)
        mneme.torch.flush(self.model)
        rows = [own.pull(self.keys(own, np.arange(ROWS))) for own in self.tables]
        return [torch.stack(losses), *map(torch.from_numpy, rows)]

    def ahead(self, batches, create_early=True):
        return prefetch(self.model, batches, self.ids, create_early=create_early)


def assert_equal(found, wanted):
    torch.testing.assert_close(found, wanted, atol=0, rtol=0)


@pytest.mark.parametrize(
    ("way", "count", "overlap"),
    [("attach", 26, False), ("attach", 2, True), ("modules", 3, False), ("modules", 3, True)],
)
def test_a_step_makes_at_most_two_pulls_and_has_the_same_bits(remote, pulls, way, count, overlap):
    def after_step(_):
        counts.append(len(pulls))
        pulls.clear()

    plain, job = (Job(remote, way, count, overlap=overlap) for _ in range(2))
    wanted, counts = plain.train(plain.batches(8)), []
    assert_equal(job.train(job.ahead(job.batches(8)), after_step), wanted)
    assert max(counts[1:]) == 2


@pytest.mark.parametrize(("way", "overlap"), [("attach", True), ("modules", False)])
def test_by_default_only_hashed_tables_add_a_pull(remote, pulls, way, overlap):
    plain, job = (Job(remote, way, 4, overlap=overlap) for _ in range(2))
    wanted = plain.train(plain.batches(8))
    pulls.clear()
    assert_equal(job.train(job.ahead(job.batches(8), create_early=False)), wanted)
    assert len(pulls) < 8 * (2 + 2)


def test_a_table_that_a_batch_skips_gets_no_rows(remote, create):
    tables = [remote.table(create(init="constant:1").name) for _ in range(2)]
    model = nn.ModuleList(map(mneme.torch.Embedding, tables))
    for at in prefetch(model, range(6), lambda own: {"0": [own], "1": [own]}):
        assert all(own([at])[0, 0] == 1 for own in model[: 2 - at % 2])
    assert [*map(len, tables)] == [6, 3]


@pytest.mark.parametrize("way", ["pull", "pull_raw", "pull_async", "pull_many", "pull_many_async"])
def test_a_lookup_sees_the_row_that_a_direct_pull_has_created(remote, create, way):
    table = create(init="constant:1")
    module = mneme.torch.Embedding(remote.table(table.name)).eval()
    for ids in prefetch(module, [[1], [2]], lambda own: {module: own}):
        assert module(ids)[0, 0] == 0
        if "many" in way:
            pulled = getattr(remote, way)({table.name: ids}, missing="init")
        else:
            pulled = getattr(table, way)(ids, missing="init")
        if "async" in way:
            pulled.result()
        assert module(ids)[0, 0] == 1


@pytest.mark.parametrize(
    ("options", "listed", "says"),
    [({}, 1, None), ({}, 2, "no lookup has had the ids"), ({"pool_at_nodes": True}, 1, "at_nodes")],
)
def test_a_prefetch_that_does_nothing_says_so_once(remote, create, caplog, options, listed, says):
    module = mneme.torch.EmbeddingBag(remote.table(create().name), **options).eval()
    for ids in prefetch(module, [[[1]]] * 8, lambda _: {module: [listed]}):
        module(ids)
    assert caplog.text.count("prefetch does nothing") == bool(says) and (says or "") in caplog.text
    if options:
        with pytest.warns(UserWarning, match="prefetch does nothing"):
            module.prefetch([[1]])


def test_the_first_lookup_pulls_only_the_rows_that_were_pushed(remote, create):
    def pulled():
        return remote.stats()["tables"][table.name]["pulls"]["keys"]

    table = remote.table(create(kind="dense", rows=100).name)
    module = mneme.torch.Embedding(table)
    sparse, before = mneme.torch.Optimizer(module, 1), pulled()
    for ids in prefetch(module, [range(10), range(8, 50)], lambda own: {module: own}):
        (rows := module(ids)).sum().backward()
        sparse.step()
    assert rows[:3, 0].tolist() == [-1, -1, 0] and pulled() - before == 10 + 42 + 2


@pytest.mark.parametrize("change", ["push", "background", "erase", "weight", "load", "reset"])
def test_any_other_change_discards_a_prefetch(cluster, remote, tmp_path, change):
    def run(wrap):
        def after_step(step):
            table, keys = cluster.table(job.tables[0].name), np.arange(ROWS)
            if step == 0 and change == "load":
                mneme.torch.save(job.model, tmp_path)
            if step == 1:
                {
                    "push": lambda: table.push(keys, np.ones((ROWS, 4)), mode="add"),
                    "background": lambda: table.push_async(
                        keys, np.ones((ROWS, 4)), "add"
                    ).result(),
                    "erase": lambda: cluster.erase(job.tables[1].name, keys),
                    "weight": lambda: job.model[0][0].weight.data.mul_(2),
                    "load": lambda: mneme.torch.load(job.model, tmp_path),
                    "reset": job.tables[1].reset,
                }[change]()

        job = Job(remote, "attach", 2)
        return job.train(wrap(job)(job.batches(3)), after_step)

    assert_equal(run(lambda job: job.ahead), run(lambda _: iter))


@pytest.mark.parametrize("wrong", [lambda ids: ids[:1], lambda ids: ids + 7, lambda ids: -ids])
def test_wrong_ids_cost_only_time(remote, wrong):
    def ids(batch):
        given = Job.ids(batch).items()
        return {name: torch.cat([own[1:], wrong(own)]) for name, own in given}

    plain, job = (Job(remote, "attach", 4) for _ in range(2))
    assert_equal(job.train(prefetch(job.model, job.batches(3), ids)), plain.train(plain.batches(3)))
    assert [*map(len, job.tables)] == [*map(len, plain.tables)]


def test_only_lookups_that_train_create_rows(remote, create):
    tables = [remote.table(create(init="constant:1", default=7).name) for _ in range(2)]
    model = nn.ModuleList(map(mneme.torch.Embedding, tables))
    for at in prefetch(model, range(5), lambda own: {"0": [own], "1": [own]}):
        model[0].train(at != 2), model[1].train(at < 2)
        assert [own([at])[0, 0] for own in model] == [7 if at == 2 else 1, 1 if at < 2 else 7]
    assert [*map(len, tables)] == [4, 2]


def test_an_evaluation_does_not_bring_an_erased_row_back(remote, create):
    table = remote.table(create(init="constant:1").name)
    module = mneme.torch.Embedding(table)
    for ids in prefetch(module, [[1, 2], [3, 4]], lambda own: {module: own}):
        module.train()(ids)
        table.delete(ids[:1])
        assert module.eval()(ids)[:, 0].tolist() == [0, 1]
        assert module.train()(ids[1:])[0, 0] == 1 and ids[0] not in table


def test_a_lookup_of_another_thread_outlasts_the_batch(remote, create, monkeypatch):
    def after_the_batch(self, *arguments):
        next(batches, None)  # as the loop's thread may at this moment
        return wait(self, *arguments)

    module = mneme.torch.Embedding(remote.table(create(default=3.25).name)).eval()
    batches, wait = iter(prefetch(module, [[1]], lambda ids: {"": ids})), prefetches.Prefetch.wait
    monkeypatch.setattr(prefetches.Prefetch, "wait", after_the_batch)
    assert module(next(batches)).tolist() == [[3.25] * 4]


def test_an_unused_prefetch_does_not_keep_the_keys_of_all_steps(remote, create, monkeypatch):
    monkeypatch.setattr(prefetches, "CHANGES_MAX", 2)
    module = mneme.torch.Embedding(remote.table(create(kind="dense", rows=4).name))
    sparse = mneme.torch.Optimizer(module, 1)
    module.prefetch([1, 2])
    for _ in range(5):
        module([1]).sum().backward()
        sparse.step()
    (rows,) = module._prefetched[0].tables.values()
    assert len(rows.changed) <= 2 and module([1, 2])[:, 0].tolist() == [-5, 0]


def test_a_forked_child_does_not_use_the_store_of_its_parent(remote, create, monkeypatch):
    module = mneme.torch.Embedding(remote.table(create().name))
    module.prefetch([1])
    monkeypatch.setattr(fence, "job_store", store := mock.Mock())
    if not (child := os.fork()):
        try:
            mneme.writes.note([module.table])
        finally:
            os._exit(store.call_count)
    assert os.waitpid(child, 0)[1] == 0


def test_a_step_that_is_finished_later_leaves_no_stale_row(remote, create):
    table = remote.table(create().name)
    module = mneme.torch.Embedding(table)
    sparse, refusal = mneme.torch.Optimizer(module, 1), mneme.PushError("no")
    refusal._position = 0  # of the table in the call
    for at in prefetch(module, range(3), lambda _: {module: [1]}):
        assert (rows := module([1]))[0, 0] == -at
        rows.sum().backward()
        refused = mock.patch.object(remote, "_push_all", side_effect=refusal)
        with refused, contextlib.suppress(mneme.PushError):
            sparse.step()
        module([1])
        sparse.step()


def test_the_loop_is_that_of_the_batches(remote, create):
    def failing():
        yield from ([1], [2])
        raise KeyError

    module, seen = mneme.torch.Embedding(remote.table(create().name)), []
    batches = prefetch(module, [[1], [2], [3]], lambda own: {"": own})
    assert len(batches) == 3 and list(batches) == list(batches) == [[1], [2], [3]]
    for _ in batches:
        break
    assert not prefetches.current
    with pytest.raises(KeyError):
        seen.extend(prefetch(module, failing(), lambda own: {"": own}))
    assert seen == [[1], [2]]
    with pytest.raises(TypeError, match="are for a Sequential"):
        list(prefetch(nn.Sequential(module), [[1]], lambda own: {"": own}))


def test_the_prefetch_of_a_module_is_exact_and_used_once(remote, create, pulls):
    table = remote.table(create(init="constant:1").name)
    module = mneme.torch.Embedding(table)
    sparse = mneme.torch.Optimizer(module, 1)
    for ids in [9], [1, 2], [2, 3], [2, 4]:
        module.prefetch(ids)
    assert len(table) == 0
    module([1, 2]).sum().backward()
    sparse.step()
    assert module([2, 3])[:, 0].tolist() == [0, 1] and len(module._prefetched) == 1
    table.push([4], [[5.0] * 4], mode="assign")
    assert module([2, 4])[:, 0].tolist() == [0, 5] and not module._prefetched
    module.prefetch([2])
    pulls.clear()
    assert module([4])[0, 0] == module.eval()([4])[0, 0] == 5 and pulls == [1, 1]


def test_two_ranks_keep_their_bits_while_a_node_is_killed(tmp_path):
    server, ranks = Server(tmp_path), []
    try:
        for rank in "01":
            command = [sys.executable, __file__, server.config, tmp_path]
            environment = {**os.environ, "GLOO_SOCKET_IFNAME": "lo", "RANK": rank}
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            ranks.append(subprocess.Popen(command, env=environment, **pipes))
        assert ranks[0].stdout.readline() == b"kill\n"
        server.restart()
        for rank in ranks:
            rank.stdin.close()
        assert [rank.wait(300) for rank in ranks] == [0, 0]
    finally:
        for rank in ranks:
            rank.kill()
            rank.wait()
            rank.stdin.close(), rank.stdout.close()
        server.kill()


def as_rank(client, rank):
    def run(name, way, count, steps, **options):
        def after_step(step):
            if step == 5:  # only one rank knows of this change
                mneme.torch.flush(job.model)
                if rank == 0:
                    job.tables[0].push(range(ROWS), np.ones((ROWS, 4)), mode="add")
                distributed.barrier()
            if name == "killed" and step == RANK_STEPS // 2:
                print("kill", flush=True)
            if name == "killed" and step == RANK_STEPS * 3 // 4:
                sys.stdin.read()

        job = Job(client, way, count, f"{name}-{way}-{steps}", durability="disk", **options)
        batches = job.batches(steps, seed=rank)
        return job.train(batches if name == "plain" else job.ahead(batches), after_step)

    assert_equal(*(run(name, "attach", RANK_TABLES, RANK_STEPS) for name in ("killed", "plain")))
    assert_equal(*(run(name, "modules", 3, 10, overlap=True) for name in ("ahead", "plain")))


if __name__ == "__main__":
    torch.set_num_threads(1)
    store, rank = distributed.FileStore(f"{sys.argv[2]}/store", 2), int(os.environ["RANK"])
    distributed.init_process_group("gloo", store=store, rank=rank, world_size=2)
    with mneme.connect(sys.argv[1], path="tcp", deadline=120) as client:
        as_rank(client, rank)
    distributed.destroy_process_group()
