"""Kubernetes' real API server and controllers, on a bridge. `hosts` runs their pods."""

from __future__ import annotations

import ipaddress
import json
import os
import pathlib
import secrets
import ssl
import urllib.request
from typing import Any

from support import Processes, get, run, wait_for

NAMESPACE = "store"
#: The networks of a cluster, by their number: 0 has the hosts, 9 the Services, and the others pods.
IPV4 = "10.74.{}.0/24"
IPV6 = "fd74:{}::/112"


class Kubernetes:
    def __init__(self, processes: Processes, family: str) -> None:
        self.processes, self.folder, self.family = processes, processes.folder, family
        self.address = str(self.subnet(0)[1])
        run("ip", "link", "add", "bridge0", "address", "02:00:00:00:00:01", "up", "type", "bridge")
        processes.callback(run, "ip", "link", "delete", "bridge0")
        own = f"{self.address}/{self.subnet(0).prefixlen}"
        run("ip", "address", "add", own, "dev", "bridge0", "nodad")
        for version in "ipv4", "ipv6":
            pathlib.Path(f"/proc/sys/net/{version}/conf/all/forwarding").write_text("1")
        folder, self.token = processes.folder, secrets.token_hex()
        key, self.authority = folder / "accounts.key", folder / "apiserver.crt"
        run("openssl", "genrsa", "-out", key)
        (folder / "tokens").write_text(f"{self.token},admin,admin,system:masters\n")
        processes.start("etcd", "etcd", "--data-dir", folder / "etcd", "--unsafe-no-fsync")
        self.start(
            "kube-apiserver",
            etcd_servers="http://127.0.0.1:2379",
            cert_dir=folder,
            bind_address=self.address,
            advertise_address=self.address,
            kubelet_preferred_address_types="InternalIP",
            token_auth_file=folder / "tokens",
            authorization_mode="RBAC",
            service_account_key_file=key,
            service_account_signing_key_file=key,
            service_account_issuer="tests",
            service_cluster_ip_range=self.subnet(9),
        )
        host = f"[{self.address}]" if family == IPV6 else self.address
        self.url = f"https://{host}:6443"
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
        self.client_options = {
            "kubeconfig": folder / "kubeconfig",
            "secure_port": 0,
            "leader_elect": "false",
        }
        self.start(
            "kube-controller-manager",
            **self.client_options,
            service_account_private_key_file=key,
            flex_volume_plugin_dir=folder / "plugins",
            root_ca_file=self.authority,
            # With this gate, a rolling update would count the pods that are down.
            feature_gates="MaxUnavailableStatefulSet=false",
        )
        wait_for("the controllers", lambda: self.all("serviceaccounts") and self.all("configmaps"))

    def subnet(self, number: int) -> ipaddress.IPv4Network | ipaddress.IPv6Network:
        return ipaddress.ip_network(self.family.format(number))

    def start(self, program: str, **options: Any) -> None:
        words = (f"--{name.replace('_', '-')}={value}" for name, value in options.items())
        self.processes.start(program, program, *words)

    def open(self, method: str, path: str, body: Any = None, timeout: float | None = 60) -> Any:
        """The stream of an answer. A relative path begins at the namespace."""
        if not path.startswith("/"):
            group = {"statefulsets": "apis/apps", "jobs": "apis/batch"}.get(path, "api")
            path = f"/{group}/v1/namespaces/{NAMESPACE}/{path}"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        data = body and json.dumps(body).encode()
        request = urllib.request.Request(self.url + path, data, headers, method=method)
        return urllib.request.urlopen(request, context=self.tls, timeout=timeout)

    def ask(self, method: str, path: str, body: Any = None) -> Any:
        with self.open(method, path, body) as answer:
            return json.load(answer)

    def all(self, kind: str) -> dict[str, Any]:
        return {item["metadata"]["name"]: item for item in self.ask("GET", kind)["items"]}
