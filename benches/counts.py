#!/usr/bin/env python3
"""Counts the instructions, system calls and allocations of one call, at the client and the node.

It fails if a count has grown since counts.json was saved, or against another build.
results/build.md describes the method under "Counts per call".
"""

from __future__ import annotations

import itertools
import json
import os
import platform
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

import harness
import needs

HERE = Path(__file__).resolve().parent
SAVED = HERE / "counts.json"

BATCHES = 7
# For cases in which most batches include a periodic task. A call that expires in flight is a long
# batch of its own, and a new client often probes the nodes of replicated tables.
BATCHES_WITH_TIMERS = 25
ANSWER_S = 300
# The time for a client to discard the late answer of a node that was paused.
LATE_ANSWER_S = 0.05


class Counts(NamedTuple):
    instructions: float
    system_calls: float
    allocations: float


class Call(NamedTuple):
    verb: str
    prefix: str
    tables: int
    rows: int
    deadline_us: int = 0
    #: The name of its case, where the other fields do not make it.
    name: str = ""

    def batch_calls(self, path: str) -> int:
        """Enough calls to outweigh the timers that expire between two batches."""
        if self == REFUSED:
            # After a few more, the idle node would get a probe.
            return 2
        if self in OF_TORCH:
            return 4
        if self in WITH_ARGUMENTS + ARGUMENTS_IN_PLACE:
            return 32
        rows = self.tables * self.rows
        calls = 128 if rows == 1 else 32 if rows < 1000 else 16
        return 4 * calls if path == "local" else calls

    def __str__(self) -> str:
        width = " of 32 f32" if self.prefix == "dense" else ""
        return self.name or f"{self.verb} {self.tables} x {self.rows}, {self.prefix}{width}"


# By the name of a case, or of a function.
Results = dict[str, Counts]

# The prefix of the tables' names, with their options. Those without an optimizer are sealed.
TABLES = {
    "sealed": "--kind dense --rows 2048 --shards 1",
    "replicated": "--kind dense --rows 2048 --shards 1 --replicas 2",
    "hashed": "--kind hashed --shards 16 --optimizer adagrad",
    "dense": "--kind dense --rows 2048 --shards 1 --optimizer adagrad",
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
MANY_HASHED = Call("pull", "hashed", 26, 1)
REPLICATED = Call("pull", "replicated", 26, 1)
EXPIRED = Call("expired", "sealed", 26, 1, deadline_us=1)
REFUSED = Call("refused", "sealed", 26, 1, deadline_us=1)
IN_FLIGHT = Call("expired in flight", "sealed", 26, 1, deadline_us=100_000)
OF_PYTHON = [Call(verb, "sealed", tables, 1) for verb in ("pull", "await") for tables in (1, 26)]
# counts_arguments.py makes the tables of these two lists. A prefix is a form of arguments.
WITH_ARGUMENTS = [
    Call("pull", "arrays", 26, 64, name="pull 26 x 64"),
    Call("sums", "arrays", 26, 64, name="sums 26 x 16 x 4"),
    Call("push", "handles", 26, 1, name="push 26 x 1, by handle"),
    Call("push", "names", 26, 1, name="push 26 x 1, by name"),
]
ARGUMENTS_IN_PLACE = [
    Call("pull", "arrays", 26, 1),
    Call("pull", "tensors", 26, 1),
    Call("pull", "array", 1, 1024),
    Call("pull", "strings", 1, 1024),
    Call("pull", "list", 1, 1024, name="pull 1 x 1024, list of large ints"),
]
# counts_torch.py makes their tables.
OF_TORCH = [
    Call("step", "collection", 26, 128),
    Call("step", "attach", 26, 128),
    Call("bags", "int8", 2048, 20),
]
# The first word of a side is the program that is counted.
SIDES = {
    "node": [*PUSHES, Call("push", "dense", 1, 1024), *PULLS, MANY_HASHED],
    "C": [*PUSHES, *PULLS, REPLICATED, EXPIRED, REFUSED, IN_FLIGHT],
    "C in place": PULLS,
    "C to 4 nodes": FAN_OUT,
    "Python": OF_PYTHON + WITH_ARGUMENTS,
    "Python in place": ARGUMENTS_IN_PLACE,
    "torch": OF_TORCH,
}
# The sides that run in torch's interpreter. They read in place.
WITH_TORCH = "Python in place", "torch"
CASES = [f"{side}: {call}" for side, calls in SIDES.items() for call in calls]
# For each program, a case that allocates. It shows that a zero in another case is a true one.
ALLOCATING = {
    "node": "node: push 1 x 48, hashed",
    "C": "C: push 1 x 48, hashed",
    "Python": "Python: await 26 x 1, sealed",
    "torch": "torch: step 26 x 128, collection",
}

# Cargo's options for all programs, and for each alone. All give each dependency the same features,
# so that none is compiled twice. benches/counts/Cargo.toml says how.
PACKAGES = "-p mneme-cli -p mneme-c -p mneme-python"
BUILD_ALL = f"{PACKAGES} --bin mneme --lib"
BUILD_ONLY = {
    "node": f"{PACKAGES} -p mneme-counts --bin counted-node",
    "C": "-p mneme-c -p mneme-counts --features mneme-counts/as-binary --lib",
    "Python": "-p mneme-python --lib",
}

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
ALLOCATOR = re.compile(
    r"(mi_w?)?([mcz]alloc|realloc|(posix_)?memalign|aligned_alloc)(_aligned|_small)?\b"
)
# Valgrind has no vDSO, so these enter the kernel only there.
VDSO = re.compile(r"clock_gettime|sched_getcpu")
# This tells a node's serving thread from those that run timers and heartbeats.
SERVING = "mneme_net::tcp::"


def total(all_counts: Iterable[Counts]) -> Counts:
    return Counts(*map(sum, zip(*all_counts)))


def parse(profiles: Iterable[str]) -> Results:
    """The counts of each function, without those of its callees, in callgrind's profiles."""
    functions: Results = {}
    for block in (block for profile in profiles for block in profile.split("\nfn=")[1:]):
        # Callgrind appends '2 to the name of a function within itself.
        function = re.sub(r"'\d+$", "", block.partition("\n")[0])
        costs = COST.findall(CALLEE.sub("", block))
        instructions = sum(int(number) for number, _ in costs)
        system_calls = allocations = 0
        if not VDSO.search(function):
            system_calls = sum(int(number or 0) for _, number in costs)
        if not ALLOCATOR.match(function):
            callees = CALLEE.findall(block)
            allocations = sum(int(calls) for callee, calls in callees if ALLOCATOR.match(callee))
        own = Counts(instructions, system_calls, allocations)
        functions[function] = total([own, functions.get(function, Counts(0, 0, 0))])
    return functions


def program_of(case: str) -> str:
    return re.split("[: ]", case)[0]


def choose(only: str) -> list[str]:
    """The cases whose names have one of these phrases. Commas without a space separate them."""
    chosen = set()
    for phrase in re.split(",(?! )", only):
        words = re.compile(rf"(?<!\w){re.escape(phrase.strip())}(?!\w)")
        found = [case for case in CASES if phrase.strip() and words.search(case)]
        if not found:
            raise OSError("\n  ".join([f"no case has '{phrase}' in its name. They are:", *CASES]))
        chosen.update(found)
    return [case for case in CASES if case in chosen]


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

    def take_counts(self) -> Results:
        """The counts of each function since the last call."""
        ask(self.link, "d")
        threads = []
        for path in self.profiles.glob("profile.*"):
            profile = path.read_text(errors="replace")
            path.unlink()
            if self.threads in profile:
                threads.append(profile)
        if not threads:
            raise OSError(f"no thread has run '{self.threads}': correct that name in counts.py")
        return parse(threads)


class Caller:
    """counts_caller.c or a Python program like it, on one path to a cluster."""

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
        # Otherwise the counts of large calls would depend on the host's cores.
        env["MNEME_CALL_THREADS"] = "1"
        self.path = path
        self.link, far_end = map(stack.enter_context, socket.socketpair())
        with far_end:
            start(stack, program, harness.SERVER_CORES, env=env, stdin=far_end, stdout=far_end)

    def repeat(self, call: Call, times: int) -> None:
        words = call.verb.split()[0], call.prefix, call.tables, call.rows, times, call.deadline_us
        ask(self.link, " ".join(map(str, words)) + "\n")

    def warm_up(self, call: Call) -> None:
        """Opens the call's tables and connections, and creates the rows that it pulls."""
        if call == MANY_HASHED:
            self.repeat(call._replace(verb="push", rows=48), 1)
        self.repeat(call._replace(verb="pull", deadline_us=0) if call.deadline_us else call, 2)


# For each case, the counts per call of each function, in each batch.
Batches = dict[str, list[Results]]


def count_in_flight(caller: Caller, counted: Callgrind, node: harness.Process) -> Results:
    """Counts one call that is sent to a paused node, and the discarding of its late answer.

    A second call would find no idle connection, and expire before it is sent.
    """
    caller.repeat(IN_FLIGHT._replace(verb="pull", deadline_us=0), 32)
    node.send_signal(signal.SIGSTOP)
    try:
        os.waitid(os.P_PID, node.pid, os.WSTOPPED)
        counted.take_counts()
        caller.repeat(IN_FLIGHT, 1)
    finally:
        node.send_signal(signal.SIGCONT)
    time.sleep(LATE_ANSWER_S)
    return counted.take_counts()


def count(
    side: str,
    made: Sequence[Call],
    cases: Collection[str],
    caller: Caller,
    counted: Callgrind,
    node: harness.Process,
) -> Batches:
    """Makes some of a side's calls, and counts those that are among `cases`."""
    calls = {f"{side}: {call}": call for call in made}

    def batch(case: str) -> Results:
        if calls[case] == IN_FLIGHT:
            return count_in_flight(caller, counted, node)
        times = calls[case].batch_calls(caller.path)
        caller.repeat(calls[case], times)
        functions = counted.take_counts().items()
        return {name: Counts(*(number / times for number in own)) for name, own in functions}

    # All calls are made, so that the same tables are open whichever of them are counted.
    for call in calls.values():
        caller.warm_up(call)
    ask(counted.link, "s")
    rounds = BATCHES_WITH_TIMERS if {IN_FLIGHT, REPLICATED} & set(made) else BATCHES
    batches = harness.alternate(rounds, [case for case in calls if case in cases], batch)
    for case, own in batches.items():
        harness.row(case, *(f"{number:,}" for number in typical(own)))
    return batches


def typical(batches: Sequence[Results]) -> Counts:
    """The second lowest counts of a case's batches. Timers only add, but a race may subtract."""
    totals = [total(batch.values()) for batch in batches]
    instructions, *others = (round(sorted(column)[1], 1) for column in zip(*totals))
    return Counts(round(instructions), *others)


def print_functions(case: str, batches: Sequence[Results], lines: int) -> None:
    """Prints the functions with the most instructions, in the batch that gives the case's count."""
    batch = sorted(batches, key=lambda own: total(own.values()))[1]
    ranked = sorted(batch.items(), key=lambda function: function[1], reverse=True)
    if others := [counts for _, counts in ranked[lines:]]:
        ranked[lines:] = [(f"{len(others)} other functions", total(others))]
    print(f"\n{case}\ninstructions  system calls  allocations")
    for name, own in ranked:
        print(f"{own.instructions:12,.0f}{own.system_calls:14.1f}{own.allocations:13.1f}  {name}")


def create_tables(run: Callable[[str], object], calls: Sequence[Call], nodes: int) -> None:
    deadline = f"--deadline {ANSWER_S}s"
    for prefix in sorted({call.prefix for call in calls}):
        number = max(call.tables for call in calls if call.prefix == prefix)
        per_copy = nodes // 2 if prefix == "replicated" else nodes
        dim = 32 if prefix == "dense" else 4
        options = f"{TABLES[prefix]} --dtype f32 --dim {dim} --durability memory --nodes {per_copy}"
        for at in range(number):
            run(f"table create {prefix}{at} {options} {deadline}")
            if "--optimizer" not in options:
                run(f"table seal {prefix}{at} {deadline}")


def count_node(work: Path, build: Build, cases: Collection[str]) -> Batches:
    with ExitStack() as stack:
        servers = harness.Servers(stack, build.mneme, nodes=0)
        servers.run("cert issue node --authority ca --role node --out cert")
        # benches/counts/src/main.rs has the same settings.
        line = f"server --catalogue {servers.seeds} --cert cert --data node --listen 127.0.0.1:0"
        line += f" --memory dram:256MiB --no-local --log=error {NODE_FLAGS}"
        command = [build.node, *(line if build.node == build.mneme else servers.seeds).split()]
        node = Callgrind(stack, work, threads=SERVING)
        popen = {"cwd": servers.folder, "env": {"PATH": os.environ["PATH"]}}
        process = node.start(stack, command, harness.SERVER_CORES, stdout=subprocess.PIPE, **popen)
        if not (process.stdout and process.stdout.readline()):
            raise OSError("the node does not start under valgrind")
        create_tables(servers.run, SIDES["node"], nodes=1)
        caller = Caller(stack, [work / "caller"], servers.config, "tcp")
        return count("node", SIDES["node"], cases, caller, node, process)


class Build:
    """A `mneme` binary, and the client libraries that lie beside it."""

    def __init__(self, path: Path, package: Path | None = None) -> None:
        self.mneme = (path / "mneme" if path.is_dir() else path).resolve()
        if not self.mneme.is_file():
            raise OSError(f"no binary at {self.mneme}: name a release build's `mneme`")
        self.node = self.mneme
        contents = self.mneme.read_bytes()
        if b"mi_malloc_aligned\0" not in contents:
            raise OSError(f"{self.mneme} has no symbols of mimalloc: build it without stripping")
        self.rustc = b"".join(re.findall(rb"rustc version (\d+\.\d+)", contents)[:1]).decode()
        self.archive = self.mneme.with_name("libmneme_c.a")
        self.module = self.mneme.with_name("libmneme_python.so")
        # The Python sources are those of its checkout, or a copy by scripts/released_binaries.
        self.package = package or self.mneme.with_name("package")
        if not self.package.exists() and self.mneme.with_name("build").exists():
            self.package = self.mneme.parent / "../../python/package"

    def missing(self) -> dict[str, Path]:
        """The clients that cannot be counted, each with a file that it lacks."""
        files = [("C", self.archive)]
        files += itertools.product(("Python", "torch"), (self.package, self.module))
        return {client: path for client, path in files if not path.exists()}


def cargo_build(cargo: str, options: str) -> dict[str, Path]:
    """Builds with the profile `release`. Returns the rlibs of mneme's crates, by name."""
    command = [*shlex.split(cargo), "build", "--release", "--locked", *options.split()]
    print(shlex.join(command), flush=True)
    command.append("--message-format=json-render-diagnostics")
    messages = map(json.loads, subprocess.check_output(command, cwd=harness.ROOT).splitlines())
    return {
        message["target"]["name"]: Path(file)
        for message in messages
        for file in message.get("filenames", [])
        if file.endswith(".rlib") and message["target"]["name"].startswith("mneme_")
    }


def builds_for(cases: Collection[str], built: Path) -> list[str]:
    """Cargo's options for each build that these cases need, beside what is in the folder `built`.

    The programs that are counted are always built. Their peers are built only if they are missing.
    """
    programs = {program_of(case).replace("torch", "Python") for case in cases}
    if len(programs) == len(BUILD_ONLY) or not (built / "mneme").exists():
        return [BUILD_ALL]
    if not (built / "libmneme_c.a").exists():
        programs.add("C")
    return [options for program, options in BUILD_ONLY.items() if program in programs]


def machine_code_kib(rlibs: dict[str, Path]) -> dict[str, int]:
    """The code that each crate compiles, with its copies of generic functions."""
    sizes = {}
    for crate, rlib in sorted(rlibs.items()):
        sections = subprocess.check_output(["size", "-A", rlib], text=True)
        sizes[crate] = sum(map(int, re.findall(r"^\.text\S* +(\d+)", sections, re.M))) >> 10
    return sizes


def measure(build: Build, spare_archive: Path, cases: Collection[str]) -> Batches:
    """Counts these cases. Without a C library of the build, `spare_archive` calls its node."""
    sides = {case.partition(":")[0] for case in cases}
    files = {"node": build.node, "C": build.archive, "Python": build.module, "torch": build.module}
    counted = [str(file) for program, file in files.items() if program in map(program_of, cases)]
    harness.table(", ".join(counted), "instructions", "system calls", "allocations")
    with ExitStack() as stack:
        work = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        cc: list[Any] = ["cc", "-O2", "-pthread", f"-I{harness.ROOT}/c/include", "-o"]
        subprocess.check_call([*cc, work / "probe.so", "-shared", "-fPIC", HERE / "counts_probe.c"])
        archive = spare_archive if "C" in build.missing() else build.archive
        linked = archive, "-Wl,--gc-sections,--strip-debug", "-ldl", "-lm"
        c = [work / "caller"]
        subprocess.check_call([*cc, *c, HERE / "counts_caller.c", *linked])

        def cluster(nodes: int, calls: Sequence[Call]) -> harness.Cluster:
            flags = f"--nodes {nodes} --no-console {NODE_FLAGS}"
            made = harness.Cluster(stack, build.mneme, flags)
            create_tables(made.run, calls, nodes)
            return made

        def has_any(side: str, calls: Sequence[Call]) -> bool:
            return any(f"{side}: {call}" in cases for call in calls)

        def count_client(
            side: str, calls: Sequence[Call], program: Sequence[Any], of: harness.Cluster
        ) -> Batches:
            if not has_any(side, calls):
                return {}
            with ExitStack() as own:
                # The other threads discard the late answers that have caused the overload.
                client = Callgrind(own, work, "mneme_pull_many" if REFUSED in calls else "")
                path = "local" if side in ("C in place", *WITH_TORCH) else "tcp"
                caller = Caller(own, program, of.config, path, client.start)
                return count(side, calls, cases, caller, client, of.node)

        batches = count_node(work, build, cases) if "node" in sides else {}
        if sides & {"C", "C in place", "Python"}:
            one_node = cluster(1, PULLS)
            # Calls that fail have clients of their own, because a client remembers failures.
            for calls in PUSHES + PULLS, [EXPIRED], [REFUSED], [IN_FLIGHT]:
                batches |= count_client("C", calls, c, one_node)
        if has_any("C", [REPLICATED]):
            batches |= count_client("C", [REPLICATED], c, cluster(2, [REPLICATED]))
        if "C in place" in sides:
            with ExitStack() as own:
                writer = Caller(own, c, one_node.config, "tcp")
                for push in PUSHES:
                    writer.repeat(push, 2)
            batches |= count_client("C in place", PULLS, c, one_node)
        if "C to 4 nodes" in sides:
            batches |= count_client("C to 4 nodes", FAN_OUT, c, cluster(4, FAN_OUT))
        if sides & {"Python", *WITH_TORCH}:
            shutil.copytree(build.package, work / "site", ignore=shutil.ignore_patterns("*.so"))
            (work / "site/mneme/_mneme.abi3.so").symlink_to(build.module)
        if "Python" in sides:
            python = ["python3", shutil.copy(HERE / "counts_caller.py", work / "site")]
            batches |= count_client("Python", OF_PYTHON, python, one_node)
        for side, calls in ("Python", WITH_ARGUMENTS), ("Python in place", ARGUMENTS_IN_PLACE):
            if has_any(side, calls):
                script = shutil.copy(HERE / "counts_arguments.py", work / "site")
                interpreter = needs.torch_python() if side in WITH_TORCH else "python3"
                batches |= count_client(side, calls, [interpreter, script], cluster(1, []))
        if "torch" in sides:
            trainer = [needs.torch_python(), shutil.copy(HERE / "counts_torch.py", work / "site")]
            empty = cluster(1, [])
            # Each has a trainer of its own, because open tables add periodic work.
            for call in OF_TORCH:
                batches |= count_client("torch", [call], trainer, empty)
    return batches


def without_allocations(results: Results) -> set[str]:
    """The programs in none of whose cases an allocation was seen."""
    seen = {program_of(case) for case, counts in results.items() if counts.allocations >= 1}
    return set(map(program_of, results)) - seen


def results_of(build: Build, spare_archive: Path, cases: Collection[str], lines: int) -> Results:
    """Measures the cases, and prints so many functions of each.

    Zero allocations pass only if another case of the same program has some.
    """
    batches = measure(build, spare_archive, cases)
    if lines > 0:
        for case, own in batches.items():
            print_functions(case, own, lines)
    results = {case: typical(own) for case, own in batches.items()}
    checks = {ALLOCATING[program] for program in without_allocations(results)} - set(cases)
    if checks:
        print("\nNo allocation was seen, so a case that has some checks the counter.")
        batches |= measure(build, spare_archive, checks)
    if blind := without_allocations({case: typical(own) for case, own in batches.items()}):
        programs = " or ".join(sorted(blind))
        raise OSError(f"no case of {programs} sees an allocation: correct ALLOCATOR in counts.py")
    return results


def toolchain(build: Build, cases: Collection[str]) -> dict[str, str]:
    """What counts depend on beside the code. Valgrind hides a processor's newer extensions."""
    features = {"aes", "avx2"} & set(Path("/proc/cpuinfo").read_text().split())
    script = "import numpy, sys; print('3.%d, NumPy' % sys.version_info[1], numpy.__version__[0])"
    tools = {
        "processor": " ".join([platform.machine(), *sorted(features)]),
        "rustc": build.rustc,
        "libc": " ".join(platform.libc_ver()),
        "Python": subprocess.check_output(["python3", "-c", script], text=True).strip(),
    }
    if any(case.startswith(WITH_TORCH) for case in cases):
        script = "import sys, torch; print(torch.__version__, 'on 3.%d' % sys.version_info[1])"
        command = [needs.torch_python(), "-c", script]
        tools["torch"] = subprocess.check_output(command, text=True).strip()
    return tools


def allowed(name: str, before: Counts) -> Counts:
    """The highest counts that pass."""
    if program_of(name) == "torch":
        spare_allocations = 26 + before.allocations * 0.05  # A call spans many timers.
    elif " 26 x " in name:
        spare_allocations = 26 / 2  # Periodic work allocates for each table.
    elif re.search("await|x 1024|4 nodes", name):
        spare_allocations = 2 + before.allocations * 0.05  # Their number of waits varies.
    else:
        spare_allocations = 0.7
    # The tables of a replicated call may prefer different copies, which takes a second request.
    # A call that expires in flight also counts the timers of its 150 ms.
    varies = "replicated" in name or "in flight" in name
    return Counts(
        instructions=before.instructions * (1.25 if varies else 1.1),
        # A client checks a connection that has been idle for 1 ms, so a slow host adds some.
        system_calls=before.system_calls * (2 if varies else 1.5) + 0.5,
        allocations=before.allocations + spare_allocations,
    )


def compare(before: Results, now: Results, with_instructions: bool = True) -> Iterator[str]:
    """One line for each count that has grown, and for each case that one side lacks."""
    for name in before | now:
        if name not in before or name not in now:
            yield f"{name}: {'has no saved counts' if name in now else 'was not counted'}"
            continue
        most = allowed(name, before[name])
        for kind, old, new, limit in zip(Counts._fields, before[name], now[name], most):
            if new > limit and (with_instructions or kind != "instructions"):
                yield f"{name}: {kind.replace('_', ' ')} grew from {old:,} to {new:,}"


def without(client: str, results: Results) -> Results:
    sides = WITH_TORCH if client == "torch" else client
    return {name: counts for name, counts in results.items() if not name.startswith(sides)}


def compare_with_saved(saved: Any, tools: dict[str, str], now: Results) -> list[str]:
    """Compares as much as the toolchains have in common, and prints what that leaves out."""
    before = {name: Counts(*counts) for name, counts in saved["counts"].items()}
    differing = {key for key in tools if tools[key] != saved["toolchain"].get(key, tools[key])}
    clients = differing & {"Python", "torch"}
    for key in sorted(differing):
        what = f"{key}'s calls" if key in clients else "instructions"
        why = f"the saved counts are of {key} {saved['toolchain'][key]}, not {tools[key]}"
        print(f"SKIP {what}: {why}: compare with BEFORE= instead")
    for client in clients:
        before, now = without(client, before), without(client, now)
    return list(compare(before, now, with_instructions=differing == clients))


def save(tools: dict[str, str], results: Results, code_kib: dict[str, int]) -> None:
    """Writes one line for each case, so that a diff shows what has changed."""
    saved = {"toolchain": tools, "columns": Counts._fields, "counts": results}
    text = json.dumps(saved | {"machine_code_kib": code_kib}, indent=2)
    SAVED.write_text(re.sub(r"\[[^]]*]", lambda own: json.dumps(json.loads(own[0])), text) + "\n")


def prepare(options: harness.Options, cases: Collection[str]) -> tuple[Build, dict[str, int]]:
    """Builds what the cases need. After a whole build, it also returns the size of each crate."""
    built = harness.TARGET / "release"
    builds = builds_for(cases, built) if options.build_with else []
    rlibs = [cargo_build(options.build_with, own) for own in builds]
    build = Build(built if builds else options.mneme, harness.ROOT / "python/package")
    if BUILD_ONLY["node"] in builds:
        build.node = built / "counted-node"
    programs = set(map(program_of, cases))
    for client, path in build.missing().items():
        if client in programs | {"C"}:
            raise OSError(f"there is no {path}: run `make bench-counts`")
    if builds == [BUILD_ALL]:
        return build, machine_code_kib(rlibs[0])
    if builds:
        print(f"Rebuilt and counted: {', '.join(sorted(programs))}.", end=" ")
        print("The other programs are of an earlier build, and are not counted.")
    else:
        print("Nothing was rebuilt: the files are counted as they are.")
    return build, {}


def run(options: harness.Options) -> None:
    cases = CASES if options.only is None else choose(options.only)
    if options.save and (options.only is not None or not options.build_with):
        raise OSError("saving needs the full build: run `make bench-counts SAVE=1` without ONLY")
    other = Build(options.before) if options.before else None
    needs.valgrind()
    needs.numpy()
    if any(case.startswith(WITH_TORCH) for case in cases):
        try:
            needs.torch_python()
        except needs.Unavailable as error:
            if options.save or options.only is not None:
                raise
            print(f"SKIP torch's calls: {error}")
            cases = [case for case in cases if not case.startswith(WITH_TORCH)]
    build, code_kib = prepare(options, cases)
    saved = json.loads(SAVED.read_text())
    if code_kib:
        harness.table("machine code", "KiB", "saved KiB")
    for crate, kib in code_kib.items():
        harness.row(crate, kib, saved.get("machine_code_kib", {}).get(crate, ""))
    # On one core, and without preemption at a wake-up, client and node take turns in the same
    # order on an idle host and on a busy one.
    del harness.SERVER_CORES[1:]
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    now = results_of(build, build.archive, cases, options.functions)
    if options.save:
        save(toolchain(build, now), now, code_kib)
        print(f"\nsaved {SAVED}")
        return
    if other:
        for client, path in other.missing().items():
            print(f"SKIP the {client} client: there is no {path}")
            now = without(client, now)
        if not now:
            raise OSError(f"{other.mneme} has none of these cases: name a build with its clients")
        before = results_of(other, build.archive, now, options.functions)
        print()
        failures = list(compare(before, now))
    else:
        print()
        if cases != CASES:
            saved["counts"] = {case: own for case, own in saved["counts"].items() if case in cases}
        failures = compare_with_saved(saved, toolchain(build, now), now)
    if failures:
        sys.exit("\n".join(failures))
    print(f"no count of {len(now)} cases has grown against {other.mneme if other else SAVED}")


def main() -> None:
    parser = harness.parser(__doc__)
    goal = parser.add_mutually_exclusive_group()
    goal.add_argument("--before", type=Path, help="compare with this binary, or its folder")
    goal.add_argument("--save", action="store_true", help="write counts.json instead of comparing")
    add = parser.add_argument
    add("--only", metavar="WORDS,...", help="count the cases that have these words in their names")
    add("--functions", type=int, default=0, metavar="N", help="print each case's top N functions")
    add("--build-with", metavar="CARGO", help="build what the cases need, in place of --mneme")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that servers and files go
    try:
        run(parser.parse_args())
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"{parser.prog}: {error}")
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)


if __name__ == "__main__":
    main()
