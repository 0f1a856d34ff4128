"""The backing store of a tensor without storage: a matrix that is read and written by rows."""

from __future__ import annotations

import contextlib
import functools
import os
import threading
import time
import warnings
import weakref
import zlib
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import torch

from mneme import green, writes
from mneme.errors import InvalidError, PushError
from mneme.table import Table
from mneme.torch import fence, filling, private, requests
from mneme.torch.attached.attachment import AttachError, Attachment
from mneme.torch.gradients import Keys
from mneme.torch.lookup import Source
from mneme.torch.pushes import Pusher, unfinished
from mneme.torch.ranks import together
from mneme.torch.tensors import refuse_captured_lookup

#: Work on a whole table goes in pieces of at most this many elements.
PIECE_ELEMENTS = 1 << 20

#: With `overwrite=True` alone, the initializers would replace the trained rows at each restart.
ALLOW_WRITES = "give attach overwrite=True, and run initializers only before attach"

#: After so many steps in a row that have read most of a table, each step is taken to do so.
WHOLE_STEPS = 3

#: A sealed table is kept in the process once an operator needs this share of its rows.
KEPT_SHARE = 0.1

#: Kept rows are used only if the table was pulled within so many seconds. Its nodes tell a client
#: of an erasure whose notification it has missed, and of the end of its grant.
KEPT_CHECK_S = 1.0


class WholeReads:
    """Warns once if each step, backward pass or request has read most of a table."""

    def __init__(self, name: str, count: int) -> None:
        self._name, self._count = name, count
        #: The rows that operators other than lookups have read.
        self.rows = 0
        #: For each kind of event: `rows` at the last one, and how many in a row have read so much.
        self._events: dict[str, tuple[int, int]] = {}
        self._has_warned = False

    def on(self, event: str) -> None:
        """Counts a step, a backward pass or a request."""
        if not self.rows and not self._events:
            return
        before, streak = self._events.get(event, (0, 0))
        streak = streak + 1 if self.rows - before > self._count / 2 else 0
        self._events[event] = self.rows, streak
        if streak == WHOLE_STEPS and not self._has_warned:
            self._has_warned = True
            line = (
                f"each step reads the whole table '{self._name}', so it gains nothing from mneme: "
                "use only a batch's rows, or leave its module out with attach's filter"
            )
            if event == "request":
                line = (
                    f"each request reads the whole table '{self._name}': a server keeps a table "
                    "only if it is published, and within the limit of serve or attach"
                )
            warnings.warn(line, stacklevel=1)

    def on_request(self) -> None:
        """Counts a request."""
        self.on("request")


class Store:
    """A matrix with the shape of the table `rows`."""

    rows: Rows
    #: A counter of the changes that this process knows of.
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
        #: A weak reference, because Python collects no cycle through a gradient or a hook.
        self.parameter: weakref.ref[torch.Tensor] | None = None
        self.count: int = weight.shape[0]
        self.dim: int = weight.shape[1]
        self.layout = torch.empty(weight.shape, dtype=torch.float32, device="meta")
        #: The sizes of `layout`, whose strides and offset are the default ones.
        self.geometry = tuple(weight.shape), None, None
        self.limit = attachment.limit
        self.is_hashed = attachment.is_hashed
        self.is_from_meta: bool = weight.is_meta
        #: The arguments with which this `attach` has created the table. Only rank 0 has them.
        self.created_with: dict[str, Any] | None = None
        #: Whether a checkpoint is being written, and whether an initializer was skipped.
        self.is_loading = self.has_skipped = False
        #: Whether the model has looked up a row or got a gradient, so that it is initialized.
        self.is_in_use = False
        self.padding_idx: int | None = None
        #: Loads only the rows of the snapshot that the table held at this `version`.
        self.reload: tuple[Callable[[], None], int] | None = None
        #: The tensors of these rows other than the weight, by their `id`.
        self.views: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        #: The last tensor that was assigned to `weight.data`, and its version then.
        self.assigned: tuple[weakref.ref[torch.Tensor], int] | None = None
        #: What has loaded the rows since the last step: "state_dict", "snapshot" or "rows".
        self.loaded_from: str | None = None
        #: The optimizer of the last step, its pusher, and the rule that it had.
        self.optimizer: weakref.ref[torch.optim.Optimizer] | None = None
        self.pusher = Pusher(True)
        self.rule: Any = None
        #: The planes of optimizer state, by the names that torch has for them.
        self.states: dict[str, State] = {}
        self.whole_reads = WholeReads(name, self.count)
        #: The cache key (version, dtype, device), and all rows of that sealed version.
        self.kept: tuple[tuple[Any, ...], torch.Tensor] | None = None
        #: When the nodes have last confirmed those rows.
        self.confirmed_at = 0.0
        #: Lets one thread fetch the rows to keep. A forked child has its own.
        self._keeping: dict[int, threading.Lock] = {}

    @property
    def is_created(self) -> bool:
        """Whether this `attach` has created the table. Among ranks only rank 0 knows."""
        return self.created_with is not None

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
        table = self.attachment.opened.get(self.name)
        table = table or filling.when_created(self.attachment.client, self.name)
        self.check_fit(table._shape())
        source = Source(table, None)
        source.size = self.count
        return source

    def create_again(self, **changes: Any) -> None:
        """Replaces a table that this `attach` has created, and that a checkpoint will fill."""
        assert self.created_with is not None
        client, options = self.attachment.client, {**self.created_with, **changes}
        client.table(self.name).set(protect=False)
        client.drop(self.name)
        filling.open_or_fill(client, self.name, options, lambda _: ())
        self.reopen()

    def reopen(self) -> None:
        """Follows a table that rank 0 may have created again, or given an optimizer."""
        self.source.table = self.attachment.client.table(self.name)

    def table_shape(self, count: int) -> dict[str, Any]:
        """The arguments of `create_table` for a table like this one, with `count` rows if dense."""
        kind = {"kind": "hashed"} if self.is_hashed else {"kind": "dense", "rows": count}
        return {**kind, "dim": self.dim}

    def check_fit(self, found: dict[str, Any]) -> None:
        """Raises if the table of this description cannot be the weight."""
        self.is_hashed |= self.attachment.serve and found["kind"] == "hashed"
        wanted = self.table_shape(self.count) | {"key_type": "u64", "padding_key": None}
        for what in (what for what in wanted if found[what] != wanted[what]):
            remedy = f'kind="{found[what]}", or ' if what == "kind" else ""
            remedy = f"give attach {remedy}another prefix"
            if self.attachment.opened:
                remedy = "build the model that was published"
            line = f"table '{self.name}' exists with {what} {found[what]}, not {wanted[what]}"
            raise InvalidError(f"{line}: {remedy}")

    @property
    def is_served(self) -> bool:
        """Whether the model only reads the table."""
        is_open = "source" in vars(self) or not self.attachment.awaits_rank_zero()
        return self.attachment.serve or (is_open and self.source.is_sealed)

    def table(self) -> Table:
        """The handle for a call."""
        if unfinished:
            self.source.wait_for_step()
        self.check_data()
        table = self.source.table
        return table if self.attachment.serve else table._without_staleness()

    def check_data(self) -> None:
        """Refuses rows that differ from the weight's `data`."""
        if self.assigned is not None:
            tensor, version = self.assigned[0](), self.assigned[1]
            if tensor is not None and private.version(tensor) != version:
                self.assigned = None
                raise AttachError(
                    f"a tensor was changed after it had become the data of table '{self.name}', "
                    "which holds a copy: change weight.data itself"
                )

    def fits(self, count: int | None = None) -> bool:
        """Whether so many rows, or all, are within the limit."""
        count = self.count if count is None else count
        return count * self.dim * 4 <= self.limit and not (self.is_hashed and count == self.count)

    def check_limit(self, count: int, what: object, remedy: str | None = None) -> None:
        """Refuses to bring more rows into the process than the limit allows."""
        if self.fits(count):
            return
        remedy = remedy or "use only some rows, as weight[ids] or each of weight.split(n)"
        if self.is_hashed:
            raise AttachError(
                f"{what} needs {count} rows of table '{self.name}', which is hashed and has rows "
                f"only for the ids that were trained: {remedy}"
            )
        raise AttachError(
            f"{what} needs {count} rows of table '{self.name}' in this process, which is over "
            f"the limit of {self.limit} B: {remedy}, or give attach limit={count * self.dim * 4}"
        )

    def pieces(self, count: int | None = None) -> Iterator[slice]:
        """Ranges that cover so many rows, or all, each within the limit."""
        count = self.count if count is None else count
        if self.is_hashed:
            self.check_limit(count, "this operation", "use only some rows, as weight[ids]")
        step = max(1, int(min(PIECE_ELEMENTS, self.limit / 4)) // self.dim)
        return (slice(at, min(at + step, count)) for at in range(0, count, step))

    @contextlib.contextmanager
    def loading(self) -> Iterator[None]:
        """The writes within are those of a checkpoint."""
        was, self.is_loading = self.is_loading, True
        try:
            yield
        finally:
            self.is_loading = was

    @property
    def is_writable(self) -> bool:
        """Whether rows and state may be assigned."""
        own = self.attachment
        is_allowed = self.is_created or own.overwrite or (own.fresh and self.is_loading)
        return is_allowed and not self.is_served

    def check_writable(self, what: str) -> None:
        """Refuses to assign to a table that others may be training or serving."""
        if self.is_served:
            raise AttachError(
                f"table '{self.name}' is served, so nothing changes its {what}: train under "
                "another prefix, and call mneme.torch.publish_bundle"
            )
        if not self.is_writable:
            remedy = "to resume from a checkpoint" if self.is_loading else "if that is meant"
            raise AttachError(
                f"this would overwrite the {what} of table '{self.name}', which existed before "
                f"attach: {remedy}, {ALLOW_WRITES}"
            )

    def check_finished(self) -> None:
        """Refuses to build on a step that only some rows have taken."""
        if unfinished:
            self.source.wait_for_step()
        if self.pusher.has_failed:
            raise PushError(
                f"the last step of table '{self.name}' has failed: call step() again to finish "
                "it, or load a checkpoint"
            )

    def note_loaded(self, origin: str) -> None:
        """A checkpoint replaces all rows, so a step that has failed is given up."""
        self.pusher.abandon()
        self.attachment.unless_loaded.clear()
        self.loaded_from = origin
        self.version += 1

    def all_if_kept(self, needed: int, dtype: Any, device: Any) -> torch.Tensor | None:
        """All rows of a sealed table, for an operator that reads `needed` and changes none.

        They are fetched once for a version. An erasure makes another.
        """
        is_wanted = self.kept is not None or needed >= self.count * KEPT_SHARE
        if not (is_wanted and self.fits() and self.is_served):
            return None
        if device.type == "cuda":
            refuse_captured_lookup()  # its replays would miss an erasure
        table = self.table()
        if (now := time.monotonic()) > self.confirmed_at + KEPT_CHECK_S and self.kept is not None:
            table.pull([0])
            self.confirmed_at = now
        if (kept := self.kept) is not None and kept[0] == (table._generation(), dtype, device):
            return kept[1]
        with green.holding(self._keeping.setdefault(os.getpid(), threading.Lock())):
            wanted = table._generation(), dtype, device
            if (kept := self.kept) is None or kept[0] != wanted:
                self.kept = None
                if not wanted[0]:
                    return None
                with torch.inference_mode(False):
                    values = torch.empty(self.count, self.dim, dtype=dtype, device=device)
                    for own in self.pieces():  # each within a server's short deadline
                        values[own] = self._pull(np.arange(own.start, own.stop))
                if values.is_cuda:  # other requests may read them on other streams
                    torch.cuda.current_stream(values.device).synchronize()
                kept = self.kept = wanted, values
                self.confirmed_at = now
            return kept[1]

    def read(self, keys: Keys) -> torch.Tensor:
        self.whole_reads.rows += len(keys)
        if request := requests.current():
            request.at_end.add(self.whole_reads.on_request)
        return self._pull(keys)

    def _pull(self, keys: Keys) -> torch.Tensor:
        values = torch.empty(len(keys), self.dim, dtype=torch.float32, device="cpu")
        self.table().pull(keys, out=values)
        return values

    def write(self, keys: Keys, values: torch.Tensor) -> None:
        self.write_once("rows", keys, values, lambda to, array: to.push(keys, array, mode="assign"))

    def write_once(
        self, what: str, keys: Keys, values: torch.Tensor, assign: Callable[[Table, Keys], object]
    ) -> None:
        """All ranks have read before rank 0 writes. Otherwise each would apply a `mul_`."""
        ranks, array = self.attachment.ranks(), values.float().contiguous().numpy()
        if ranks and len(set(ranks.gather(zlib.crc32(keys.tobytes() + array.tobytes())))) > 1:
            line = f"the ranks write different values to table '{self.name}'"
            warnings.warn(f"{line}: only those of rank 0 count", stacklevel=1)
        self.version += 1
        with writes.changing([self.name]), together(ranks, "a write"):
            fence.check([self.source])
            is_initializer = self.has_skipped and not (self.is_in_use or self.is_loading)
            is_skipped = is_initializer and not (self.is_writable or self.is_served)
            if len(keys) and not (is_skipped or (ranks and ranks.rank)):
                self.check_writable(what)
                self.check_finished()
                fence.write(self.source, self.table(), lambda to: assign(to, array))


class State(Store):
    """One plane of a table's optimizer state, as an entry of `optimizer.state`."""

    #: The type of its elements in the table.
    _STORED: Any = np.float32

    def __init__(self, rows: Rows, plane: int, width: int | None = None) -> None:
        self.rows = rows
        start = rows.dim * (rows.source.table.dtype.itemsize + 4 * plane)
        self._bytes = slice(start, start + 4 * (width or rows.dim))

    @property
    def version(self) -> int:  # type: ignore[override]
        return self.rows.version

    def check_current(self) -> None:
        """A table has the state of only one optimizer."""
        if self not in self.rows.states.values():
            raise AttachError(
                f"a newer optimizer has taken the state of table '{self.rows.name}' over: use one "
                "optimizer for it, or leave its module out with attach's filter"
            )

    def read(self, keys: Keys) -> torch.Tensor:
        self.check_current()
        return self.pull(keys).expand(-1, self.rows.dim).contiguous()

    def pull(self, keys: Keys) -> torch.Tensor:
        """Its elements in some rows, for any optimizer."""
        return self._within(self.rows.table()._pull_with_state(keys))

    def _within(self, records: Keys) -> torch.Tensor:
        stored = records[:, self._bytes].copy().view(self._STORED)
        return torch.from_numpy(stored.astype(np.float32, copy=False))

    def _assign(self, keys: Keys, table: Table, values: Keys) -> None:
        width = (self._bytes.stop - self._bytes.start) // 4
        records = table._pull_with_state(keys)
        records[:, self._bytes] = np.array(values[:, :width], self._STORED, order="C").view(
            np.uint8
        )
        table._assign_with_state(keys, records.tobytes())

    def write(self, keys: Keys, values: torch.Tensor) -> None:
        self.check_current()
        self.rows.write_once("optimizer state", keys, values, functools.partial(self._assign, keys))

    def replace(self, values: torch.Tensor) -> bool:
        """Replaces the whole plane. Returns whether it has changed."""
        has_changed = False
        for piece in self.rows.pieces():
            keys, wanted = np.arange(piece.start, piece.stop), values[piece].detach().cpu()
            if not torch.equal(self.pull(keys).to(values.dtype), wanted):
                self.rows.check_writable("optimizer state")
                assign = functools.partial(self._assign, keys, values=wanted.float().numpy())
                fence.write(self.rows.source, self.rows.table(), assign)
                has_changed = True
        return has_changed


class LastSteps(State):
    """The number of each row's last step, which follows the planes of a rule that catches up."""

    _STORED = np.uint32

    def __init__(self, rows: Rows, planes: int) -> None:
        super().__init__(rows, planes, 1)

    def check_current(self) -> None:
        """Does nothing: these numbers are the same for all optimizers."""


class Local(Store):
    """Rows in this process. While they are one expanded number, they take no memory."""

    def __init__(self, rows: Rows, values: torch.Tensor) -> None:
        self.rows, self.values = rows, values
        self.views: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()

    def is_constant(self) -> bool:
        """Whether it is still one expanded number, so that it was never written."""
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
