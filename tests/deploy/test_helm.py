"""The Helm chart's objects: what the values make of them, and that a real API server takes them."""

from __future__ import annotations

import json
import pathlib
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from typing import Any

import pytest
import yaml
from kubernetes import Kubernetes
from release import CHART, GATEWAY
from support import MNEME, ROOT, Processes, run

VARIANTS = [
    "members.replicas=3,backup.enabled=true",
    "members.replicas=1,nodes.replicas=1,zoneLabel=,console.enabled=false",
    "members.replicas=5,nodes.replicas=200,certificates.maxNodes=200,nodes.memory=1Ti",
    "nodes.rdma.enabled=true,nodes.hugePages=true,nodes.hostNetwork=true,nodes.shareHosts=true",
    "certificates.source=cert-manager,certificates.clients={trainer},monitoring.podMonitor=true",
    f"certificates.source=existing,nodes.storage.className=fast,{GATEWAY},resp.map.item:=items",
    "user=auto,serviceAccount.annotations.role=s3,global.any=1,enabled=true",
    r"ipv6=true,nodes.extraCapabilities={SYS_NICE},nodes.extraResources.example\.com/dax=1",
]


def render(values: str = "", file: str = "", chart: pathlib.Path = CHART) -> list[dict]:
    """The objects, with `values` as those of --set, and `file` as the text of a file of values."""
    text = run("helm", "template", "other", chart, "--set", values, "-f", "-", input=file)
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
        ("user=auto,nodes.socketDir=/run/mneme", "user"),
        ("nodes.hugePages=no", "hugePages"),
        ("members.resources.limit.cpu=1", "limit"),
        ("nodes.tolerations[0].efect=NoSchedule", "efect"),
        ("certificates.issuerRef.nmae=ca", "nmae"),
        (r"podLabels.app\.kubernetes\.io/name=x", "podLabels"),
        ("enabled=false", "enabled"),
        ("backup.keep=0", "keep"),
        ("backup.repository=s3://bucket", "repository"),
    ],
)
def test_a_mistake_in_the_values_is_named(values: str, word: str) -> None:
    done = subprocess.run(["helm", "template", CHART, "--set", values], capture_output=True)
    assert done.returncode == 1 and word in done.stderr.decode()


def test_every_pod_takes_labels_and_annotations() -> None:
    file = 'podLabels: {mesh: "false"}\npodAnnotations: {prometheus.io/scrape: "false"}'
    specs = [found.get("spec", {}) for found in render(f"{GATEWAY},backup.enabled=true", file)]
    specs += [spec["jobTemplate"]["spec"] for spec in specs if "jobTemplate" in spec]
    specs = [spec for spec in specs if "template" in spec]
    assert len(specs) == 8
    for spec in specs:
        metadata = spec["template"]["metadata"]
        assert metadata["labels"]["mesh"] == "false" and "mesh" not in str(spec.get("selector"))
        assert metadata["annotations"]["prometheus.io/scrape"] == "false"


def test_node_annotations_apply_only_to_nodes() -> None:
    objects = render("podAnnotations.a=all,podAnnotations.b=all,nodes.podAnnotations.b=node")
    for found in objects:
        if template := found.get("spec", {}).get("template"):
            annotations = template["metadata"]["annotations"]
            is_node = found["metadata"]["name"].endswith("-node")
            assert (annotations["a"], annotations["b"]) == ("all", "node" if is_node else "all")


@pytest.mark.parametrize("rdma", [False, True])
def test_nodes_take_a_capability_and_a_device_with_or_without_rdma(rdma: bool) -> None:
    values = f"nodes.rdma.enabled={rdma}"
    [expected] = pod_of(render(values), "node")["containers"]
    expected["securityContext"]["capabilities"].setdefault("add", []).append("SYS_NICE")
    expected["resources"]["limits"]["example.com/dax"] = 1
    assert pod_of(render(f"{values},{VARIANTS[-1]},ipv6=false"), "node")["containers"] == [expected]


def test_every_group_of_values_refuses_an_unknown_key() -> None:
    def groups(values: dict[str, Any], above: str) -> Iterator[str]:
        yield above
        for key, value in values.items():
            if value and isinstance(value, dict) and "resources" not in key.lower():
                yield from groups(value, f"{above}{key}.")

    for group in groups(yaml.safe_load((CHART / "values.yaml").read_text()), ""):
        test_a_mistake_in_the_values_is_named(f"{group}misspelt=1", "misspelt")


@pytest.mark.parametrize("version", ["0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0"])
def test_released_values_give_what_the_defaults_give(tmp_path: pathlib.Path, version: str) -> None:
    """`helm upgrade --reuse-values` uses them instead of the chart's defaults."""
    chart = shutil.copytree(CHART, tmp_path / "chart")
    shutil.copy(ROOT / f"tests/released/{version}/values.yaml", chart)
    values = f"{GATEWAY},nodes.socketDir=/run/mneme,resp.priorityClassName=high"
    assert render(values, chart=chart) == render(values)


def test_numbers_in_a_file_of_values_keep_their_digits() -> None:
    file = """
    image: {tag: 6801028}
    nodes: {extraArgs: [--a, 20000000]}
    resp: {map: {"a:": 20240101}, padded: [20240102]}
    """
    objects = render(GATEWAY, file)
    [node], [gateway] = (pod_of(objects, name)["containers"] for name in ("node", "resp"))
    assert (node["image"], node["args"][-1]) == ("mneme:6801028", "20000000")
    assert gateway["args"][-2:] == ["--map=a:=20240101", "--padded=20240102"]
    with pytest.raises(AssertionError, match="tag"):
        render(file="image: {tag: 1.10}")


def test_nodes_and_the_console_get_the_role_for_s3() -> None:
    role = {"eks.amazonaws.com/role-arn": "some-role"}
    objects = render(file=json.dumps({"serviceAccount": {"annotations": role}}))
    accounts = {o["metadata"]["name"]: o for o in objects if o["kind"] == "ServiceAccount"}
    for name in ("node", "console"):
        account = accounts[pod_of(objects, name)["serviceAccountName"]]
        assert account["metadata"]["annotations"] == role


def test_a_quota_and_a_policy_for_users_can_admit_all_pods() -> None:
    def pods(values: str) -> list[dict]:
        specs = (found.get("spec", {}) for found in render(f"{GATEWAY},{values}"))
        return [spec["template"]["spec"] for spec in specs if "template" in spec]

    groups = ("members.resources", "console.resources", "resp.resources", "jobs.resources")
    limits = ",".join(f"{group}.limits.memory=1Gi" for group in (*groups, "nodes.initResources"))
    for pod in pods(f"nodes.socketDir=/run/mneme,{limits}"):
        for container in pod["containers"] + pod.get("initContainers", []):
            assert container["resources"]["requests"].keys() == {"cpu", "memory"}
            assert "memory" in container["resources"]["limits"]
    for pod in pods("user=auto"):
        assert not pod["securityContext"].keys() & {"runAsUser", "runAsGroup", "fsGroup"}


def test_the_limit_of_memory_has_room_for_huge_pages() -> None:
    [node] = pod_of(render("nodes.hugePages=true"), "node")["containers"]
    assert node["resources"]["requests"]["memory"] == "1024Mi"
    assert node["resources"]["limits"] == {"memory": "5120Mi", "hugepages-2Mi": "4Gi"}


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
