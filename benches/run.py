#!/usr/bin/env python3
"""Runs the sections of benches/results and writes their tables to target/bench/RESULTS.md.

`make bench` builds and then runs this. A section that the machine cannot run is skipped with the
reason. After a failure the other sections still run, and the exit code is 1. A whole run at full
size ends with page.py.
"""

from __future__ import annotations

import argparse
import os
import platform
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import zipfile
from pathlib import Path
from typing import TextIO

import needs
from harness import CLIENT_CORES, CORES, ROOT, SERVER_CORES, TARGET

#: A section's name, the free memory for its full form and its functions of needs.py, and below
#: them its commands. Of `{a|b}` a full run takes `a` and a quick one `b`. `[a]` is left out unless
#: the other binary has its clients beside it.
SECTIONS = """
cluster: 8GiB
    cluster_scale tables --tables {1000|20}
    cluster_scale tables --nodes 8 --tables {50|2} --create "--shards 4096"
    cluster_scale tables --nodes {64|4} --tables {3000|20} --create "--expected-rows 1000"
    cluster_scale pulls --nodes 1
    cluster_scale pulls --nodes {64|4}
    cluster_scale reload --mib {1024|16}
    cluster_scale repair --nodes {64|4} --tables {1000|20}
console:
    benches/console.py {|--nodes 2 --tables 30}
ranking: namespace valkey memcached numpy
    scripts/install_c "$BUILT/libmneme_c.a" "$OUT"
    scripts/at_mtu 1500 benches/ranking.py --prefix "$OUT" [--before "$BEFORE"] {|--ms 100}
faults: valkey valkey_py
    benches/faults.py --only longest stalls hedges --trials {10|1}
    benches/faults.py --only valkey --trials {3|1}
fleet: 8GiB numpy
    benches/fleet.py --only idle storms {|--clients 20}
    benches/fleet.py --only restart tables {|--clients 20 --tables 20}
mtu-1500: namespace valkey memcached
    scripts/at_mtu 1500 peers --only network {|--rounds 1 --rows 100000 --seconds 0.2}
mtu-9000: namespace valkey memcached
    scripts/at_mtu 9000 peers --only network --calls small,large --rounds {3|1 --rows 100000}
pulls: 8GiB redis memcached
    peers --only pull {--rounds 3|--rounds 1 --rows 100000 --seconds 0.2}
large: 20GiB
    peers --only large {|--rounds 1 --rows 100000}
    peers --only large {--rows 65000000|--rounds 1 --rows 1000000}
replicas: valkey
    replicas {|--rounds 1 --seconds 0.2}
moves: 6GiB
    moves --mib {512|64}
before: before namespace
    scripts/at_mtu 1500 benches/before.py "$BEFORE" --path tcp quic local {|--rounds 1}
rdma: guest
    tests/vm/guest/boot --rdma --folder . --folder "$BUILT" -- benches/rdma.py --rounds {3|1}
scaling: cgroups
    benches/scaling.py {--seconds 2 --rows 500000|--seconds 1 --rows 50000}
life: memory_cgroups 18GiB numpy
    benches/life.py {--seconds 30|--mib 16 --seconds 3}
tenants: 6GiB
    benches/tenants.py {|--seconds 1 --import-mib 128}
eviction: numpy valkey
    benches/eviction.py --only hits --pushes {20000000 --rows 400000|500000 --rows 20000}
    benches/eviction.py --only speed {--pushes 20000000|--pushes 500000 --rows 20000}
redis: numpy valkey
    benches/redis_clients.py {|--keys 20000 --rounds 1}
    benches/redis_pipelines.py {|--rounds 5}
pushes: 8GiB redis memcached
    peers --only push {--rounds 3|--rounds 1 --rows 100000 --seconds 0.2}
    pushes_in_flight --flying 1,64 --batch 1024 {|--rounds 1 --seconds 0.2}
durability: 6GiB redis
    durability {--seconds 1 --rounds 3|--seconds 0.2 --rounds 1 --rows 500000}
snapshots: 6GiB
    benches/snapshots.py --only speed changes --mib {1024|128 --rounds 1}
    benches/snapshots.py --only pulls --mib {256|128 --rounds 1}
merge: namespace
    scripts/at_mtu 9000 benches/merge.py {|--rows 200000 --rounds 1}
bundles: numpy
    benches/bundles.py --rows {10000|1000 --rounds 1}
    benches/bundles.py --rows {250000|2000 --rounds 1}
served: torch
    benches/served.py [--before "$BEFORE"] {|--rounds 1}
s3: seaweedfs
    benches/s3.py {--mib 512|--mib 64 --rounds 1}
caches: namespace numpy valkey fio
    benches/caches.py --calls {5|1}
mooncake: namespace mooncake
    benches/caches.py --calls {5|1} --only large --store mooncake
prompts: numpy
    benches/prompt_hits.py {|--prompts 20}
engram: 16GiB torch
    benches/engram_model.py {--rounds 60|--table-mib 16 --rounds 2}
engines: 16GiB namespace engines
    scripts/at_mtu 1500 benches/engines.py {|--table-mib 16 --rounds 1}
gpu: cuda_torch 100GiB
    benches/gpu.py {--mib 32768|--mib 512 --rounds 2}
torch: namespace fbgemm
    scripts/at_mtu 1500 benches/torch_step.py --only steps --steps {5|1} --rounds {3|1}
    scripts/at_mtu 1500 benches/torch_step.py --only steps --ids 10 --steps {3|1} --rounds {3|1}
    benches/torch_step.py --only embeddings --rounds {25|1}
torch-servers: namespace fbgemm
    scripts/at_mtu 1500 benches/torch_servers.py [--before "$BEFORE"] {|--steps 1 --rounds 1}
prefetch: torch
    benches/prefetch.py {|--steps 2 --rounds 1}
learning: recbole
    benches/learning.py {|--steps 20 --seeds 1}
attach: 16GiB torch
    benches/torch_step.py --only memory --mib {4096|64}
quantized: torch
    benches/quantized_bags.py {|--rows 20000 --calls 5 --rounds 1}
disk: memory_cgroups fio rocksdict
    benches/disk.py {|--mib 1024 --rounds 1 --seconds 1}
large-calls: namespace 8GiB numpy
    scripts/at_mtu 9000 benches/large_calls.py {|--mib 64 --rounds 1}
    scripts/at_mtu 9000 benches/large_calls.py --only cores --mib {128|16 --rounds 1}
engine: 6GiB
    peers --only engine {--rounds 3|--rounds 1 --rows 100000 --seconds 0.2}
threads:
    benches/commands.py --only threads {--mib 128|--mib 16 --rounds 1}
small-pulls:
    small_pulls {--rounds 5 --seconds 1|--rounds 1 --seconds 0.2 --rows 20000}
restart: 6GiB
    benches/commands.py --only restart {|--mib 16}
bulk: namespace 16GiB
    scripts/bulk_python benches/bulk.py {--rows 300000|--rows 10000 --rounds 1 --import-mib 16}
connections:
    benches/commands.py --only connections {|--clients 10}
python: redis redis_py
    benches/python_pulls.py {|--rows 20000 --calls 30 --rounds 1}
c:
    scripts/install_c "$BUILT/libmneme_c.a" "$OUT"
    c_pulls --prefix "$OUT"
growth:
    peers --only growth
writer:
    peers --only writer {--seconds 20|--seconds 1 --rows 100000}
maps:
    map_scale {--tables 244|--tables 2 --keys 10000}
"""

#: What `scripts/released_binaries --optimized` leaves beside a binary.
CLIENTS = "libmneme_c.a", "libmneme_python.so", "package"


def sections(is_quick: bool, before: Path | None) -> dict[str, tuple[list[str], list[str]]]:
    """The needs and the commands of each section."""
    text = re.sub(r"{(.*?)\|(.*?)}", r"\2" if is_quick else r"\1", SECTIONS)
    has_clients = before and all(before.resolve().with_name(name).exists() for name in CLIENTS)
    text = re.sub(r"\[(.*?)]", r"\1" if has_clients else "", text)
    return {
        name: (needed.split(), [" ".join(line.split()) for line in commands.splitlines()])
        for name, needed, commands in re.findall(r"^(\S+):(.*)\n((?: .*\n)+)", text, re.M)
    }


def memory_gib(field: str) -> float:
    return int(re.findall(rf"{field}:\s*(\d+)", Path("/proc/meminfo").read_text())[0]) / 2**20


def describe(options: argparse.Namespace) -> str:
    def said(*command: str) -> str:
        found = shutil.which(command[0]) and subprocess.run(command, cwd=ROOT, capture_output=True)
        return found and found.stdout.decode().strip() or "unknown"

    models = re.findall(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    disk = said("df", "--output=fstype", tempfile.gettempdir()).split()[-1]
    origin = "from a wheel" if options.wheel else f"with the profile `{options.built.name}`"
    return f"""# Benchmark results

* **Machine:** {len(CORES)} cores of {models[0] if models else platform.machine()},
  {memory_gib("MemTotal"):.0f} GiB, files on {disk}, Linux {platform.release().split("-")[0]}.
* **Started:** {time.strftime("%F %R")}, at a load average of {os.getloadavg()[0]:.1f}.
* **Software:** {said("mneme", "--version")} {origin},
  at commit {said("git", "describe", "--always", "--dirty")}.
* **Cores:** servers on {SERVER_CORES}, clients on {CLIENT_CORES}.
* **Sizes:** {"quick, so the figures are rough" if options.quick else "full"}.
"""


def use_build(built: Path, folder: Path) -> None:
    """Puts the built programs on the PATH, and lays out the Python package as a wheel does."""
    command = [ROOT / "scripts/python_site", folder, built]
    needs.prepend("PYTHONPATH", subprocess.check_output(command, text=True).strip())
    needs.prepend("PATH", built)
    os.environ.update(BUILT=str(built), PYTHONDONTWRITEBYTECODE="1")


def use_wheel(wheel: Path, folder: Path) -> None:
    """Unpacks a wheel in place of a build. It has the command, but no other program."""
    shutil.rmtree(folder, ignore_errors=True)
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(folder)
    built = folder / "bin"
    built.mkdir()
    (built / "mneme").write_text(f'#!/bin/sh\nexec "{sys.executable}" -m mneme "$@"\n')
    (built / "mneme").chmod(0o755)
    needs.prepend("PYTHONPATH", folder)
    needs.prepend("PATH", built)
    os.environ.update(BUILT=str(built), PYTHONDONTWRITEBYTECODE="1")


def write(page: TextIO, text: str) -> None:
    for file in (sys.stdout, page):
        print(text, file=file, flush=True)


def run_command(page: TextIO, command: str) -> bool:
    """Shows the output as it comes, adds it to the page, and says if the command succeeded."""
    write(page, f"`{command}`\n")
    line = "exec " + command.replace(".py", '.py --mneme "$BUILT/mneme"')
    text = ""
    with subprocess.Popen(line, shell=True, cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
        try:
            for printed in process.stdout:
                print(printed, end="", flush=True)
                text += printed
        except SystemExit:
            process.terminate()
            raise
    if text := text.strip():
        page.write(f"{text}\n" if "|---" in text else f"```text\n{text}\n```\n")
    write(page, f"\nFAILED with exit code {process.returncode}.\n" if process.returncode else "")
    return not process.returncode


def run_section(page: TextIO, needed: list[str], commands: list[str], is_quick: bool) -> str:
    """Returns the outcome."""
    try:
        for need in needed:
            if not need.endswith("GiB"):
                getattr(needs, need)()
            elif not is_quick and memory_gib("MemAvailable") < int(need.removesuffix("GiB")):
                raise needs.Unavailable(f"it needs {need} of free memory")
    except (OSError, subprocess.CalledProcessError) as error:
        outcome = f"{'skipped' if isinstance(error, needs.Unavailable) else 'FAILED'}: {error}"
        write(page, f"{outcome}\n")
        return outcome
    succeeded = [run_command(page, command) for command in commands]
    return "done" if all(succeeded) else "FAILED"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--built", type=Path, default=TARGET / "release", help="cargo's output")
    parser.add_argument("--wheel", type=Path, help="a wheel instead, for the section gpu")
    parser.add_argument("--only", default="", help="sections, joined by commas")
    parser.add_argument("--quick", action="store_true", help="small sizes and few rounds")
    parser.add_argument("--before", type=Path, help="another build's binary, to compare with")
    parser.add_argument("--list", action="store_true", help="only print sections and commands")
    options = parser.parse_args()
    if options.before and not shutil.which(options.before.resolve()):
        sys.exit(f"run.py: no program at {options.before}: BEFORE is the path of a mneme binary")
    known = sections(options.quick, options.before)
    names = options.only.replace(",", " ").split() or list(known)
    if unknown := [name for name in names if name not in known]:
        sys.exit(f"run.py: no section {', '.join(unknown)}: there are {', '.join(known)}")
    if options.list:
        for name in names:
            print(name, *known[name][1], sep="\n    ")
        return
    if options.wheel and not options.wheel.is_file():
        sys.exit(f"run.py: no wheel at {options.wheel}: run `make wheel`, or give WHEEL=PATH")
    if not options.wheel and not (options.built / "mneme").is_file():
        sys.exit(f"run.py: no binary in {options.built}: run `make bench`, or give --built")

    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that the running command ends
    out = TARGET / "bench"
    out.mkdir(parents=True, exist_ok=True)
    if options.wheel:
        use_wheel(options.wheel, out / "wheel")
    else:
        use_build(options.built.resolve(), out)
    environment = {**os.environ, "BEFORE": str(options.before.resolve()) if options.before else ""}
    results, summary = out / "RESULTS.md", ""
    if results.exists():  # it may have taken hours
        results.rename(out / f"RESULTS-{results.stat().st_mtime:.0f}.md")
    with results.open("w") as page:
        write(page, describe(options))
        for name in names:
            write(page, f"## {name}\n")
            os.environ.update(environment, OUT=str(out / name))  # without the last section's needs
            began = time.monotonic()
            outcome = run_section(page, *known[name], options.quick)
            summary += f"| {name} | {time.monotonic() - began:.0f} | {outcome} |\n"
        write(page, f"## Summary\n\n| section | s | outcome |\n|---|---:|---|\n{summary}")
    print(f"written: {results}")
    if "| FAILED" in summary:
        sys.exit(1)
    if not options.only and not options.quick:
        os.environ.update(environment)
        needs.matplotlib()
        sys.exit(subprocess.call([ROOT / "benches/page.py", results]))


if __name__ == "__main__":
    main()
