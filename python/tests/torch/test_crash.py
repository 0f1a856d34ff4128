"""The manual's job under torchrun. With `MNEME_SOAK` its table has the manual's 4 GiB."""

from __future__ import annotations

import hashlib
import os
import pathlib
import re
import signal
import subprocess
import sys

import mneme
import numpy as np

ROWS = 8 << 20 if "MNEME_SOAK" in os.environ else 1000
PAGE = pathlib.Path(__file__).parents[3] / "docs/torch.md"


def ranks_of(launcher):
    tasks = pathlib.Path(f"/proc/{launcher.pid}/task").glob("*/children")
    return [int(pid) for task in tasks for pid in task.read_text().split()]


def own_bytes(pid):
    status = pathlib.Path(f"/proc/{pid}/status").read_text()
    return int(re.search(r"RssAnon:\s*(\d+)", status)[1]) << 10


def run(client, folder, killed_at):
    """Returns the digest of the rows, and the most memory that a rank had at the steps."""
    folder.mkdir()
    (program,) = re.findall(r"file job.py -->\n```python\n(.*?)```", PAGE.read_text(), re.S)
    (folder / "job.py").write_text(program)
    command = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2"]
    command += ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
    environment = {"MNEME_CONFIG": client.config, "ROWS": str(ROWS), "GLOO_SOCKET_IFNAME": "lo"}
    environment["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
    options = {"cwd": folder, "env": {**os.environ, **environment}, "stdout": subprocess.PIPE}
    most = 0
    with subprocess.Popen([*command, "--max-restarts=1", "job.py"], text=True, **options) as job:
        for line in job.stdout:
            if re.search(r"\b(50|101)\b", line):
                most = max(most, *map(own_bytes, ranks_of(job)))
            if killed_at and killed_at in line:
                os.kill(ranks_of(job)[-1], signal.SIGKILL)
                killed_at = None
    assert (job.returncode, killed_at) == (0, None)
    table, digest = client.table("job.0"), hashlib.sha256()
    for keys in np.array_split(np.arange(ROWS), 1 + ROWS // 65536):
        digest.update(table.pull(keys))
    client.drop("job.0")
    return digest.digest(), most


def test_a_job_whose_rank_is_killed_ends_with_the_same_rows(tmp_path):
    with mneme.dev(memory=f"dram:{256 + ROWS * 1200 // 2**20}MiB", deadline=600) as client:
        wanted, _ = run(client, tmp_path / "undisturbed", None)
        found, most = run(client, tmp_path / "killed", "102")
    print(f"a rank had at most {most >> 20} MiB")
    assert found == wanted and most < 1 << 30
