"""What all Python benchmarks share: cores, servers, rounds and Markdown tables.

Servers get the first half of the cores and clients the second, as in src/cores.rs. Otherwise the
kernel decides whether the two ends of a call share a core, which changes its time by a factor of
two. Whatever is started with a `stack` ends when that is closed. Only the standard library is used.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()
CORES = sorted(os.sched_getaffinity(0))
SERVER_CORES = CORES[: (len(CORES) + 1) // 2]
CLIENT_CORES = CORES[len(CORES) // 2 :]
WARM_UP_S = 1  # of `mneme bench`
READY_S = 120

Options = argparse.Namespace
Process = subprocess.Popen[bytes]


def parser(description: str, **defaults: int) -> argparse.ArgumentParser:
    """A command line with `--mneme`, and a positive number for each of `defaults`."""

    def positive(text: str) -> int:
        if int(text) < 1:
            raise ValueError(text)
        return int(text)

    made = argparse.ArgumentParser(
        description=description, formatter_class=argparse.RawTextHelpFormatter
    )
    made.add_argument("--mneme", type=Path, default=TARGET / "release/mneme", help="the binary")
    for name, value in defaults.items():
        flag = "--" + name.replace("_", "-")
        made.add_argument(flag, type=positive, default=value, metavar="N", help=f"default: {value}")
    return made


def main(parser: argparse.ArgumentParser, *parts: Callable[[Options, ExitStack], None]) -> None:
    """Runs a benchmark's parts on the clients' cores. `--only` chooses among several."""
    named = {part.__name__: part for part in parts}
    parser.set_defaults(only=list(named))
    if len(parts) > 1:
        parser.add_argument("--only", nargs="+", choices=named)
    options = parser.parse_args()
    if not options.mneme.is_file():
        sys.exit(f"{parser.prog}: no binary at {options.mneme}: run `make build`, or give --mneme")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that servers and files go
    sys.stdout.reconfigure(line_buffering=True)
    for thread in os.listdir("/proc/self/task"):  # imports may have started some
        os.sched_setaffinity(int(thread), CLIENT_CORES)
    try:
        for name in options.only:
            with ExitStack() as stack:
                named[name](options, stack)
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"{parser.prog}: {error}")


def start(stack: ExitStack, command: Sequence[Any], cores: Sequence[int], **popen: Any) -> Process:
    """Starts a process that stays on `cores`."""
    own = os.sched_getaffinity(0)
    os.sched_setaffinity(0, cores)
    try:
        process = stack.enter_context(subprocess.Popen(command, **popen))
    finally:
        os.sched_setaffinity(0, own)
    stack.callback(process.kill)
    return process


def serve(stack: ExitStack, command: Sequence[Any], port: int, **popen: Any) -> Process:
    """Starts a peer on the servers' cores, and waits until it listens at a TCP port."""
    process = start(stack, command, SERVER_CORES, stdout=subprocess.DEVNULL, **popen)
    until = time.monotonic() + READY_S
    # Some peers serve only their first connection, so none is made here.
    while f":{port:04X} 00000000:0000 0A" not in Path("/proc/net/tcp").read_text():
        if process.poll() is not None or time.monotonic() > until:
            raise OSError(f"{command[0]} does not listen at port {port}")
        time.sleep(0.05)
    return process


def python_site(stack: ExitStack, binary: Path) -> Path:
    """Lays out the Python package that is beside another build's binary, for PYTHONPATH."""
    site = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    (site / "mneme").mkdir()
    for path in (binary.parent / "package/mneme").resolve().iterdir():
        (site / "mneme" / path.name).symlink_to(path)
    (site / "mneme/_mneme.abi3.so").symlink_to(binary.with_name("libmneme_python.so").resolve())
    return site


def free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        bound = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [own.getsockname()[1] for own in bound]


def connect(stack: ExitStack, port: int) -> socket.socket:
    link = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return link


def fetch(url: str) -> bytes:
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url) as page:
        return page.read()


def report(process: Process) -> Any:
    """Waits for a command of mneme, and returns its JSON. A failed call is an error."""
    printed, _ = process.communicate()
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, " ".join(process.args))
    found = json.loads(printed)
    if isinstance(found, dict) and found.get("errors"):
        raise OSError(f"{found['errors']} calls failed in {' '.join(process.args)}")
    return found


class Cluster:
    """`mneme dev` with `flags` on the servers' cores, in a temporary directory."""

    def __init__(self, stack: ExitStack, mneme: Path, flags: str = "") -> None:
        self.stack, self.mneme, self.flags = stack, str(mneme.resolve()), flags
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.config = self.folder / "data/client.toml"
        # Commands find the last `mneme dev` of this directory, and never a cluster of the user.
        self.environment = {k: v for k, v in os.environ.items() if not k.startswith("MNEME_")}
        self.environment["XDG_STATE_HOME"] = str(self.folder)
        self.start_node()
        self.configure(deadline="60s")

    def start_node(self) -> None:
        self.node, self.ready = self.serve(f"dev --data data --http 127.0.0.1:0 {self.flags}")

    def time_restart(self, name: str) -> tuple[float, float]:
        """Kills and starts it. Returns the seconds until `ready`, and until a table's first row."""

        def address() -> str:
            return self.run("node list")["nodes"][0]["address"]

        old_address = address()
        self.node.kill()
        self.node.wait()
        self.config.unlink()
        began = time.monotonic()
        dev = f"dev --data data --http 127.0.0.1:0 --listen 127.0.0.1:0 {self.flags}"
        self.node = self.start(dev, SERVER_CORES)
        # Sealed rows are served before `ready`, which waits for the old process's leases to end.
        while not self.config.exists() and self.node.poll() is None:
            time.sleep(0.002)
        while address() == old_address:  # where a pull would wait for its connect timeout
            time.sleep(0.002)
        self.run(f"pull {name} --keys 0")
        first_row_s = time.monotonic() - began
        self.ready = json.loads(self.node.stdout.readline())
        return time.monotonic() - began, first_row_s

    def start_gateway(self) -> tuple[Process, int]:
        """Returns `mneme resp`, and its port."""
        process, ready = self.serve("resp")
        return process, int(ready["listen"].split(":")[1])

    def serve(self, line: str) -> tuple[Process, Any]:
        process = self.start(f"{line} --listen 127.0.0.1:0", SERVER_CORES)
        ready = process.stdout.readline()
        return process, json.loads(ready) if ready else report(process)

    def configure(self, name: str = "client", **settings: Any) -> None:
        """Writes data/NAME.toml, which is the clients' configuration with other `settings`."""
        lines = dict(re.findall(r"^(\w+) = (.*)", self.config.read_text(), re.M))
        lines.update({key: json.dumps(value) for key, value in settings.items()})
        self.config.with_stem(name).write_text("".join(f"{k} = {v}\n" for k, v in lines.items()))

    def start(self, line: str, cores: Sequence[int] = CLIENT_CORES, nice: int = 0) -> Process:
        command = ["nice", f"-n{nice}"] if nice else []
        command += [self.mneme, *line.split(), "--json", "--log=error"]
        popen = {"cwd": self.folder, "env": self.environment, "stdout": subprocess.PIPE}
        return start(self.stack, command, cores, **popen)

    def run(self, line: str) -> Any:
        return report(self.start(line))

    def create(self, name: str, rows: int, dim: int, flags: str = "") -> None:
        """Creates a dense table of f32 in memory."""
        row = f"--kind dense --dtype f32 --dim {dim} --durability memory"
        self.run(f"table create {name} --rows {rows} {row} {flags}")

    def bench(self, line: str, seconds: int) -> dict[str, Any]:
        """The figures of `mneme bench`, and as `node_us` the node's processor time for a row."""
        before_s = processor_s(self.node.pid)
        figures = self.run(f"bench {line} --seconds {seconds}")
        rows = figures["rows_per_s"] * (seconds + WARM_UP_S)
        return {**figures, "node_us": (processor_s(self.node.pid) - before_s) * 1e6 / rows}

    def metric(self, name: str) -> list[float]:
        """All nodes' values of the series that begin with `mneme_NAME`."""
        nodes = [own["address"] for own in self.ready["http"] if own["name"].startswith("node")]
        text = "".join(fetch(f"http://{address}/metrics").decode() for address in nodes)
        return [float(n) for n in re.findall(rf"^mneme_{re.escape(name)}\S* (\S+)", text, re.M)]


class Servers:
    """Three members and some nodes, as processes on the servers' cores. The first member leads."""

    def __init__(self, stack: ExitStack, mneme: Path, nodes: int) -> None:
        self.stack, self.mneme = stack, str(mneme.resolve())
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.pages: dict[Process, str] = {}
        self.environment: dict[str, str] = {}
        addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
        self.seeds = ",".join(addresses)
        self.config = self.folder / "client.toml"
        self.config.write_text(f"catalogue = {addresses}\nidentity = 'admin'\n")
        self.run("cert init ca")
        self.run("cert issue admin --authority ca --role admin --out admin")
        meta = f"meta --bootstrap --join {self.seeds} --id"
        self.members = [
            self.serve(f"m{n}", "catalogue", f"{meta} {n + 1} --listen {addresses[n]}")
            for n in range(3)
        ]
        self.nodes = [self.start_node(n) for n in range(nodes)]
        for process in self.members + self.nodes:
            json.loads(process.stdout.readline())

    def start(self, line: str, cores: Sequence[int] = SERVER_CORES) -> Process:
        command = [self.mneme, *line.split(), "--json", "--log=off"]
        popen = {"cwd": self.folder, "env": self.environment, "stdout": subprocess.PIPE}
        return start(self.stack, command, cores, **popen)

    def run(self, line: str) -> Any:
        return report(self.start(f"{line} --config client.toml"))

    def serve(self, name: str, role: str, line: str) -> Process:
        if not (self.folder / name).exists():
            self.run(f"cert issue {name} --authority ca --role {role} --out certs/{name}")
        page = f"127.0.0.1:{free_ports(1)[0]}"
        process = self.start(f"{line} --cert certs/{name} --data {name} --http {page}")
        self.pages[process] = page
        return process

    def start_node(self, number: int, mib: int = 256, flags: str = "") -> Process:
        flags += f" --listen 127.0.0.1:0 --memory dram:{mib}MiB --busy-poll-us 0"
        return self.serve(f"n{number}", "node", f"server --catalogue {self.seeds} {flags}")

    def metric(self, processes: Iterable[Process], pattern: str) -> float:
        """The sum of the series whose lines match `mneme_PATTERN`."""
        text = "".join(fetch(f"http://{self.pages[own]}/metrics").decode() for own in processes)
        lines = re.findall(rf"^mneme_{pattern}.*", text, re.M)
        return sum(float(line.split()[-1]) for line in lines)


class Valkey:
    """An empty Valkey on the servers' cores, which stores nothing on disk."""

    def __init__(self, stack: ExitStack, flags: str = "", program: str = "valkey-server") -> None:
        (self.port,) = free_ports(1)
        line = f"{program} --bind 127.0.0.1 --port {self.port} {flags} --save"
        self.pid = serve(stack, [*line.split(), ""], self.port).pid

    def ask(self, line: str) -> str:
        return subprocess.check_output(f"valkey-cli -p {self.port} {line}".split(), text=True)

    def info(self, field: str) -> int:
        return int(re.findall(rf"^{field}:(\d+)", self.ask("info"), re.M)[0])


def processor_s(pid: int) -> float:
    """User and system time of a process, with that of its ended threads."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def memory_bytes(pid: int, field: str = "VmRSS", file: str = "status") -> int:
    text = Path(f"/proc/{pid}/{file}").read_text()
    return int(re.findall(rf"^{field}:\s*(\d+) kB", text, re.M)[0]) << 10


def write_npy(path: Path, descr: str, shape: tuple[int, ...], data: bytes | int) -> None:
    """A number as `data` stands for so many zero bytes, which take no room on disk."""
    header = repr({"descr": descr, "fortran_order": False, "shape": shape}).ljust(117) + "\n"
    with path.open("wb") as file:
        file.write(b"\x93NUMPY\x01\x00\x76\x00" + header.encode())
        if isinstance(data, int):
            file.truncate(file.tell() + data)
        else:
            file.write(data)


def timed(call: Callable[..., object], *arguments: Any) -> float:
    """The seconds that a call takes."""
    began = time.perf_counter()
    call(*arguments)
    return time.perf_counter() - began


def alternate(
    rounds: int, variants: Iterable[Any], measure: Callable[..., Any], *more: Any, warm: int = 0
) -> dict[Any, list[Any]]:
    """`measure(variant, *more)` of each variant in each round, after `warm` uncounted rounds.

    The variants take turns in going first.
    """
    order = list(variants)
    figures: dict[Any, list[Any]] = {variant: [] for variant in order}
    for _ in range(warm + rounds):
        for variant in order:
            figures[variant].append(measure(variant, *more))
        order.append(order.pop(0))
    return {variant: own[warm:] for variant, own in figures.items()}


def spread(figures: Iterable[float], digits: int = 2) -> str:
    """The median, and the range if there are several figures."""
    own = list(figures)
    middle, least, most = (f"{of(own):,.{digits}f}" for of in (statistics.median, min, max))
    return middle if len(own) == 1 else f"{middle} ({least} to {most})"


def ratio(figures: Iterable[float], to: Iterable[float]) -> str:
    """The spread of the rounds' ratios."""
    return spread(own / other for own, other in zip(figures, to))


def table(*heads: str) -> None:
    """Begins a Markdown table."""
    print()
    row(*heads)
    print("|---|" + "---:|" * (len(heads) - 1))


def row(*cells: object) -> None:
    """Prints a line of the current table. A float gets two decimals."""
    print("|", " | ".join(f"{c:.2f}" if isinstance(c, float) else str(c) for c in cells), "|")
