"""Fetches the rows of all layers of a step in one pull on the host, where the GPU cannot."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
from mneme import OutOfRangeError, Table

#: Row ids within a layer: (tokens, heads).
Ids = npt.NDArray[np.uint64]


@dataclass(eq=False)
class Layer:
    """One Engram layer of a model."""

    #: Its row ids in the table.
    rows: range
    #: The engine's buffer for each plane of the rows: (tokens, heads, bytes).
    planes: list[npt.NDArray[np.uint8]]


class Step:
    """The first layer that needs its rows also fetches those of all that have announced theirs."""

    def __init__(self, table: Table) -> None:
        self.table = table
        self._announced: dict[Layer, Ids] = {}
        self._filled: set[Layer] = set()
        # Kept between steps, because a new array of a prefill's size costs its page faults.
        self._rows = table.pull(np.empty(0, np.uint64))

    def announce(self, layer: Layer, ids: Ids) -> None:
        """Adds a layer to the next pull. `ids` are not read before that."""
        self._announced[layer] = ids
        self._filled.discard(layer)

    def gather(self, layer: Layer, ids: Ids) -> None:
        """Fills the layer's buffers, unless an earlier layer of this step has done that."""
        if layer not in self._filled:
            wanted, self._announced = {**self._announced, layer: ids}, {}
            if ids.size:
                self._pull(wanted)
            self._filled = set(wanted)
        self._filled.remove(layer)

    def _pull(self, wanted: dict[Layer, Ids]) -> None:
        for layer, ids in wanted.items():
            if (most := ids.item(ids.argmax())) >= len(layer.rows):
                raise OutOfRangeError(f"id {most} is outside the layer's {len(layer.rows)} rows")
        keys = np.concatenate([ids + layer.rows.start for layer, ids in wanted.items()])
        if len(self._rows) < keys.size:
            self._rows = np.empty((keys.size, *self._rows.shape[1:]), self._rows.dtype)
        rows = self._rows[: keys.size]
        self.table.pull(keys.ravel(), rows)
        rows = rows.view(np.uint8).reshape(*keys.shape, -1)
        for layer, ids in wanted.items():
            tokens, start = len(ids), 0
            for plane in layer.planes:
                plane[:tokens] = rows[:tokens, :, start : start + plane.shape[2]]
                start += plane.shape[2]
            rows = rows[tokens:]
