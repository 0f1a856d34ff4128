"""The pods of a cluster as its API server reports them, and the faults that tests give them."""

from __future__ import annotations

import contextlib
import json
import os
import pathlib
import threading
from typing import Any

from kubernetes import NAMESPACE, Kubernetes
from support import run, wait_for


class Pod:
    def __init__(self, cluster: Kubernetes, found: Any) -> None:
        self.cluster, self.name = cluster, found["metadata"]["name"]
        self.uid = found["metadata"]["uid"]
        self.owner = found["metadata"]["ownerReferences"][0]["name"]
        self.revision = found["metadata"]["labels"].get("controller-revision-hash")
        self.main = found["spec"]["containers"][0]["name"]
        self._logs = cluster.folder / "logs" / f"{self.name}-{self.uid[:8]}"
        self._logs.mkdir(parents=True)
        self.update(found)

    def __repr__(self) -> str:
        return self._logs.name

    def update(self, found: Any) -> None:
        status = found["status"]
        self.host, self.address = found["spec"].get("nodeName"), status.get("podIP")
        # The kubelet removes the logs with the pod.
        logs = f"{self.host}/pods/{NAMESPACE}_{self.name}_{self.uid}/{self.main}"
        with contextlib.suppress(FileNotFoundError):
            for name in os.listdir(self.cluster.folder / logs):
                if not (self._logs / name).exists():
                    os.link(self.cluster.folder / logs / name, self._logs / name)
        [self.container] = status.get("containerStatuses", [{"state": {}}])
        self.is_running = "running" in self.container["state"]
        self.is_ready = self.container.get("ready", False)
        self.is_deleted = "deletionTimestamp" in found["metadata"]

    def log(self) -> str:
        """What the main container has printed in all its runs."""
        files = sorted(self._logs.iterdir(), key=lambda file: int(file.stem))
        lines = (line for file in files for line in file.read_text().splitlines(keepends=True))
        return "".join(line.split(" ", 3)[-1] for line in lines)

    def run(self, *words: str, **options: Any) -> str:
        return run("kubectl", "exec", "-i", self.name, "--", *words, **{"input": ""} | options)

    def disk(self) -> pathlib.Path:
        claim = self.cluster.all("persistentvolumeclaims")[f"data-{self.name}"]
        return self.cluster.folder / claim["spec"]["volumeName"]

    def crash(self) -> None:
        """Kills the process. No pod of this name runs until `recover`."""
        (self.cluster.folder / "down" / self.name).touch()
        container = self.container["containerID"].removeprefix("containerd://")
        self._on_host("ctr", "--namespace=k8s.io", "task", "kill", "--signal=KILL", container)
        wait_for(f"{self.name} to stop", lambda: not self.is_running)

    def recover(self) -> None:
        (self.cluster.folder / "down" / self.name).unlink()

    def fail_readiness_probes(self) -> None:
        """The pod goes on serving, and stays live."""
        rule = f"-d {self.address} -p tcp -m string --algo bm --string /readyz -j REJECT"
        self._on_host("iptables", "-A", "OUTPUT", *rule.split())
        wait_for(f"{self.name} to be unready", lambda: not self.is_ready)

    def _on_host(self, *command: str) -> None:
        run("podman", "exec", self.host, *command)


class Pods:
    """Watches the pods until the API server ends."""

    def __init__(self, cluster: Kubernetes) -> None:
        self.cluster = cluster
        #: All pods that there have been, by their uid, the oldest first.
        self.all: dict[str, Pod] = {}
        #: The ready members and nodes that were deleted while others of their kind were not ready.
        self.unsafe_stops: list[tuple[str, set[str]]] = []
        path = "pods?watch=true&resourceVersion=0&timeoutSeconds=86400"
        events = cluster.open("GET", path, timeout=None)
        threading.Thread(target=self._watch, args=[events], daemon=True).start()

    def newest(self, prefix: str) -> Pod | None:
        pods = reversed(list(self.all.values()))
        return next((pod for pod in pods if pod.name.startswith(prefix)), None)

    def _watch(self, events: Any) -> None:
        with events:
            for line in events:
                found = json.loads(line)["object"]
                if not (pod := self.all.get(uid := found["metadata"]["uid"])):
                    pod = self.all[uid] = Pod(self.cluster, found)
                is_stopped = "deletionTimestamp" in found["metadata"] and not pod.is_deleted
                if is_stopped and pod.revision and pod.is_ready:
                    self._note_stop(pod)
                pod.update(found)

    def _note_stop(self, pod: Pod) -> None:
        spec = self.cluster.all("statefulsets").get(pod.owner, {}).get("spec", {})
        wanted = {f"{pod.owner}-{at}" for at in range(spec.get("replicas", 0))}
        ready = {p.name for p in self.all.values() if p.is_ready and not p.is_deleted}
        if pod.name in wanted and wanted - ready:
            self.unsafe_stops.append((pod.name, wanted - ready))
