"""How pip builds the package: with maturin, once it is sure of Linux and the Rust toolchain.

Otherwise pip would end in a page of another tool's output, or try to fetch a toolchain by itself.
"""

import os
import pathlib
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile

os.environ.setdefault("MATURIN_NO_INSTALL_RUST", "1")

ROOT = pathlib.Path(__file__).resolve().parents[2]


def _check_host() -> None:
    if sys.platform != "linux":
        raise SystemExit(
            f"mneme: this package runs only on Linux, not on {sys.platform}: "
            "install it in a Linux container, a virtual machine or WSL 2"
        )
    manifest = ROOT / "Cargo.toml"
    if not manifest.is_file():
        raise SystemExit(
            "mneme: build from a checkout of the whole repository: pip install ./python"
        )
    wanted = re.search(r'rust-version = "(\d+)\.(\d+)"', manifest.read_text())
    assert wanted is not None, "the workspace states its Rust version"
    need = f"Rust {wanted[1]}.{wanted[2]} or later (cargo and rustc) on PATH"
    if shutil.which("cargo") is None or shutil.which("rustc") is None:
        raise SystemExit(f"mneme: building this package needs {need}; pip does not install it")
    said = subprocess.run(["rustc", "--version"], capture_output=True, text=True, check=True).stdout
    found = re.match(r"rustc (\d+)\.(\d+)", said)
    if found and tuple(map(int, found.groups())) < tuple(map(int, wanted.groups())):
        raise SystemExit(f"mneme: building this package needs {need}; found {said.strip()}")


def get_requires_for_build_wheel(config_settings=None):
    _check_host()
    return []


get_requires_for_build_editable = get_requires_for_build_sdist = get_requires_for_build_wheel


def build_wheel(wheel_directory, config_settings=None, metadata_directory=None):
    import maturin

    name = maturin.build_wheel(wheel_directory, config_settings, metadata_directory)
    notices = pathlib.Path(__file__).with_name("notices.py")
    wheel = pathlib.Path(wheel_directory, name)
    subprocess.run([sys.executable, notices, wheel], check=True)
    return name


def prepare_metadata_for_build_wheel(metadata_directory, config_settings=None):
    import maturin

    return maturin.prepare_metadata_for_build_wheel(metadata_directory, config_settings)


def build_editable(wheel_directory, config_settings=None, metadata_directory=None):
    import maturin

    return maturin.build_editable(wheel_directory, config_settings, metadata_directory)


def _sources_only(member):
    built = pathlib.PurePath(member.name).name in ("target", "dist", "__pycache__")
    return None if built or "/." in member.name or member.name.endswith(".so") else member


def build_sdist(sdist_directory, config_settings=None):
    """The whole workspace. maturin would leave members out, and the lock file would not fit."""
    members = re.search(r"members = \[(.*?)\]", (ROOT / "Cargo.toml").read_text(), re.DOTALL)
    folders = sorted(set(re.findall(r'"([^"/]+)[^"]*"', members[1])))  # only the top ones
    sources = [*folders, "Cargo.toml", "Cargo.lock", "LICENSE"]
    # pyproject.toml stands at the top of an sdist: its paths start one folder higher.
    paths = r'^((?:backend-path|readme|manifest-path|python-source) = \[?")'
    project = (ROOT / "python/pyproject.toml").read_text()
    with tempfile.TemporaryDirectory() as made:
        info = pathlib.Path(made, prepare_metadata_for_build_wheel(made, config_settings))
        moved = pathlib.Path(made, "pyproject.toml")
        moved.write_text(re.sub(paths, r"\1python/", project, flags=re.MULTILINE))
        name = f"{info.stem}.tar.gz"
        with tarfile.open(pathlib.Path(sdist_directory, name), "w:gz") as archive:
            archive.add(info / "METADATA", f"{info.stem}/PKG-INFO")
            for path in [moved, *(ROOT / source for source in sources)]:
                archive.add(path, f"{info.stem}/{path.name}", filter=_sources_only)
    return name
