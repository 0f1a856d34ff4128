"""What stands behind a tensor without storage: a matrix that is read and written by rows."""

from __future__ import annotations

import functools
import warnings
import weakref
import zlib
from collections.abc import Iterator
from typing import Any, Optional

import numpy as np
import torch

from mneme.errors import InvalidError, PushError
from mneme.table import Table
from mneme.torch import filling
from mneme.torch.attached import private
from mneme.torch.attached.attachment import AttachError, Attachment
from mneme.torch.gradients import Keys
from mneme.torch.lookup import Source
from mneme.torch.pushes import Pusher
from mneme.torch.ranks import together

#: Work on a whole table goes in pieces of at most this many elements.
PIECE_ELEMENTS = 1 << 20


class Store:
    """It has the shape of the table `rows`."""

    rows: Rows
    #: It grows with each change that this process knows of.
    version = 0

    def read(self, keys: Keys) -> torch.Tensor:
        """A copy of some rows, in host memory. The keys are distinct and ascend."""
        raise NotImplementedError

    def write(self, keys: Keys, values: torch.Tensor) -> None:
        """Replaces some rows."""
        raise NotImplementedError


class Rows(Store):
    """The rows of an attached table."""

    def __init__(self, attachment: Attachment, name: str, weight: torch.Tensor) -> None:
        self.rows, self.attachment, self.name = self, attachment, name
        #: It is weak, because Python collects no cycle through a gradient or a hook.
        self.parameter: Optional[weakref.ref[torch.Tensor]] = None
        self.count: int = weight.shape[0]
        self.dim: int = weight.shape[1]
        self.layout = torch.empty(weight.shape, dtype=torch.float32, device="meta")
        self.limit = attachment.limit
        #: Whether this `attach` has created the table. Among ranks only rank 0 knows.
        self.is_created = False
        #: The tensors of these rows other than the weight, by their `id`.
        self.views: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        #: The last tensor that was assigned to `weight.data`, and its version then.
        self.assigned: Optional[tuple[weakref.ref[torch.Tensor], int]] = None
        #: What has loaded the rows since the last step: "state_dict" or "snapshot".
        self.loaded_from: Optional[str] = None
        #: The optimizer of the last step, its pusher, and the rule that it had.
        self.optimizer: Optional[weakref.ref[torch.optim.Optimizer]] = None
        self.pusher = Pusher(True)
        self.rule: Any = None
        #: The planes of optimizer state, by the names that torch has for them.
        self.states: dict[str, State] = {}
        #: The rows that operators other than lookups have read since the last step, and the number
        #: of consecutive steps in which those were most of the table.
        self.rows_read = self.whole_steps = 0

    @property
    def weight(self) -> Any:
        """The parameter, while it is attached."""
        return self.parameter and self.parameter()

    @functools.cached_property
    def source(self) -> Source:
        """The open table. A rank that is still without its process group opens it late."""
        if self.attachment.fresh and self.attachment.awaits_rank_zero():
            raise AttachError(
                f"this rank cannot know whether rank 0 has made table '{self.name}' afresh yet: "
                "call init_process_group before you use the model"
            )
        table = filling.when_created(self.attachment.client, self.name)
        self.check_fit(table.describe())
        return Source(table, None)

    def check_fit(self, found: dict[str, Any]) -> None:
        """Raises if the table of this description cannot be the weight."""
        wanted = {"kind": "dense", "rows": self.count, "dim": self.dim, "padding_key": None}
        for what in (what for what in wanted if found[what] != wanted[what]):
            raise InvalidError(
                f"table '{self.name}' exists with {what} {found[what]}, not {wanted[what]}: give "
                "attach another prefix"
            )

    @property
    def is_served(self) -> bool:
        """Whether the model only reads the table."""
        is_open = "source" in vars(self) or not self.attachment.awaits_rank_zero()
        return self.attachment.serve or (is_open and self.source.is_sealed)

    def table(self) -> Table:
        """The handle for a call."""
        if self.assigned is not None:
            tensor, version = self.assigned[0](), self.assigned[1]
            if tensor is not None and private.version(tensor) != version:
                self.assigned = None
                raise AttachError(
                    f"a tensor was changed after it had become the data of table '{self.name}', "
                    "which holds a copy: change weight.data itself"
                )
        table = self.source.table
        return table if self.attachment.serve else table._without_staleness()

    def fits(self, count: Optional[int] = None) -> bool:
        """Whether so many rows, or all, are within the limit."""
        return (self.count if count is None else count) * self.dim * 4 <= self.limit

    def check_limit(self, count: int, what: object, remedy: Optional[str] = None) -> None:
        """Refuses to bring more rows into the process than the limit allows."""
        if not self.fits(count):
            raise AttachError(
                f"{what} needs {count} rows of table '{self.name}' in this process, which is over "
                f"the limit of {self.limit} B: {remedy or 'use only some rows, as weight[ids]'}, "
                f"or give attach limit={count * self.dim * 4}"
            )

    def pieces(self) -> Iterator[slice]:
        """Ranges that cover all rows, each within the limit."""
        step = max(1, int(min(PIECE_ELEMENTS, self.limit / 4)) // self.dim)
        return (slice(at, min(at + step, self.count)) for at in range(0, self.count, step))

    @property
    def is_writable(self) -> bool:
        """Whether rows and state may be assigned."""
        return (self.is_created or self.attachment.overwrite) and not self.is_served

    def check_writable(self, what: str) -> None:
        """Refuses to assign to a table that others may be training or serving."""
        if self.is_served:
            raise AttachError(
                f"table '{self.name}' is served, so nothing changes its {what}: train under "
                "another prefix, and call mneme.torch.publish"
            )
        if not self.is_writable:
            raise AttachError(
                f"this would overwrite the {what} of table '{self.name}', which existed before "
                "attach: to resume from a checkpoint, give attach overwrite=True"
            )

    def check_finished(self) -> None:
        """Refuses to build on a step that only some rows have taken."""
        if self.pusher.has_failed:
            raise PushError(
                f"the last step of table '{self.name}' has failed: call step() again to finish "
                "it, or load a checkpoint"
            )

    def note_loaded(self, origin: str) -> None:
        """A checkpoint replaces all rows, so a step that has failed is given up."""
        self.pusher.abandon()
        self.loaded_from = origin
        self.version += 1

    def read(self, keys: Keys) -> torch.Tensor:
        self.rows_read += len(keys)
        values = torch.empty(len(keys), self.dim, dtype=torch.float32, device="cpu")
        self.table().pull(keys, out=values)
        return values

    def write(self, keys: Keys, values: torch.Tensor) -> None:
        """All ranks have read before rank 0 writes. Otherwise each would apply a `mul_`."""
        ranks, array = self.attachment.ranks(), values.float().contiguous().numpy()
        if ranks and len(set(ranks.gather(zlib.crc32(keys.tobytes() + array.tobytes())))) > 1:
            line = f"the ranks write different values to table '{self.name}'"
            warnings.warn(f"{line}: only those of rank 0 count", stacklevel=1)
        self.version += 1
        with together(ranks, "a write"):
            if len(keys) and not (ranks and ranks.rank):
                self.check_writable("rows")
                self.check_finished()
                self.table().push(keys, array, mode="assign")


class State(Store):
    """One plane of a table's optimizer state, as an entry of `optimizer.state`."""

    def __init__(self, rows: Rows, plane: int) -> None:
        self.rows = rows
        start = rows.dim * (rows.source.table.dtype.itemsize + 4 * plane)
        self._bytes = slice(start, start + 4 * rows.dim)

    def check_current(self) -> None:
        """A table has the state of only one optimizer."""
        if self not in self.rows.states.values():
            raise AttachError(
                f"a newer optimizer has taken the state of table '{self.rows.name}' over: use one "
                "optimizer for it, or leave its module out with attach's filter"
            )

    def read(self, keys: Keys) -> torch.Tensor:
        self.check_current()
        return self.pull(keys)

    def pull(self, keys: Keys) -> torch.Tensor:
        """`read`, for any optimizer."""
        records = self.rows.table()._pull_with_state(keys)
        return torch.from_numpy(records[:, self._bytes].copy().view(np.float32))

    def write(self, keys: Keys, values: torch.Tensor) -> None:
        raise AttachError(
            f"the optimizer state of table '{self.rows.name}' cannot change in place: give the "
            "optimizer's load_state_dict a changed copy"
        )

    def replace(self, values: torch.Tensor) -> None:
        """Replaces the whole plane."""
        for piece in self.rows.pieces():
            keys, table = np.arange(piece.start, piece.stop), self.rows.table()
            records = table._pull_with_state(keys)
            plane = torch.from_numpy(records[:, self._bytes].copy().view(np.float32))
            if not torch.equal(plane.to(values.dtype), wanted := values[piece].detach().cpu()):
                self.rows.check_writable("optimizer state")
                records[:, self._bytes] = plane.copy_(wanted).numpy().view(np.uint8)
                table._assign_with_state(keys, records.tobytes())


class Local(Store):
    """Rows in this process. While they are one expanded number, they take no memory."""

    def __init__(self, rows: Rows, values: torch.Tensor) -> None:
        self.rows, self.values = rows, values
        self.views: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()

    def is_constant(self) -> bool:
        """Whether it is still the number that it began as."""
        return not any(self.values.stride())

    @property
    def version(self) -> int:  # type: ignore[override]
        return private.version(self.values)

    def read(self, keys: Keys) -> torch.Tensor:
        return self.values[torch.from_numpy(keys)].cpu()

    def write(self, keys: Keys, values: torch.Tensor) -> None:
        self.rows.check_limit(self.rows.count, "a tensor like the weight")
        self.values = self.values.contiguous()
        self.values[torch.from_numpy(keys)] = values.to(self.values)
