"""Compares an Engram table with a Qwen4 model, for transformers, vLLM and SGLang alike."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

from mneme import _mneme, arrays, words
from mneme.errors import InvalidError, TableStateError
from mneme.table import Table

#: The tensors of a checkpoint that the table replaces.
ROWS = r"\.ngram_embedding\.(shard_\d+\.)?weight$"


def numbers_of(config: Any) -> dict[str, Any]:
    """The hash parameters of a text model's configuration."""
    eos = config.eos_token_id
    # A `Geometry` cannot express the seed 0.
    geometry = {
        "model": "qwen4-exp",
        "vocab": config.vocab_size,
        "orders": list(range(2, config.ngram_size + 1)),
        "heads": config.heads_per_ngram,
        "sizes": [config.ngram_vocab_size_base] * (config.ngram_size - 1),
        "layers": sorted(set(config.ple_layer_ids)),
        "pad": eos[0] if isinstance(eos, list) else eos,
        "seed": getattr(config, "seed", None),
    }
    return dict(json.loads(_mneme.engram_numbers(json.dumps(geometry), None)))


def is_nvfp4(planes: Sequence[Mapping[str, Any]]) -> bool:
    """Whether rows have two 4-bit codes per byte, and an fp8 scale for every 16 codes."""
    dtypes = [plane["dtype"] for plane in planes]
    return dtypes == ["u8", "f8e4m3"] and planes[0]["width"] == 8 * planes[1]["width"]


def _settings(numbers: Mapping[str, Any]) -> dict[str, Any]:
    """What decides the row ids, by the names of the model's configuration."""
    return {
        "vocab_size": numbers["vocab"],
        "eos_token_id": numbers["pad"],
        "ngram_size": numbers["orders"],
        "heads_per_ngram": numbers["heads"],
        "ple_layer_ids": len(numbers["layers"]),
        "ngram_vocab_size_base": [layer["primes"] for layer in numbers["layers"]],
    }


class ModelTable:
    """An Engram table that has rows. Each check raises `InvalidError` if the model differs."""

    def __init__(self, table: Table) -> None:
        self.table, self.description = table, table.describe()
        if self.description["state"] == "loading" or self.description.get("restoring"):
            raise TableStateError(
                f"table '{table.name}' has no rows yet: import or publish a version first"
            )
        self.numbers = self.description["engram"]
        if not self.numbers:
            raise InvalidError(
                f"table '{table.name}' has no multipliers and primes: name an Engram table, such "
                "as one of `mneme engram import`"
            )
        self.planes = arrays.pulled_planes(self.description)

    def rows_of(self, index: int) -> range:
        """The row ids of the model's `index`th Engram layer."""
        sizes = [layer["rows"] for layer in self.numbers["layers"]]
        return range(sum(sizes[:index]), sum(sizes[: index + 1]))

    def check_config(self, config: Any) -> None:
        """Compares a text model's configuration."""
        for name, wanted in _settings(numbers_of(config)).items():
            if _settings(self.numbers)[name] != wanted:
                raise self.misfit(name)

    def check_buffers(self, index: int, module: Any) -> None:
        """Compares the values that a layer's n-gram module hashes with, once it is loaded."""
        layer = self.numbers["layers"][index]
        if module.layer_multipliers.tolist() != layer["multipliers"]:
            raise self.misfit("seed or layer_multipliers")
        primes = [prime for order in layer["primes"] for prime in order]
        if module.ngram_heads_vocab_sizes.tolist() != primes:
            raise self.misfit("ngram_heads_vocab_sizes")
        if module.ngram_heads_offsets.tolist() != layer["offsets"]:
            raise self.misfit("ngram_heads_offsets")

    def check_planes(self, tensors: Sequence[Any]) -> None:
        """Compares the dtypes and widths of the tensors in which an engine expects its rows."""
        own = [(plane["width"], plane["dtype"]) for plane in self.planes]
        wanted = [(tensor.shape[-1], words.dtype(tensor.dtype)) for tensor in tensors]
        if own == wanted:
            return
        name, (width, dtype) = self.table.name, wanted[0]
        remedy = "name the table that was imported from it"
        if {*own, *wanted} <= {(width, "f32"), (width, "f16"), (width, "bf16")}:
            remedy = f"serve the result of `mneme table publish NEW --from {name} --cast {dtype}`"
        has, needs = (" + ".join(f"{n} x {of}" for n, of in row) for row in (own, wanted))
        raise InvalidError(f"table '{name}' has rows of {has}, the model needs {needs}: {remedy}")

    def misfit(self, setting: str) -> InvalidError:
        """The error for a model with another `setting`."""
        return InvalidError(
            f"the model differs from table '{self.table.name}' in its {setting}: give it the table "
            "that was imported from it or trained with it"
        )
