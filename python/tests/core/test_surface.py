"""Programs that were written against the last release keep working."""

from __future__ import annotations

import json

import surface


def test_the_recorded_api_is_still_there() -> None:
    """Names, parameters and defaults: see `surface.py`."""
    record = json.loads(surface.RECORD.read_text())
    assert surface.differences(record, surface.surface()) == []


def test_differences_are_found() -> None:
    """Only changes that a program can notice count as differences."""
    was: dict[str, surface.Shape] = {"f": ["a", "b=1", "*", "c=2"], "C": "class", "D": "class"}

    def wrong(**now: surface.Shape) -> int:
        return len(surface.differences(was, {**was, **now}))

    assert wrong() == wrong(f=["a", "b=1", "d=3", "*", "c=2", "e=4"], more="class") == 0
    assert wrong(f=["a", "b=2", "*", "c=2"]) == 1
    assert wrong(f=["a", "d", "b=1", "*", "c=2"]) == 1
    assert wrong(f=["a", "b=1", "*", "c=2", "e"]) == 1
    assert wrong(f=["a", "b=1"], C="attribute") == 2
    assert len(surface.differences(was, {"f": was["f"]})) == 2
