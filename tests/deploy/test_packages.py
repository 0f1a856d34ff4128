"""The tarball and the Debian package. They are installed into overlays, not into this host."""

from __future__ import annotations

import pathlib
import re

import pytest
from support import MNEME, ROOT, run

CHECKS = """
mneme --version
echo 'int main(void) { return !mneme_version(); }' >/run/user.c
pcfiledir=$(find "$prefix"/lib -maxdepth 3 -path '*/pkgconfig/mneme.pc' -printf %h)
eval "$(grep '^[a-z]*dir=' "$pcfiledir"/mneme.pc)"
cc -include "$includedir"/mneme.h /run/user.c "$libdir"/libmneme.so -o /run/user
/run/user
systemd-analyze verify "$prefix"/lib/systemd/system/mneme-{meta,server}.service 2>&1
systemd-analyze verify "$prefix"/lib/systemd/system/mneme-backup.{service,timer} 2>&1
grep -q "^ExecStart=$prefix/bin/mneme " "$prefix"/lib/systemd/system/mneme-server.service
grep -q "Apache Arrow" "$prefix"/share/doc/mneme/THIRD-PARTY-NOTICES
zgrep -q "optimizer" "$prefix"/share/man/man1/mneme-table-create.1.gz
source "$prefix"/share/bash-completion/completions/mneme
COMP_WORDS=(mneme table desc) COMP_CWORD=2
_mneme mneme desc table
echo "${COMPREPLY[@]}"
"""


@pytest.fixture(scope="module")
def packages(tmp_path_factory: pytest.TempPathFactory) -> pathlib.Path:
    folder = tmp_path_factory.mktemp("packages")
    run(ROOT / "scripts/make_packages", MNEME, folder)
    return folder


def in_overlays(folder: pathlib.Path, script: str) -> list[str]:
    """The lines that a script prints. What it writes to the system's directories goes to memory."""
    overlays = f"""
    mount -t tmpfs none /run
    mount -t tmpfs none {folder}
    for top in etc usr var; do
        mkdir {folder}/$top {folder}/$top.work
        layers=lowerdir=/$top,upperdir={folder}/$top,workdir={folder}/$top.work
        mount -t overlay none -o $layers /$top
    done
    PATH=/usr/local/bin:/usr/bin:/usr/sbin
    """
    return run("unshare", "--mount", "bash", "-ec", overlays + script).splitlines()


def test_the_deb_installs_and_leaves_the_data(
    packages: pathlib.Path, tmp_path: pathlib.Path
) -> None:
    # Images of Debian often tell dpkg to leave documentation out.
    install = f"dpkg --path-include='*' --install {packages}/*.deb >&2\n"
    end = """
    ls /usr/share/doc/libmneme{0,-dev}/THIRD-PARTY-NOTICES >&2
    touch /var/lib/mneme/rows
    dpkg --purge mneme >&2
    test ! -e /usr/bin/mneme -a -e /var/lib/mneme/rows
    stat --format '%U %a' /var/lib/mneme
    """
    lines = in_overlays(tmp_path, f"prefix=/usr\n{2 * install}{CHECKS}{end}")
    assert lines == [run(MNEME, "--version").strip(), "describe", "mneme 700"]


def test_the_documented_drop_in_applies_to_the_unit(tmp_path: pathlib.Path) -> None:
    page = (ROOT / "docs/deployment.md").read_text()
    [block] = re.findall(r"^sudo mkdir -p /etc/systemd.*?^END$", page, re.M | re.S)
    script = f"""
    ln -sf {MNEME} /usr/local/bin/mneme
    cp {ROOT}/deploy/mneme-server.service /etc/systemd/system
    {block.replace("sudo ", "")}
    SYSTEMD_LOG_LEVEL=debug systemd-analyze verify mneme-server.service 2>/dev/null
    """
    settings = {line.strip() for line in in_overlays(tmp_path, script)}
    assert {"ReadWritePaths: -/mnt/backups", "RuntimeDirectory: mneme"} <= settings


def test_the_tarball_unpacks_into_usr_local(packages: pathlib.Path, tmp_path: pathlib.Path) -> None:
    unpack = f"tar -xf {packages}/*.tar.gz -C /usr/local --strip-components 1 --no-overwrite-dir\n"
    unpack += "test -f /usr/local/share/doc/mneme/examples/c/engram.cpp\n"
    lines = in_overlays(tmp_path, f"prefix=/usr/local\n{unpack}ldconfig\n{CHECKS}")
    assert lines == [run(MNEME, "--version").strip(), "describe"]
