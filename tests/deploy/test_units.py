"""The units with their sandboxes, under the systemd of a container."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator

import pytest
from podman import Podman
from support import ROOT, run, succeeds, wait_for

# Stand-ins for a CXL device without a region, and for its tools. systemd needs cgroup v2, which
# the host may not have in this place.
BOOT = """
mount -t tmpfs none /sys/bus
mkdir -p /sys/bus/cxl/devices/mem0/driver
ln -sf /bin/echo /usr/bin/daxctl
printf '#!/bin/sh\\nmkdir -p /sys/bus/dax/devices/dax0.0/driver' >/usr/bin/cxl
chmod +x /usr/bin/cxl
mount -t cgroup2 none /sys/fs/cgroup
exec /lib/systemd/systemd
"""
#: deploy/meta.toml and deploy/server.toml, for one small host.
SET_UP = """
sed -i 's/10\\.0\\.0\\.[12]/127.0.0.1/; s/64GiB/256MiB,numa=0/' /etc/mneme/*.toml
echo 'socket_dir = "/run/mneme"' >>/etc/mneme/server.toml
mneme cert init ca
mneme cert issue m1 --authority ca --role catalogue --out /etc/mneme/certs/m1
mneme cert issue n1 --authority ca --role node --out /etc/mneme/certs/n1
chown -R mneme: /etc/mneme
mneme cert issue admin --authority ca --role admin --out certs/admin
printf 'catalogue = ["127.0.0.1:7400"]\\nidentity = "certs/admin"\\npath = "local"\\n' >admin.toml
coproc setpriv --reuid mneme mneme meta --config /etc/mneme/meta.toml --init
grep -q ^ready <&"${COPROC[0]}"
kill $!
wait
systemctl enable --now mneme-meta mneme-server
"""


def block(page: str, start: str) -> str:
    """The block of a page that begins with `start`, for root."""
    text = (ROOT / "docs" / page).read_text()
    [found] = re.findall(rf"^```\w+\n({re.escape(start)}.*?)^```", text, re.M | re.S)
    return found.replace("sudo ", "")


def shell(script: str, text: str = "") -> str:
    variables = ["--env=MNEME_CONFIG=/srv/admin.toml", "--env=CHECKOUT=/checkout"]
    line = ["podman", "exec", "--interactive", "--workdir=/srv", *variables, "host"]
    return run(*line, "bash", "-ec", script, timeout=60, input=text)


def boot() -> None:
    run("podman", "restart", "--time=60", "host")
    wait_for("systemd", lambda: succeeds("podman", "exec", "host", "systemctl", "list-jobs"))
    shell("systemctl is-system-running --wait || { systemctl list-units --failed; false; }")


@pytest.fixture(scope="module")
def image(podman: Podman) -> str:
    steps = f"""FROM {podman.image}
    USER root
    RUN apt-get update && apt-get install -y --no-install-recommends systemd
    COPY *.service /etc/systemd/system/
    COPY *.toml /etc/mneme/
    """
    deploy = ROOT / "deploy"
    podman.derive("systemd", steps, *deploy.glob("*.service"), *deploy.glob("*.toml"))
    return "systemd"


@pytest.fixture(autouse=True)
def host(image: str) -> Iterator[None]:
    # The sandboxes need mounts and BPF. The container gets no device of the host.
    rights = ["--cap-add=SYS_ADMIN,NET_ADMIN", "--security-opt=seccomp=unconfined"]
    rights += ["--security-opt=apparmor=unconfined"]
    own = ["--network=none", "--cgroupns=private", "--tmpfs=/run", "--stop-signal=SIGRTMIN+3"]
    start = [f"--volume={ROOT}/deploy:/checkout/deploy:ro", "--entrypoint=sh", image, "-ec", BOOT]
    run("podman", "create", "--name=host", *rights, *own, *start)
    try:
        boot()
        yield
        print(shell("journalctl"))
    finally:
        run("podman", "rm", "--force", "--time=0", "host")


def test_a_host_without_a_node_sets_up_its_cxl_device_at_boot() -> None:
    edit = "systemctl edit --stdin mneme-cxl@dax0.0 && systemctl enable mneme-cxl@dax0.0"
    shell(edit, block("cxl.md", "[Service]"))
    boot()
    assert "--force --mode=devdax dax0.0" in shell("journalctl --sync; journalctl -t daxctl")


def test_rows_outlive_a_kill_and_a_reboot_and_are_backed_up() -> None:
    def await_node() -> None:
        ready = ["curl", "--fail", "http://127.0.0.1:7481/readyz"]
        wait_for("the node", lambda: succeeds("podman", "exec", "host", *ready))

    def check_rows() -> None:
        await_node()
        [row] = json.loads(shell("mneme pull t --keys 7 --deadline 30s --json"))["rows"]
        assert row["values"] == [1, 2]

    shell(SET_UP)
    await_node()
    status = shell("cat /proc/$(systemctl show --value -p MainPID mneme-server)/status")
    assert "NoNewPrivs:\t1" in status and "Seccomp:\t2" in status
    shell("mneme table create t --kind hashed --dtype f32 --dim 2")
    shell("mneme push t --mode assign --keys 7 --values [[1,2]]")
    shell("systemctl kill --signal=KILL mneme-meta mneme-server")
    restarts = "systemctl show --value -p NRestarts mneme-meta mneme-server"
    wait_for("their restarts", lambda: shell(restarts).split() == ["1", "1"])
    check_rows()
    boot()
    check_rows()

    shell("install -d -o mneme /mnt/backups")
    assert "Read-only file system" in shell("mneme repository add backups /mnt/backups 2>&1")
    shell(block("deployment.md", "sudo mkdir -p /etc/systemd"))
    check_rows()
    shell("mneme repository add backups /mnt/backups")
    shell(block("backups.md", "sudo cp $CHECKOUT/deploy/mneme-backup"))
    shell("mneme table drop t; mneme snapshot restore backups --all")
    check_rows()
