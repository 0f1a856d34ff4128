#!/usr/bin/env python3
"""A merge that changes 1 % of the rows, beside a whole import of the same table.

The bytes are all that the loopback has carried, so run it through `scripts/at_mtu`. The table is
hashed, and has rows of 64 values. It fails if a merge moves more than 3 % of an import's bytes.
"""

from __future__ import annotations

import array
import random
import statistics
from contextlib import ExitStack
from pathlib import Path

import harness
from harness import Cluster, Options, row, spread, table, timed

DIM = 64
SHARE_MAX = 0.03
FORMS = {
    "f32": "",
    "int8": "--quantize int8",
    "f32 on disk": "--tier disk",
    "int8 on disk": "--quantize int8 --tier disk",
}


def write(folder: Path, name: str, keys: list[int]) -> str:
    """Writes a row for each key, and returns the arguments that import them."""
    numbers = array.array("Q", keys).tobytes()
    harness.write_npy(folder / f"{name}-keys.npy", "<u8", (len(keys),), numbers)
    values = array.array("f", range(DIM)).tobytes() * len(keys)
    harness.write_npy(folder / f"{name}.npy", "<f4", (len(keys), DIM), values)
    return f"{name}.npy --keys {name}-keys.npy --seal"


def merges(options: Options, stack: ExitStack) -> None:
    cluster = Cluster(stack, options.mneme, f"--memory dram:{256 + options.rows // 1024}MiB")
    cluster.configure(path="tcp")
    keys = random.Random(1).sample(range(1 << 62), options.rows)
    whole, changes = write(cluster.folder, "all", keys), write(cluster.folder, "some", keys[::100])

    def cost(line: str) -> tuple[int, float]:
        counter = Path("/sys/class/net/lo/statistics/tx_bytes")
        before = int(counter.read_text())
        seconds = timed(cluster.run, line)
        return int(counter.read_text()) - before, seconds

    table("table", "import, MB", "merge, MB", "share", "import, s", "merge, s")
    for form, flags in FORMS.items():
        rounds = []
        for _ in range(options.rounds):
            imported = cost(f"import t {whole} --create {flags}")
            rounds.append((*imported, *cost(f"import t {changes} --merge {flags}")))
            cluster.run("table drop t")
        all_bytes, all_s, some_bytes, some_s = zip(*rounds)
        sizes = [statistics.median(own) / 1e6 for own in (all_bytes, some_bytes)]
        share = sizes[1] / sizes[0]
        row(
            form,
            *(f"{size:.2f}" for size in sizes),
            f"{share:.1%}",
            spread(all_s, 2),
            spread(some_s, 2),
        )
        if share > SHARE_MAX:
            raise OSError(f"a merge into {form} has moved {share:.1%} of an import's bytes")


if __name__ == "__main__":
    harness.main(harness.parser(__doc__, rows=1_000_000, rounds=3), merges)
