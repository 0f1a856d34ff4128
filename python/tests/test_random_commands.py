"""The short form of random_commands.py. `make soak-commands` runs many more seeds."""

from __future__ import annotations

import pathlib

from mneme import _mneme
from nodes import MNEME
from random_commands import run_seed


def test_random_commands_keep_all_rows(tmp_path):
    # The binary starts much faster than an interpreter. Cargo puts it beside the module.
    binary = pathlib.Path(_mneme.__file__).resolve().with_name("mneme")
    run_seed(tmp_path, 0, [str(binary)] if binary.is_file() else MNEME)
