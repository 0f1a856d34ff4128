"""What benchmarks need of a machine.

Each function installs what is missing and names it in this process's environment. It raises
`Unavailable` if the machine cannot have it. A failed installation is an ordinary error.
"""

from __future__ import annotations

import ctypes
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

from harness import ROOT, TARGET
from scaling import CGROUPS, own_cgroup

CACHE = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "mneme"


class Unavailable(OSError):
    """The reason why this machine cannot run a benchmark."""


def prepend(variable: str, folder: Any) -> None:
    os.environ[variable] = os.pathsep.join(filter(None, [str(folder), os.environ.get(variable)]))


def _output(*command: Any) -> str:
    return subprocess.check_output(command, cwd=ROOT, text=True).strip()


def _probe(what: str, *command: str) -> None:
    tried = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    if tried.returncode:
        raise Unavailable(f"no {what}: {' '.join((tried.stdout + tried.stderr).split())}")


def _install(line: str, *more: Any) -> None:
    print("installing:", line, *more, file=sys.stderr)
    _output(*line.split(), *more)


def _apt(program: str) -> None:
    if not shutil.which(program):
        if os.geteuid() or not shutil.which("apt-get"):
            raise Unavailable(f"install {program}")
        _output("apt-get", "update")
        _install(f"apt-get install --yes {program}")


def _conda(name: str, packages: str, *programs: str) -> None:
    os.environ["PATH"] += f"{os.pathsep}{CACHE / name / 'bin'}"
    if not all(map(shutil.which, programs)):
        if not shutil.which("micromamba"):
            raise Unavailable(f"install micromamba, or {', '.join(programs)}")
        create = "micromamba create --yes --quiet --override-channels --channel conda-forge"
        _install(f"{create} {packages} --prefix", CACHE / name)


def _pip(package: str) -> None:
    numpy()
    home = TARGET / "bench" / package
    if not home.exists():
        _install(f"python3 -m pip install --quiet {package} --target", home)
    prepend("PYTHONPATH", home)


def redis() -> None:
    _apt("redis-server")


def memcached() -> None:
    _apt("memcached")


def fio() -> None:
    _apt("fio")


def valgrind() -> None:
    _apt("valgrind")


def valkey() -> None:
    _conda("valkey", "valkey-server=9", "valkey-server", "valkey-cli", "valkey-benchmark")


def seaweedfs() -> None:
    _conda("s3", "seaweedfs=4 rclone", "weed", "rclone")


def numpy() -> None:
    prepend("PATH", Path(_output("scripts/python_env", TARGET), "bin"))


def redis_py() -> None:
    _pip("redis~=8.0")
    _pip("hiredis~=3.0")


def valkey_py() -> None:
    _pip("valkey~=6.1")


def rocksdict() -> None:
    _pip("rocksdict==0.3.29")


def matplotlib() -> None:
    _pip("matplotlib~=3.9")


def mooncake() -> None:
    _pip("mooncake-transfer-engine-non-cuda==0.3.13.post1")


def torch_python() -> str:
    """The path of a Python that has torch."""
    try:
        return _output("scripts/torch_env")
    except subprocess.CalledProcessError as error:
        if error.returncode == 3:
            raise Unavailable(error.output.strip()) from None
        raise


def torch() -> None:
    prepend("PATH", Path(torch_python()).parent)


def cuda_torch() -> None:
    """A GPU, and torch for it in the host's own Python. Nothing is installed."""
    try:
        ctypes.CDLL("libcuda.so.1")
    except OSError:
        raise Unavailable("no GPU: this host has no CUDA driver") from None
    check = "import sys, torch, triton; sys.exit(not torch.cuda.is_available() and 'it finds none')"
    _probe("torch and Triton for the GPU in python3", "python3", "-c", check)


def _beside_torch(name: str, tests: str) -> None:
    torch()
    python, packages = _output("scripts/torch_env"), f"python/{tests}/requirements.txt"
    prepend("PYTHONPATH", _output("scripts/torch_extras", python, name, packages))


def fbgemm() -> None:
    _beside_torch("trainers", "tests/trainers")


def recbole() -> None:
    fbgemm()


def engines() -> None:
    _beside_torch("engines", "tests/engines")


def namespace() -> None:
    _probe("network namespace", "scripts/at_mtu", "1500", "true")


def guest() -> None:
    _probe("emulated guest", "tests/vm/guest/fetch", "--check")


def cgroups() -> None:
    if not os.access(own_cgroup()[0], os.W_OK):
        raise Unavailable("no cgroup can be made: run it as root, or `scaling.py --share 0`")


def own_memory_cgroup() -> tuple[Path, bool]:
    """This process's cgroup with the memory controller, and whether it is of v2."""
    lines = Path("/proc/self/cgroup").read_text().splitlines()
    paths = dict(line.split(":", 2)[1:] for line in lines)
    controller = "memory" if "memory" in paths else ""
    return CGROUPS / controller / paths[controller].lstrip("/"), not controller


def memory_cgroups() -> None:
    group, is_v2 = own_memory_cgroup()
    if not os.access(group, os.W_OK):
        raise Unavailable("no cgroup can be made: run it as root")
    if is_v2 and "memory" not in (group / "cgroup.subtree_control").read_text():
        raise Unavailable("run it alone: `systemd-run --scope -p Delegate=yes benches/disk.py`")


def before() -> None:
    if not os.environ.get("BEFORE"):
        raise Unavailable("name the other binary: `make bench BEFORE=PATH`")
