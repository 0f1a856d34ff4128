#!/usr/bin/env python3
"""Counts the instructions, system calls and allocations of one call, at the client and the node.

It fails if a count has grown since counts.json was saved, or against another build. RESULTS.md
describes the method under "Counts per call".
"""

from __future__ import annotations

import json
import os
import platform
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

import harness
import needs

HERE = Path(__file__).resolve().parent
SAVED = HERE / "counts.json"

BATCHES = 7
ANSWER_S = 300


class Counts(NamedTuple):
    instructions: float
    system_calls: float
    allocations: float


class Call(NamedTuple):
    verb: str
    prefix: str
    tables: int
    rows: int

    def batch_calls(self, path: str) -> int:
        """Enough calls to outweigh the timers that expire between two batches."""
        rows = self.tables * self.rows
        calls = 128 if rows == 1 else 32 if rows < 1000 else 16
        return 4 * calls if path == "local" else calls

    def __str__(self) -> str:
        return f"{self.verb} {self.tables} x {self.rows}, {self.prefix}"


Results = dict[str, Counts]

# The prefix of the tables' names, with their number and their options.
TABLES = {
    "sealed": (26, "--kind dense --rows 2048 --shards 1"),
    "hashed": (1, "--kind hashed --shards 16 --optimizer adagrad"),
}
PULLS = [
    Call("pull", "sealed", 1, 1),
    Call("pull", "sealed", 1, 1024),
    Call("pull", "sealed", 26, 1),
    Call("pull", "sealed", 26, 40),
    Call("pull", "hashed", 1, 48),
]
# They come before the pulls, whose rows they create.
PUSHES = [Call("push", "hashed", 1, 1), Call("push", "hashed", 1, 48)]
FAN_OUT = [Call("push", "hashed", 1, 48), Call("pull", "hashed", 1, 48)]
OF_PYTHON = [Call(verb, "sealed", tables, 1) for verb in ("pull", "await") for tables in (1, 26)]

NODE_FLAGS = "--no-rdma --threads 1 --busy-poll-us 0"
CALLGRIND = [
    "valgrind",
    "--quiet",
    "--tool=callgrind",
    "--vgdb=no",
    "--instr-atstart=no",
    "--separate-threads=yes",
    "--collect-systime=yes",
    "--compress-strings=no",
]
# In a profile: the number of calls to a function, and the cost line that follows it.
CALLEE = re.compile(r"^cfn=(.*)\ncalls=(\d+).*\n.*", re.M)
# A cost line has a position, instructions and system calls. Zeros at its end are left out.
COST = re.compile(r"^[-+*\d]+ (\d+) ?(\d*)", re.M)
ALLOCATOR = re.compile(r"(mi_)?([mcz]alloc|realloc|(posix_)?memalign|aligned_alloc)(_aligned)?\b")
# Valgrind has no vDSO, so these enter the kernel only there.
VDSO = re.compile(r"clock_gettime|sched_getcpu")
# This tells a node's serving thread from those that run timers and heartbeats.
SERVING = "mneme_net::tcp::"


def parse(profile: str) -> Counts:
    """The counts in callgrind's profile of one thread."""
    instructions = system_calls = allocations = 0
    for block in profile.split("\nfn=")[1:]:
        function = block.partition("\n")[0]
        costs = COST.findall(CALLEE.sub("", block))
        instructions += sum(int(number) for number, _ in costs)
        if not VDSO.search(function):
            system_calls += sum(int(number or 0) for _, number in costs)
        if not ALLOCATOR.match(function):
            callees = CALLEE.findall(block)
            allocations += sum(int(calls) for callee, calls in callees if ALLOCATOR.match(callee))
    return Counts(instructions, system_calls, allocations)


def ask(link: socket.socket, command: str) -> None:
    """Sends a command to a caller or a probe, and waits for the byte that confirms it."""
    link.settimeout(ANSWER_S)
    link.sendall(command.encode())
    if not link.recv(1):
        raise OSError(f"a counted process has ended during the command '{command.strip()}'")


class Callgrind:
    """Runs one process with counts_probe.c, and counts the threads whose profiles match."""

    def __init__(self, stack: ExitStack, work: Path, threads: str = "") -> None:
        self.probe = work / "probe.so"
        self.threads = threads
        self.profiles = Path(tempfile.mkdtemp(dir=work))
        self.link, self.far_end = map(stack.enter_context, socket.socketpair())

    def start(
        self, stack: ExitStack, command: Sequence[Any], cores: Sequence[int], **popen: Any
    ) -> harness.Process:
        """As `harness.start`, with an `env`."""
        command = [*CALLGRIND, f"--callgrind-out-file={self.profiles}/profile", *command]
        with self.far_end:
            number = self.far_end.fileno()
            popen["env"] |= {"LD_PRELOAD": str(self.probe), "COUNTS_SOCKET": str(number)}
            return harness.start(stack, command, cores, pass_fds=[number], **popen)

    def take_counts(self) -> Counts:
        """The counts since the last call."""
        ask(self.link, "d")
        threads = []
        for path in self.profiles.glob("profile.*"):
            profile = path.read_text(errors="replace")
            path.unlink()
            if self.threads in profile:
                threads.append(parse(profile))
        if not threads:
            raise OSError(f"no thread has run '{self.threads}': correct that name in counts.py")
        return Counts(*map(sum, zip(*threads)))


class Caller:
    """counts_caller.c or counts_caller.py, on one path to a cluster."""

    def __init__(
        self,
        stack: ExitStack,
        program: Sequence[Any],
        config: Path,
        path: str,
        start: Callable[..., object] = harness.start,
    ) -> None:
        kept = re.findall(r"^(?:catalogue|identity) = .*", config.read_text(), re.M)
        settings = [f"path = '{path}'", "busy_poll_us = 0", "rdma = 'off'"]
        timeouts = [f"{key} = '{ANSWER_S // 2}s'" for key in ("deadline", "connect_timeout")]
        config = config.with_stem("caller")
        config.write_text("\n".join(kept + settings + timeouts))
        env = {"PATH": os.environ["PATH"], "MNEME_CONFIG": str(config), "PYTHONHASHSEED": "0"}
        self.path = path
        self.link, far_end = map(stack.enter_context, socket.socketpair())
        with far_end:
            start(stack, program, harness.SERVER_CORES, env=env, stdin=far_end, stdout=far_end)

    def repeat(self, call: Call, times: int) -> None:
        ask(self.link, f"{call.verb} {call.prefix} {call.tables} {call.rows} {times}\n")


def count(side: str, calls: Sequence[Call], caller: Caller, counted: Callgrind) -> Results:
    """The second lowest counts of each call's batches. Timers only add, but a race may subtract."""

    def batch(call: Call) -> list[float]:
        times = call.batch_calls(caller.path)
        caller.repeat(call, times)
        return [round(total / times, 1) for total in counted.take_counts()]

    for call in calls:
        caller.repeat(call, 2)
    ask(counted.link, "s")
    results = {}
    for call, batches in harness.alternate(BATCHES, calls, batch).items():
        instructions, *others = (sorted(column)[1] for column in zip(*batches))
        name = f"{side}: {call}"
        results[name] = Counts(round(instructions), *others)
        harness.row(name, *(f"{number:,}" for number in results[name]))
    return results


def create_tables(run: Callable[[str], object], calls: Sequence[Call], nodes: int) -> None:
    deadline = f"--deadline {ANSWER_S}s"
    for prefix in sorted({call.prefix for call in calls}):
        number, options = TABLES[prefix]
        options += f" --dtype f32 --dim 4 --durability memory --nodes {nodes}"
        for at in range(number):
            run(f"table create {prefix}{at} {options} {deadline}")
            if prefix == "sealed":
                run(f"table seal {prefix}{at} {deadline}")


def count_client(
    side: str, work: Path, program: Sequence[Any], config: Path, path: str, calls: Sequence[Call]
) -> Results:
    with ExitStack() as stack:
        client = Callgrind(stack, work)
        return count(side, calls, Caller(stack, program, config, path, client.start), client)


def count_node(work: Path, mneme: Path) -> Results:
    with ExitStack() as stack:
        servers = harness.Servers(stack, mneme, nodes=0)
        servers.run("cert issue node --authority ca --role node --out cert")
        line = f"server --catalogue {servers.seeds} --cert cert --data node --listen 127.0.0.1:0"
        line += f" --memory dram:256MiB --no-local --log=error {NODE_FLAGS}"
        node = Callgrind(stack, work, threads=SERVING)
        popen = {"cwd": servers.folder, "env": {"PATH": os.environ["PATH"]}}
        command = [mneme, *line.split()]
        process = node.start(stack, command, harness.SERVER_CORES, stdout=subprocess.PIPE, **popen)
        if not (process.stdout and process.stdout.readline()):
            raise OSError("the node does not start under valgrind")
        create_tables(servers.run, PULLS, nodes=1)
        caller = Caller(stack, [work / "caller"], servers.config, "tcp")
        return count("node", PUSHES + PULLS, caller, node)


class Build:
    """A `mneme` binary, and the client libraries that lie beside it."""

    def __init__(self, path: Path, package: Path | None = None) -> None:
        self.mneme = (path / "mneme" if path.is_dir() else path).resolve()
        if not self.mneme.is_file():
            raise OSError(f"no binary at {self.mneme}: name a release build's `mneme`")
        contents = self.mneme.read_bytes()
        if b"mi_malloc_aligned\0" not in contents:
            raise OSError(f"{self.mneme} has no symbols of mimalloc: build it without stripping")
        self.rustc = b"".join(re.findall(rb"rustc version (\d+\.\d+)", contents)[:1]).decode()
        self.archive = self.mneme.with_name("libmneme_c.a")
        self.module = self.mneme.with_name("libmneme_python.so")
        # The Python sources are those of its checkout, or a copy by scripts/released_binaries.
        self.package = package or self.mneme.with_name("package")
        if not self.package.exists() and self.mneme.with_name("deps").exists():
            self.package = self.mneme.parent / "../../python/package"

    def missing(self) -> dict[str, Path]:
        """The clients that cannot be counted, each with a file that it lacks."""
        files = ("C", self.archive), ("Python", self.package), ("Python", self.module)
        return {client: path for client, path in files if not path.exists()}


def measure(build: Build, spare_archive: Path) -> Results:
    """Counts all that the build has. Without a C library, `spare_archive` calls its node."""
    missing = build.missing()
    harness.table(str(build.mneme), "instructions", "system calls", "allocations")
    with ExitStack() as stack:
        work = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        cc: list[Any] = ["cc", "-O2", "-pthread", f"-I{harness.ROOT}/c/include", "-o"]
        subprocess.check_call([*cc, work / "probe.so", "-shared", "-fPIC", HERE / "counts_probe.c"])
        archive = spare_archive if "C" in missing else build.archive
        linked = archive, "-Wl,--gc-sections,--strip-debug", "-ldl", "-lm"
        subprocess.check_call([*cc, work / "caller", HERE / "counts_caller.c", *linked])

        def cluster(nodes: int, calls: Sequence[Call]) -> Path:
            flags = f"--nodes {nodes} --no-console {NODE_FLAGS}"
            made = harness.Cluster(stack, build.mneme, flags)
            create_tables(made.run, calls, nodes)
            return made.config

        results = count_node(work, build.mneme)
        one_node = cluster(1, PULLS)
        if "C" not in missing:
            c = [work / "caller"]
            results |= count_client("C", work, c, one_node, "tcp", PUSHES + PULLS)
            results |= count_client("C in place", work, c, one_node, "local", PULLS)
            results |= count_client("C to 4 nodes", work, c, cluster(4, FAN_OUT), "tcp", FAN_OUT)
        if "Python" not in missing:
            shutil.copytree(build.package, work / "site", ignore=shutil.ignore_patterns("*.so"))
            (work / "site/mneme/_mneme.abi3.so").symlink_to(build.module)
            python = ["python3", shutil.copy(HERE / "counts_caller.py", work / "site")]
            results |= count_client("Python", work, python, one_node, "tcp", OF_PYTHON)
    return results


def toolchain(build: Build) -> dict[str, str]:
    """What counts depend on beside the code. Valgrind hides a processor's newer extensions."""
    features = {"aes", "avx2"} & set(Path("/proc/cpuinfo").read_text().split())
    script = "import numpy, sys; print('3.%d, NumPy' % sys.version_info[1], numpy.__version__[0])"
    return {
        "processor": " ".join([platform.machine(), *sorted(features)]),
        "rustc": build.rustc,
        "libc": " ".join(platform.libc_ver()),
        "Python": subprocess.check_output(["python3", "-c", script], text=True).strip(),
    }


def allowed(name: str, before: Counts) -> Counts:
    """The highest counts that pass."""
    if " 26 x " in name:
        spare_allocations = 26 / 2  # Periodic work allocates for each table.
    elif re.search("await|x 1024|4 nodes", name):
        spare_allocations = 2 + before.allocations * 0.05  # Their number of waits varies.
    else:
        spare_allocations = 0.7
    return Counts(
        instructions=before.instructions * 1.1,
        # A client checks a connection that has been idle for 1 ms, so a slow host adds some.
        system_calls=before.system_calls * 1.5 + 0.5,
        allocations=before.allocations + spare_allocations,
    )


def compare(before: Results, now: Results, with_instructions: bool = True) -> Iterator[str]:
    """One line for each count that has grown or vanished, and for each case that one side lacks."""
    for name in before | now:
        if name not in before or name not in now:
            yield f"{name}: {'has no saved counts' if name in now else 'was not counted'}"
            continue
        most = allowed(name, before[name])
        for kind, old, new, limit in zip(Counts._fields, before[name], now[name], most):
            if new > limit and (with_instructions or kind != "instructions"):
                yield f"{name}: {kind.replace('_', ' ')} grew from {old:,} to {new:,}"
            elif kind == "allocations" and old >= 1 and new == 0:
                yield f"{name}: allocations fell from {old:,} to 0: check that they are still seen"


def without(client: str, results: Results) -> Results:
    return {name: counts for name, counts in results.items() if not name.startswith(client)}


def compare_with_saved(saved: Any, tools: dict[str, str], now: Results) -> list[str]:
    """Compares as much as the toolchains have in common, and prints what that leaves out."""
    before = {name: Counts(*counts) for name, counts in saved["counts"].items()}
    differing = [key for key in tools if tools[key] != saved["toolchain"][key]]
    for key in differing:
        what = "Python's calls" if key == "Python" else "instructions"
        why = f"the saved counts are of {key} {saved['toolchain'][key]}, not {tools[key]}"
        print(f"SKIP {what}: {why}: compare with BEFORE= instead")
    if "Python" in differing:
        before, now = without("Python", before), without("Python", now)
    return list(compare(before, now, with_instructions=set(differing) <= {"Python"}))


def save(tools: dict[str, str], results: Results) -> None:
    """Writes one line for each case, so that a diff shows what has changed."""
    text = json.dumps({"toolchain": tools, "columns": Counts._fields, "counts": results}, indent=2)
    SAVED.write_text(re.sub(r"\[[^]]*]", lambda own: json.dumps(json.loads(own[0])), text) + "\n")


def run(options: harness.Options) -> None:
    other = Build(options.before) if options.before else None
    needs.valgrind()
    needs.numpy()
    if options.prepare:
        return
    build = Build(options.mneme, harness.ROOT / "python/package")
    for path in build.missing().values():
        raise OSError(f"there is no {path}: run `make bench-counts`")
    # On one core, and without preemption at a wake-up, client and node take turns in the same
    # order on an idle host and on a busy one.
    del harness.SERVER_CORES[1:]
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    now = measure(build, build.archive)
    if options.save:
        save(toolchain(build), now)
        print(f"\nsaved {SAVED}")
        return
    if other:
        before = measure(other, build.archive)
        print()
        for client, path in other.missing().items():
            print(f"SKIP the {client} client: there is no {path}")
            now = without(client, now)
        failures = list(compare(before, now))
    else:
        print()
        failures = compare_with_saved(json.loads(SAVED.read_text()), toolchain(build), now)
    if failures:
        sys.exit("\n".join(failures))
    print(f"no count has grown against {other.mneme if other else SAVED}")


def main() -> None:
    parser = harness.parser(__doc__)
    goal = parser.add_mutually_exclusive_group()
    goal.add_argument("--before", type=Path, help="compare with this binary, or its folder")
    goal.add_argument("--save", action="store_true", help="write counts.json instead of comparing")
    parser.add_argument("--prepare", action="store_true", help="only check --before, and install")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that servers and files go
    try:
        run(parser.parse_args())
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"{parser.prog}: {error}")
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)


if __name__ == "__main__":
    main()
