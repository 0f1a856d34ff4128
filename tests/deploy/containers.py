"""The mock kubelet's containers. Each is a process with a network namespace, a user, an
environment and a root directory of its own. Its image is this host's /usr with the binary.
"""

from __future__ import annotations

import dataclasses
import json
import pathlib
import shlex
import tempfile
import threading
from typing import Any

from support import MNEME, run

#: The start of the containers' addresses, and the bits of their network. The tests have number 1.
IPV4 = ("10.74.0.", 24)
IPV6 = ("fd74::", 64)


class Network:
    """A bridge with a namespace for each host, and a hosts file in the place of DNS."""

    def __init__(self, folder: pathlib.Path) -> None:
        self.folder = folder
        self.hosts = folder / "hosts"
        self.hosts.touch()
        self._addresses = {"localhost": "127.0.0.1"}
        self._count = 1
        self._lock = threading.Lock()
        run("ip", "link", "add", "bridge0", "address", "02:00:00:00:00:01", "type", "bridge")
        for start, bits in IPV4, IPV6:
            run("ip", "address", "add", f"{start}1/{bits}", "dev", "bridge0", "nodad")
        run("ip", "link", "set", "bridge0", "up")

    def add(self, name: str, family: tuple[str, int]) -> str:
        """Makes a host with a new address, which `name` stands for from now on."""
        start, bits = family
        with self._lock:
            self._count += 1
            address, link = f"{start}{self._count}", f"host{self._count}"
        run("ip", "netns", "add", address)
        run("ip", "link", "add", link, "type", "veth", "peer", "name", "eth0", "netns", address)
        run("ip", "link", "set", link, "master", "bridge0", "up")
        run("ip", "-n", address, "address", "add", f"{address}/{bits}", "dev", "eth0", "nodad")
        for device in ("lo", "eth0"):
            run("ip", "-n", address, "link", "set", device, "up")
        run("ip", "-n", address, "route", "add", "default", "via", f"{start}1")
        # Containers read this file meanwhile, so it is never empty. It never gets shorter.
        with self._lock, self.hosts.open("r+") as hosts:
            self._addresses[name] = address
            hosts.write("".join(f"{a} {n}\n" for n, a in self._addresses.items()))
        return address


@dataclasses.dataclass
class Container:
    network: Network
    address: str
    user: int
    environment: dict[str, str]
    #: By the path inside: the directory outside, and whether it is read-only.
    mounts: dict[str, tuple[pathlib.Path, bool]]
    binary: pathlib.Path = MNEME
    directory: str = "/"

    def command(self, *words: str) -> list[str]:
        """The command line that runs `words` in the container."""
        root = pathlib.Path(tempfile.mkdtemp(dir=self.network.folder))
        root.chmod(0o755)
        for name in ("bin", "lib", "lib64", "sbin"):
            (root / name).symlink_to(f"usr/{name}")
        for name in ("etc", "var", "run"):
            (root / name).mkdir()
        (root / "var/run").symlink_to("../run")
        (root / "etc/nsswitch.conf").write_text("hosts: files\n")
        files = {"/opt/bin/mneme": self.binary, "/etc/hosts": self.network.hosts}
        steps = []
        for inside, outside in files.items():
            target = root / inside[1:]
            target.parent.mkdir(parents=True, exist_ok=True)
            target.touch()
            steps.append(["mount", "--bind", outside, target])
        system = ("/usr", "/dev", "/proc", "/sys", "/etc/alternatives", "/etc/ssl")
        mounts = {path: (pathlib.Path(path), False) for path in system} | self.mounts
        for inside, (outside, is_read_only) in mounts.items():
            (root / inside[1:]).mkdir(parents=True, exist_ok=True)
            mode = "ro" if is_read_only else "rw"
            steps.append(["mount", "--rbind", "-o", mode, outside, root / inside[1:]])
        environment = {"PATH": "/opt/bin:/usr/bin:/usr/sbin", **self.environment}
        start = ["exec", "chroot", f"--userspec={self.user}:{self.user}", root, "env", "-i"]
        start.append(f"--chdir={self.directory}")
        steps.append([*start, *(f"{name}={value}" for name, value in environment.items()), *words])
        script = "\n".join(shlex.join(map(str, step)) for step in steps)
        return ["ip", "netns", "exec", self.address, "sh", "-ec", script]

    def mneme(self, line: str) -> Any:
        """The JSON of a command that must succeed."""
        return json.loads(run(*self.command("mneme", *shlex.split(line), "--json")))
