"""Kubernetes' real API server and controllers, on loopback, with `kubelet` to run their pods."""

from __future__ import annotations

import json
import os
import secrets
import ssl
import urllib.error
import urllib.request
from typing import Any

from support import Processes, get, run, wait_for

NAMESPACE = "store"
SERVER = ("127.0.0.1", 6443)
ZONES = {"host-0": "zone-a", "host-1": "zone-b", "host-2": None}
CONTROLLERS = "statefulset,disruption,job,deployment,replicaset,garbagecollector,serviceaccount"


class Kubernetes:
    def __init__(self, processes: Processes) -> None:
        self.processes, self.folder = processes, processes.folder
        folder, self.token = processes.folder, secrets.token_hex()
        key, self.authority = folder / "accounts.key", folder / "apiserver.crt"
        run("openssl", "genrsa", "-out", key)
        (folder / "tokens").write_text(f"{self.token},admin,admin,system:masters\n")
        processes.start("etcd", "etcd", "--data-dir", folder / "etcd", "--unsafe-no-fsync")
        self._start(
            "kube-apiserver",
            etcd_servers="http://127.0.0.1:2379",
            cert_dir=folder,
            bind_address=SERVER[0],
            advertise_address=SERVER[0],
            endpoint_reconciler_type="none",
            token_auth_file=folder / "tokens",
            authorization_mode="RBAC",
            service_account_key_file=key,
            service_account_signing_key_file=key,
            service_account_issuer="tests",
            service_cluster_ip_range="10.75.0.0/24",
        )
        self.url = f"https://{SERVER[0]}:{SERVER[1]}"
        wait_for("its certificate", (folder / "apiserver.key").exists)
        wait_for("the API server", lambda: get(f"{self.url}/readyz", self.authority)[0] == 200)
        self.tls = ssl.create_default_context(cafile=self.authority)
        os.environ["KUBECONFIG"] = str(folder / "kubeconfig")
        trust = f"--certificate-authority={self.authority}"
        run("kubectl", "config", "set-cluster", "it", f"--server={self.url}", trust)
        run("kubectl", "config", "set-credentials", "it", f"--token={self.token}")
        context = ["--cluster=it", "--user=it", f"--namespace={NAMESPACE}"]
        run("kubectl", "config", "set-context", "it", *context)
        run("kubectl", "config", "use-context", "it")
        run("kubectl", "create", "namespace", NAMESPACE)
        self._start(
            "kube-controller-manager",
            kubeconfig=folder / "kubeconfig",
            secure_port=0,
            leader_elect="false",
            controllers=f"{CONTROLLERS},cronjob,root-ca-cert-publisher",
            root_ca_file=self.authority,
            # With this gate, a rolling update would count the pods that are down.
            feature_gates="MaxUnavailableStatefulSet=false",
        )
        for name, zone in ZONES.items():
            labels = {"topology.kubernetes.io/zone": zone, "z": "last"} if zone else {}
            self.ask("POST", "/api/v1/nodes", {"metadata": {"name": name, "labels": labels}})
        wait_for("the controllers", lambda: self.all("serviceaccounts") and self.all("configmaps"))

    def _start(self, program: str, **options: Any) -> None:
        words = (f"--{name.replace('_', '-')}={value}" for name, value in options.items())
        self.processes.start(program, program, *words)

    def ask(self, method: str, path: str, body: Any = None) -> Any:
        """The answer, or None if the object is gone or has been replaced. A relative path begins
        at the namespace."""
        if not path.startswith("/"):
            group = {"statefulsets": "apis/apps", "jobs": "apis/batch"}.get(path, "api")
            path = f"/{group}/v1/namespaces/{NAMESPACE}/{path}"
        form = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": form}
        data = body and json.dumps(body).encode()
        request = urllib.request.Request(self.url + path, data, headers, method=method)
        try:
            with urllib.request.urlopen(request, context=self.tls, timeout=60) as answer:
                return json.load(answer)
        except urllib.error.HTTPError as error:
            assert error.code in (404, 409), f"{method} {path}: {error.read().decode()}"
            return None

    def all(self, kind: str) -> dict[str, Any]:
        return {item["metadata"]["name"]: item for item in self.ask("GET", kind)["items"]}
