"""The ranks of `torch.distributed` that train synchronously.

Each key has one owner among the ranks that have its table. The owner receives the key's gradients
and pushes their average. A rank thus sends and receives about one batch a step, however many ranks
there are.
"""

from __future__ import annotations

import contextlib
import copy
import datetime
import itertools
import json
import pickle
import weakref
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import distributed

from mneme import writes
from mneme._mneme import string_key
from mneme.errors import MnemeError, PushError
from mneme.torch import private
from mneme.torch.gradients import Keys, SparseRows, summed
from mneme.torch.pushes import Push, Pusher
from mneme.torch.tensors import to_host

#: The size that a rank announces for a table of which it has no gradient.
_NO_GRADIENT = -1

#: How long a rank waits on the host for the others, one of which may be filling or loading tables.
_HOST_TIMEOUT = datetime.timedelta(hours=24)

_IS_AVAILABLE: bool = distributed.is_available()

#: The gloo backend beside each process group that moves no host memory.
_beside: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()

#: Numbers the backends of `Ranks.aside` within each process group.
_asides: weakref.WeakKeyDictionary[Any, Iterator[int]] = weakref.WeakKeyDictionary()


class Shared(NamedTuple):
    """What all ranks know of a table."""

    name: str
    dim: int
    has_strings: bool
    #: The ranks that have the table, in ascending order.
    ranks: list[int]


def is_distributed() -> bool:
    """Whether there is a default process group."""
    return _IS_AVAILABLE and distributed.group.WORLD is not None


class Ranks:
    """A process group. All its ranks must call each method, in the same order."""

    _own_host: Any = None

    def __init__(self, group: Any, devices: Iterable[torch.device]) -> None:
        self.group = group
        self.size: int = distributed.get_world_size(group)
        self.rank: int = distributed.get_rank(group)
        self.device = _device(distributed.get_backend_config(group), devices)

    @classmethod
    def of(cls, group: Any, devices: Iterable[torch.device] = ()) -> Ranks | None:
        """The ranks of a group, or of the default one. `None` if this process is alone.

        `devices` are those of the model, for a backend that moves no host memory.
        """
        if not is_distributed():
            return None
        return cls(group, devices) if distributed.get_world_size(group) > 1 else None

    def _host(self) -> Any:
        """The group for data of the host. NCCL would need a GPU for each rank, which a program may
        not have chosen yet, and ends a process that waits for ten minutes."""
        group = self._own_host or self.group or distributed.group.WORLD
        if self.device.type == "cpu" or self._own_host:
            return group
        if group not in _beside:
            _beside[group] = self._gloo(group, "mneme")
        return _beside[group]

    def _gloo(self, group: Any, name: str) -> Any:
        if (store := private.store_of(group)) is None:
            ranks = distributed.get_process_group_ranks(group)
            return distributed.new_group(ranks, _HOST_TIMEOUT, "gloo", None, True)
        store = distributed.PrefixStore(name, store)
        return distributed.ProcessGroupGloo(store, self.rank, self.size, _HOST_TIMEOUT)

    def aside(self) -> Ranks:
        """The same ranks for another thread, whose calls have an order of their own."""
        group, made = self.group or distributed.group.WORLD, copy.copy(self)
        number = next(_asides.setdefault(group, itertools.count()))
        made._own_host = self._gloo(group, f"mneme-{number}")
        return made

    def gather(self, own: object) -> list[Any]:
        """The object of each rank."""
        data = np.frombuffer(pickle.dumps(own), np.uint8)
        sizes = self.stack(np.array([len(data)]))[:, 0]
        found = self.stack(np.pad(data, (0, sizes.max() - len(data))))
        return [pickle.loads(theirs[:size].tobytes()) for theirs, size in zip(found, sizes)]

    def _check_nobody_has_joined(self) -> None:
        """A rank without more input waits in `Join` for this very all-reduce, and adds zero."""
        present = torch.ones(1, dtype=torch.float32, device=self.device)
        distributed.all_reduce(present, group=self.group)
        if int(present) != self.size:
            raise RuntimeError(
                "a rank has run out of input in join(), and synchronous tables need all ranks in "
                "each step: give the ranks equally many batches; without attach, modules also take "
                "uneven ones with mneme.torch.Optimizer(model, synchronous=False)"
            )

    def reduce(self, own: float, *, largest: bool = False) -> float:
        """The sum of the ranks' numbers, or the largest."""
        numbers = self.stack(np.array([own], np.float64))
        return float(numbers.max() if largest else numbers.sum())

    def stack(self, own: Keys) -> Keys:
        """The arrays of all ranks, which have one shape."""
        found = np.empty((self.size, *own.shape), own.dtype)
        outputs = list(torch.from_numpy(found).unbind())
        self._host().allgather([outputs], [torch.from_numpy(np.ascontiguousarray(own))]).wait()
        return found

    def average(
        self, tables: Sequence[Shared], gradients: Sequence[SparseRows | None]
    ) -> tuple[list[SparseRows | None], bool]:
        """Each table's average gradient for the keys that this rank owns, and whether the
        gradients of all ranks are finite. A table has `None` if no rank has a gradient for it."""
        self._check_nobody_has_joined()
        # For each rank and table: the bytes of keys and of values, and whether they are finite.
        sizes = np.zeros((self.size, len(tables), 3), np.int64)
        pieces: list[list[Keys]] = [[] for _ in range(self.size)]
        for at, (table, rows) in enumerate(zip(tables, gradients)):
            if rows is None:
                sizes[:, at] = (_NO_GRADIENT, 0, True)
                continue
            sizes[:, at, 2] = rows.is_finite()
            for rank, (keys, values) in zip(table.ranks, _by_owner(rows, len(table.ranks))):
                pieces[rank] += [keys, values]
                sizes[rank, at, :2] = (len(keys), len(values))
        announced = self.stack(sizes)[:, self.rank]
        sent, expected = (own[:, :, :2].clip(min=0).sum((1, 2)) for own in (sizes, announced))
        data = np.concatenate([np.empty(0, np.uint8), *(p for own in pieces for p in own)])
        parts = _unpack(self._swap(data, sent.tolist(), expected.tolist()), announced, tables)
        return [summed(own) for own in parts], bool(announced[:, :, 2].all())

    def _swap(self, data: Keys, sent: list[int], expected: list[int]) -> Keys:
        """Sends a slice of `data` to each rank, and joins the slices that they send."""
        own = torch.from_numpy(data).to(self.device)
        received = own.new_empty(sum(expected))
        distributed.all_to_all_single(received, own, expected, sent, self.group)
        return np.asarray(received.cpu())


@contextlib.contextmanager
def together(ranks: Ranks | None, what: str) -> Iterator[None]:
    """Ends with a barrier, and raises on all ranks if the block has raised on one."""
    try:
        yield
    except Exception as error:
        if ranks is not None:
            ranks.gather(str(error))
        raise
    for rank, line in enumerate(ranks.gather(None) if ranks else ()):
        if line is not None:
            raise MnemeError(f"{what} failed on rank {rank}: {line}")


def push_together(ranks: Ranks | None, pusher: Pusher, pushes: Sequence[Push]) -> None:
    """Pushes a step. It fails on all ranks if it has failed on one."""
    failure, failures, pusher.tells_ranks = None, 0, ranks is not None
    try:
        pusher.push(pushes)
    except MnemeError as error:
        failure = error
    if ranks is not None:
        # This also keeps every rank from pulling before all pushes are acknowledged.
        told = ranks.stack(np.array([failure is not None, bool(writes.watchers)], np.int64))
        (failures, prefetching), pushed, pusher.pushed = told.sum(0), pusher.pushed, []
        if failures:
            writes.discard_all()
        elif prefetching:
            others = ranks.gather(pushed)
            del others[ranks.rank]
            writes.note_keys(itertools.chain(*others))
    if failure is not None:
        raise failure
    if failures:
        pusher.has_failed = True
        raise PushError(f"the push failed on {failures} of the ranks: see their errors")


def _device(backends: str, devices: Iterable[torch.device]) -> torch.device:
    """Where a group with `backends`, such as "cpu:gloo,cuda:nccl", wants its tensors."""
    kinds = [pair.split(":")[0] for pair in backends.split(",")]
    if "cpu" in kinds:
        return torch.device("cpu")
    return next((device for device in devices if device.type in kinds), torch.device(kinds[0]))


def _by_owner(rows: SparseRows, ranks: int) -> list[tuple[Keys, Keys]]:
    """For each of a table's ranks the bytes of its keys, and of their share of the average."""
    has_strings = rows.keys.dtype == object
    numbers = np.array([string_key(k) for k in rows.keys], np.uint64) if has_strings else rows.keys
    # Fibonacci hashing spreads keys that are multiples of the number of ranks, too.
    mixed = numbers.view(np.uint64) * np.uint64(0x9E3779B97F4A7C15) >> np.uint64(32)
    owners = mixed.astype(np.int64) % ranks
    order = np.argsort(owners, kind="stable")
    ends = np.bincount(owners, minlength=ranks).cumsum()[:-1]
    shares = to_host(rows.values / ranks).numpy()[order]
    packed = []
    for keys, values in zip(np.split(rows.keys[order], ends), np.split(shares, ends)):
        data = json.dumps(keys.tolist()).encode() if has_strings else keys.tobytes()
        packed.append((np.frombuffer(data, np.uint8), values.ravel().view(np.uint8)))
    return packed


def _unpack(data: Keys, sizes: Keys, tables: Sequence[Shared]) -> list[list[SparseRows]]:
    """The parts of each table's gradient, in the order of the ranks that sent them."""
    parts: list[list[SparseRows]] = [[] for _ in tables]
    for of_rank in sizes.tolist():
        for own, table, (key_bytes, value_bytes, _) in zip(parts, tables, of_rank):
            if key_bytes == _NO_GRADIENT:
                continue
            key_data, values, data = np.split(data, [key_bytes, key_bytes + value_bytes])
            if table.has_strings:
                keys = np.array(json.loads(key_data.tobytes() or "[]"), dtype=object)
            else:
                keys = key_data.view(np.int64)
            values = np.require(values.view(np.float32), requirements="A")
            own.append(SparseRows(keys, torch.from_numpy(values.reshape(-1, table.dim))))
    return parts
