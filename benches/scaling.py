#!/usr/bin/env python3
"""How a node's throughput follows the number of its serving threads.

Clients call rows of 264 B over QUIC. Each serving thread is held to a share of a core by a cgroup
of its own, so that a small host behaves like a large one with slow cores. That needs root, and
cgroup v1 or v2. With `--share 0` threads get whole cores and no cgroup is made.
"""

from __future__ import annotations

import itertools
import sys
from contextlib import ExitStack
from pathlib import Path

import harness
from harness import Cluster, Options, row, table

CGROUPS = Path("/sys/fs/cgroup")
PERIOD_US = 50_000


def own_cgroup() -> tuple[Path, bool]:
    """This process's cgroup with the cpu controller, and whether it is of v2."""
    lines = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    for _, controllers, path in lines:
        if "cpu" in controllers.split(","):
            return CGROUPS / "cpu" / path.lstrip("/"), False
    # In v2 a group that holds processes has no children with controllers: take the one above.
    return CGROUPS / Path(lines[-1][2]).parent.relative_to("/"), True


def throttle(pid: int, share: float, groups: ExitStack) -> None:
    """Holds each serving thread to `share` of a core. `groups` is closed after the process ends."""

    def make(group: Path) -> Path:
        group.mkdir()
        groups.callback(group.rmdir)
        return group

    parent, v2 = own_cgroup()
    node = make(parent / f"mneme-scaling-{pid}")
    quota_us = round(share * PERIOD_US)
    if v2:
        (node / "cgroup.procs").write_text(str(pid))
    for task in Path(f"/proc/{pid}/task").iterdir():
        if not (task / "comm").read_text().startswith("mneme-serve-"):
            continue
        group = make(node / task.name)
        if v2:
            (group / "cgroup.type").write_text("threaded")
            (node / "cgroup.subtree_control").write_text("+cpu")
            (group / "cpu.max").write_text(f"{quota_us} {PERIOD_US}")
            (group / "cgroup.threads").write_text(task.name)
        else:
            (group / "cpu.cfs_period_us").write_text(str(PERIOD_US))
            (group / "cpu.cfs_quota_us").write_text(str(quota_us))
            (group / "tasks").write_text(task.name)
    # The largest weight: the threads get their quota however many clients compete.
    (node / ("cpu.weight" if v2 else "cpu.shares")).write_text("10000" if v2 else "262144")


def measure(options: Options, stack: ExitStack) -> None:
    if options.share and not 0.02 <= options.share <= 1:
        sys.exit("scaling.py: --share is 0, or from 0.02 to 1")
    # Polling would spend a thread's quota on waiting.
    polling = "--busy-poll-us 0" if options.share else ""
    flags = f"--memory dram:{options.rows * 1024 + (1 << 30)} --no-console {polling}"
    load = f"t --path quic --threads {options.clients} --batch {options.batch}"
    first: dict[str, float] = {}
    locks = "lock waits", "% of time in them"
    table("work", "threads", "M rows/s", "speed-up", "% by thread", *locks)
    for work, threads in itertools.product(options.work, options.threads):
        groups = stack.enter_context(ExitStack())
        cluster = Cluster(stack, options.mneme, f"{flags} --threads {threads}")
        cluster.configure(busy_poll_us=0)
        cluster.create("t", options.rows, 66, f"--optimizer adagrad --shards {options.shards}")
        if options.share:
            throttle(cluster.node.pid, options.share, groups)
        rate = cluster.bench(f"{work} {load}", options.seconds)["rows_per_s"]
        answered = sorted(cluster.metric("thread_answered_total"))
        shares = " ".join(f"{100 * own / sum(answered):.0f}" for own in answered)
        waits = round(sum(cluster.metric("lock_waits_total")))
        waited_s = sum(cluster.metric("lock_wait_seconds_total"))
        waited = 100 * waited_s / threads / (options.seconds + harness.WARM_UP_S)
        row(work, threads, rate / 1e6, rate / first.setdefault(work, rate), shares, waits, waited)
        stack.close()


if __name__ == "__main__":
    parser = harness.parser(__doc__, clients=32, batch=1024, rows=1_000_000, shards=64, seconds=5)
    parser.add_argument("--threads", type=int, nargs="+", default=[1, 2, 4, 8])
    parser.add_argument("--share", type=float, default=0.1, help="of a core, for each thread")
    parser.add_argument("--work", nargs="+", choices=["pull", "push"], default=["pull", "push"])
    harness.main(parser, measure)
