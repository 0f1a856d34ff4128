"""Engram rows by the tokens of texts.

An Engram layer looks the last tokens of a text up in a large table: each n-gram that ends in a
token is hashed by several heads, and each head names a row. The table keeps the numbers that this
takes (multipliers, primes, offsets), so that readers need no more than token ids:

    rows = engram.Engram(client.table("engram")).lookup(tokens)

While a model computes, the rows of its next step can travel: `Engram.prefetch`.
"""

from __future__ import annotations

import json
import os
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import numpy as np
import numpy.typing as npt

from mneme import _mneme, arrays, files, words
from mneme.arrays import Array
from mneme.client import Client, _nodes
from mneme.table import Table


def __dir__() -> list[str]:
    return [
        "Engram",
        "Geometry",
        "Ticket",
        "create_table",
        "export_checkpoint",
        "import_checkpoint",
        "normalize",
        "vocabulary",
    ]


@dataclass(frozen=True)
class Geometry:
    """The hash settings in an Engram model's configuration."""

    #: Rows of a head, for each order: a head gets the next prime that no other has.
    sizes: Sequence[int]
    #: Heads of each order.
    heads: int
    #: Layers of the model that have Engram rows.
    layers: Sequence[int]
    #: The id (a compressed one, below `vocab`) that stands before the first token of a text.
    pad: int
    #: The number of ids, after compression. By default it follows from `vocabulary`.
    vocab: int | None = None
    #: Lengths of the n-grams; 2, 3 and so on by default.
    orders: Sequence[int] | None = None
    #: What the multipliers are drawn from. 0 stands for the model's default: 1234 in Qwen4-Exp.
    seed: int = 0
    #: The map that a tokenizer's ids are compressed by: see `vocabulary`.
    vocabulary: npt.ArrayLike | None = None
    #: Whose rule makes the multipliers and primes. In Qwen4-Exp n-grams begin anew after `pad`.
    model: Literal["deepseek", "qwen4-exp"] = "deepseek"

    def numbers(self) -> dict[str, Any]:
        """Multipliers, primes and offsets of each layer, as `mneme engram create --json` has them.

        Raises `InvalidError` naming the parameter that is wrong.
        """
        known = None if self.vocabulary is None else arrays.keys(self.vocabulary)
        vocab = self.vocab
        if vocab is None:
            if known is None:
                raise arrays.invalid("the number of token ids is unknown: give vocab or vocabulary")
            # Negative entries are positions without a token.
            vocab = int(known.view(np.int64).max(initial=0)) + 1
        asked = {
            "vocab": vocab,
            "orders": list(self.orders or range(2, 2 + len(self.sizes))),
            "heads": self.heads,
            "sizes": [int(size) for size in self.sizes],
            "layers": [int(layer) for layer in self.layers],
            "pad": int(self.pad),
            "seed": self.seed or None,
            "model": self.model,
        }
        text = json.dumps(asked, default=words.in_json)
        found = _mneme.engram_numbers(text, None if known is None else known.tolist())
        return dict(json.loads(found))


def create_table(client: Client, name: str, geometry: Geometry, **options: Any) -> Table:
    """Makes a table for the rows of a model's Engram layers, one layer after the other.

    `options` are those of `Client.create_table`, such as `dim` and `dtype`. For rows that are there
    already `import_checkpoint` is the faster way.
    """
    return _create_table(client, name, geometry.numbers(), options)


def _create_table(
    client: Client, name: str, numbers: dict[str, Any], options: dict[str, Any]
) -> Table:
    rows = sum(layer["rows"] for layer in numbers["layers"])
    return client.create_table(name, "dense", rows=rows, engram=numbers, **options)


def import_checkpoint(
    client: Client,
    name: str,
    path: str | os.PathLike[str],
    *,
    metadata: Geometry | Mapping[str, Any] | None = None,
    tensor: str | Sequence[str] | None = None,
    scale: str | Sequence[str] | None = None,
    one_plane: bool = False,
    raw_index: bool = False,
    create: bool = False,
    optimizer: str | None = None,
    options: Mapping[str, float | str] | None = None,
    no_publish: bool = False,
    replace_previous: bool = False,
    shards: int | None = None,
    tier: Literal["auto", "dram", "cxl", "disk"] | None = None,
    replicas: int | None = None,
    min_replicas: int | None = None,
    nodes: int | None = None,
    cast: object | None = None,
    quantize: Literal["int8", "int4"] | None = None,
    min_rows: int = 0,
    force: bool = False,
    if_version: int | None = None,
    deadline: float | None = None,
) -> files.Imported:
    """Publishes a model's n-gram rows as a version of a table, as `mneme engram import` does.

    The folder of a Qwen4 or DeepSeek-V4.1 model needs no options. For other files
    `metadata` is a `Geometry` or its numbers, unless the table exists. With `optimizer` and its
    `options` the rows go into a new, mutable table, for training. `cast`, `quantize`, `min_rows`,
    `force` and `if_version` are those of `Client.publish`.

    Raises `InvalidError` if the parameters, the file and the table do not fit each other,
    `FileError`, `TableExistsError` and `LimitError`. Nothing is stored then.
    """
    if options and optimizer is None:
        raise arrays.invalid("options need an optimizer: give one, or leave them out")
    pairs = [(option, str(words.number(value))) for option, value in (options or {}).items()]
    asked = {
        "numbers": metadata.numbers() if isinstance(metadata, Geometry) else metadata,
        "tensor": files.names(tensor),
        "scale": files.names(scale),
        "one_plane": one_plane,
        "raw_index": raw_index,
        "create": create,
        "optimizer": None if optimizer is None else (optimizer, pairs),
        "tier": tier,
        "replicas": replicas,
        "min_replicas": min_replicas,
        "nodes": _nodes(nodes),
    }
    text = json.dumps(asked, default=words.in_json)
    version = files.version_options(
        cast=cast,
        quantize=quantize,
        shards=shards,
        min_rows=min_rows,
        force=force,
        if_version=if_version,
        no_publish=no_publish,
        replace_previous=replace_previous,
    )
    link = client._link
    client._pushes.wait([name])
    report = json.loads(_mneme.import_engram(link, name, os.fspath(path), text, version, deadline))
    for line in report.get("warnings", ()):
        warnings.warn(line, stacklevel=2)
    return files.Imported(**report)


def export_checkpoint(
    table: Table,
    folder: str | os.PathLike[str],
    *,
    model: str | os.PathLike[str] | None = None,
    deadline: float | None = None,
) -> files.Exported:
    """Writes a table's rows into a Qwen4 checkpoint, as `mneme engram export` does.

    `folder` has a model that was saved without its n-gram rows, and gains them. With `model`, the
    folder of a checkpoint with or without rows, `folder` must be new and gets a whole checkpoint.

    Raises `InvalidError` if the table and the model do not fit each other, and `FileError`.
    """
    if isinstance(table, str):
        raise TypeError(f"table is a name: pass client.table({table!r})")
    source = None if model is None else os.fspath(model)
    name, link = table._checked_name(), table._client._link
    report = _mneme.export_engram(link, name, os.fspath(folder), source, deadline)
    return files.Exported(**json.loads(report))


class Engram:
    """The rows of a table by tokens.

    **Tokens** are token ids of the axes `(batch, length)`, or `(length,)`: what stands to the left
    of a token in its text is part of its n-grams. Ids above the table's vocabulary raise
    `InvalidError`. A negative one marks a position without a token, such as an image's: no n-gram
    reaches over it, and it has the rows of the pad id. In a table of Qwen4-Exp, n-grams also
    begin anew after the pad id.

    **Rows** come as `(batch, length, heads, width)`: for each token its rows of all heads, lower
    orders first. Of a table with several layers `layer` names one; without it the layers are an
    axis of their own, the first.

    `vocabulary` is the map that the table was made with, if it was made with one; `compressed=True`
    says that ids are mapped already. Raises `InvalidError` if that is not what the table wants.
    It can be pickled, for the workers of a data loader.
    """

    def __init__(
        self, table: Table, vocabulary: npt.ArrayLike | None = None, compressed: bool = False
    ) -> None:
        known = None if vocabulary is None else arrays.keys(vocabulary).tolist()
        self.table = table
        self._arguments = (table, vocabulary, compressed)
        self._lookup = _mneme.Lookup(table, known, compressed)
        #: Multipliers, primes and offsets: as `Geometry.numbers`.
        self.numbers: dict[str, Any] = json.loads(self._lookup.numbers())
        self._heads = len(self.numbers["orders"]) * self.numbers["heads"]
        self._layers = len(self.numbers["layers"])

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), self._arguments

    def __repr__(self) -> str:
        return f"<mneme.engram.Engram in {self.table!r}>"

    def row_ids(
        self, tokens: npt.ArrayLike, layer: int | None = None, last: int | None = None
    ) -> npt.NDArray[np.uint64]:
        """The table's row ids of tokens: `(batch, length, heads)`."""
        ids, wanted, shape = self._request(tokens, layer, last)
        return self._lookup.row_ids(ids, wanted).reshape(shape)

    def lookup(
        self,
        tokens: npt.ArrayLike,
        out: Array | None = None,
        layer: int | None = None,
        last: int | None = None,
        deadline: float | None = None,
    ) -> Array:
        """The rows of tokens: `(batch, length, heads, width)`, in the table's dtype.

        With `last` only those of each text's last tokens, as a decoding step needs them. `out` is
        filled in place. Errors are those of `Table.pull`.
        """
        ids, wanted, shape = self._request(tokens, layer, last)
        rows = self._lookup.pull(ids, wanted, shape, out, deadline)
        return rows if out is None else out

    def prefetch(
        self, tokens: npt.ArrayLike, layer: int | None = None, last: int | None = None
    ) -> Ticket:
        """Begins to fetch the rows of tokens and returns at once."""
        ids, wanted, shape = self._request(tokens, layer, last)
        return Ticket(self._lookup.prefetch(ids, wanted), shape)

    def _request(
        self, tokens: Any, layer: int | None, last: int | None
    ) -> tuple[Array, dict[str, Any], list[int]]:
        """The token ids, which of their rows are wanted, and the shape of the row ids."""
        ids = arrays.keys(tokens)
        if ids.ndim > 2:
            raise arrays.invalid(f"tokens have shape {ids.shape}: expected (batch, length)")
        length = ids.shape[-1] if last is None else min(last, ids.shape[-1])
        shape = [*ids.shape[:-1], length, self._heads]
        if layer is None and self._layers > 1:
            shape.insert(0, self._layers)
        return ids, {"last": length, "layer": layer}, shape


class Ticket:
    """A prefetch in flight. Dropping the ticket cancels it."""

    def __init__(self, ticket: _mneme.Ticket, shape: list[int]) -> None:
        self._ticket = ticket
        self._shape = shape

    def wait(self, out: Array | None = None, timeout: float | None = None) -> Array:
        """The rows, once, as `Engram.lookup` brings them.

        Raises `DeadlineError` if they are not there within `timeout` seconds, and gives them up.
        """
        rows = self._ticket.wait(self._shape, out, timeout)
        return rows if out is None else out


def normalize(texts: Iterable[str]) -> Iterator[str]:
    """Normalizes token texts as Engram models do. Tokens with equal results count as one.

    It applies NFKC, lowers the case, strips accents, collapses whitespace, and trims the text
    unless that is a single space. The result is that of `tokenizers` 0.x, with which the models
    were trained.
    """
    return map(_mneme.normalize, texts)


def vocabulary(tokenizer: Any) -> npt.NDArray[np.uint64]:
    """The map that compresses a tokenizer's ids: entry `i` is what id `i` becomes.

    Ids whose texts are equal once normalised become one; new ids are given in the order of the old
    ones. `tokenizer` is one of the packages `transformers` or `tokenizers`.
    """
    plain = hasattr(tokenizer, "get_vocab_size")
    count: int = tokenizer.get_vocab_size() if plain else len(tokenizer)
    word = tokenizer.id_to_token if plain else tokenizer.convert_ids_to_tokens
    texts = [tokenizer.decode([token], skip_special_tokens=False) for token in range(count)]
    known: dict[str, int] = {}
    found = np.empty(count, np.uint64)
    for token, (text, normal) in enumerate(zip(texts, normalize(texts))):
        # Part of a character has no text of its own: the token's name identifies it.
        key = word(token) if "\ufffd" in text else normal or text
        found[token] = known.setdefault(key, len(known))
    return found
