"""The Helm chart's objects: what the values make of them, and that a real API server takes them."""

from __future__ import annotations

import shlex
import subprocess

import pytest
import yaml
from kubernetes import Kubernetes
from release import CHART, GATEWAY
from support import MNEME, ROOT, Processes, run

VARIANTS = [
    "members.replicas=3",
    "members.replicas=1,nodes.replicas=1,zoneLabel=,console.enabled=false",
    "members.replicas=5,nodes.replicas=200,certificates.maxNodes=200,nodes.memory=1Ti",
    "nodes.rdma.enabled=true,nodes.hugePages=true,nodes.hostNetwork=true,nodes.shareHosts=true",
    "certificates.source=cert-manager,certificates.clients={trainer},monitoring.podMonitor=true",
    f"certificates.source=existing,nodes.storage.className=fast,{GATEWAY},resp.map.item:=items",
]


def render(values: str) -> list[dict]:
    text = run("helm", "template", "other", CHART, "--set", values)
    return [found for found in yaml.safe_load_all(text) if found]


def pod_of(objects: list[dict], component: str) -> dict:
    named = (o for o in objects if o["metadata"]["name"] == f"other-mneme-{component}")
    [pod] = (o["spec"]["template"]["spec"] for o in named if "template" in o.get("spec", {}))
    return pod


def test_the_chart_has_the_version_of_the_binary() -> None:
    version = run(MNEME, "--version").split()[1]
    assert yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"] == version
    assert f"image: mneme:{version}\n" in (ROOT / "deploy/compose.yaml").read_text()


@pytest.mark.parametrize(
    ("values", "word"),
    [
        ("members.replicas=2", "replicas"),
        ("nodes.replicas=33", "maxNodes"),
        ("nodes.memory=4GB", "memory"),
        ("certificates.source=vault", "source"),
        ("resp.enabled=true", "passwordSecret"),
    ],
)
def test_a_slip_in_the_values_is_named(values: str, word: str) -> None:
    done = subprocess.run(["helm", "template", CHART, "--set", values], capture_output=True)
    assert done.returncode == 1 and word in done.stderr.decode()


@pytest.mark.parametrize(
    ("values", "threads"),
    [
        ("resp.replicas=2", ["--threads=1"]),
        ("resp.resources.requests.cpu=100m", ["--threads=1"]),
        ("resp.resources.requests.cpu=2.5", ["--threads=3"]),
        ("resp.resources.limits.cpu=4000m", ["--threads=4"]),
        ("resp.extraArgs={--threads=7}", ["--threads=7"]),
        ("resp.resources=null", []),
    ],
)
def test_the_gateway_has_a_thread_for_each_core(values: str, threads: list[str]) -> None:
    [gateway] = pod_of(render(f"{GATEWAY},{values}"), "resp")["containers"]
    assert [word for word in gateway["args"] if "threads" in word] == threads
    assert gateway["lifecycle"]["preStop"]["exec"]["command"][0] == "sleep"


def test_certificates_as_cert_manager_issues_them_work(processes: Processes) -> None:
    """openssl stands in for cert-manager."""
    wanted = [o["spec"] for o in render(VARIANTS[4]) if o["kind"] == "Certificate"]
    folder = processes.folder
    new = shlex.split("openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256")
    run(*new, "-subj", "/CN=authority", "-keyout", "ca.key", "-out", "ca.pem", cwd=folder)
    for name in ("meta-0", "admin"):
        [spec] = [spec for spec in wanted if spec["secretName"] == f"other-mneme-{name}"]
        usages = ",".join(u.replace(" a", "A") for u in spec["usages"] if u.endswith(" auth"))
        names = f"subjectAltName=critical,DNS:{spec['dnsNames'][0]}"
        extensions = [names, f"extendedKeyUsage={usages}", "basicConstraints=critical,CA:FALSE"]
        (out := folder / name).mkdir()
        (out / "ca.pem").write_text((folder / "ca.pem").read_text())
        files = shlex.split("-CA ca.pem -CAkey ../ca.key -keyout key.pem -out cert.pem")
        added = [word for extension in extensions for word in ("-addext", extension)]
        run(*new, "-subj", "/", *files, *added, cwd=out)
    line = shlex.split("meta --id 1 --init --listen 127.0.0.1:0 --data data --cert meta-0")
    address = processes.start("meta", MNEME, *line, cwd=folder).line("ready listen=")
    (folder / "client.toml").write_text(f'catalogue = ["{address}"]\nidentity = "admin"\n')
    assert "leader" in run(MNEME, "meta", "list", "--config", folder / "client.toml")


@pytest.mark.parametrize("values", VARIANTS)
def test_the_api_server_accepts_the_objects(cluster: Kubernetes, values: str) -> None:
    run("helm", "lint", "--strict", CHART, "--set", values)
    # The kinds of cert-manager and of the Prometheus operator are unknown to a plain API server.
    foreign = ("cert-manager.io/v1", "monitoring.coreos.com/v1")
    objects = [found for found in render(values) if found["apiVersion"] not in foreign]
    check = ["kubectl", "create", "--dry-run=server", "--validate=strict", "--warnings-as-errors"]
    run(*check, "-f", "-", input=yaml.safe_dump_all(objects))
