"""The gradient of one table between two steps: rows of the keys that were looked up."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Sequence
from typing import Any, cast

import numpy as np
import numpy.typing as npt
import torch

from mneme import _mneme
from mneme.torch import private
from mneme.torch.pushes import Pusher
from mneme.torch.tensors import to_host
from mneme.torch.watch import Watch

#: int64 keys, or string ids as objects.
Keys = npt.NDArray[Any]

_NATIVE = np.ndarray, _mneme.BagGradients


class SparseRows:
    """Distinct keys, and a float32 row for each. Other forms of rows become a tensor on demand."""

    __slots__ = ("_rows", "_was_finite", "keys")

    def __init__(
        self,
        keys: Keys,
        rows: torch.Tensor | npt.NDArray[Any] | _mneme.BagGradients,
        is_finite: bool = False,
    ) -> None:
        """Other forms come with `is_finite`. A tensor is tested each time, since it may change."""
        self.keys, self._rows, self._was_finite = keys, rows, is_finite

    @property
    def values(self) -> torch.Tensor:
        """The rows as a tensor."""
        if isinstance(self._rows, _mneme.BagGradients):
            self._rows = self._rows.add_up()
        if isinstance(self._rows, np.ndarray):
            with torch.inference_mode(False):  # or nobody could change it afterwards
                self._rows = torch.from_numpy(self._rows)
        return self._rows

    def array(self) -> Any:
        """The rows as a push takes them."""
        return self._rows if type(self._rows) in _NATIVE else to_host(self.values).numpy()

    def is_finite(self) -> bool:
        """Whether all values are finite."""
        if type(self._rows) in _NATIVE:
            return self._was_finite
        if self.values.is_cpu:
            return _mneme.is_finite(self.values.numpy())
        # The sum is the faster test, but it may overflow although each value is finite.
        return bool(self.values.sum().isfinite() or self.values.isfinite().all())


def summed(parts: Sequence[SparseRows]) -> SparseRows | None:
    """The sum for each key, added in the order of the parts. `None` if there is no part."""
    if len(parts) <= 1:
        return parts[0] if parts else None
    keys, index = np.unique(np.concatenate([part.keys for part in parts]), return_inverse=True)
    values = torch.cat([part.values.to(parts[0].values.device) for part in parts])
    sums = values.new_zeros((len(keys), values.shape[1]))
    return SparseRows(keys, sums.index_add_(0, torch.from_numpy(index).to(sums.device), values))


class Arriving:
    """A part of a gradient whose copy from a GPU may not have ended. One wait is for all parts."""

    _all: list[Arriving] = []  # noqa: RUF012
    _waiting = threading.Lock()

    def __init__(self, stream: Any, sums: Callable[[], Sequence[SparseRows]], table: int) -> None:
        """`sums` gives the parts of all tables of a lookup, once the stream has got this far."""
        self._stream, self._sums, self._table = stream, sums, table
        self._made: SparseRows | None = None
        self._all.append(self)
        private.after_backward(self.get)

    def get(self) -> SparseRows:
        """Waits for the copy."""
        with self._waiting:
            parts = self._all[:] if self._made is None else []
            for stream in {part._stream for part in parts}:
                stream.synchronize()
            for part in parts:
                part._made = part._sums()[part._table]
                del part._sums, self._all[0]
        return cast(SparseRows, self._made)


Part = SparseRows | Arriving


class Accumulator:
    """A table's gradients from several lookups. No part ever changes, so copies share them."""

    def __init__(self, parts: Iterable[Part] = ()) -> None:
        self._parts = list(parts)

    def is_empty(self) -> bool:
        """Whether it has no part."""
        return not self._parts

    @property
    def parts(self) -> list[SparseRows]:
        """The parts, once their copies have arrived in host memory."""
        return [own.get() if isinstance(own, Arriving) else own for own in self._parts]

    def add(self, parts: Iterable[Part], may_join: bool = True) -> None:
        """Appends parts. They are joined when they have doubled, so a sum takes linear time."""
        self._parts += parts
        if may_join and len(self._parts) > 1 and not isinstance(self._parts[-1], Arriving):
            first, *rest = [len(own.keys) for own in self.parts]
            if sum(rest) > first:
                self.join()

    def join(self) -> SparseRows | None:
        """Replaces the parts by their sum, and returns it."""
        if len(self._parts) == 1 and type(only := self._parts[0]) is SparseRows:
            return only
        total = summed(self.parts)
        self._parts = [] if total is None else [total]
        return total


class Gradient:
    """What backward passes have computed for a table, whichever modules use it."""

    def __init__(self, pusher: Pusher, watch: Watch, parameter: torch.Tensor) -> None:
        #: Sends the steps of the table's optimizer.
        self.pusher = pusher
        self.watch = watch
        #: What stands for the table in the optimizer's groups. Freezing it freezes the table.
        self.parameter = parameter
        #: The results of backward passes that are not part of `total` yet.
        self.new = Accumulator()
        #: The sum. Among synchronous ranks it is the average, of the keys that this rank pushes.
        self.total: SparseRows | None = None
        #: The backward passes since the last step. `clear` keeps the count.
        self.passes = 0
        #: Whether the next part begins a backward pass. A pass has a part for each lookup.
        self.begins_pass = True
        self.has_warned = False

    def take_parts(self) -> SparseRows | None:
        """Removes the new parts and returns their sum."""
        total = self.new.join()
        self.new._parts = []
        return total

    def add(self, rows: SparseRows | None) -> None:
        """Adds to `total`."""
        if rows is not None:
            self.total = rows if self.total is None else summed([self.total, rows])

    def clear(self) -> None:
        """Forgets all parts and their sum."""
        self.new._parts, self.total = [], None
