"""The chart's pods in a real Kubernetes cluster: they serve, and updates lose nothing."""

from __future__ import annotations

import base64
import json
import pathlib
import re
import shutil
import signal
from collections.abc import Iterator

import pytest
from hosts import ZONES, Hosts, build_images
from kubernetes import IPV6, NAMESPACE, Kubernetes
from podman import Podman
from pods import Pod
from release import CHART, GATEWAY, SMALL, Release, released_chart
from support import get, run, wait_for


@pytest.fixture(scope="module")
def images(podman: Podman) -> Podman:
    build_images(podman)
    return podman


@pytest.fixture(scope="module")
def hosts(images: Podman, cluster: Kubernetes) -> Iterator[Hosts]:
    with Hosts() as hosts:
        hosts.start(cluster, images)
        yield hosts


@pytest.fixture
def release(hosts: Hosts, request: pytest.FixtureRequest) -> Iterator[Release]:
    """Each test has a release of its own, so that it finds no secrets and no data."""
    hosts.add_disks()
    hosts.pods.unsafe_stops.clear()
    release = Release(hosts.pods, f"mneme-{request.function.__code__.co_firstlineno}")
    yield release
    print(run("kubectl", "get", "pods", "--output=wide"))
    run("helm", "uninstall", release.name, "--ignore-not-found")
    run("kubectl", "delete", "jobs", "--all")
    wait_for("the pods to end", lambda: not hosts.cluster.all("pods"))
    assert not hosts.pods.unsafe_stops


def make_secrets_of_the_gateway(folder: pathlib.Path) -> None:
    run("kubectl", "delete", "secret", "tls", "password", "--ignore-not-found")
    files = ["-keyout", folder / "tls.key", "-out", folder / "tls.crt"]
    run("openssl", "req", "-x509", "-nodes", "-newkey", "rsa", "-subj", "/CN=localhost", *files)
    pair = [f"--cert={folder}/tls.crt", f"--key={folder}/tls.key"]
    run("kubectl", "create", "secret", "tls", "tls", *pair)
    run("kubectl", "create", "secret", "generic", "password", "--from-literal=password=open-sesame")


def expiry(node: Pod) -> float:
    metrics = get(f"http://{node.address}:7481/metrics")[1]
    return float(re.findall(r"^mneme_cert_not_after_seconds\S* (.*)", metrics, re.M)[0])


def test_the_pods_serve_through_a_restart_and_a_lost_disk(release: Release) -> None:
    cluster, mneme = release.cluster, release.mneme
    make_secrets_of_the_gateway(cluster.folder)
    values = f"{SMALL},nodes.replicas=2,nodes.socketDir=/run/mneme,{GATEWAY}"
    release.helm("install", CHART, "--set", values, "--wait").succeed()
    nodes, members = release.pods("node"), release.pods("meta")
    assert [pod.is_ready for pod in members + nodes] == [True] * 5
    assert {member.host for member in members} == set(ZONES)
    status = mneme("status")
    console = release.pod("console")
    [url] = wait_for("its URL", lambda: re.findall("^ready url=(.*)", console.log(), re.M))
    forward = cluster.processes.start("forward", "kubectl", "port-forward", console.name, 7490)
    forward.line("Forwarding from")
    assert "<title>mneme" in get(url)[1]

    release.create("t", "--replicas 2")
    mneme("grant t resp read")
    redis = ["openssl", "s_client", "-quiet", "-connect", f"{release.name}-resp:6379"]
    answers = console.run(*redis, input="AUTH open-sesame\r\nEXISTS t:0\r\nQUIT\r\n")
    assert answers.split()[:2] == ["+OK", ":1"]

    # A push while a node is away takes its copies out of their sets.
    mneme("cluster set --copy-bandwidth 64KiB")
    node = nodes[1]
    node.crash()
    release.push("t")
    node.recover()
    wait_for("the node to serve", lambda: get(f"http://{node.address}:7481/readyz")[0] == 200)
    assert get(f"http://{node.address}:7481/readyz/copies")[0] != 200
    assert not node.is_ready, "its copies cannot be back yet"
    mneme("cluster set --copy-bandwidth 64MiB")
    wait_for("its copies", lambda: node.is_ready)
    assert mneme("table describe t")["under_replicated_shards"] == 0

    # The member that founded the cluster comes back without its disk, and founds no other.
    member = members[0]
    member.crash()
    shutil.rmtree(member.disk() / "meta")
    member.recover()
    wait_for("its request", lambda: "mneme meta add 1" in member.log())
    assert not member.is_ready
    mneme("meta add 1")
    wait_for("the member", lambda: member.is_ready)
    assert mneme("status")["cluster"] == status["cluster"]

    # More nodes get certificates, the others get new ones, and no pod restarts.
    before = cluster.all("secrets")
    first_expiry = expiry(nodes[0])
    release.upgrade("--set", "nodes.replicas=3").succeed()
    after = cluster.all("secrets")
    authority, admin = f"{release.name}-authority", f"{release.name}-admin"
    assert after[authority]["data"] == before[authority]["data"]
    assert after[admin]["data"] != before[admin]["data"]
    *kept, added = release.pods("node")
    assert kept == nodes and added.is_ready and release.pods("meta") == members
    domains = {node["name"]: node["domain"] for node in mneme("status")["nodes"]}
    assert domains == {node.name: ZONES[node.host] or node.host for node in [*kept, added]}
    assert len(set(domains.values())) == 3
    release.check_rows()
    wait_for("the new certificate", lambda: expiry(nodes[0]) > first_expiry, within=180)


def test_commands_and_nodes_have_places_to_write(release: Release, tmp_path: pathlib.Path) -> None:
    (shared := release.cluster.folder / "shared").mkdir()
    shutil.chown(shared, 1234)
    volumes = {
        "extraVolumes": [
            {"name": "shared", "hostPath": {"path": str(shared), "type": "Directory"}}
        ],
        "extraVolumeMounts": [{"name": "shared", "mountPath": "/mnt/shared"}],
    }
    (tmp_path / "values").write_text(json.dumps({"nodes": volumes, "console": volumes}))
    values = f"{SMALL},members.replicas=1,user=1234,nodes.hostNetwork=true"
    release.helm("install", CHART, "--set", values, "-f", tmp_path / "values").succeed()
    release.create("t", "")
    release.mneme("export t t.npy")
    run("kubectl", "cp", f"{release.pod('console').name}:t.npy", tmp_path / "t.npy")
    release.mneme("import copy t.npy --create")
    release.pod("console").run("mktemp")
    release.mneme("repository add backups /mnt/shared")
    release.mneme("snapshot create t --to backups")
    release.mneme("snapshot verify /mnt/shared")

    release.upgrade("--set", "backup.enabled=true,backup.schedule=* * * * *").succeed()
    wait_for("a backup", lambda: "verified" in release.pod("backup").log(), within=180)
    assert "all tables (copy, t), the catalogue" in release.pod("backup").log()


def test_another_pod_of_the_host_reads_in_place(release: Release, tmp_path: pathlib.Path) -> None:
    one = {"replicas": 1, "nodeSelector": {"kubernetes.io/hostname": "host-1"}}
    console = {
        "extraVolumes": [{"name": "socket", "hostPath": {"path": "/run/mneme"}}],
        "extraVolumeMounts": [{"name": "socket", "mountPath": "/run/mneme"}],
    }
    values = {"members": one, "nodes": one | {"socketDir": "/run/mneme"}, "console": console}
    (tmp_path / "values").write_text(json.dumps(values))
    release.helm("install", CHART, "--set", SMALL, "-f", tmp_path / "values").succeed()
    release.create("t", "")
    copy = """cp -rL /etc/mneme/client/* . && sed -i '1i path = "local"' client.toml"""
    release.pod("console").run("sh", "-c", copy)
    assert release.mneme("pull t --keys 0 --config client.toml")["rows"][0]["values"][0] == 1


def test_a_pod_that_waits_for_its_certificate_stops_when_asked(release: Release) -> None:
    """The first process of a container ignores each signal for which it has no handler."""
    values = f"{SMALL},members.replicas=1,nodes.replicas=1,certificates.source=existing"
    release.helm("install", CHART, "--set", values, "--no-hooks").succeed()
    pods = [release.pod("meta-0"), release.pod("node-0")]
    wait_for("both to wait", lambda: all("waiting for the secret" in pod.log() for pod in pods))
    release.helm("uninstall").succeed()
    wait_for("both to stop", lambda: all("terminated" in pod.container["state"] for pod in pods))
    assert [pod.container["state"]["terminated"]["exitCode"] for pod in pods] == [1, 1]


def test_a_lost_authority_is_not_replaced(release: Release, tmp_path: pathlib.Path) -> None:
    authority, admin = f"{release.name}-authority", f"{release.name}-admin"
    values = f"{SMALL},members.replicas=1,nodes.replicas=1,console.enabled=false"
    release.helm("install", released_chart(tmp_path), "--set", values).succeed()
    release.upgrade().succeed()
    before = release.cluster.all("secrets")
    for name in (authority, admin):
        assert "Prune=false" in str(before[name]["metadata"]["annotations"])

    # The admin's secret tells that there was an authority, and without it the members do.
    for lost, trace in ((authority, admin), (admin, f"{release.name}-meta")):
        run("kubectl", "delete", "secret", lost)
        helm = release.helm("upgrade", CHART, "--reuse-values")
        refusal = f"{authority} is missing, but {trace} exists"
        wait_for("the refusal", lambda r=refusal: r in release.pod("certificates").log())
        assert helm.child.wait() == 1 and authority not in release.cluster.all("secrets")

    for key, file in (("tls.crt", "ca.pem"), ("tls.key", "ca.key")):
        (tmp_path / file).write_bytes(base64.b64decode(before[authority]["data"][key]))
    run(*release.pod("certificates").log().split("`")[1].split(), cwd=tmp_path)
    release.upgrade().succeed()
    assert (
        release.cluster.all("secrets")[admin]["data"]["ca.crt"] == before[admin]["data"]["ca.crt"]
    )


def test_an_update_of_the_released_chart_waits_for_pods_that_are_down(
    release: Release, tmp_path: pathlib.Path
) -> None:
    release.helm("install", released_chart(tmp_path), "--set", SMALL, "--wait").succeed()
    release.create("on-disk", "--replicas 2")
    release.create("in-memory", "--replicas 2 --durability memory")
    # No wait gives these what they lack while a node restarts.
    release.create("single", "")
    release.create("strict", "--replicas 3 --min-replicas 3")
    node, member = release.pod("node-0"), release.pod("meta-0")
    node.crash()
    member.crash()

    # The pods that are down are replaced, and no other. helm gives up, and the job goes on.
    helm = release.upgrade("--timeout", "40s")
    assert helm.child.wait() == 1
    release.job_says(f"waiting for {member.name} (down)")
    assert (release.old("meta"), release.old("node")) == ([1, 2], [1, 2])
    release.push("in-memory")

    # The majority also needs a member that is not ready.
    release.pod("meta-1").fail_readiness_probes()
    release.job_says("meta-1, which cannot stop yet: only 1 of 3")

    member.recover()
    release.job_says(f"waiting for {node.name} (down)")
    assert (release.old("meta"), release.old("node")) == ([], [1, 2])
    release.push("in-memory")

    # The job is cut off in the middle, and Kubernetes runs it again.
    node.recover()
    wait_for("the next node", lambda: release.old("node") == [1])
    run("kubectl", "delete", "pod", release.pod("update").name)
    release.job_says("all pods are up to date")
    assert release.old("node") == []
    release.check_rows()
    assert release.mneme("cluster finalize")


def test_a_release_rolls_back_to_the_released_chart_and_forth(
    release: Release, tmp_path: pathlib.Path
) -> None:
    """Its values that were set to null stay null with --reuse-values."""
    values = f"{SMALL},members.replicas=1,nodes.replicas=1,console.enabled=false"
    values += ",nodes.tolerations=null,members.resources=null,image.tag=null,zoneLabel=null"
    release.helm("install", released_chart(tmp_path), "--set", values).succeed()
    release.upgrade().succeed()
    for revision in "1", "2":
        release.helm("rollback", revision, "--wait").succeed()
        wait_for("its pods", lambda: release.old("meta") == release.old("node") == [])


def test_a_bad_update_stops_at_its_first_pod_and_is_rolled_back(release: Release) -> None:
    release.helm("install", CHART, "--set", f"{SMALL},members.replicas=1").succeed()
    release.create("t", "--replicas 2 --durability memory")
    nodes = release.pods("node")
    run("kubectl", "rollout", "restart", f"statefulset/{release.name}-node")
    wait_for("the new revision", lambda: release.old("node") == [0, 1, 2])

    helm = release.upgrade("--set", "nodes.extraArgs={--no-such-option}")
    wait_for("its error", lambda: "--no-such-option" in release.pod("node-2").log())
    release.job_says(f"waiting for {nodes[2].name} (down)")
    release.push("t")
    helm.stop(signal.SIGTERM)
    assert release.pods("node")[:2] == nodes[:2]
    # This node is not ready, but has last copies until the first one is back.
    nodes[0].fail_readiness_probes()
    # The upgrade's job runs until the rollback deletes it, so either job may replace the bad pod.
    upgrading = release.pod("update")
    release.helm("rollback", "1", "--wait").succeed()
    logs = upgrading.log() + release.pod("update").log()
    numbers, states = zip(*re.findall(r"replacing .*-(\d), which is (\w+)", logs), strict=True)
    assert numbers == ("2", "2", "0", "1") and states[2] == "unready"
    assert release.old("node") == []
    release.check_rows()


def test_an_update_asks_the_cluster_whether_a_node_can_stop(release: Release) -> None:
    release.helm("install", CHART, "--set", f"{SMALL},members.replicas=1").succeed()
    release.create("t", "--replicas 2 --durability memory")
    nodes = release.pods("node")

    # Without the catalogue no node is ready, but they all hold rows.
    release.pod("meta-0").crash()
    wait_for("the leases to end", lambda: not any(node.is_ready for node in nodes))
    helm = release.upgrade("--set", "nodes.memory=300Mi")
    release.job_says("meta-0 (down)")
    run("kubectl", "delete", "job", f"{release.name}-update", "--cascade=foreground")
    helm.stop(signal.SIGTERM)
    assert release.pods("node") == nodes
    release.pod("meta-0").recover()
    wait_for("the leases", lambda: all(node.is_ready for node in nodes))

    # A node is scaled away without a drain. The others are ready, and have the last copies.
    helm = release.upgrade("--set", "nodes.memory=300Mi,nodes.replicas=2")
    release.job_says("it has the last copy of shards of t")
    assert release.pods("node") == nodes[:2]
    release.mneme(f"node drain {nodes[2].name}")
    helm.succeed()
    assert release.old("node") == []
    release.check_rows()


@pytest.mark.parametrize("cluster", [IPV6], ids=["ipv6"], indirect=True)
def test_the_pods_serve_and_are_updated_on_ipv6(release: Release, tmp_path: pathlib.Path) -> None:
    run("kubectl", "label", "namespace", NAMESPACE, "pod-security.kubernetes.io/enforce=restricted")
    make_secrets_of_the_gateway(tmp_path)
    # The update must find a node by its address if its certificate has another name than its pod.
    run("mneme", "cert", "init", tmp_path / "ca")
    roles = {"admin": "admin", "client-resp": "client"}
    roles |= {f"meta-{at}": "catalogue" for at in range(3)}
    roles |= {f"node-{at}": "node" for at in range(2)}
    for name, role in roles.items():
        issue = f"mneme cert issue {name} --authority ca --role {role} --out {name}"
        run(*issue.split(), cwd=tmp_path)
        files = ("tls.crt=cert.pem", "tls.key=key.pem", "ca.crt=ca.pem")
        secret = ["secret", "generic", f"{release.name}-{name}"]
        run("kubectl", "create", *secret, *(f"--from-file={f}" for f in files), cwd=tmp_path / name)
    values = f"{SMALL},{GATEWAY},ipv6=true,nodes.replicas=2,certificates.source=existing"
    release.helm("install", CHART, "--set", values, "--wait").succeed()
    release.create("t", "--replicas 2")
    helm = release.upgrade("--set", "nodes.memory=300Mi")
    release.job_says("all pods are up to date")
    helm.succeed()
    release.check_rows()
