"""Attached models on the stand-in GPUs. As a rank it trains with the backend "strict".

usage: on_gpus.py CLIENT_TOML [FOLDER], with RANK set if there is a folder
"""

from __future__ import annotations

from stand_in_gpus import counting  # isort: skip

import contextlib
import io
import os
import pathlib
import runpy
import sys
import warnings
import weakref
from unittest import mock

import attached
import mneme.torch
import numpy as np
import pytest
import torch
from attached import SMALL_LIMIT, Model, adagrad, batch, train
from mneme.torch import AttachError, tensors
from test_bundles import until
from torch import distributed, nn, optim
from torch.testing import assert_close
from torch.utils._pytree import tree_map_only

HERE = pathlib.Path(__file__).parent


def attach(model, prefix, **options):
    mneme.torch.attach(model, client, f"gpu-{prefix}", durability="memory", shards=1, **options)
    return model


def on_gpu(step):
    return batch(step).cuda()


def on_host(tree):
    return tree_map_only(torch.Tensor, torch.Tensor.cpu, tree)


def assert_same(model, other):
    assert_close(*([own.data.cpu() for own in one.parameters()] for one in (model, other)))


def the_stand_in_replays_graphs():
    ids, total = torch.tensor([1, 2]).cuda(), torch.zeros(2, 3).cuda()
    table, side = torch.arange(12.0).view(4, 3).cuda(), torch.cuda.Stream()
    with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
        side.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(side):
            assert torch.cuda.is_current_stream_capturing()
            assert torch.cuda.current_stream().cuda_stream == side.cuda_stream != 0
            rows = torch.cat([table[ids[:1]], table[ids[1:]]]) * 2
        torch.cuda.current_stream().wait_stream(side)
        total += rows.clone()
        with pytest.raises(RuntimeError, match="capturing"):
            total.cpu()
    assert rows.isnan().all() and not total.any()
    with counting() as counts:
        graph.replay()
        ids.fill_(3)
        graph.replay()
    assert counts.waits == 0
    assert total.tolist() == [[24, 28, 32], [30, 34, 38]]


def training_equals_torch():
    plain = train(model := Model().cuda(), adagrad(model), range(3), on_gpu)
    for model in attach(Model(), "moved").cuda(), attach(Model().cuda(), "there"):
        assert_same(train(model, adagrad(model), range(3), on_gpu), plain)
        assert model.words.weight.device == model.words.weight.grad.device == plain.head.bias.device
    module = mneme.torch.Embedding(client.table("gpu-moved.words"), device="cuda:1")
    optimizer, before = mneme.torch.Optimizer(module), module([1]).cpu()
    module([1]).sum().backward()
    optimizer.step()
    assert (module([1]).cpu() < before).all()


def a_clipped_step_waits_twice():
    def step(model, ids):
        rows = sum(bag(ids) for bag in model[0])
        model[1](rows + model[0][0](ids)).sum().backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optim.SGD(model.parameters(), 0.1).step()

    def build():
        torch.manual_seed(0)
        bags = nn.ModuleList(nn.EmbeddingBag(attached.ROWS, 4) for _ in range(26))
        return nn.ModuleList([bags, nn.Sequential(*(nn.Linear(4, 4) for _ in range(3)))]).cuda()

    model, plain = attach(build(), "waits"), build()
    with counting() as counts:
        step(model, batch(0))
    assert counts.waits == 2, counts
    with counting() as counts:
        nn.utils.clip_grad_norm_(model.parameters(), 1e9)
    assert counts.kernels <= 12, counts
    step(plain, on_gpu(0))
    assert_same(model, plain)


def each_row_crosses_the_bus_once():
    module = attach(nn.Embedding(2, 256), "bus").to("cuda", torch.bfloat16)
    with counting() as counts:
        module(torch.zeros(10, dtype=torch.int64)).sum().backward()
    assert (counts.bytes_to_device, counts.bytes_to_host) == (512 + 80, 512), counts


def the_gpu_pools_and_sums_where_that_moves_fewer_bytes():
    def trained(device, ids):
        options = {"dim": 64, "optimizer": "sgd", "init": "constant:0.5", "durability": "memory"}
        name = f"gpu-hot-{device}-{len(ids)}"
        hot, words = client.create_table(name, **options), ids.numpy().astype(str)
        texts = client.create_table(f"{name}-words", key_type="string", **options)
        hot.push(range(4), torch.arange(256.0).view(4, 64) % 7, mode="assign")
        tables, modes = dict.fromkeys("abc", hot), {"a": "sum", "b": "mean", "c": "max"}
        model = nn.ModuleList(
            [
                mneme.torch.EmbeddingBagCollection(tables, mode=modes, padding_idx=1, joined=True),
                mneme.torch.EmbeddingBag(texts, include_last_offset=True, padding_idx="2"),
                mneme.torch.Embedding(hot, padding_idx=3),
            ]
        ).to(device)
        optimizer, offsets = mneme.torch.Optimizer(model, 0.1), torch.arange(len(ids)) * 2
        with counting() as counts:
            outputs = [
                model[0]({"a": ids, "b": (ids.flatten(), offsets // 2), "c": ids.flip(0)}),
                model[1](words.ravel(), offsets),
                model[2](ids),
            ]
            sum(own.sin().sum() for own in outputs).backward()
            optimizer.step()
        rows = [hot.pull(range(4)), texts.pull(np.unique(words))]
        return [own.cpu() for own in outputs] + [*map(torch.from_numpy, rows)], counts

    many = torch.randint(4, (200, 2), generator=torch.Generator().manual_seed(0))
    for ids, most in (many, 40_000), (torch.tensor([[0, 2], [3, 1]]), 3000):
        found, counts = trained("cuda", ids)
        assert_close(found, trained("cpu", ids)[0], atol=1e-3, rtol=1e-4)
        assert counts.bytes_to_device < most and counts.bytes_to_host < 4000, counts
        assert counts.waits == 1, counts
    tables = dict.fromkeys("ab", client.table("gpu-hot-cuda-200"))
    mneme.torch.Optimizer(bags := mneme.torch.EmbeddingBagCollection(tables, device="cuda"))
    for output in bags(dict.fromkeys("ab", many)).values():
        (loss := output.sum()).backward()
    with pytest.raises(RuntimeError, match="second time"):
        loss.backward()


def large_copies_have_a_stream_of_their_own():
    def to_device(*arguments):
        streams.append(torch.cuda.current_stream().cuda_stream)
        return copy(*arguments)

    plain, streams, copy = nn.Embedding(2048, 64), [], tensors.to_device
    module = attach(nn.Embedding.from_pretrained(plain.weight.data.clone()), "large-copy").cuda()
    with mock.patch.object(tensors, "to_device", to_device), counting() as counts:
        found = [module(torch.arange(count)) for count in (2048, 2)]
    assert streams[0] != streams[1] == 0 == counts.waits
    assert torch.equal(found[0].cpu(), plain.weight)


def checkpoints_are_copies_and_stay_off_the_gpu():
    def kept(model):
        optimizer = optim.Adam(model.cuda().parameters(), 0.1)
        train(model, optimizer, [0], on_gpu)
        copies = on_host([model.state_dict(), optimizer.state_dict()["state"]])
        copies.append(optimizer.state[model.words.weight]["exp_avg"].cpu())
        train(model, optimizer, [1], on_gpu)
        with counting() as counts:
            torch.save([model.state_dict(), optimizer.state_dict()], io.BytesIO())
        return [copies[0], copies[1][0]["exp_avg"], copies[2]], counts.bytes_allocated

    wanted, _ = kept(Model(has_head=False))
    for prefix, limit in ("small", 1 << 20), ("together", 2 * SMALL_LIMIT):
        found, allocated = kept(attach(Model(has_head=False), prefix, limit=limit))
        assert_close(found, wanted)
    assert allocated == 0

    model = attach(Model(), "large", limit=SMALL_LIMIT).cuda()
    train(model, optimizer := adagrad(model), [0], on_gpu)
    copy = optimizer.state[model.words.weight]["sum"].cpu()
    train(model, optimizer, [1], on_gpu)
    with pytest.raises(AttachError, match="keeping a copy"):
        copy[:2].clone()


def a_server_follows_its_dense_weights_to_the_gpu():
    mneme.torch.publish_bundle(model := attach(Model(), "trained").cuda(), "gpu", label="live")
    with torch.device("meta"):
        mneme.torch.attach(server := Model(), client, client.bundle("gpu").current(), serve=True)
    server.load_state_dict(mneme.torch.dense_state_dict(model), assign=True)
    assert_close(server(on_gpu(0)).cpu(), model(on_gpu(0)).cpu())
    capturing = mock.patch("torch.cuda.is_current_stream_capturing", return_value=True)
    with capturing, pytest.raises(RuntimeError, match="CUDA graph"):
        server(batch(0))
    with mneme.connect(sys.argv[1], path="tcp", deadline=60) as remote:  # so that ids are guessed
        version = remote.bundle("gpu").current()
        mneme.torch.attach(server := Model().cuda(), remote, version, serve=True)
        server.load_state_dict(mneme.torch.dense_state_dict(model))
        assert_close(server(on_gpu(0)).cpu(), model(on_gpu(0)).cpu())


class Towers(nn.Module):
    def __init__(self):
        super().__init__()
        self.users, self.items, self.head = nn.Embedding(9, 4), nn.Embedding(9, 4), nn.Linear(4, 1)

    def forward(self, ids, side):
        users = self.users(ids)
        with torch.cuda.stream(side):
            items = self.items(ids)
        torch.cuda.current_stream().wait_stream(side)
        return self.head(users * items)


def each_lookup_copies_on_its_own_stream():
    def to_device(*arguments):
        streams.append(torch.cuda.current_stream().cuda_stream)
        return copy(*arguments)

    mneme.torch.publish_bundle(attach(Towers(), "towers"), "towers", label="live")
    side, copy = torch.cuda.Stream(), tensors.to_device
    with mneme.connect(sys.argv[1], path="tcp", deadline=60) as remote:
        served = mneme.torch.serve(Towers, remote, "towers", device="cuda")
        for ids in torch.arange(9).view(3, 3):
            streams = []
            with mock.patch.object(tensors, "to_device", to_device):
                served(ids, side)
            assert streams == [0, side.cuda_stream]
        served.close()


def versions_stay_on_their_gpu_and_wait_for_its_streams():
    def prepare(_):
        events.append(f"prepared on {torch.zeros(1, device='cuda').device}")

    events, model = [], attach(Towers(), "versions")
    mneme.torch.publish_bundle(model, "versions", number=1, label="live")
    with mock.patch("torch.cuda.synchronize", lambda own: events.append(f"waited for {own}")):
        with torch.cuda.device(1):
            served = mneme.torch.serve(Towers, client, "versions", device="cuda", prepare=prepare)
        old = served.current().model.head.weight
        old = weakref.finalize(old, events.append, "freed")
        mneme.torch.publish_bundle(model, "versions", number=2, label="live")
        until(lambda: not old.alive)
        assert str(served.current().model.head.weight.device) == "cuda:1"
        loaded = ["prepared on cuda:1", "waited for cuda:1"]
        until(lambda: events == [*loaded, *loaded, "waited for cuda:1", "freed"])
        served.close()


def a_captured_step_is_refused():
    model = attach(nn.EmbeddingBag(24, 4), "captured").cuda()
    table = client.create_table("gpu-captured", dim=4, optimizer="sgd", durability="memory")
    module = mneme.torch.EmbeddingBag(table, device="cuda")
    for own, optimizer in (model, adagrad(model)), (module, mneme.torch.Optimizer(module)):
        (before := own(batch(0))).sum().backward()
        with torch.cuda.graph(torch.cuda.CUDAGraph()), pytest.raises(RuntimeError, match="graph"):
            optimizer.step()
        assert torch.equal(own(batch(0)).cpu(), before.cpu())
        optimizer.step()
        assert not torch.equal(own(batch(0)).cpu(), before.cpu())


def a_fused_optimizer_goes_on_after_detach():
    model = attach(Model(), "fused").cuda()
    train(model, optimizer := optim.Adam(model.parameters(), fused=True), [0], on_gpu)
    train(mneme.torch.detach(model), optimizer, [1], on_gpu)


def data_parallel_is_named():
    with pytest.warns(UserWarning, match="DataParallel .* torchrun"):
        nn.DataParallel(attach(nn.Embedding(24, 4), "within").cuda())(on_gpu(0))
    with pytest.raises(AttachError, match="DataParallel .* torchrun"):
        nn.DataParallel(attach(nn.Embedding(24, 4), "over", limit=SMALL_LIMIT).cuda())(on_gpu(0))


def pulls_go_through_pinned_memory():
    table = client.create_table("gpu-pulls", dim=4, dtype="bf16", default=9, durability="memory")
    table.push([1, 2], [[1] * 4, [2] * 4], "assign")
    keys = torch.tensor([[2, 1, 2, 3]]).cuda()
    for dtype in torch.bfloat16, torch.float32:
        out = torch.zeros(1, 4, 4, dtype=dtype, device="cuda:1")
        with counting() as counts:
            way, why = table.pull_to_device(keys, out)
        assert (way, counts.waits, counts.bytes_to_device) == (
            "pinned",
            1,
            out.nbytes,
        ), counts
        assert out.cpu()[0, :, 0].tolist() == [2, 1, 2, 9] and "register" in why
    same, status = table.pull(keys, out, return_status=True, default=7)
    assert same is out and out.cpu()[0, 3, 0] == 7 and status[0, 3] == mneme.Status.DEFAULT
    with client.register(out) as registration:
        assert table.pull_to_device(keys, out) == ("pinned", registration.fault)
    with pytest.raises(mneme.MissingKeysError):
        table.pull(keys, out.zero_(), "error")
    with pytest.raises(mneme.InvalidError, match="shape"):
        table.pull([1], out)
    with pytest.raises(TypeError, match="not on a GPU"):
        table.pull_to_device(keys, out.cpu())
    with pytest.raises(TypeError, match="pull_to_device"):
        table.pull_async(keys.cpu(), out).result()
    for wrong in 1, (1, -1), (99999, 0):
        with pytest.raises(mneme.InvalidError, match="dma_buf"):
            client.register(out, dma_buf=wrong)
    assert not out.cpu().any()
    with contextlib.redirect_stdout(io.StringIO()) as said:
        runpy.run_path(HERE.parents[1] / "examples/torch/gpu_check.py")["check"](client)
    assert said.getvalue().startswith("the rows are right, by the way 'pinned'")


def only_stored_rows_in_a_registered_range_are_left_to_the_card():
    """This host has no card, so the test looks at what the extension is asked for."""

    class Registration:
        fault = None

        def _is_on_device(self):
            return True

    table, buffer = (
        client.table("gpu-pulls"),
        torch.zeros(8, 4, dtype=torch.bfloat16).cuda(),
    )
    link, registration = mock.Mock(), Registration()
    link.register_device.return_value = registration
    client._on_device.add(link, buffer[2:6], None)
    closed = client.register(buffer[3:5])
    closed.close()
    with mock.patch.object(mneme.Table, "_read_to_device", return_value=None) as read:
        with counting() as counts:
            assert table.pull_to_device([1, 2], buffer[3:5]) == ("rdma", None)
        assert read.call_args.args[1:3] == (registration, 8)
        assert (counts.waits, counts.bytes_to_device) == (1, 0)
        floats = buffer.view(-1)[8:24].view(torch.float32).view(2, 4)
        for out in buffer[1:3], buffer[5:7], buffer[2:6:2], floats:
            assert table.pull_to_device([1, 2], out).way == "pinned"
        assert read.call_count == 1
    with mock.patch.object(mneme.Table, "_read_to_device", return_value="too late"):
        clock = mock.patch("mneme.device.time", monotonic=mock.Mock(side_effect=[0, 45]))
        with clock, mock.patch.object(mneme.Table, "pull", return_value=(0, 0)) as pull:
            assert table.pull_to_device([1, 2], buffer[3:5]) == ("pinned", "too late")
    assert pull.call_args.args[3] == 15, "the rest of the client's deadline"
    silent = mneme.DeadlineError("silent")
    with mock.patch.object(mneme.Table, "_read_to_device", side_effect=silent) as read:
        assert table.pull_to_device([2, 1], buffer[3:5]) == ("pinned", "silent")
        assert read.call_args.args[4] == 30, "frames need the other half"
        table.pull_to_device(iter([1, 2]), buffer[4:6])
    assert buffer[3:6].cpu().equal(table.pull([2, 1, 2], torch.empty_like(buffer[3:6].cpu())))


def a_tensor_is_registered_as_a_dma_buf_near_its_gpu():
    """The driver is a stand-in, and the test looks at what it and the extension are asked for."""
    tensor, ranges, files = torch.zeros(3000).cuda()[5:], [], []

    def export(file, first, size, kind, flags):
        ranges.append((first.value, first.value + size.value))
        file._obj.value = os.open(os.devnull, os.O_RDONLY)
        files.append(file._obj.value)
        return 0

    def name(text, room, device):
        text.value = b"0000:3B:00.0"
        return 0

    driver = mock.Mock(cuMemGetHandleForAddressRange=export, cuDeviceGetPCIBusId=name)
    driver.cuDeviceGet.return_value = 0
    for faults in [None], ["refused", None]:
        link, made = mock.Mock(), [mock.Mock(fault=fault) for fault in faults]
        link.register_device.side_effect = made
        with mock.patch("mneme.device._driver", return_value=driver):
            assert mneme.device.Registrations().add(link, tensor, None) is made[-1]
        (first, end), address = ranges[-1], tensor.data_ptr()
        assert first % 4096 == end % 4096 == 0
        assert first <= address and address + tensor.nbytes <= end
        given = [call.args[2] for call in link.register_device.call_args_list]
        assert given == [(files[-1], address - first), None][: len(faults)]
        made[-1]._set_gpu.assert_called_once_with("0000:3B:00.0")
        assert not os.path.exists(f"/proc/self/fd/{files[-1]}")


def as_rank(folder, rank):
    """The ranks attach before they have chosen a device."""

    def trained(model):
        wrapped = nn.parallel.DistributedDataParallel(model.to(rank), device_ids=[rank])
        train(wrapped, adagrad(model), range(3), lambda step: batch(2 * step + rank).to(rank))
        return model

    store = distributed.FileStore(f"{folder}/store", 2)
    distributed.init_process_group("strict", store=store, rank=rank, world_size=2)
    assert_same(trained(attach(Model(), "ranks")), trained(Model()))


if __name__ == "__main__":
    torch.set_num_threads(1)
    warnings.filterwarnings("error", category=UserWarning, module="mneme")
    with mneme.connect(sys.argv[1], deadline=60) as client:
        if sys.argv[2:]:
            as_rank(sys.argv[2], int(os.environ["RANK"]))
        else:
            the_stand_in_replays_graphs()
            training_equals_torch()
            a_clipped_step_waits_twice()
            each_row_crosses_the_bus_once()
            the_gpu_pools_and_sums_where_that_moves_fewer_bytes()
            large_copies_have_a_stream_of_their_own()
            checkpoints_are_copies_and_stay_off_the_gpu()
            a_server_follows_its_dense_weights_to_the_gpu()
            each_lookup_copies_on_its_own_stream()
            versions_stay_on_their_gpu_and_wait_for_its_streams()
            a_captured_step_is_refused()
            a_fused_optimizer_goes_on_after_detach()
            data_parallel_is_named()
            pulls_go_through_pinned_memory()
            only_stored_rows_in_a_registered_range_are_left_to_the_card()
            a_tensor_is_registered_as_a_dma_buf_near_its_gpu()
    # torch's threads for the devices do not expect their library to be unloaded.
    os._exit(0)
