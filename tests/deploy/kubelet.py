"""A stand-in for the scheduler and the kubelets. It runs each pod of the API server as processes,
probes it, reports its status, and stops it when it is deleted."""

from __future__ import annotations

import base64
import contextlib
import ctypes
import itertools
import os
import pathlib
import re
import select
import signal
import socket
import socketserver
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

from containers import IPV4, Container, Network
from kubernetes import NAMESPACE, SERVER, ZONES, Kubernetes
from support import Process, get

#: The time between two looks at the API server, and between two probes.
PERIOD = 0.5


class Kubelet(contextlib.ExitStack):
    def __init__(self, cluster: Kubernetes, network: Network, images: dict[str, pathlib.Path]):
        super().__init__()
        self.cluster, self.network = cluster, network
        #: The binary of each image.
        self.images = images
        #: The addresses of new pods.
        self.family = IPV4
        #: Pods of these names do not run, however often they are replaced.
        self.down: set[str] = set()
        #: All pods that there have been, by their uid, the oldest first.
        self.pods: dict[str, Pod] = {}
        #: The ready members and nodes that were deleted while others of their kind were not ready.
        self.unsafe_stops: list[tuple[str, set[str]]] = []
        self.is_closed = threading.Event()
        self.spawn(self._watch)

    def spawn(self, work: Callable[[], None]) -> None:
        thread = threading.Thread(target=work)
        thread.start()
        self.callback(thread.join)
        self.callback(self.is_closed.set)

    def newest(self, prefix: str) -> Pod | None:
        pods = reversed(list(self.pods.values()))
        return next((pod for pod in pods if pod.name.startswith(prefix)), None)

    def _watch(self) -> None:
        while not self.is_closed.wait(PERIOD):
            listed = {
                found["metadata"]["uid"]: found for found in self.cluster.all("pods").values()
            }
            for uid in listed.keys() - self.pods.keys():
                self.pods[uid] = Pod(self, listed[uid])
                self.spawn(self.pods[uid].live)
            for uid, pod in self.pods.items():
                if uid in listed and "deletionTimestamp" not in listed[uid]["metadata"]:
                    continue
                if pod.revision and pod.is_ready and not pod.is_deleted:
                    self._note_stop(pod)
                pod.is_deleted = True

    def _note_stop(self, pod: Pod) -> None:
        replicas = (
            self.cluster.all("statefulsets").get(pod.owner, {}).get("spec", {}).get("replicas")
        )
        wanted = {f"{pod.owner}-{at}" for at in range(replicas or 0)}
        ready = {
            other.name for other in self.pods.values() if other.is_ready and not other.is_deleted
        }
        if pod.name in wanted and wanted - ready:
            self.unsafe_stops.append((pod.name, wanted - ready))


class Relay(socketserver.BaseRequestHandler):
    """Passes a connection from a pod's loopback to the API server on that of the tests."""

    def handle(self) -> None:
        with contextlib.suppress(OSError), socket.create_connection(SERVER) as server:
            other = {self.request: server, server: self.request}
            while data := (end := select.select(list(other), [], [])[0][0]).recv(1 << 16):
                other[end].sendall(data)


@contextlib.contextmanager
def relay_in(address: str) -> Iterator[None]:
    def enter(namespace: Any) -> None:
        assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0

    with open("/proc/thread-self/ns/net") as own, open(f"/run/netns/{address}") as pods:
        enter(pods)
        server = socketserver.ThreadingTCPServer(SERVER, Relay)
        enter(own)
    with server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield
        finally:
            server.shutdown()


class Pod:
    """Each pod has a new address, and the data of the earlier pods of its name."""

    process: Process
    container: Container

    def __init__(self, kubelet: Kubelet, found: Any) -> None:
        self.kubelet, self.cluster, self.spec = kubelet, kubelet.cluster, found["spec"]
        metadata = found["metadata"]
        self.name, self.uid = metadata["name"], metadata["uid"]
        self.owner = metadata["ownerReferences"][0]["name"]
        self.revision = metadata["labels"].get("controller-revision-hash")
        ordinal = int(metadata["labels"].get("apps.kubernetes.io/pod-index", 0))
        self.host = list(ZONES)[ordinal % len(ZONES)]
        self.data = self.cluster.folder / f"data-{self.name}"
        [self.main] = self.spec["containers"]
        self.is_running = self.is_ready = self.is_deleted = False
        #: Set it, and this pod serves but is not ready.
        self.fails_probes = False
        self._reported: Any = None
        self._starts = itertools.count()

    def log(self) -> str:
        return self.process.log.read_text() if hasattr(self, "process") else ""

    def probe(self, kind: str = "readinessProbe") -> bool:
        if kind not in self.main:
            return True
        [asked] = (
            self.main[kind][how] for how in ("httpGet", "tcpSocket") if how in self.main[kind]
        )
        [port] = [p["containerPort"] for p in self.main["ports"] if p["name"] == asked["port"]]
        if "path" in asked:
            host = f"[{self.address}]" if ":" in self.address else self.address
            return get(f"http://{host}:{port}{asked['path']}")[0] == 200
        with contextlib.suppress(OSError), socket.create_connection((self.address, port)):
            return True
        return False

    def live(self) -> None:
        binding = {"metadata": {"name": self.name}, "target": {"name": self.host}}
        self.cluster.ask("POST", f"pods/{self.name}/binding", binding)
        domain = f"{self.spec.get('subdomain')}.{NAMESPACE}.svc.cluster.local"
        self.address = self.kubelet.network.add(f"{self.name}.{domain}", self.kubelet.family)
        phase = "Pending"
        with relay_in(self.address):
            while self._goes_on():
                if phase == "Pending" and self._may_run():
                    phase = self._run_to_its_end()
                self._report(phase)
        self._report("Failed" if phase == "Pending" else phase)
        options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self.uid}}
        self.cluster.ask("DELETE", f"pods/{self.name}", options)

    def _goes_on(self) -> bool:
        return not self.kubelet.is_closed.wait(PERIOD) and not self.is_deleted

    def _may_run(self) -> bool:
        return self.name not in self.kubelet.down

    def _run_to_its_end(self) -> str:
        """Runs the containers once, and returns the pod's next phase."""
        stored = {kind: self.cluster.all(f"{kind.lower()}s") for kind in ("secret", "configMap")}
        volumes = {v["name"]: self._volume(v, stored) for v in self.spec["volumes"]}
        for container in self.spec.get("initContainers", []):
            if self._start(container, volumes).child.wait() != 0:
                return "Pending"
        self.process = self._start(self.main, volumes)
        self.is_running = True
        while self._goes_on() and self._may_run() and self.process.child.poll() is None:
            self.is_ready = not self.fails_probes and self.probe()
            self._report("Running")
        self.is_running = self.is_ready = False
        if self.is_deleted:
            if hook := self.main.get("lifecycle"):
                self._run("stop", hook["preStop"]["exec"]["command"]).succeed()
            self.process.stop(signal.SIGTERM)
        self.process.stop()
        if self.spec["restartPolicy"] == "Never":
            return "Failed" if self.process.child.returncode else "Succeeded"
        return "Pending"

    def _report(self, phase: str) -> None:
        if self._reported == (phase, self.is_ready):
            return
        self._reported = (phase, self.is_ready)
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        states = {"Running": {"running": {"startedAt": now}}, "Pending": {"waiting": {}}}
        container = {
            "name": self.main["name"],
            "image": self.main["image"],
            "ready": self.is_ready,
            "state": states.get(phase, {"terminated": {"exitCode": int(phase == "Failed")}}),
        }
        status = {
            "phase": phase,
            "podIP": self.address,
            "podIPs": [{"ip": self.address}],
            "conditions": [
                {"type": "Ready", "status": str(self.is_ready), "lastTransitionTime": now}
            ],
            "containerStatuses": [container],
        }
        self.cluster.ask("PATCH", f"pods/{self.name}/status", {"status": status})

    def _give_to_group(self, path: pathlib.Path) -> pathlib.Path:
        path.mkdir(exist_ok=True)
        os.chown(path, 0, self.spec["securityContext"]["fsGroup"])
        path.chmod(0o2770)
        return path

    def _token(self) -> bytes:
        path = f"serviceaccounts/{self.spec['serviceAccountName']}/token"
        return self.cluster.ask("POST", path, {"spec": {}})["status"]["token"].encode()

    def _volume(self, volume: Any, stored: dict[str, Any]) -> pathlib.Path:
        if "persistentVolumeClaim" in volume:
            return self._give_to_group(self.data)
        if "hostPath" in volume:
            # A path that is not to be created is a folder of the test, which all hosts share.
            if volume["hostPath"]["type"] == "Directory":
                return pathlib.Path(volume["hostPath"]["path"])
            (path := self.cluster.folder / self.host).mkdir(exist_ok=True)
            return path
        path = self._give_to_group(pathlib.Path(tempfile.mkdtemp(dir=self.cluster.folder)))
        sources = volume.get("projected", {}).get("sources", [])
        if secret := volume.get("secret"):
            sources = [{"secret": {"name": secret["secretName"], **secret}}]
        for kind, source in (next(iter(source.items())) for source in sources):
            if kind == "serviceAccountToken":
                files = {source["path"]: self._token()}
            elif (
                kind == "downwardAPI"
                or source.get("optional")
                and source["name"] not in stored[kind]
            ):
                continue
            else:
                decode = base64.b64decode if kind == "secret" else str.encode
                data = stored[kind][source["name"]]["data"]
                items = source.get("items") or [{"key": key, "path": key} for key in data]
                files = {item["path"]: decode(data[item["key"]]) for item in items}
            for name, content in files.items():
                (path / name).parent.mkdir(exist_ok=True)
                (path / name).write_bytes(content)
                (path / name).chmod(0o440)
        return path

    def _start(self, spec: Any, volumes: dict[str, pathlib.Path]) -> Process:
        fields = {
            "metadata.name": self.name,
            "metadata.namespace": NAMESPACE,
            "spec.nodeName": self.host,
            "status.podIP": self.address,
        }
        environment = {
            "KUBERNETES_SERVICE_HOST": SERVER[0],
            "KUBERNETES_SERVICE_PORT": str(SERVER[1]),
        }
        for variable in spec.get("env", []):
            value = variable.get("value") or fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
            environment[variable["name"]] = value
        mounts = {
            mount["mountPath"]: (volumes[mount["name"]], mount.get("readOnly", False))
            for mount in spec["volumeMounts"]
        }
        user = {**self.spec["securityContext"], **spec["securityContext"]}["runAsUser"]
        self.container = Container(self.kubelet.network, self.address, user, environment, mounts)
        self.container.binary = self.kubelet.images[spec["image"]]
        self.container.directory = spec.get("workingDir", "/")

        def expand(found: re.Match[str]) -> str:
            return "$" if found[0] == "$$" else environment.get(found[1], found[0])

        words = [*spec["command"], *spec.get("args", [])]
        return self._run(spec["name"], [re.sub(r"\$\$|\$\(([^)]*)\)", expand, w) for w in words])

    def _run(self, name: str, words: list[str]) -> Process:
        name = f"{self.name}-{self.uid[:4]}-{next(self._starts)}-{name}"
        return self.cluster.processes.start(name, *self.container.command(*words))
