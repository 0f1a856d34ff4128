"""Looks rows up on a CUDA stream: the host never waits, and a CUDA graph can capture the lookup.

    lookup = mneme.gpu.Lookup(client.table("items"), max_ids=4096, checked=True)
    rows = lookup(ids)  # a tensor of ids on the GPU
    ...
    lookup.check()  # after the step's own wait for the GPU

See docs/gpu.md.
"""

from __future__ import annotations

import operator
import sys
from collections.abc import Sequence
from typing import Any, Literal

from mneme import _mneme, arrays, engram, gpu_arrays, writes
from mneme.errors import MnemeError, UnsupportedError
from mneme.table import Table, checked_table

__all__ = ["Lookup", "Pending", "Source"]


def __dir__() -> list[str]:
    return sorted([*__all__, "__doc__"])


class Source:
    """One input of a `Lookup`: a table, and how ids become its keys.

    With `rows`, id 0 is the first of these rows of a dense table, and ids beyond them are out of
    range. `padding_id` gives zeros without a read. `max_ids` replaces that of the lookup.

    With an `Engram` in place of a table, the ids are tokens `(texts, length)`, which the GPU hashes
    for one `layer`. The rows are `(texts, length, heads, width)`, and `max_ids` counts the tokens
    that get rows. With `eos`, n-grams do not reach back to that token.
    """

    def __init__(
        self,
        table: Table | engram.Engram,
        *,
        rows: range | None = None,
        padding_id: int | None = None,
        max_ids: int | None = None,
        layer: int | None = None,
        eos: int | None = None,
    ) -> None:
        if rows is not None and not (isinstance(rows, range) and rows.step == 1):
            raise TypeError(f"rows: {rows!r:.60} is not a range with the step 1")
        if rows is not None and not 0 <= rows.start < rows.stop:
            raise arrays.invalid(f"rows: {rows!r} is empty, or begins below 0")
        hashed = None
        self._heads: int | None = None
        if isinstance(table, engram.Engram):
            layers = [own["layer"] for own in table.numbers["layers"]]
            if layer is None and len(layers) > 1:
                raise arrays.invalid(f"a source is one layer: give a layer of {layers}")
            hashed = table._lookup, layers[0] if layer is None else layer
            self._heads = table._heads
            table = table.table
        elif layer is not None:
            raise arrays.invalid("layer needs a mneme.engram.Engram in place of the table")
        self._table, self._max_ids = checked_table(table), max_ids
        self._settings = {
            "table": table,
            "rows": None if rows is None else (rows.start, rows.stop),
            "padding_id": None if padding_id is None else _signed(padding_id),
            "engram": hashed,
            "eos": None if eos is None else _signed(eos),
        }

    def _given(self, max_ids: int | None) -> dict[str, Any]:
        most = max_ids if self._max_ids is None else self._max_ids
        if most is None or not 1 <= operator.index(most) < 2**63:
            raise arrays.invalid(f"max_ids is {most}: give the most ids that one lookup may have")
        return {**self._settings, "max_ids": most}


class Lookup:
    """Looks up the rows of a table, or of a list of up to 64 tables or `Source`s, on one GPU.

    With a list, the ids, outputs and results of calls are lists too, and `None` in place of ids
    leaves a source out. The sources of one table get one version.

    `max_ids` is the most ids of one source in a call. `device` is by default torch's current one.
    `missing` and `deadline` are those of `Table.pull`. `way` names the fastest way that may be
    taken: see `ways`.

    A lookup that fails on the GPU **ends the CUDA context**, unless `checked` declares that you
    call `check` before you use results. Its rows are then NaN, or zeros for integers.

    One lookup is under way at a time: streams or graphs that may overlap each need their own
    `Lookup`. Raises `UnsupportedError` without NVIDIA's driver, or if the GPU cannot run it.
    """

    def __init__(
        self,
        sources: Table | Source | Sequence[Table | Source],
        max_ids: int | None = None,
        *,
        device: Any = None,
        missing: Literal["default", "error", "init"] = "default",
        deadline: float | None = None,
        checked: bool = False,
        way: Literal["auto", "ordered", "host"] = "auto",
    ) -> None:
        self._is_list = isinstance(sources, list | tuple)
        listed: Any = sources if self._is_list else [sources]
        own = [each if isinstance(each, Source) else Source(each) for each in listed]
        #: The GPU's ordinal.
        self.device: int = _ordinal(device)
        given = [source._given(max_ids) for source in own]
        writes.note_policies([source._table for source in own], [missing] * len(own))
        self._made: _mneme.GpuLookup | None
        self._made = _mneme.GpuLookup(given, self.device, missing, deadline, checked, way)
        self._formats = [
            gpu_arrays.Format(
                source._table.name,
                source._table._plane_dtypes(),
                self._made.row_bytes(index),
                source._heads,
            )
            for index, source in enumerate(own)
        ]
        #: For each source, whether its rows can be given as floats.
        self.decodes: list[bool] = [form.decodes for form in self._formats]

    def __call__(
        self,
        ids: Any,
        out: Any = None,
        *,
        dtype: Any = None,
        count: Any = None,
        last: int | None = None,
        stream: Any = None,
    ) -> Any:
        """Puts a lookup on the stream, and returns its rows, of the shape `(*ids.shape, width)`.

        `ids` are int32 or int64, in a CUDA tensor or any array with `__cuda_array_interface__`.
        Without `out`, torch allocates the rows. `stream` is by default torch's current one.

        The dtype of `out`, or `dtype`, decides what the rows are. float32, float16 and bfloat16
        give the values, also of quantized rows and of the planes `weight` and `scale`. uint8 and
        the table's own dtype give the stored rows. A tuple of two arrays takes the stored bytes of
        the first plane and of the others.

        `count` is one integer on the GPU: only so many entries of the ids' first axis are looked
        up, and the others give zeros. With `last`, only each text's last tokens get rows.

        Raises the error of an earlier lookup, as `check` does.
        """
        call = self._call(ids, count, last, stream)
        rows, outs = call.outputs(self._listed(out, "out"), dtype, stream)
        self._open().run(call.stream, call.ids, call.count, outs)
        return rows if self._is_list else rows[0]

    def begin(
        self, ids: Any, *, count: Any = None, last: int | None = None, stream: Any = None
    ) -> Pending:
        """Puts the beginning of a lookup on the stream, so that its rows travel while later
        kernels compute. It copies the ids. The arguments are those of a call."""
        call = self._call(ids, count, last, stream)
        begun = self._open().begin(call.stream, call.ids, call.count)
        call.forget_arrays()
        return Pending(self, call, begun, stream)

    def check(self) -> None:
        """Raises the error of a lookup that has failed since the last check.

        It does not wait for the GPU, so call it after the wait that your results need anyway.
        """
        self._open().check()

    @property
    def ways(self) -> list[str]:
        """How each source's rows reach the GPU now.

        "direct": the GPU reads them in a node's memory. "ordered": a thread pulls them, and the GPU
        waits for that. "host": the caller waits too, so a capture raises `InvalidError`.
        """
        return self._open().ways()

    def stats(self) -> dict[str, int]:
        """The `lookups` that have ended on the GPU, the `pulls` for them, and their `failures`."""
        return dict(zip(("lookups", "pulls", "failures"), self._open().stats()))

    def close(self) -> None:
        """Frees the thread and the memory, once no graph or queued lookup needs them."""
        self._made = None

    def __enter__(self) -> Lookup:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __reduce__(self) -> Any:
        raise TypeError("a Lookup belongs to one GPU of one process: create another there")

    def _open(self) -> _mneme.GpuLookup:
        if self._made is None:
            raise MnemeError("the lookup is closed")
        return self._made

    def _call(self, ids: Any, count: Any, last: int | None, stream: Any) -> gpu_arrays.Call:
        if ids is None:
            raise TypeError("ids is None: give a CUDA array")
        listed = self._listed(ids, "ids")
        return gpu_arrays.Call(self.device, self._formats, listed, count, last, stream)

    def _listed(self, given: Any, name: str) -> Sequence[Any]:
        if given is None and name == "out":
            return [None] * len(self._formats)
        if not self._is_list:
            return [given]
        if not isinstance(given, list | tuple) or len(given) != len(self._formats):
            count = len(self._formats)
            raise arrays.invalid(f"{name} must be a list with an entry for each of {count} sources")
        return given


class Pending:
    """A lookup that has begun. Dropping it cancels the lookup."""

    def __init__(
        self, lookup: Lookup, call: gpu_arrays.Call, begun: _mneme.GpuPending, stream: Any
    ) -> None:
        self._lookup, self._call, self._begun = lookup, call, begun
        #: It must outlive the launch that cancels the lookup.
        self._stream = stream

    def __del__(self) -> None:
        self._begun.cancel()

    def finish(self, out: Any = None, *, dtype: Any = None, stream: Any = None) -> Any:
        """Puts the end of the lookup on the stream, and returns its rows as a call of it does.

        If this is another stream than that of the beginning, make it wait for that one first.
        """
        rows, outs = self._call.outputs(self._lookup._listed(out, "out"), dtype, stream)
        self._begun.finish(self._call.stream, outs)
        return rows if self._lookup._is_list else rows[0]

    def cancel(self) -> None:
        """Ends the lookup without rows, unless it has ended."""
        self._begun.cancel()


def _signed(id: int) -> int:
    """The int64 with the bits of an id."""
    return (arrays.key(id) + 2**63) % 2**64 - 2**63


def _ordinal(device: Any) -> int:
    torch = sys.modules.get("torch")
    if torch is not None and torch.version.hip:
        raise UnsupportedError("only NVIDIA's GPUs look rows up: pull them on the host instead")
    if isinstance(device, str) or (torch is not None and isinstance(device, torch.device)):
        kind, _, index = str(device).partition(":")
        if kind != "cuda" or not (index or "0").isdecimal():
            raise arrays.invalid(f"device: {device} is not a CUDA device")
        device = int(index) if index else None
    if device is None:
        return torch.cuda.current_device() if torch and torch.cuda.is_available() else 0
    if operator.index(device) < 0:
        raise arrays.invalid(f"device: {device} is negative")
    return int(device)
