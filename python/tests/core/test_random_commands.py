"""Each step of random_commands.py, once. `make soak-commands` runs them in random orders."""

from __future__ import annotations

import pathlib

from mneme import _mneme
from nodes import MNEME
from random_commands import play


def test_every_command_keeps_all_rows():
    # The binary starts much faster than an interpreter. Cargo puts it beside the module.
    binary = pathlib.Path(_mneme.__file__).resolve().with_name("mneme")
    failure = play([binary] if binary.is_file() else MNEME, 0, each_step=True)
    assert not failure, failure
