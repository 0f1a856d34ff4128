"""Learns where the ids of a lookup lie among the arguments of a request.

All that is learnt here affects only the speed: a lookup compares its ids with the guessed ones.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
import torch

from mneme import arrays
from mneme.torch.gradients import Keys
from mneme.torch.lookup import integers, is_readable
from mneme.torch.tensors import shared_array

#: The most values of a request that are searched, their deepest nesting, and their largest size.
VALUES_MAX, DEPTH_MAX, ELEMENTS_MAX = 1024, 8, 1 << 22

#: The most guesses that one array gives, and that are kept for one lookup.
GUESSES_MAX = 256

#: A guess is not used after so many requests in a row have had other ids.
MISSES_MAX = 3

#: The arguments are searched after the first few misses, after ever longer pauses, and then never.
SEARCHES = frozenset((1, 2, 3, 4, 8, 16, 64, 256, 1024))

#: The most ids that are expected to stay the same, as positions do.
CONSTANT_MAX = 4096

#: As the last key of a path, it stands for the transpose of a matrix.
_TRANSPOSED = object()

Path = tuple[Any, ...]


class Earlier(NamedTuple):
    """An earlier lookup of a request: its features, and the tensor that it was given."""

    features: list[Any]
    given: Any


class Arguments:
    """The values in which a request's ids may lie. Each is converted when it is first needed."""

    def __init__(self, roots: dict[Any, Any]) -> None:
        #: The request's arguments, and then those of inner methods and earlier lookups.
        self.roots = roots
        #: So many roots were known at the first lookup. Guesses from those need no second pull.
        self.first = 0
        #: The arrays that have been searched for ids.
        self.searched = 0
        self._opened: dict[Path, Any] = {(): roots}

    def add(self, key: Any, value: Any) -> None:
        """Adds a root, unless that key has one."""
        if len(self.roots) < VALUES_MAX:
            self.roots.setdefault(key, value)

    def at(self, path: Path) -> Any:
        """An array, a dict of further values, or `None`."""
        if (found := self._opened.get(path)) is None:
            parent = self.at(path[:-1])
            if type(parent) is dict:
                if (found := parent.get(path[-1])) is not None:
                    found = self._opened[path] = _opened(found)
            elif path[-1] is _TRANSPOSED and parent is not None:
                found = parent.T
        return found

    def arrays(self) -> Iterator[tuple[Path, Keys]]:
        """All arrays with their paths."""
        paths: list[Path] = [()]
        for path in paths:
            if type(found := self.at(path)) is np.ndarray:
                yield path, found
                if found.ndim == 2 and min(found.shape) > 1:
                    yield (*path, _TRANSPOSED), found.T
            elif found is not None and len(path) < DEPTH_MAX:
                paths += [(*path, key) for key in list(found)[: VALUES_MAX - len(paths)]]


def _opened(value: Any) -> Any:
    try:
        return _open(value)
    except Exception:  # the program's own types run here
        return None


def _open(value: Any) -> Any:
    if type(value) is torch.Tensor:
        if value.numel() > ELEMENTS_MAX:
            return None
        if value.dtype in (torch.int64, torch.int32):
            return integers(value)
        value = shared_array(value.detach().cpu())
    if isinstance(value, np.ndarray):
        if value.dtype.kind in "iuf":
            with np.errstate(invalid="ignore"):
                return np.asarray(value, np.int64) if value.size <= ELEMENTS_MAX else None
        # A table has either the strings or their hashes as keys.
        return {"strings": _Strings(value), "hashes": _Strings(value, are_hashed=True)}
    if type(value) is _Strings:
        if value.are_hashed:
            return arrays.string_keys(value.ids)
        ids, shape = arrays.strings(value.ids)
        return np.array(ids, object).reshape(shape)
    if type(value) is Earlier:
        return {"around": _around(value.given), **dict(enumerate(f.ids for f in value.features))}
    if type(value) in (int, str):
        return _open(np.array([value], object if type(value) is str else None))
    if isinstance(value, (list, tuple)):
        return _open_sequence(value)
    kind = type(value)
    if hasattr(kind, "lengths") and hasattr(kind, "keys") and not isinstance(value, dict):
        return _open_jagged(value)
    if hasattr(kind, "__array__") and not isinstance(value, torch.Tensor):
        return _open(np.atleast_1d(np.asarray(value)))
    return _fields(value)


def _fields(value: Any) -> dict[Any, Any] | None:
    if isinstance(value, dict):
        return dict(value)
    if dataclasses.is_dataclass(kind := type(value)):
        return {own.name: getattr(value, own.name, None) for own in dataclasses.fields(kind)}
    return None if callable(value) else dict(getattr(value, "__dict__", ()))


class _Strings(NamedTuple):
    ids: Any
    are_hashed: bool = False


def _open_sequence(items: Any) -> Any:
    first = items
    while isinstance(first, (list, tuple)) and first:
        first = first[0]
    parts = dict(enumerate(items[:VALUES_MAX]))
    if type(first) not in (int, str):
        return parts
    whole = np.array(items, object)
    if all(type(own) is type(first) for own in whole.flat):
        return _open(whole if type(first) is str else arrays.keys(items))
    return parts


def _open_jagged(features: Any) -> dict[Any, Any]:
    """The ids and the offsets of each key of something like TorchRec's `KeyedJaggedTensor`."""
    keys, values, lengths = features.keys(), _open(features.values()), _open(features.lengths())
    is_uneven = getattr(features, "variable_stride_per_key", bool)()
    bags = features.stride_per_key() if is_uneven else [len(lengths) // len(keys)] * len(keys)
    offsets, first = np.concatenate([[0], lengths.cumsum()]), 0
    found: dict[Any, Any] = {}
    for key, count in zip(keys, bags):
        own = offsets[first : first + count + 1]
        found[key], found[key, "offsets"] = values[own[0] : own[-1]], own - own[0]
        first += count
    return found


def _around(ids: Any) -> torch.Tensor | None:
    """The matrix of which these ids may be a row or some columns."""
    if type(ids) is not torch.Tensor or not ids.dim() or not ids.numel():
        return None
    size = ids.untyped_storage().nbytes() // ids.element_size()
    width = ids.numel() if ids.is_contiguous() and len(ids) > 1 else ids.stride(0)
    is_part = width and size > ids.numel() and not size % width
    return ids.as_strided((size // width, width), (width, 1), 0) if is_part else None


#: The position of a tensor among those of `tensors_on_gpu`, and the slices that lead to a part.
Place = tuple[int, tuple[slice, ...]]


def tensors_on_gpu(arguments: Any) -> list[torch.Tensor]:
    """The tensors of ids on a GPU within some arguments. Their values are not read."""
    values, found = [arguments], []
    for value in values:  # the list grows, so the outer values come first
        if isinstance(value, torch.Tensor):
            has_strides = value.layout is torch.strided and not value.is_nested
            found += [value] * (value.is_cuda and is_readable(value) and has_strides)
            continue
        if hasattr(type(value), "length_per_key") and tensors_on_gpu(value.values()):
            value = [own.values() for own in value.to_dict().values()]
        elif not isinstance(value, (list, tuple)):
            value = (_fields(value) or {}).values()
        values += itertools.islice(value, VALUES_MAX - len(values))
    return found


def place_of(ids: torch.Tensor, tensors: list[torch.Tensor]) -> Place | None:
    """Finds ids by their addresses: as one of the tensors, or as a slice along one of its axes."""
    wanted = _extent(ids)
    for at, whole in enumerate(tensors):
        if (extent := _extent(whole)) == wanted:
            return at, ()
        for axis in range(whole.ndim) if extent[0] <= wanted[0] <= extent[1] else ():
            first = (wanted[0] - extent[0]) // whole.itemsize // max(whole.stride(axis), 1)
            width = ids.numel() * whole.shape[axis] // max(whole.numel(), 1)
            cut = (*[slice(None)] * axis, slice(first, first + width))
            if _extent(whole[cut]) == wanted:
                return at, cut
    return None


def at_place(place: Place, tensors: list[torch.Tensor]) -> torch.Tensor | None:
    """The reverse of `place_of`, for the tensors of another request."""
    at, cut = place
    return tensors[at][cut] if at < len(tensors) and tensors[at].ndim >= len(cut) else None


def _extent(tensor: torch.Tensor) -> tuple[int, int, int]:
    """The addresses of its first and last elements, and their number."""
    last = sum((size - 1) * step for size, step in zip(tensor.shape, tensor.stride()))
    return tensor.data_ptr(), tensor.data_ptr() + last * tensor.itemsize, tensor.numel()


class Guess(NamedTuple):
    """Ids as `array[cut] % modulus + shift`. A modulus of 0 stands for none."""

    path: Path
    cut: tuple[slice, ...]
    modulus: int
    shift: int

    def ids(self, arguments: Arguments) -> Keys | None:
        """The ids in their shape, or `None` if the request has no such array yet."""
        path, cut, modulus, shift = self
        ids: Keys = arguments.at(path)
        if type(ids) is not np.ndarray or ids.ndim < len(cut):
            return None
        if cut:
            ids = ids[cut]
        if (modulus or shift) and ids.dtype != object:
            ids = (ids % modulus if modulus else ids) + shift
        return ids

    def fits(self, arguments: Arguments, ids: Keys) -> bool:
        """Whether it gives these ids."""
        own = self.ids(arguments)
        is_alike = own is not None and (own.size, own.dtype) == (ids.size, ids.dtype)
        return is_alike and bool((own.ravel() == ids).all())  # type: ignore[union-attr]


def _candidates(path: Path, array: Keys, ids: Keys, rows: int) -> Iterator[Guess]:
    """The guesses from one array that give the first and the last of these ids."""
    for axis, length in enumerate(array.shape):
        width, rest = divmod(ids.size * length, array.size)
        if rest or width > length or (axis and width == length):
            continue
        along = np.moveaxis(array, axis, -1)
        firsts = along[(0,) * (array.ndim - 1)][: length - width + 1]
        lasts = along[(-1,) * (array.ndim - 1)][width - 1 :]
        # One row less leaves room for padding.
        for modulus in {0} if ids.dtype == object else {0, rows, max(rows - 1, 0)}:
            if ids.dtype == object:
                shifts = np.zeros(len(firsts), np.int64)
                are_right = (firsts == ids[0]) & (lasts == ids[-1])
            else:
                shifts = ids[0] - (firsts % modulus if modulus else firsts)
                are_right = (lasts % modulus if modulus else lasts) + shifts == ids[-1]
            starts = np.flatnonzero(are_right)
            for at in starts[np.argsort(shifts[starts] != 0, kind="stable")][:GUESSES_MAX].tolist():
                cut = () if width == length else (*[slice(None)] * axis, slice(at, at + width))
                yield Guess(path, cut, modulus, int(shifts[at]))


def _search(arguments: Arguments, ids: Keys, rows: int) -> list[Guess]:
    """The guesses that give these ids, the most likely first."""
    searched = list(arguments.arrays())
    arguments.searched += len(searched)
    found = [
        guess
        for path, array in searched
        if array.size and array.dtype == ids.dtype
        for guess in _candidates(path, array, ids, rows)
        if guess.fits(arguments, ids)
    ]
    early = set(list(arguments.roots)[: arguments.first])
    found.sort(key=lambda own: (own.path[0] not in early, own.shift != 0, own.modulus != 0))
    return found[:GUESSES_MAX]


class Origin:
    """What is known of the ids or the offsets of one feature. Threads may share it."""

    def __init__(self) -> None:
        #: The guesses that have fitted so far. The first is used.
        self._guesses: list[Guess] = []
        #: The requests in a row that none has fitted, and all such requests.
        self.misses = self._failures = 0
        #: The ids of the last of these, and whether they include those before, or the reverse.
        self._last: Keys | None = None
        self.is_constant = False

    def ids(self, arguments: Arguments) -> Keys | None:
        """The expected ids, if there are any."""
        if self.is_constant:
            return self._last
        guesses = self._guesses
        return guesses[0].ids(arguments) if guesses and self.misses < MISSES_MAX else None

    def is_lost(self) -> bool:
        """Whether it has turned out that these ids cannot be guessed."""
        return self.misses >= MISSES_MAX and self._failures >= 2 * MISSES_MAX

    def learn(self, arguments: Arguments, ids: Keys, rows: int) -> None:
        """Follows a lookup that had to pull. `rows` is the size of its table, or 0."""
        if not ids.size:
            return
        fitting = [own for own in self._guesses if own.fits(arguments, ids)]
        if not fitting and self._failures + 1 in SEARCHES:
            fitting = _search(arguments, ids, rows)
        if fitting:
            self._failures += fitting[0] not in self._guesses
            self._guesses, self.misses, self.is_constant = fitting, 0, False
            return
        last, self._failures = self._last, self._failures + 1
        self._last = ids.copy() if ids.size <= CONSTANT_MAX else None
        self.is_constant = False
        if last is not None and self._last is not None and last.dtype == ids.dtype:
            shorter, longer = sorted([last, self._last], key=lambda own: len(set(own.tolist())))
            if np.isin(shorter, longer).all():
                self._last, self.is_constant = longer, True
        self.misses += 1
        if self.misses >= MISSES_MAX:
            self._guesses = self._guesses[:1]  # it is used again once it fits
