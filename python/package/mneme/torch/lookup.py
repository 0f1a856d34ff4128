"""The input of a lookup: its tables, and its ids in the form that Rust takes."""

from __future__ import annotations

import functools
import itertools
import warnings
import weakref
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
import torch

from mneme import _mneme, arrays, writes
from mneme.table import Table, checked_table
from mneme.torch.gradients import Gradient, Keys, Part
from mneme.torch.pushes import new_tuple, unfinished
from mneme.torch.tensors import to_host

#: This many backward passes without a step are taken for a forgotten `step`, not for accumulation.
PASSES_PER_STEP_MAX = 300

#: A tensor of integers, or an array, a column or a nested list of integers or strings.
Ids = Any

_INTEGERS = (torch.int64, torch.int32)
_INT64 = np.dtype(np.int64)

#: The sources of this process. A graph holds a source's handle in place of its client.
by_handle: weakref.WeakValueDictionary[str, Source] = weakref.WeakValueDictionary()
_handles = itertools.count()


class Use(NamedTuple):
    """A table as one lookup uses it. Rust reads the fields by name."""

    source: Source
    table: Table
    dim: int
    #: The ids that are padding, and their row. Without a row, that of the first is pulled.
    padding: list[int | str] | None
    padding_row: Keys | None
    inserts: bool
    is_trained: bool


class Feature(NamedTuple):
    """The input of one output. Rust reads the fields by name, and checks offsets and weights."""

    #: Its name in error messages.
    name: str
    #: The position of its table among the module's.
    source: int
    #: A mode of pooling, or "select" for the row of each id.
    mode: str
    #: A one-dimensional array, or a tensor of any shape: on a GPU, or of bags without weights.
    ids: Any
    bags: int
    #: The start of each bag, and perhaps the end of the last. Without it they are equally long.
    #: It is an array, unless the ids are on a GPU.
    offsets: Any = None
    weights: Any = None


def integers(given: Any) -> Keys:
    """Ids, offsets or lengths as an array in host memory. That of a tensor is a copy."""
    if not isinstance(given, torch.Tensor):
        return np.asarray(given, np.int64)
    if not given.is_cpu:
        given = to_host(given)
    if given.ndim and given.dtype in _INTEGERS:
        return arrays.keys(given).view(_INT64)
    return np.array(given.tolist(), np.int64)


def is_readable(ids: Ids) -> bool:
    """Whether Rust or a GPU reads these ids from their tensor, which saves making an array."""
    return type(ids) is torch.Tensor and ids.dtype in _INTEGERS and (ids.is_cpu or ids.is_cuda)


def each_id(source: int, ids: Any) -> Feature:
    """The feature that selects the row of each id in an array or tensor."""
    if type(ids) is not np.ndarray:
        if ids.is_cuda and is_readable(ids):
            return Feature("the input", source, "select", ids, ids.numel())
        ids = integers(ids)
    return Feature("the input", source, "select", ids.ravel(), ids.size)


def on_host(features: list[Feature]) -> list[Feature]:
    """The same features without tensors on a GPU, from which one copy brings all."""
    given = [own for feature in features for own in (feature.ids, feature.offsets)]
    if not (tensors := [own.reshape(-1) for own in given if getattr(own, "is_cuda", False)]):
        return features
    joined = (
        torch.cat([own.to(tensors[0].device) for own in tensors]) if tensors[1:] else tensors[0]
    )
    copies = iter(np.split(integers(joined), np.cumsum([len(own) for own in tensors])))
    arrays = [next(copies) if getattr(own, "is_cuda", False) else own for own in given]
    pairs = zip(features, arrays[::2], arrays[1::2])
    return [own._replace(ids=ids, offsets=offsets) for own, ids, offsets in pairs]


def bags_of(
    name: str, source: int, mode: str, ids: Any, offsets: Any, weights: Any, has_end: bool = False
) -> Feature:
    """The feature of an `EmbeddingBag`'s arguments. `has_end` is its `include_last_offset`."""
    shape = ids.shape
    if len(shape) != (2 if offsets is None else 1):
        raise ValueError(
            f"{name} has ids of shape {tuple(shape)}: give two dimensions, or one and offsets"
        )
    if isinstance(ids, np.ndarray):
        ids = ids.ravel()
    elif weights is not None and ids.is_cpu:
        ids = integers(ids).ravel()
    if offsets is None:
        return new_tuple(Feature, (name, source, mode, ids, shape[0], None, weights))
    if type(ids) is np.ndarray or ids.is_cpu or not is_readable(offsets):
        offsets = integers(offsets)
    if offsets.ndim != 1 or len(offsets) < has_end:
        shape = tuple(offsets.shape)
        raise ValueError(f"{name} has offsets of shape {shape}: give one for each bag")
    if not len(offsets):  # no bags, so they end before the first id
        offsets, has_end = np.zeros(1, np.int64), True
    return Feature(name, source, mode, ids, len(offsets) - has_end, offsets, weights)


class Source:
    """A table as one module uses it."""

    #: A negative `padding_idx` that `from_pretrained` has counted from the end of a hashed table's
    #: rows. It is an id of such a table too, and that id is padding as well.
    negative_padding: int | None = None
    #: Whether padding reads as its row in the table. Only the pickles of `replacements` set it.
    pulls_padding = False
    #: Whether its module has looked up a row.
    is_in_use = False
    #: The table's last reset that this job knows of: see `fence`.
    reset = 0
    #: Whether its last lookup has read the rows in place, so that a prefetch would gain nothing.
    is_in_place = False
    #: The `num_embeddings` of an attached hashed table.
    size = 0
    #: Each element of the row that a key without one reads as, if that is known exactly.
    default: float | None = None

    def __init__(self, table: Table, padding_idx: int | str | None) -> None:
        described = checked_table(table)._shape()
        self.table = table
        self.reset = table._resets()[0]
        #: Equal for all handles of one table.
        self.identity = (table._client._link.about(), described["id"])
        self.dim: int = described["dim"]
        self.has_strings: bool = described["key_type"] == "string"
        #: The number of rows of a dense table.
        self.rows: int | None = described["rows"] if described["kind"] == "dense" else None
        self.is_sealed: bool = described["state"] == "sealed"
        #: The table's optimizer, and its options, which are empty if there is none.
        self.rule: str = described["optimizer"]["name"]
        self.options: dict[str, Any] = described["optimizer"]["options"]
        if (default := described.get("default")) == 0 or table.dtype == np.float32:
            self.default = default
        self.padding = self._padding(padding_idx, described["padding_key"])
        self.padding_row = torch.zeros(self.dim, dtype=torch.float32, device="cpu")
        #: Where gradients go. An optimizer sets it.
        self.gradient: Gradient | None = None
        #: The steps that the table has taken, for optimizers with `step=caller`.
        self.steps = 0
        self._register()

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state)
        self._register()

    @functools.cached_property
    def gets_rows(self) -> bool:
        """Whether a lookup can create rows."""
        return self.rows is None and not self.is_sealed

    def _register(self) -> None:
        # `torch.compile` cannot read the name from the table, which is a native object.
        self.name: str = self.table.name
        self.short_name = self.table._short_name
        writes.follow(self.short_name, self)
        self.handle = str(next(_handles))
        by_handle[self.handle] = self

    def _padding(self, given: int | str | None, own: str | None) -> int | str | None:
        if given is None and own is None:
            return None
        if self.has_strings:
            return arrays.strings([given])[0][0]
        if isinstance(given, str) and self.rows is None:
            given = _mneme.string_key(given)
        key = arrays.key(int(str(own)) if given is None else given)
        key = key - 2**64 if key >= 2**63 else key
        if self.rows is not None and not -self.rows <= key < self.rows:
            raise ValueError(f"padding_idx {key} is not among the {self.rows} rows of {self.table}")
        return key if self.rows is None else key % self.rows

    def ids(self, given: Ids) -> Any:
        """Ids as an array, or as a tensor that `is_readable`. A hashed table of integers takes
        strings as their hashes."""
        if is_readable(given) and not self.has_strings:
            return given
        if isinstance(given, torch.Tensor) and not self.has_strings:
            is_usual = given.dtype in _INTEGERS
            return integers(given) if is_usual else arrays.keys(to_host(given)).view(np.int64)
        if isinstance(given, str):
            return self.ids([given]).reshape(())
        if isinstance(given, Iterator):
            given = list(given)
        elif hasattr(given, "__array__"):  # such as a column of Arrow or pandas
            given = np.asarray(given)
            if not given.size:
                return np.empty(given.shape, object if self.has_strings else np.int64)
        if self.has_strings:
            ids, shape = arrays.strings(given)
            return np.array(ids, dtype=object).reshape(shape)
        if self.rows is None and arrays.begin_with_text(given):
            return arrays.string_keys(given)
        return arrays.keys(given).view(np.int64)

    def is_padding(self, ids: Any) -> Any:
        """Which ids of an array or tensor are padding."""
        found = ids == self.padding
        return found if self.negative_padding is None else found | (ids == self.negative_padding)

    def wait_for_step(self) -> None:
        """Finishes a step of the table that overlaps what follows it."""
        if unfinished and (pusher := unfinished.get(self.identity)):
            pusher.flush()

    def plain_use(self) -> Use:
        """How a lookup without padding reads the table."""
        return Use(self, self.table, self.dim, None, None, False, False)

    def use(self, is_training: bool) -> Use:
        """How a lookup uses the table now. In training, missing rows are created."""
        changes = is_training and not self.is_sealed
        is_frozen = self.gradient is not None and not self.gradient.parameter.requires_grad
        is_trained = changes and not is_frozen and torch.is_grad_enabled()
        padding = row = None
        if self.padding is not None:
            padding = [own for own in (self.padding, self.negative_padding) if own is not None]
            row = None if self.pulls_padding else self.padding_row.numpy()
        table = self.table._without_staleness() if changes else self.table
        inserts = changes and self.rows is None
        return new_tuple(Use, (self, table, self.dim, padding, row, inserts, is_trained))

    def collect(self, sums: Part) -> None:
        """Takes the gradient of a lookup after a backward pass."""
        if (gradient := self.gradient) is None:
            warnings.warn(
                f"table '{self.table.name}' is not trained: make a mneme.torch.Optimizer of the "
                "model, or give its module freeze=True",
                stacklevel=1,
            )
            return
        gradient.new.add([sums])
        gradient.watch.on_gradient(self.name)
        gradient.passes += gradient.begins_pass
        gradient.begins_pass = False
        if gradient.passes >= PASSES_PER_STEP_MAX and not gradient.has_warned:
            gradient.has_warned = True
            warnings.warn(
                f"table '{self.table.name}' has had {gradient.passes} backward passes and no step: "
                "call step() of its mneme.torch.Optimizer",
                stacklevel=1,
            )


class Puller:
    """An attribute of the modules in the pickles of releases up to 0.7.0."""
