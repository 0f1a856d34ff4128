"""Averages the gradients of attached tables among ranks, in place of `DistributedDataParallel`."""

from __future__ import annotations

import functools
import warnings
from typing import Any

import numpy as np
import torch

from mneme.torch import private
from mneme.torch.attached.attachment import AttachError, Attachment
from mneme.torch.attached.gradient import NORMS, RowGradient, Sums
from mneme.torch.attached.weight import attached, rows_of
from mneme.torch.gradients import summed
from mneme.torch.ranks import Ranks, Shared, is_distributed


def watch(attachment: Attachment, parameter: torch.Tensor) -> None:
    """Makes each backward pass that reaches the parameter end with an average."""
    was_trained, hook = parameter.requires_grad, functools.partial(_on_gradient, attachment)
    attachment.hooks.append(parameter.requires_grad_().register_post_accumulate_grad_hook(hook))
    parameter.requires_grad_(was_trained)


def on_submodule(parent: Any, name: str, model: Any) -> None:
    """Keeps a new `DistributedDataParallel` from the tables, which take over its process group."""
    wrappers = torch.nn.parallel.DistributedDataParallel, torch.nn.DataParallel
    if not (
        isinstance(parent, wrappers) and name == "module" and (tables := dict(attached(model)))
    ):
        return
    if isinstance(parent, torch.nn.DataParallel):
        parent.register_forward_pre_hook(_check_replicas)
        return
    dense = [own for own in model.parameters() if own.requires_grad and not rows_of(own)]
    spare = None if dense else next(model.parameters()).new_zeros(1).requires_grad_()
    private.hide_from_ddp(parent, list(tables), spare)
    parent.register_forward_pre_hook(functools.partial(_before_forward, list(tables)))
    for attachment in dict.fromkeys(rows.attachment for rows in tables.values()):
        if parent.process_group is not torch.distributed.group.WORLD:
            attachment.process_group = attachment.process_group or parent.process_group
        for parameter in dense:  # a rank's batch may reach no table
            watch(attachment, parameter)


def _check_replicas(parallel: Any, _: Any) -> None:
    remedy = "start one process for each GPU with torchrun, or let this one see only one GPU"
    for _, rows in attached(parallel) if len(parallel.device_ids) > 1 else ():
        if not rows.fits():
            rows.weight.refuse("DataParallel", remedy)
        warnings.warn(f"DataParallel copies whole tables in each step: {remedy}", stacklevel=1)


def _before_forward(names: list[str], ddp: Any, _: Any) -> None:
    for name in names if torch.is_grad_enabled() else ():
        if rows := rows_of(weight := ddp.module.get_parameter(name)):
            rows.attachment.defers_average = not ddp.require_backward_grad_sync
        elif weight.requires_grad:
            raise AttachError(
                f"{name} is no longer a table, and this DistributedDataParallel would not average "
                "its gradient: take its module, and wrap it again"
            )


def _on_gradient(attachment: Attachment, parameter: torch.Tensor) -> None:
    if rows := rows_of(parameter):
        rows.check_finished()
        rows.is_in_use = True
        rows.whole_reads.on("backward")
    if is_distributed() and not attachment.defers_average:
        attachment.is_average_due = True
        private.after_backward(functools.partial(_after_backward, attachment))


def _after_backward(attachment: Attachment) -> None:
    is_due, attachment.is_average_due = attachment.is_average_due, False
    if is_due and (ranks := attachment.ranks()):
        with private.no_torch_function():
            average(attachment, ranks)


def average(attachment: Attachment, ranks: Ranks) -> None:
    """Leaves each rank the average gradient of the keys that it pushes."""
    weights, everyone = attachment.weights, list(range(ranks.size))
    tables = [Shared(own.store.name, own.store.dim, False, everyone) for own in weights]
    if not attachment.has_met:
        check_same([table.name for table in tables], ranks)
        attachment.has_met = True

    shares, new = [], []
    for weight in weights:
        sums = Sums(weight.store, []) if weight.grad is None else Sums.of(weight.store, weight.grad)
        averaged = int(sums.norms is not None)
        parts = sums.parts
        shares.append(Sums(weight.store, parts[:averaged]))
        is_zero = weight.grad is not None and not parts
        new.append(sums.total() if is_zero else summed(parts[averaged:]))
    for share, rows in zip(shares, ranks.average(tables, new)[0]):
        share.add([] if rows is None else [rows])

    own = np.array([[float(share.norm(order)) for order in NORMS] for share in shares])
    for weight, share, told in zip(weights, shares, ranks.stack(own).transpose(1, 2, 0)):
        if share.parts:
            norms = [np.linalg.norm(by_rank, order) for by_rank, order in zip(told, NORMS)]
            share.norms = torch.from_numpy(np.array(norms)).float()
            weight.grad = RowGradient(share, weight.dtype, weight.device)


def check_same(names: list[str], ranks: Ranks) -> None:
    """Refuses ranks that have different tables."""
    for rank, theirs in enumerate(ranks.gather(names)):
        if theirs != names:
            raise AttachError(
                f"rank {rank} attaches the tables {theirs}, and this one {names}: give all ranks "
                "the same prefix, or give attach the process_group of those that share tables"
            )
