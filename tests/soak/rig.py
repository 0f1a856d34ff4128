"""A cluster of real processes, each in a network namespace of its own on a private bridge."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

from disks import Disk

MEMBERS = ["m1", "m2", "m3"]
CLIENT_HOSTS = ["c0", "c1"]

#: How long the cluster may take to reach a state that it must reach by itself.
STUCK_S = 120.0

_NODE_OPTIONS = "--memory dram:512MiB --threads 1 --busy-poll-us 0 --no-rdma"


class Finding(Exception):
    """The cluster has broken a promise."""


def say(what: str) -> None:
    print(time.strftime("%T"), what, flush=True)


class Rig:
    """Three members and some nodes. Commands run as the client `admin`, with `binary`."""

    def __init__(self, folder: Path, binary: Path, nodes: int) -> None:
        self.folder = folder
        self.binary = binary
        self.nodes = [f"n{number + 1}" for number in range(nodes)]
        self.hosts = [*MEMBERS, *self.nodes, *CLIENT_HOSTS, "admin"]
        self.disks: dict[str, Disk] = {}
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self._address = {host: f"10.77.0.{at + 1}" for at, host in enumerate(self.hosts)}
        self._catalogue = [f"{self._address[member]}:7400" for member in MEMBERS]
        self._namespaces: list[str] = []
        self._environment = {
            **os.environ,
            "MNEME_CONFIG": str(folder / "client.toml"),
            "XDG_STATE_HOME": str(folder / "state"),
        }

    def start_cluster(self, *, with_disks: bool = False) -> None:
        self._connect_hosts()
        self._issue_certificates()
        for node in self.nodes if with_disks else []:
            self.disks[node] = Disk(self.folder / node)
            self.disks[node].create()
        for name in MEMBERS + self.nodes:
            self.start(name)
        self.until("all nodes", self.are_nodes_alive)

    def close(self) -> None:
        """Removes all that was set up, apart from the folder."""
        for disk in self.disks.values():
            disk.thaw()
        for process in self.processes.values():
            process.kill()
        for process in self.processes.values():
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(30)
        for disk in self.disks.values():
            disk.remove()
        for namespace in self._namespaces:
            subprocess.run(["ip", "netns", "del", namespace], check=False)

    # Processes

    def data(self, name: str) -> Path:
        return self.folder / name / "data"

    def start(self, name: str, binary: Path | None = None) -> None:
        """Starts a member or a node, without waiting for it."""
        address, catalogue = self._address[name], ",".join(self._catalogue)
        if name in MEMBERS:
            role = f"meta --id {name[1:]} --listen {address}:7400 --bootstrap --join {catalogue}"
        else:
            role = f"server --catalogue {catalogue} --listen {address}:7401 {_NODE_OPTIONS}"
            role += " --checkpoint-after 1MiB"
        own = ["--data", self.data(name), "--cert", f"certs/{name}"]
        self.spawn(name, name, [binary or self.binary, *role.split(), *own])

    def spawn(self, name: str, host: str, command: Iterable[object]) -> None:
        """Starts a process that must not end by itself."""
        with (self.folder / f"{name}.log").open("a") as log:
            self.processes[name] = subprocess.Popen(
                self._inside(host, command),
                stdout=log,
                stderr=log,
                cwd=self.folder,
                env=self._environment,
            )

    def end(self, name: str, how: signal.Signals = signal.SIGKILL) -> None:
        self.processes[name].send_signal(how)
        try:
            self.processes[name].wait(STUCK_S)
        except subprocess.TimeoutExpired:
            raise Finding(f"{name} does not end after {how.name}") from None
        del self.processes[name]

    def log(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text(errors="replace")

    # Commands

    def run(self, line: str, binary: Path | None = None) -> subprocess.CompletedProcess[str]:
        command = self._inside("admin", [binary or self.binary, *line.split(), "--json"])
        try:
            return subprocess.run(
                command,
                env=self._environment,
                cwd=self.folder,
                capture_output=True,
                text=True,
                timeout=STUCK_S,
                check=False,
            )
        except subprocess.TimeoutExpired:
            return subprocess.CompletedProcess(command, 124, "", f"no end after {STUCK_S} s")

    def must(self, line: str, binary: Path | None = None) -> Any:
        """Runs a command that must succeed, and returns its JSON."""
        done = self.run(line, binary)
        if done.returncode:
            raise Finding(f"`{line[:100]}` failed: {done.stderr.strip()} {done.stdout[:2000]}")
        return json.loads(done.stdout or "null")

    def succeeds(self, line: str) -> bool:
        """Runs a command that a fault may break."""
        done = self.run(line)
        if done.returncode:
            say(f"  `{line}` failed: {done.stderr.strip()[-300:]}")
        return done.returncode == 0

    def status(self) -> Any:
        """The JSON of `status`, or None while the catalogue does not answer."""
        return json.loads(self.run("status").stdout or "null")

    def are_nodes_alive(self) -> bool:
        status = self.status()
        return bool(status) and sum(node["alive"] for node in status["nodes"]) == len(self.nodes)

    def is_whole(self) -> bool:
        """Whether all nodes live, and every table is served with all its copies."""
        if not self.are_nodes_alive() or self.run("cluster wait").returncode:
            return False
        status = self.status()
        return bool(status) and all(
            table["state"] in ("mutable", "sealed")
            and not table.get("under_replicated_shards")
            and not table.get("unavailable")
            for table in status["tables"]
        )

    def until(self, what: str, holds: Callable[[], object]) -> None:
        """Waits for a condition, and checks meanwhile that no process has ended by itself."""
        deadline = time.monotonic() + STUCK_S
        while True:
            for name, process in list(self.processes.items()):
                if process.poll() is not None:
                    raise Finding(f"{name} ended with {process.poll()}: {self.log(name)[-600:]}")
            if holds():
                return
            if time.monotonic() > deadline:
                raise Finding(f"stuck for {STUCK_S} s, waiting for {what}: {self.status()}")
            time.sleep(0.5)

    # The network

    def deafen(self, hosts: Iterable[str], senders: Iterable[str]) -> None:
        """Makes `hosts` drop all packets of `senders`."""
        addresses = ", ".join(self._address[sender] for sender in senders)
        rules = (
            "add table ip cut; add chain ip cut input { type filter hook input priority 0; }; "
            f"add rule ip cut input ip saddr {{ {addresses} }} drop"
        )
        for host in hosts:
            subprocess.run(self._inside(host, ["nft", rules]), check=True)

    def mend_network(self) -> None:
        for host in self.hosts:
            subprocess.run(self._inside(host, ["nft", "flush ruleset"]), check=True)

    def _namespace(self, host: str) -> str:
        return f"mneme-soak-{os.getpid()}-{host}"

    def _inside(self, host: str, command: Iterable[object]) -> list[str]:
        # `ip netns exec` would copy the mounts, and so keep a disk from being unmounted.
        return ["nsenter", f"--net=/run/netns/{self._namespace(host)}", *map(str, command)]

    def _connect_hosts(self) -> None:
        def ip(line: str) -> None:
            subprocess.run(["ip", *line.split()], check=True)

        for host in ["hub", *self.hosts]:
            ip(f"netns add {self._namespace(host)}")
            self._namespaces.append(self._namespace(host))
        hub = self._namespace("hub")
        ip(f"-n {hub} link add br0 up type bridge")
        for host in self.hosts:
            own = self._namespace(host)
            ip(f"-n {hub} link add v{host} type veth peer name eth0 netns {own}")
            ip(f"-n {hub} link set v{host} master br0 up")
            ip(f"-n {own} addr add {self._address[host]}/24 dev eth0")
            ip(f"-n {own} link set eth0 up")
            ip(f"-n {own} link set lo up")

    def _issue_certificates(self) -> None:
        (self.folder / "client.toml").write_text(
            f"catalogue = {json.dumps(self._catalogue)}\n"
            'identity = "certs/admin"\ndeadline = "30s"\nbusy_poll_us = 0\n'
        )
        self.must("cert init ca")
        for role, names in [("catalogue", MEMBERS), ("node", self.nodes), ("admin", ["admin"])]:
            for name in names:
                self.must(f"cert issue {name} --authority ca --role {role} --out certs/{name}")


@contextlib.contextmanager
def open_rig(binary: Path, nodes: int) -> Iterator[Rig]:
    """A rig that is always taken down. Its folder stays if the run fails."""
    ends = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    for number in ends:
        signal.signal(number, lambda *_: sys.exit("interrupted"))
    rig = Rig(Path(tempfile.mkdtemp(prefix="mneme-soak-")), binary, nodes)
    say(f"in {rig.folder}")
    try:
        yield rig
    except Finding as finding:
        sys.exit(f"FAILED: {finding}\nthe logs are in {rig.folder}")
    finally:
        for number in ends:
            signal.signal(number, signal.SIG_IGN)
        rig.close()
    shutil.rmtree(rig.folder)
