"""A release of the Helm chart, whose pods run."""

from __future__ import annotations

import itertools
import json
import pathlib
import shlex
from typing import Any

from pods import Pod, Pods
from support import ROOT, Process, run, wait_for

CHART = ROOT / "deploy/helm"
GATEWAY = "resp.enabled=true,resp.passwordSecret=password,resp.tlsSecret=tls"
SMALL = "nodes.memory=256Mi,nodes.cores=1,nodes.extraArgs={--busy-poll-us=0}"
SMALL += ",members.resources.requests.cpu=100m,resp.resources.requests.cpu=100m"
#: A dense table is spread in blocks of 2 MiB. These rows fill eight, and each has some of the keys.
ROWS = 1 << 18
KEYS = ",".join(str(at * ROWS // 48) for at in range(48))


def released_chart(folder: pathlib.Path) -> pathlib.Path:
    """The chart of the last release, from the history."""
    run("git", "archive", "--output", folder / "chart.tar", "2435dd2", "deploy/helm", cwd=ROOT)
    run("tar", "-xf", "chart.tar", cwd=folder)
    return folder / "deploy/helm"


class Release:
    def __init__(self, watch: Pods, name: str) -> None:
        self.watch, self.cluster, self.name = watch, watch.cluster, name
        self._runs = itertools.count()
        self._pushes: dict[str, int] = {}

    def helm(self, verb: str, *arguments: Any) -> Process:
        log = f"helm-{self.name}-{next(self._runs)}"
        return self.cluster.processes.start(log, "helm", verb, self.name, *arguments)

    def upgrade(self, *arguments: Any) -> Process:
        """Starts an upgrade, and waits until it has its job."""
        before = self.watch.newest(f"{self.name}-update")
        helm = self.helm("upgrade", CHART, "--reuse-values", *arguments)

        def has_job() -> bool:
            assert not self.watch.unsafe_stops, self.watch.unsafe_stops
            assert helm.child.poll() is None, helm.log.read_text()
            return self.watch.newest(f"{self.name}-update") is not before

        wait_for("the job", has_job)
        return helm

    def pod(self, suffix: str) -> Pod:
        """The newest pod whose name goes on with `suffix`."""
        return wait_for(suffix, lambda: self.watch.newest(f"{self.name}-{suffix}"))

    def pods(self, component: str) -> list[Pod]:
        """The pods of a StatefulSet that are not deleted."""
        owned = (p for p in list(self.watch.all.values()) if p.owner.endswith(f"-{component}"))
        return sorted((pod for pod in owned if not pod.is_deleted), key=lambda pod: pod.name)

    def old(self, component: str) -> list[int]:
        """The numbers of the pods that an update has not replaced yet."""
        status = self.cluster.all("statefulsets")[f"{self.name}-{component}"]["status"]
        pods = (pod for pod in self.pods(component) if pod.revision != status["updateRevision"])
        return [int(pod.name.rpartition("-")[2]) for pod in pods]

    def job_says(self, text: str) -> None:
        """Waits until the last line of the update's job has `text`."""

        def says() -> bool:
            assert not self.watch.unsafe_stops, self.watch.unsafe_stops
            return text in "".join(self.pod("update").log().splitlines()[-1:])

        wait_for(f"the job to say '{text}'", says, within=240)

    def mneme(self, line: str) -> Any:
        wait_for("the console", lambda: self.pod("console").is_running)
        return json.loads(self.pod("console").run("mneme", *shlex.split(line), "--json"))

    def create(self, table: str, options: str) -> None:
        shape = f"--kind dense --rows {ROWS} --dtype f32 --dim 16 --shards 8"
        self.mneme(f"table create {table} {shape} {options}")
        self.push(table)
        assert all(shard["rows"] for shard in self.mneme(f"table describe {table}")["placement"])

    def push(self, table: str) -> None:
        self.mneme(
            f"push {table} --mode add --keys {KEYS} --values '{[[1] * 16] * 48}' --deadline 30s"
        )
        self._pushes[table] = self._pushes.get(table, 0) + 1

    def check_rows(self) -> None:
        """Every table has all that was pushed to it."""
        for table, pushes in self._pushes.items():
            rows = self.mneme(f"pull {table} --keys {KEYS} --deadline 30s")["rows"]
            assert [row["values"][0] for row in rows] == [pushes] * 48, table
