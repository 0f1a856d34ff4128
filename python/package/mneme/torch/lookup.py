"""Turns ids into rows: each distinct key is pulled once, into a leaf tensor.

Nothing is pushed here. The leaf hands its gradient to the optimizer that has claimed the table.
"""

from __future__ import annotations

import collections
import functools
import itertools
import warnings
import weakref
from collections.abc import Mapping
from typing import Any, Optional, Union

import numpy as np
import torch

from mneme import arrays
from mneme.calls import Call
from mneme.client import Client
from mneme.table import Table
from mneme.torch.gradients import Gradient, Keys, SparseRows
from mneme.torch.pooling import Pulled
from mneme.torch.tensors import staging, to_host

#: The batches that a module keeps from `prefetch`. A batch that is never asked for is dropped.
PREFETCHED_MAX = 8

#: Marking ids in an array is faster than sorting them up to this many entries for each id.
SPAN_PER_ID_MAX = 16

#: This many backward passes without a step are taken for a forgotten `step`, not for accumulation.
PASSES_PER_STEP_MAX = 300

#: A tensor, array or nested list of integers; or an array or nested list of strings.
Ids = Any

#: The sources of this process. A graph holds a source's handle in place of its client.
by_handle: weakref.WeakValueDictionary[str, Source] = weakref.WeakValueDictionary()
_handles = itertools.count()


class Source:
    """A table as one module uses it."""

    #: A negative `padding_idx` that `from_pretrained` has counted from the end of a hashed table's
    #: rows. It is an id of such a table too, and that id is padding as well.
    negative_padding: Optional[int] = None
    #: Whether padding reads as its row in the table, because another module trains that row.
    pulls_padding = False

    def __init__(self, table: Table, padding_idx: Union[int, str, None]) -> None:
        if not isinstance(table, Table):
            raise TypeError(f"{table!r:.60} is no mneme.Table: open one with client.table(name)")
        described = table.describe()
        self.table = table
        #: Equal for all handles of one table.
        self.identity = (table._client._link.about(), described["id"])
        self.dim: int = described["dim"]
        self.has_strings: bool = described["key_type"] == "string"
        #: The number of rows of a dense table.
        self.rows: Optional[int] = described["rows"] if described["kind"] == "dense" else None
        self.is_sealed: bool = described["state"] == "sealed"
        #: The options of the table's optimizer. It is empty if there is none.
        self.options: dict[str, Any] = described["optimizer"]["options"]
        self.padding = self._padding(padding_idx, described["padding_key"])
        self.padding_row = torch.zeros(self.dim, dtype=torch.float32, device="cpu")
        #: Where gradients go. An optimizer sets it.
        self.gradient: Optional[Gradient] = None
        #: The steps that the table has taken, for optimizers with `step=caller`.
        self.steps = 0
        self._register()

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state)
        self._register()

    def _register(self) -> None:
        # `torch.compile` cannot read the name from the table, which is a native object.
        self.name: str = self.table.name
        self.handle = str(next(_handles))
        by_handle[self.handle] = self

    def _padding(self, given: Union[int, str, None], own: Optional[str]) -> Union[int, str, None]:
        if given is None and own is None:
            return None
        if self.has_strings:
            return arrays.strings([given])[0][0]
        key = arrays.key(int(str(own)) if given is None else given)
        key = key - 2**64 if key >= 2**63 else key
        if self.rows is not None and not -self.rows <= key < self.rows:
            raise ValueError(f"padding_idx {key} is not among the {self.rows} rows of {self.table}")
        return key if self.rows is None else key % self.rows

    def ids(self, given: Ids) -> Keys:
        """Ids as an array in host memory."""
        if self.has_strings:
            ids, shape = arrays.strings(given)
            return np.array(ids, dtype=object).reshape(shape)
        if isinstance(given, torch.Tensor):
            if given.dtype in (torch.int64, torch.int32):
                return np.asarray(to_host(given).numpy(), np.int64)
            given = to_host(given)
        return arrays.keys(given).view(np.int64)

    def is_padding(self, ids: Any) -> Any:
        """Which ids of an array or tensor are padding."""
        found = ids == self.padding
        return found if self.negative_padding is None else found | (ids == self.negative_padding)

    def distinct(self, ids: Keys) -> tuple[Keys, Keys]:
        """The keys to pull, and each id's position among them. Padding comes after the last."""
        ids = ids.ravel()
        if self.padding is None:
            return _unique(ids)
        is_key = ~self.is_padding(ids)
        keys, positions = _unique(ids[is_key])
        index = np.full(len(ids), len(keys))
        index[is_key] = positions
        return keys, index

    def collect(self, keys: Keys, rows: torch.Tensor) -> None:
        """Takes the gradient of a leaf after a backward pass."""
        values, rows.grad = rows.grad, None
        if self.gradient is None:
            warnings.warn(
                f"table '{self.table.name}' is not trained: make a mneme.torch.Optimizer of the "
                "model, or give its module freeze=True",
                stacklevel=1,
            )
        elif values is not None:
            self.gradient.parts.append(SparseRows(keys, values.detach()[: len(keys)]))
            self.gradient.watch.on_gradient(self.table.name)
            self._count_pass(self.gradient)

    def _count_pass(self, gradient: Gradient) -> None:
        gradient.passes += gradient.begins_pass
        gradient.begins_pass = False
        if gradient.passes >= PASSES_PER_STEP_MAX and not gradient.has_warned:
            gradient.has_warned = True
            warnings.warn(
                f"table '{self.table.name}' has had {gradient.passes} backward passes and no step: "
                "call step() of its mneme.torch.Optimizer",
                stacklevel=1,
            )


def _unique(ids: Keys) -> tuple[Keys, Keys]:
    """`np.unique` with the inverse. It needs no sort if the ids lie close together."""
    if ids.dtype != object and len(ids):
        first = int(ids.min())
        span = int(ids.max()) - first + 1
        if span <= SPAN_PER_ID_MAX * len(ids):
            ids = ids - first
            is_used, position = np.zeros(span, bool), np.empty(span, np.int64)
            is_used[ids] = True
            keys = np.flatnonzero(is_used)
            position[keys] = np.arange(len(keys))
            return keys + first, position[ids]
    return np.unique(ids, return_inverse=True)


class _Pull:
    """The pull of one batch from the tables of a module."""

    def __init__(self, ids: Mapping[Source, Keys], is_training: bool) -> None:
        self.distinct = {source: source.distinct(own) for source, own in ids.items()}
        self.is_training = is_training
        self.buffers: dict[Source, torch.Tensor] = {}
        self.calls: list[Call[Any]] = []

    def has_rows_of(self, other: _Pull) -> bool:
        """Whether both pull the same keys in the same way."""
        if (self.is_training, list(self.distinct)) != (other.is_training, list(other.distinct)):
            return False
        pairs = zip(self.distinct.values(), other.distinct.values())
        return all(np.array_equal(own[0], theirs[0]) for own, theirs in pairs)

    def begin(self, device: torch.device, in_background: bool) -> None:
        by_client: dict[Client, list[Source]] = {}
        for source, (keys, _) in self.distinct.items():
            buffer = staging(len(keys) + (source.padding is not None), source.dim, device)
            if source.padding is not None:
                buffer[-1] = source.padding_row
            self.buffers[source] = buffer
            by_client.setdefault(source.table._client, []).append(source)
        for client, sources in by_client.items():
            self._call(client, sources, in_background)

    def _call(self, client: Client, sources: list[Source], in_background: bool) -> None:
        keys, out, missing = {}, {}, {}
        for source in sources:
            table, own = source.table, self.distinct[source][0]
            if source.pulls_padding:
                own = np.append(own, [source.padding])
            inserts = self.is_training and source.rows is None and not source.is_sealed
            keys[table], out[table] = own, self.buffers[source].numpy()[: len(own)]
            missing[table] = "init" if inserts else "default"
        if in_background:
            self.calls.append(client.pull_many_async(keys, out=out, missing=missing))
        else:
            client.pull_many(keys, out=out, missing=missing)


class Puller:
    """Pulls the batches of one module, at once or ahead of time."""

    def __init__(self) -> None:
        self._prefetched: collections.deque[_Pull] = collections.deque(maxlen=PREFETCHED_MAX)

    def __reduce__(self) -> tuple[Any, ...]:
        return Puller, ()

    def prefetch(self, ids: Mapping[Source, Keys], device: torch.device, is_training: bool) -> None:
        """Begins to pull a batch in the background."""
        pull = _Pull(ids, is_training)
        pull.begin(device, in_background=True)
        self._prefetched.append(pull)

    def forget(self) -> None:
        """Drops the batches that were pulled ahead of time."""
        self._prefetched.clear()

    def pull(
        self, ids: Mapping[Source, Keys], device: torch.device, is_training: bool
    ) -> dict[Source, Pulled]:
        """The rows of each table on `device`. In training, missing rows are created."""
        wanted = _Pull(ids, is_training)
        pull = next((early for early in self._prefetched if early.has_rows_of(wanted)), wanted)
        if pull is wanted:
            pull.begin(device, in_background=False)
        else:
            while self._prefetched.popleft() is not pull:
                continue
        for call in pull.calls:
            call.result()
        pulled = {}
        for source, (keys, index) in wanted.distinct.items():
            rows = pull.buffers[source].to(device, non_blocking=True)
            is_frozen = source.gradient is not None and not source.gradient.parameter.requires_grad
            if is_training and not (source.is_sealed or is_frozen) and torch.is_grad_enabled():
                rows.requires_grad_()
                rows.register_post_accumulate_grad_hook(functools.partial(source.collect, keys))
                if source.gradient is not None:
                    source.gradient.begins_pass = True
                    source.gradient.watch.on_lookup(source.table.name)
            padding_idx = None if source.padding is None else len(keys)
            pulled[source] = Pulled(rows, torch.from_numpy(index).to(device), padding_idx)
        return pulled
