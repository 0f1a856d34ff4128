"""The gradient of one table between two steps: rows of the keys that were looked up."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from mneme import _mneme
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


class Gradient:
    """What backward passes have computed for a table, whichever modules use it."""

    def __init__(self, pusher: Pusher, watch: Watch, parameter: torch.Tensor) -> None:
        #: Sends the steps of the table's optimizer.
        self.pusher = pusher
        self.watch = watch
        #: What stands for the table in the optimizer's groups. Freezing it freezes the table.
        self.parameter = parameter
        #: The results of backward passes that are not part of `total` yet.
        self.parts: list[SparseRows] = []
        #: The sum. Among synchronous ranks it is the average, of the keys that this rank pushes.
        self.total: SparseRows | None = None
        #: The backward passes since the last step. `clear` keeps the count.
        self.passes = 0
        #: Whether the next part begins a backward pass. A pass has a part for each lookup.
        self.begins_pass = True
        self.has_warned = False

    def take_parts(self) -> SparseRows | None:
        """Removes the new parts and returns their sum."""
        parts, self.parts = self.parts, []
        return summed(parts)

    def add(self, rows: SparseRows | None) -> None:
        """Adds to `total`."""
        if rows is not None:
            self.total = rows if self.total is None else summed([self.total, rows])

    def clear(self) -> None:
        """Forgets all parts and their sum."""
        self.parts, self.total = [], None
