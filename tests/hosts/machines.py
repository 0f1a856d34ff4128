"""Other kernels and processors, made of Debian's packages in the user's cache."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
CACHE = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache"), "mneme")


def run(*command: Any, **options: Any) -> str:
    """The output of a command that must succeed, with no panic in any of its threads."""
    done = subprocess.run(command, capture_output=True, text=True, **{"cwd": ROOT, **options})
    print(done.stdout, done.stderr)
    done.check_returncode()
    assert "panicked" not in done.stdout + done.stderr
    return done.stdout.strip()


def debian(suite: str, architecture: str, *packages: str) -> Path:
    """A folder with these packages and their dependencies."""
    root = CACHE / "-".join([suite, architecture, *packages])
    if not (root / "installed").exists():
        run("tests/vm/guest/fetch", root, suite, architecture, *packages)
        (root / "installed").touch()
    return root


def with_glibc_2_28(processor: str) -> list[Any]:
    """Runs a program with the libraries of the release's compiler."""
    root = Path(run("scripts/cross", processor, "printenv", "SYSROOT"))
    return with_libraries(root / "lib64", *root.parents[1].glob("lib/gcc/*/*"))


def with_libraries(*folders: Path) -> list[Any]:
    """Runs a program with these libraries, of which the first folder has glibc."""
    return [next(folders[0].glob("ld-linux-*")), "--library-path", ":".join(map(str, folders))]


def qemu_user(page_bytes: int) -> list[Any]:
    """Runs an aarch64 program. Later releases of QEMU cannot set the size of a page."""
    usr = debian("bookworm", "amd64", "qemu-user-static", "libgcc-s1-arm64-cross") / "usr"
    qemu = [usr / "bin/qemu-aarch64-static", "-cpu", "neoverse-n1", "-p", str(page_bytes)]
    # With larger pages than the host's, QEMU fails to load the compiler's libgcc.
    if page_bytes > 4096:
        return [*qemu, "-L", usr / "aarch64-linux-gnu"]
    return [*qemu, *with_glibc_2_28("aarch64")]


def in_guest(processor: str, *command: Any) -> None:
    """Runs a command on x86-64 with Debian 11's kernel and glibc, or on aarch64 with pages of
    16 KiB. The guest has the files that the command names as a `Path`."""
    system, machine, console = {
        "x86_64": ("bullseye amd64 linux-image-cloud-amd64", "q35 -cpu max,-erms,-fsrm", "ttyS0"),
        "aarch64": ("trixie arm64 linux-image-arm64-16k", "virt -cpu neoverse-n1", "ttyAMA0"),
    }[processor]
    guest = debian(*system.split(), "busybox-static", "libgcc-s1")
    host = debian("trixie", "amd64", "qemu-system-x86", "qemu-system-arm", "busybox-static") / "usr"
    words = [f"/{word.name}" if isinstance(word, Path) else word for word in command]
    with tempfile.TemporaryDirectory() as folder:
        tree = Path(folder, "tree")
        (tree / "lib").mkdir(parents=True)
        (tree / "lib64").symlink_to("lib")
        for name in "ld-linux*", "libc", "libm", "libdl", "librt", "libpthread", "libgcc_s":
            shutil.copy(next(guest.glob(f"**/*-linux-gnu/{name}.so.?")), tree / "lib")
        for file in [next(guest.glob("**/bin/busybox")), *command]:
            if isinstance(file, Path):
                shutil.copy(file, tree)
        (tree / "init").write_text(f"""#!/busybox sh
            /busybox mkdir /proc /sys /tmp; /busybox mount -t proc proc /proc
            mount -t sysfs sys /sys; mount -t devtmpfs dev /dev; mkdir /dev/shm
            mount -t tmpfs tmp /tmp; ip link set lo up; uname -a
            {shlex.join(words)} && echo the command succeeded
            poweroff -f""")
        (tree / "init").chmod(0o755)
        run("sh", "-c", 'find . | "$0" cpio -o -H newc >../initrd', host / "bin/busybox", cwd=tree)
        said = run(
            *with_libraries(host / "lib/x86_64-linux-gnu"),
            host / f"bin/qemu-system-{processor}",
            *f"-M {machine} -smp 2 -m 4G -nodefaults -nographic -no-reboot -serial stdio".split(),
            *("-L", host / "share/qemu", "-L", host / "share/seabios"),
            *("-kernel", next(guest.glob("boot/vmlinuz-*")), "-initrd", f"{folder}/initrd"),
            *("-append", f"console={console} quiet panic=-1 mitigations=off tsc=reliable"),
            stdin=subprocess.DEVNULL,
        )
    assert "the command succeeded" in said
