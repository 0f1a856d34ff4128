"""The Helm chart: a real API server takes its objects, and its pods form a cluster that serves."""

from __future__ import annotations

import pathlib
import shlex
import signal
import subprocess
from collections.abc import Iterator

import pytest
import yaml
from containers import Network
from kubernetes import ZONES, Kubernetes, Pod
from support import MNEME, ROOT, Processes, get, run, wait_for

CHART = ROOT / "deploy/helm"
GATEWAY = "resp.enabled=true,resp.passwordSecret=password,resp.tlsSecret=tls"
VARIANTS = [
    "members.replicas=3",
    "members.replicas=1,nodes.replicas=1,zoneLabel=,console.enabled=false",
    "members.replicas=5,nodes.replicas=200,certificates.maxNodes=200,nodes.memory=1Ti",
    "nodes.rdma.enabled=true,nodes.hugePages=true,nodes.hostNetwork=true,nodes.shareHosts=true",
    "certificates.source=cert-manager,certificates.clients={trainer},monitoring.podMonitor=true",
    f"certificates.source=existing,nodes.storage.className=fast,{GATEWAY},resp.map.item:=items",
]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, network: Network) -> Iterator[Kubernetes]:
    with Processes(tmp_path_factory.mktemp("kubernetes")) as processes:
        yield Kubernetes(processes, network)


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


def make_secrets_of_the_gateway(folder: pathlib.Path) -> None:
    files = ["-keyout", folder / "tls.key", "-out", folder / "tls.crt"]
    run("openssl", "req", "-x509", "-nodes", "-newkey", "rsa", "-subj", "/CN=localhost", *files)
    pair = [f"--cert={folder}/tls.crt", f"--key={folder}/tls.key"]
    run("kubectl", "create", "secret", "tls", "tls", *pair)
    run("kubectl", "create", "secret", "generic", "password", "--from-literal=password=open-sesame")


def test_the_pods_serve_through_an_update_and_a_lost_disk(cluster: Kubernetes) -> None:
    make_secrets_of_the_gateway(cluster.folder)
    values = f"nodes.memory=256Mi,nodes.cores=1,nodes.socketDir=/run/mneme,{GATEWAY}"
    release = ["mneme", CHART, "--set", values]
    cluster.helm("install", *release)
    sets, deployments = cluster.all("statefulsets"), cluster.all("deployments")
    nodes, members = (
        [Pod(cluster, sets[name], f"{name}-{at}", host) for at, host in enumerate(ZONES)]
        for name in ("mneme-node", "mneme-meta")
    )
    console = Pod(cluster, deployments["mneme-console"], "console")
    for pod in members + nodes:
        wait_for(f"{pod.name} to be ready", pod.probe)
        assert pod.probe("livenessProbe")
    mneme = console.container.mneme
    status = mneme("status")
    domains = {node["name"]: node["domain"] for node in status["nodes"]}
    assert [domains[node.name] for node in nodes] == ["zone-a", "zone-b", "host-2"]
    url = console.process.line("ready url=")
    assert "<title>mneme" in run(*console.container.command("curl", "--silent", "--fail", url))

    mneme("table create t --kind dense --rows 6000 --dtype f32 --dim 16 --shards 4 --replicas 2")
    keys = ",".join(str(key) for key in range(0, 6000, 127))
    push = f"push t --mode add --keys {keys} --values '{[[1] * 16] * 48}'"
    mneme(push)
    mneme("grant t resp read")
    gateway = Pod(cluster, deployments["mneme-resp"], "resp")
    gateway.process.line("ready")
    redis = ["openssl", "s_client", "-quiet", "-connect", f"{gateway.address}:6379"]
    assert run(*redis, input="AUTH open-sesame\r\nEXISTS t:0\r\nQUIT\r\n").split()[:2] == [
        "+OK",
        ":1",
    ]
    gateway.process.stop()

    # A rolling update. A push while a node is away takes its copies out of their sets.
    mneme("cluster set --copy-bandwidth 64KiB")
    for node in reversed(nodes):
        node.process.stop(signal.SIGTERM)
        mneme(f"{push} --deadline 30s")
        node.start()
        wait_for(
            "the node to serve", lambda n=node: get(f"http://{n.address}:7481/readyz")[0] == 200
        )
        if node is nodes[-1]:
            assert not node.probe(), "its copies cannot be back yet"
            mneme("cluster set --copy-bandwidth 64MiB")
        wait_for("its copies", node.probe)
        assert mneme("table describe t")["under_replicated_shards"] == 0
    assert [row["values"][0] for row in mneme(f"pull t --keys {keys}")["rows"]] == [4] * 48

    # The member that founded the cluster comes back without its disk, and founds no other.
    members[0].lose_disk()
    members[0].start()
    wait_for("its request", lambda: "mneme meta add 1" in members[0].process.log.read_text())
    assert not members[0].probe()
    mneme("meta add 1")
    wait_for("the member", members[0].probe)
    assert mneme("status")["cluster"] == status["cluster"]

    before = cluster.all("secrets")
    cluster.helm("upgrade", *release, "--set", "nodes.replicas=4")
    after = cluster.all("secrets")
    assert after["mneme-authority"]["data"] == before["mneme-authority"]["data"]
    assert after["mneme-admin"]["data"] != before["mneme-admin"]["data"]
    grown = cluster.all("statefulsets")["mneme-node"]
    assert grown["spec"]["template"] == sets["mneme-node"]["spec"]["template"], "pods would restart"
    wait_for("the new node", Pod(cluster, grown, "mneme-node-3").probe)
