"""Converts arguments to the plain arrays that the Rust module reads in place.

That module calls these functions by name. Each makes one copy, or raises an error that names what
was given and what the table expects.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np
import numpy.typing as npt

from mneme import _mneme
from mneme.errors import InvalidError, NotFiniteError
from mneme.status import Status

Array = npt.NDArray[Any]

key, keys, strings = _mneme.read_key, _mneme.key_array, _mneme.string_list


def element_dtype(word: str) -> np.dtype[Any]:
    """The numpy dtype for mneme's name of an element type, such as "f32"."""
    plain = {"f32": "=f4", "f16": "=f2", "i8": "i1", "u8": "u1"}
    if word in plain:
        return np.dtype(plain[word])
    import ml_dtypes

    narrow = {
        "bf16": ml_dtypes.bfloat16,
        "f8e4m3": ml_dtypes.float8_e4m3fn,
        "f8e5m2": ml_dtypes.float8_e5m2,
    }
    found: np.dtype[Any] = np.dtype(narrow[word])
    return found


def row_dtype(planes: list[tuple[str, str, int]]) -> np.dtype[Any]:
    """The dtype of pulled arrays: the planes' own, or one with a field for each plane."""
    words = {word for _, word, _ in planes}
    if len(words) == 1:
        return element_dtype(words.pop())
    return np.dtype([(name, element_dtype(word), (width,)) for name, word, width in planes])


def _as_planes(array: Array, dtype: np.dtype[Any]) -> Array:
    """Views the bytes of rows as their planes. Tensors have no dtype with fields."""
    is_bytes = array.dtype == np.uint8 and array.shape[-1:] == (dtype.itemsize,)
    if dtype.fields is not None and is_bytes and array.flags.c_contiguous:
        return array.view(dtype)[..., 0]
    return array


def _shape_of(own: np.dtype[Any], dtype: np.dtype[Any], shape: tuple[int, ...]) -> tuple[int, ...]:
    """The shape of rows in an array of dtype `own`. As float32, planes follow one another."""
    if dtype.names is None or own != np.float32:
        return shape
    return (*shape, sum(dtype[name].shape[0] for name in dtype.names))


def pulled_planes(described: Mapping[str, Any]) -> list[dict[str, Any]]:
    """The planes that a pull gives, from a table's description. Quantized rows are decoded."""
    if "quantize" in described:
        return [{"name": "values", "dtype": "f32", "width": described["dim"]}]
    return list(described["planes"])


def _joined_planes(
    given: Mapping[str, object], dtype: np.dtype[Any], shape: tuple[int, ...], table: str
) -> Array:
    """Rows from one array for each plane."""
    names = list(dtype.names or ())
    if set(given) != set(names):
        raise invalid(f"values have the planes {list(given)}, table '{table}' has {names}", table)
    rows = np.empty(shape, dtype)
    for name in names:
        plane, own = _mneme.as_array(given[name]), rows[name]
        if (plane.dtype, plane.shape) != (own.dtype, own.shape):
            found, wanted = f"{plane.shape} of {plane.dtype}", f"{own.shape} of {own.dtype}"
            raise invalid(f"plane '{name}' has {found}, table '{table}' wants {wanted}", table)
        own[...] = plane
    return rows


def string_keys(ids: Iterable[Any]) -> npt.NDArray[np.int64]:
    """The `string_key` of each id of an array or a nested list, in an array of that shape.

    They are int64, which torch takes for ids. Half are negative, and stand for the same 64 bits.
    """
    return _mneme.string_key_array(ids).view(np.int64)


def begin_with_text(given: object) -> bool:
    """Whether the first of some keys is a string."""
    while isinstance(given, Iterable) and not isinstance(given, str):
        try:
            given = next(iter(given), None)
        except TypeError:  # an array without axes
            return False
    return isinstance(given, str)


def values(given: object, dtype: np.dtype[Any], shape: tuple[int, ...], table: str) -> Array:
    """Values of a push as a plain array of the table's dtype or f32, in `shape`."""
    if dtype.fields is not None and isinstance(given, Mapping):
        return _joined_planes(given, dtype, shape, table)
    if hasattr(given, "__array__"):
        array = _as_planes(np.asarray(given), dtype)
        native = array.dtype.newbyteorder("=")
        if native == np.float64:  # numpy's default dtype
            array = numbers(array, dtype, table)
            native = array.dtype
        elif native not in (dtype, np.dtype(np.float32)):
            raise TypeError(
                f"values have dtype {array.dtype}, table '{table}' takes {_words(dtype)}"
            )
    else:
        array = numbers(given, dtype, table)
        native = array.dtype
        if array.size == 0 and 0 in shape:
            return array.reshape(shape)  # an empty list has no axis for the width
    shape = _shape_of(native, dtype, shape)
    # Rows of one element may come without an axis of their own.
    narrow = dtype.fields is None and shape[-1] == 1 and array.shape == shape[:-1]
    if array.shape != shape and not narrow:
        raise invalid(f"values have shape {array.shape}, table '{table}' wants {shape}", table)
    return np.require(array, native, ["C", "A"]).reshape(shape)


def numbers(given: object, dtype: np.dtype[Any], table: str) -> Array:
    """Numbers of any type as f32, or as the integers that the table holds."""
    array: Array = np.asarray(given)
    if dtype.fields is not None or array.dtype.kind not in "iuf":
        raise TypeError(f"values are {given!r:.60}, table '{table}' takes {_words(dtype)}")
    if dtype.kind not in "iu":
        return _floats(array, table)
    if (array != np.rint(array)).any():
        raise TypeError(f"values are fractions, table '{table}' holds {dtype}")
    bounds = np.iinfo(dtype)
    if array.size and not (bounds.min <= array.min() and array.max() <= bounds.max):
        raise OverflowError(f"values are outside {bounds.min} to {bounds.max} of table '{table}'")
    return array.astype(dtype)


def _floats(array: Array, table: str) -> Array:
    """Rounds numbers to f32. One that would overflow to infinity is refused."""
    with np.errstate(over="ignore"):
        made = array.astype(np.float32)
    beyond = np.isinf(made) & np.isfinite(array)
    if beyond.any():
        error = NotFiniteError(f"value {array[beyond][0]} is outside the range of float32")
        raise error._with(table=table, index=int(np.argwhere(beyond)[0][0]))
    return made


def out_array(out: object, dtype: np.dtype[Any], shape: tuple[int, ...], table: str) -> Array:
    """The array of the memory of `out`, if it has a dtype and shape that the table's rows take."""
    if isinstance(out, np.ndarray):
        rows = _as_planes(out, dtype)
        if rows.dtype in (dtype, np.float32) and rows.shape == _shape_of(rows.dtype, dtype, shape):
            return rows
    raise refuse_out(out, dtype, shape, table)


def refuse_out(out: object, dtype: np.dtype[Any], shape: tuple[int, ...], table: str) -> Exception:
    """Why a pull cannot write to `out`."""
    if not isinstance(out, np.ndarray):
        return TypeError(f"out has type {type(out).__name__}: give a numpy array or a tensor")
    if out.dtype not in (dtype, np.dtype(np.float32)) or out.dtype.byteorder == ">":
        return TypeError(f"out has dtype {out.dtype}, table '{table}' gives {_words(dtype)}")
    shape = _shape_of(out.dtype, dtype, shape)
    if out.shape != shape:
        return invalid(f"out has shape {out.shape}, table '{table}' gives {shape}", table)
    if not out.flags.writeable:
        return invalid("out is read-only", table)
    return invalid("out is not C-contiguous and aligned: pull into a plain array and copy", table)


def fill_defaults(
    rows: Array,
    status: npt.NDArray[np.uint8],
    default: npt.ArrayLike | None,
    default_rows: npt.ArrayLike | None,
) -> None:
    """Puts the call's own default rows where keys have none."""
    absent = status == Status.DEFAULT
    if default is not None and default_rows is not None:
        raise invalid("default and default_rows: only one can be given")
    if default is not None:
        row = _mneme.as_array(default)
        if row.shape not in ((), rows.shape[-1:]):
            raise invalid(f"default has shape {row.shape}: expected () or {rows.shape[-1:]}")
        rows[absent] = row.astype(rows.dtype)
    if default_rows is not None:
        each = _mneme.as_array(default_rows)
        if each.shape != rows.shape:
            raise invalid(f"default_rows has shape {each.shape}: expected {rows.shape}")
        rows[absent] = each[absent].astype(rows.dtype)


def invalid(line: str, table: str | None = None) -> InvalidError:
    """An error about an argument."""
    return InvalidError(line)._with(table=table)


def _words(dtype: np.dtype[Any]) -> str:
    return str(dtype) if dtype == np.float32 else f"{dtype} or float32"
