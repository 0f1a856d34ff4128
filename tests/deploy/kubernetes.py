"""A real kube-apiserver, and a stand-in for the controllers and kubelets that run its pods."""

from __future__ import annotations

import base64
import datetime
import json
import os
import pathlib
import re
import secrets
import shutil
import tempfile
from typing import Any

from containers import GATEWAY, Container, Network
from support import Process, Processes, get, run, wait_for

NAMESPACE = "store"
ACCOUNT = "/var/run/secrets/kubernetes.io/serviceaccount"
ZONES = {"host-0": "zone-a", "host-1": "zone-b", "host-2": None}


class Kubernetes:
    def __init__(self, processes: Processes, network: Network) -> None:
        self.processes, self.network, self.folder = processes, network, processes.folder
        folder, token = processes.folder, secrets.token_hex()
        key, self.authority = folder / "accounts.key", folder / "apiserver.crt"
        run("openssl", "genrsa", "-out", key)
        (folder / "tokens").write_text(f"{token},admin,admin,system:masters\n")
        processes.start("etcd", "etcd", "--data-dir", folder / "etcd", "--unsafe-no-fsync")
        options = {
            "etcd-servers": "http://127.0.0.1:2379",
            "cert-dir": folder,
            "advertise-address": GATEWAY,
            "token-auth-file": folder / "tokens",
            "authorization-mode": "RBAC",
            "service-account-key-file": key,
            "service-account-signing-key-file": key,
            "service-account-issuer": "tests",
            "service-cluster-ip-range": "10.75.0.0/24",
        }
        processes.start("apiserver", "kube-apiserver", *(f"--{k}={v}" for k, v in options.items()))
        server = f"https://{GATEWAY}:6443"
        wait_for("its certificate", (folder / "apiserver.key").exists)
        wait_for("the API server", lambda: get(f"{server}/readyz", self.authority)[0] == 200)
        os.environ["KUBECONFIG"] = str(folder / "kubeconfig")
        trust = f"--certificate-authority={self.authority}"
        run("kubectl", "config", "set-cluster", "it", f"--server={server}", trust)
        run("kubectl", "config", "set-credentials", "it", f"--token={token}")
        context = ["--cluster=it", "--user=it", f"--namespace={NAMESPACE}"]
        run("kubectl", "config", "set-context", "it", *context)
        run("kubectl", "config", "use-context", "it")
        run("kubectl", "create", "namespace", NAMESPACE)
        run(
            "kubectl",
            "create",
            "configmap",
            "kube-root-ca.crt",
            f"--from-file=ca.crt={self.authority}",
        )
        for name, zone in ZONES.items():
            labels = {"topology.kubernetes.io/zone": zone, "z": "last"} if zone else {}
            node = {
                "apiVersion": "v1",
                "kind": "Node",
                "metadata": {"name": name, "labels": labels},
            }
            run("kubectl", "create", "-f", "-", input=json.dumps(node))

    def all(self, kind: str) -> dict[str, Any]:
        items = json.loads(run("kubectl", "get", kind, "-o", "json"))["items"]
        return {item["metadata"]["name"]: item for item in items}

    def helm(self, *arguments: Any) -> None:
        """Runs helm, and the job that it waits for."""
        helm = self.processes.start("helm", "helm", *arguments)

        def jobs() -> dict[str, Any]:
            assert helm.child.poll() is None, helm.log.read_text()
            return self.all("jobs")

        [(name, job)] = wait_for("the job", jobs).items()
        Pod(self, job, name).process.succeed()
        now = datetime.datetime.now(datetime.timezone.utc).strftime("%Y-%m-%dT%H:%M:%SZ")
        conditions = [{"type": t, "status": "True"} for t in ("SuccessCriteriaMet", "Complete")]
        status = {"startTime": now, "completionTime": now, "succeeded": 1, "conditions": conditions}
        patch = ["--subresource=status", "--type=merge", "-p", json.dumps({"status": status})]
        run("kubectl", "patch", "job", name, *patch)
        helm.succeed()


class Pod:
    """A pod of a StatefulSet, a Deployment or a Job. Each start gives it a new address."""

    process: Process
    container: Container

    def __init__(self, cluster: Kubernetes, owner: Any, name: str, host: str = "host-0") -> None:
        self.cluster, self.owner, self.name, self.host = cluster, owner["spec"], name, host
        self.spec = self.owner["template"]["spec"]
        self.data = cluster.folder / f"data-{name}"
        self.start()

    def start(self) -> None:
        domain = f"{self.owner.get('serviceName')}.{NAMESPACE}.svc.cluster.local"
        self.address = self.cluster.network.add(f"{self.name}.{domain}")
        stored = {kind: self.cluster.all(f"{kind}s") for kind in ("secret", "configMap")}
        volumes = {v["name"]: self._volume(v, stored) for v in self.spec["volumes"]}
        for claim in self.owner.get("volumeClaimTemplates", []):
            volumes[claim["metadata"]["name"]] = self._give_to_group(self.data)
        for container in self.spec.get("initContainers", []):
            self._run(container, volumes).succeed()
        [container] = self.spec["containers"]
        self.process = self._run(container, volumes)

    def lose_disk(self) -> None:
        self.process.stop()
        shutil.rmtree(self.data)

    def probe(self, kind: str = "readinessProbe") -> bool:
        assert self.process.child.poll() is None, self.process.log.read_text()
        [container] = self.spec["containers"]
        asked = container[kind]["httpGet"]
        [port] = [p["containerPort"] for p in container["ports"] if p["name"] == asked["port"]]
        return get(f"http://{self.address}:{port}{asked['path']}")[0] == 200

    def _give_to_group(self, path: pathlib.Path) -> pathlib.Path:
        path.mkdir(exist_ok=True)
        os.chown(path, 0, self.spec["securityContext"]["fsGroup"])
        path.chmod(0o2770)
        return path

    def _token(self) -> bytes:
        return run("kubectl", "create", "token", self.spec["serviceAccountName"]).strip().encode()

    def _volume(self, volume: Any, stored: dict[str, Any]) -> pathlib.Path:
        if "hostPath" in volume:
            (path := self.cluster.folder / self.host).mkdir(exist_ok=True)
            return path
        path = self._give_to_group(pathlib.Path(tempfile.mkdtemp(dir=self.cluster.folder)))
        sources = volume.get("projected", {}).get("sources", [])
        if secret := volume.get("secret"):
            sources = [{"secret": {"name": secret["secretName"], **secret}}]
        for kind, source in (next(iter(source.items())) for source in sources):
            if kind == "serviceAccountToken":
                files = {source["path"]: self._token()}
            elif source.get("optional") and source["name"] not in stored[kind]:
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

    def _run(self, spec: Any, volumes: dict[str, pathlib.Path]) -> Process:
        fields = {
            "metadata.name": self.name,
            "metadata.namespace": NAMESPACE,
            "spec.nodeName": self.host,
            "status.podIP": self.address,
        }
        environment = {"KUBERNETES_SERVICE_HOST": GATEWAY, "KUBERNETES_SERVICE_PORT": "6443"}
        for variable in spec.get("env", []):
            value = variable.get("value") or fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
            environment[variable["name"]] = value
        mounts = {
            mount["mountPath"]: (volumes[mount["name"]], mount.get("readOnly", False))
            for mount in spec["volumeMounts"]
        }
        if "completions" in self.owner:
            # Only the job leaves it to Kubernetes to mount its account.
            sources = [{"serviceAccountToken": {"path": "token"}}]
            mounts[ACCOUNT] = (self._volume({"projected": {"sources": sources}}, {}), True)
            shutil.copy(self.cluster.authority, mounts[ACCOUNT][0] / "ca.crt")
        user = {**self.spec["securityContext"], **spec["securityContext"]}["runAsUser"]
        self.container = Container(self.cluster.network, self.address, user, environment, mounts)

        def expand(found: re.Match[str]) -> str:
            return "$" if found[0] == "$$" else environment.get(found[1], found[0])

        words = [*spec["command"], *spec.get("args", [])]
        words = [re.sub(r"\$\$|\$\(([^)]*)\)", expand, word) for word in words]
        name = f"{self.name}-{spec['name']}"
        return self.cluster.processes.start(name, *self.container.command(*words))
