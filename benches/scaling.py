#!/usr/bin/env python3
"""How a node's throughput follows the number of its serving threads.

Starts a catalogue and one node on loopback, and runs `mneme bench` against it over QUIC. Each
serving thread is held to a share of a core by a cgroup of its own, so that a small host behaves
like a large one with slow cores. That needs root, and cgroup v1 or v2. With `--share 0` threads get
whole cores and no cgroup is made; the clients need about as many cores as the node.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import urllib.request
from contextlib import ExitStack
from pathlib import Path

CGROUPS = Path("/sys/fs/cgroup")
PERIOD_US = 50_000
WARM_UP_S = 1  # of `mneme bench`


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


class Cluster:
    """A catalogue and a node with one table, until `stack` is closed."""

    def __init__(self, options: argparse.Namespace, threads: int, stack: ExitStack) -> None:
        self.mneme, self.stack = options.mneme.resolve(), stack
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        groups = stack.enter_context(ExitStack())
        self.run("cert init ca")
        for role in ("catalogue", "node", "admin"):
            self.run(f"cert issue {role} --authority ca --role {role} --out {role}")
        _, member = self.start("meta --id 1 --data m --cert catalogue --init")
        # Polling would spend a thread's quota on waiting.
        polling = "--busy-poll-us 0" if options.share else ""
        pid, node = self.start(
            f"server --catalogue {member['listen']} --data n --cert node --http 127.0.0.1:0 "
            f"--memory dram:{options.rows * 1024 + (1 << 30)} --threads {threads} {polling}"
        )
        self.http = node["http"]
        config = f'catalogue = ["{member["listen"]}"]\nidentity = "admin"\nbusy_poll_us = 0\n'
        (self.folder / "client.toml").write_text(config + 'deadline = "30s"\n')
        self.run(
            f"table create t --kind dense --rows {options.rows} --dtype f32 --dim 66 "
            f"--optimizer adagrad --shards {options.shards} --durability memory "
            "--config client.toml"
        )
        if options.share:
            throttle(pid, options.share, groups)

    def run(self, words: str) -> bytes:
        return subprocess.check_output([self.mneme, *words.split()], cwd=self.folder)

    def start(self, words: str) -> tuple[int, dict[str, str]]:
        command = [self.mneme, *words.split(), "--listen", "127.0.0.1:0", "--json", "--log=warn"]
        process = subprocess.Popen(command, cwd=self.folder, stdout=subprocess.PIPE)
        self.stack.enter_context(process)
        self.stack.callback(process.terminate)
        ready = process.stdout.readline()
        if not ready:
            raise subprocess.CalledProcessError(process.wait(), command)
        return process.pid, json.loads(ready)

    def by_thread(self, metric: str) -> list[float]:
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(f"http://{self.http}/metrics") as page:
            found = re.findall(rf"^mneme_{metric}_total{{.*}} (\S+)", page.read().decode(), re.M)
        return [float(value) for value in found]


def measure(options: argparse.Namespace, work: str, threads: int) -> tuple[float, str]:
    """Rows a second, and the cells that say how the threads shared the work."""
    with ExitStack() as stack:
        cluster = Cluster(options, threads, stack)
        figures = cluster.run(
            f"bench {work} t --path quic --threads {options.clients} --batch {options.batch} "
            f"--seconds {options.seconds} --config client.toml --json"
        )
        answered = cluster.by_thread("thread_answered")
        waits = sum(cluster.by_thread("lock_waits"))
        waited_s = sum(cluster.by_thread("lock_wait_seconds"))
    shares = " ".join(f"{100 * own / sum(answered):.0f}" for own in sorted(answered))
    waited = 100 * waited_s / threads / (options.seconds + WARM_UP_S)
    return json.loads(figures)["rows_per_s"], f"{shares} | {waits:.0f} | {waited:.1f}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    target = Path(os.environ.get("CARGO_TARGET_DIR", "target"))
    parser.add_argument("--mneme", type=Path, default=target / "release/mneme", help="the binary")
    parser.add_argument("--threads", type=int, nargs="+", default=[1, 2, 4, 8])
    parser.add_argument("--share", type=float, default=0.1, help="of a core, for each thread")
    parser.add_argument("--work", nargs="+", choices=["pull", "push"], default=["pull", "push"])
    parser.add_argument("--clients", type=int, default=32)
    parser.add_argument("--batch", type=int, default=1024)
    parser.add_argument("--rows", type=int, default=1_000_000, help="of 264 B")
    parser.add_argument("--shards", type=int, default=64)
    parser.add_argument("--seconds", type=int, default=5)
    options = parser.parse_args()
    if options.share and not 0.02 <= options.share <= 1:
        parser.error("--share is 0, or from 0.02 to 1")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that processes and groups go
    print("| work | threads | M rows/s | speed-up | % by thread | lock waits | % of time in them |")
    print("|---|---:|---:|---:|---|---:|---:|")
    for work in options.work:
        first = None
        for threads in options.threads:
            rate, cells = measure(options, work, threads)
            first = first or rate
            print(f"| {work} | {threads} | {rate / 1e6:.2f} | {rate / first:.2f} | {cells} |")


if __name__ == "__main__":
    try:
        main()
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"scaling.py: {error} (it needs `make build`, and root unless --share is 0)")
