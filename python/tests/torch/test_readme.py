"""The README's example runs as it stands, and does what its comments say."""

from __future__ import annotations

import pathlib
import subprocess
import sys

sys.path.append(str(pathlib.Path(__file__).parents[1] / "core"))
from pages import ROOT, TIMEOUT_S, blocks

#: Runs after the example. Version 1 is the model after its first step, and so answers differently.
CHECKS = """
from programs import until

until(lambda: ranker.current()[1].number == 1)
assert not torch.allclose(ranker(ids), model(ids), atol=1e-6)
"""


def test_the_example_trains_serves_and_rolls_back() -> None:
    _, example = blocks("README.md")
    done = subprocess.run(
        [sys.executable, "-c", example.code + CHECKS],
        cwd=ROOT / "python/tests/core",  # where `programs` is
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
    )
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr
