#!/usr/bin/env python3
"""Pooled lookups of int8 rows in place, beside torch's quantized `EmbeddingBag`, on one thread."""

from __future__ import annotations

from contextlib import ExitStack
from statistics import median

import harness
import mneme
import mneme.torch
import numpy as np
import torch
from harness import Cluster, Options, alternate, ratio, row, spread, timed
from torch.ao.nn import quantized
from torch.ao.quantization import float_qparams_weight_only_qconfig

DIM = 64
#: The bags of a lookup, and the ids of each.
SHAPES = [(128, 1), (128, 20), (2048, 20)]
PEER = "torch's quantized `EmbeddingBag`"


def torch_bag(weights: torch.Tensor) -> torch.nn.Module:
    floats = torch.nn.EmbeddingBag.from_pretrained(weights, mode="sum", include_last_offset=True)
    floats.qconfig = float_qparams_weight_only_qconfig
    return quantized.EmbeddingBag.from_float(floats)


def compare(options: Options, stack: ExitStack) -> None:
    torch.set_num_threads(1)
    torch.manual_seed(1)
    stack.enter_context(torch.no_grad())
    cluster = Cluster(stack, options.mneme)
    weights = torch.randn(options.rows, DIM)
    np.save(cluster.folder / "rows.npy", weights.numpy())
    cluster.run("import f32 rows.npy --create --seal --shards 1")
    cluster.run("import int8 rows.npy --create --seal --shards 1 --quantize int8")
    cluster.run("import spread rows.npy --create --seal --quantize int8")
    client = stack.enter_context(mneme.connect(cluster.config, path="local"))
    packed = torch.from_dlpack(stack.enter_context(client.table("int8").view()))

    def over_view(ids: torch.Tensor, offsets: torch.Tensor) -> torch.Tensor:
        pool = torch.ops.quantized.embedding_bag_byte_rowwise_offsets
        return pool(packed, ids, offsets, include_last_offset=True)

    lookups = {PEER: torch_bag(weights), "torch's operator over a view, int8": over_view}
    for name, words in {
        "int8": "int8",
        "spread": "int8 in the default shards",
        "f32": "f32",
    }.items():
        bag = mneme.torch.EmbeddingBag(client.table(name), mode="sum", include_last_offset=True)
        lookups[f"`mneme.torch.EmbeddingBag`, {words}"] = bag

    def p50_us(name: str, bags: int, size: int) -> float:
        batches = torch.randint(options.rows, (options.calls, bags * size))
        offsets = torch.arange(bags + 1) * size
        exact = weights[batches[0]].view(bags, size, DIM).sum(1)
        assert (lookups[name](batches[0], offsets) - exact).abs().max() < 0.03 * size
        return median(timed(lookups[name], ids, offsets) for ids in batches) * 1e6

    harness.table("bags x ids", "lookup", "p50 us", "ratio to torch")
    for bags, size in SHAPES:
        took = alternate(options.rounds, lookups, p50_us, bags, size, warm=1)
        for name, own in took.items():
            row(f"{bags} x {size}", name, spread(own, 0), ratio(own, took[PEER]))


if __name__ == "__main__":
    harness.main(harness.parser(__doc__, rows=2_000_000, calls=200, rounds=5), compare)
