"""Kubernetes nodes. Each is a podman container with a kubelet, containerd and kube-proxy."""

from __future__ import annotations

import contextlib
import json
import os
import pathlib
import secrets
import shutil

from kubernetes import Kubernetes
from podman import Podman
from pods import Pods
from support import Process, run, wait_for

ZONES = {"host-1": "zone-a", "host-2": "zone-b", "host-3": None}
PACKAGES = "containerd containernetworking-plugins iproute2 iptables mount nftables"
# /proc/sys is read-only but for the container's own network. The kubelet insists on these values
# of the whole kernel, so files stand in for them.
BOOT = """
mount --bind /proc/sys/net /proc/sys/net
mount -o remount,bind,rw /proc/sys/net
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    echo "${setting#*=}" >"/run/${setting##*/}"
    mount --bind "/run/${setting##*/}" "/proc/sys/${setting%=*}"
done
findmnt -nlo TARGET -t cgroup,cgroup2 | xargs -n1 mount -o remount,bind,rw
mount --make-rshared /
ln -s null /dev/kmsg
# With cgroup v2, a cgroup that has children can have no processes.
if [ -e /sys/fs/cgroup/cgroup.procs ]; then
    mkdir /sys/fs/cgroup/init
    echo $$ >/sys/fs/cgroup/init/cgroup.procs
fi
containerd --config containerd.toml >containerd.log 2>&1 &
until ctr version >/dev/null 2>&1; do kill -0 $!; sleep 0.2; done
ctr --namespace k8s.io images import ../images.tar
echo imported
kube-proxy --kubeconfig ../kubeconfig --proxy-mode nftables --conntrack-max-per-core 0 \
    >kube-proxy.log 2>&1 &
kubelet --kubeconfig ../kubeconfig --config kubelet.json "$@" >kubelet.log 2>&1
"""
CONTAINERD = """
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "docker.io/library/pause:1"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {{bin_dir = "/usr/lib/cni", conf_dir = "{folder}/cni"}}
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
options = {{BinaryName = "{folder}/../runc"}}
"""
# The containers of a pod do not start while the folder `down` has its name.
RUNC = r"""#!/bin/sh
if bundle=$(expr "$*" : '.* create --bundle \([^ ]*\)'); then
    pod=$(grep -o '"HOSTNAME=[^"]*' "$bundle/config.json")
    [ ! -f "${0%/*}/down/${pod#*=}" ] || exit 1
fi
exec runc "$@"
"""
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "clusterDomain": "cluster.local",
    "resolvConf": "",
    "protectKernelDefaults": True,
    "oomScoreAdj": 0,
    "maxOpenFiles": 4096,
    "failSwapOn": False,
    "failCgroupV1": False,
    # A full disk must not cost the images, which no registry has.
    "imageGCHighThresholdPercent": 100,
    "evictionHard": {"memory.available": "100Mi"},
    # By default a container waits up to five minutes for its next start.
    "featureGates": {"KubeletCrashLoopBackOffMax": True},
    "crashLoopBackOff": {"maxContainerRestartPeriod": "5s"},
}
COREFILE = """cluster.local {{
    bind {address}
    kubernetes {{
        kubeconfig {folder}/kubeconfig it
        ttl 30
    }}
}}
"""


def build_images(podman: Podman) -> None:
    """The image of the last release has today's binary, unless RELEASED_BINARY names its own."""
    install = f"apt-get update && apt-get install -y --no-install-recommends {PACKAGES}"
    podman.derive("kubernetes-node", f"FROM {podman.base}\nRUN {install}")
    start = f"FROM {podman.image}\n"
    podman.derive("docker.io/library/pause:1", start + 'ENTRYPOINT ["sleep", "infinity"]')
    released = [pathlib.Path(path) for path in [os.environ.get("RELEASED_BINARY")] if path]
    copies = "".join(f"COPY {path.name} /usr/local/bin/mneme" for path in released)
    podman.derive("docker.io/library/mneme:0.7.0", start + copies, *released)
    run("podman", "tag", podman.image, f"docker.io/library/{podman.image}")


class Hosts(contextlib.ExitStack):
    """The tests' network routes between the hosts. All of them see the cluster's folder."""

    def start(self, cluster: Kubernetes, podman: Podman) -> None:
        self.cluster, self.folder = cluster, cluster.folder
        images = (f"docker.io/library/{name}" for name in (podman.image, "mneme:0.7.0", "pause:1"))
        run("podman", "save", "--multi-image-archive", "-o", self.folder / "images.tar", *images)
        (self.folder / "down").mkdir()
        (self.folder / "runc").write_text(RUNC)
        (self.folder / "runc").chmod(0o755)
        corefile = self.folder / "Corefile"
        corefile.write_text(COREFILE.format(address=cluster.address, folder=self.folder))
        cluster.processes.start("coredns", "coredns", "-conf", corefile)
        cluster.start("kube-scheduler", **cluster.client_options)
        for host in [self._start_host(name, number) for number, name in enumerate(ZONES, 1)]:
            host.line("imported")
        wait_for("the hosts", lambda: len(cluster.all("/api/v1/nodes")) == len(ZONES))
        run("kubectl", "wait", "nodes", "--all", "--for=condition=Ready", "--timeout=2m")
        (self.folder / "images.tar").unlink()
        default = {"storageclass.kubernetes.io/is-default-class": "true"}
        storage = {
            "metadata": {"name": "local", "annotations": default},
            "provisioner": "kubernetes.io/no-provisioner",
            "volumeBindingMode": "WaitForFirstConsumer",
        }
        cluster.ask("POST", "/apis/storage.k8s.io/v1/storageclasses", storage)
        self.pods = Pods(cluster)

    def _start_host(self, name: str, number: int) -> Process:
        router, subnet = self.cluster.address, self.cluster.subnet
        address, pods = subnet(0)[1 + number], subnet(number)
        run("ip", "netns", "add", name)
        self.callback(run, "ip", "netns", "delete", name)
        run("ip", "link", "add", name, "type", "veth", "peer", "name", "eth0", "netns", name)
        self.callback(run, "ip", "link", "delete", name)
        run("ip", "link", "set", name, "master", "bridge0", "up")
        run("ip", "route", "add", pods, "via", address)
        steps = [f"address add {address}/{pods.prefixlen} dev eth0 nodad", "link set eth0 up"]
        steps += ["link set lo up", f"route add default via {router}"]
        run("ip", "-n", name, "-batch", "-", input="\n".join(steps))

        folder = self.folder / name
        (folder / "cni").mkdir(parents=True)
        ipam = {"type": "host-local", "subnet": str(pods)}
        bridge = {"cniVersion": "1.0.0", "name": "pods", "type": "bridge", "isDefaultGateway": True}
        (folder / "cni/pods.conf").write_text(json.dumps(bridge | {"ipam": ipam}))
        (folder / "containerd.toml").write_text(CONTAINERD.format(folder=folder))
        own = {"clusterDNS": [router], "podLogsDir": str(folder / "pods")}
        (folder / "kubelet.json").write_text(json.dumps(KUBELET | own))
        labels = f"topology.kubernetes.io/zone={ZONES[name]},z=last" if ZONES[name] else ""

        options = [f"--name={name}", f"--hostname={name}", f"--network=ns:/run/netns/{name}"]
        options += ["--cgroupns=private", f"--cgroup-parent={os.environ['HOSTS_CGROUP']}"]
        options += ["--cap-add=ALL", "--tmpfs=/run", f"--workdir={folder}", "--dns=none"]
        options += ["--security-opt=seccomp=unconfined", "--security-opt=apparmor=unconfined"]
        volumes = ["/var/lib/containerd", "/var/lib/kubelet", f"{self.folder}:{self.folder}"]
        volumes += [f"{shutil.which(p)}:/usr/bin/{p}:ro" for p in ("kubelet", "kube-proxy")]
        options += [f"--volume={volume}" for volume in volumes]
        boot = ["sh", "-ec", BOOT, "boot", f"--node-ip={address}", f"--node-labels={labels}"]
        self.callback(run, "podman", "rm", "--force", "--volumes", "--time=0", name)
        start = ["podman", "run", *options, "kubernetes-node", *boot]
        return self.cluster.processes.start(name, *start)

    def add_disks(self) -> None:
        """Gives each host enough empty volumes for a release. Each has the name of its folder."""
        for host in [*ZONES] * 4:
            (path := self.folder / f"disk-{secrets.token_hex(4)}").mkdir()
            term = {"key": "kubernetes.io/hostname", "operator": "In", "values": [host]}
            spec = {
                "storageClassName": "local",
                "capacity": {"storage": "20Gi"},
                "accessModes": ["ReadWriteOnce"],
                "local": {"path": str(path)},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [term]}]}},
            }
            volume = {"metadata": {"name": path.name}, "spec": spec}
            self.cluster.ask("POST", "/api/v1/persistentvolumes", volume)
