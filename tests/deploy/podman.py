"""podman, with a storage and a configuration that only the tests' mount namespace has."""

from __future__ import annotations

import contextlib
import os
import pathlib
import re
import resource
import shutil
from typing import Any

from support import MNEME, ROOT, run

FILES = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
# crun refuses hosts that have both versions of cgroups. podman's own limits may be above root's.
CONFIGURATION = f"""
[containers]
default_ulimits = ["nofile={FILES}:{FILES}", "nproc=4096:4096"]
log_driver = "k8s-file"
[network]
network_backend = "netavark"
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
lock_type = "file"
"""


class Podman(contextlib.ExitStack):
    """Builds `image` from the Containerfile, with the binary in the place of its first stage."""

    def __init__(self, folder: pathlib.Path) -> None:
        super().__init__()
        self.folder = folder
        for name, place in ("storage", "/var/lib/containers"), ("etc", "/etc/containers"):
            (folder / name).mkdir()
            pathlib.Path(place).mkdir(exist_ok=True)
            run("mount", "--bind", folder / name, place)
        (folder / "etc/containers.conf").write_text(CONFIGURATION)
        (folder / "etc/storage.conf").write_text(
            '[storage]\ndriver = "overlay"\ngraphroot = "/var/lib/containers/storage"\n'
            'runroot = "/run/containers/storage"\n'
        )
        (folder / "etc/policy.json").write_text('{"default": [{"type": "insecureAcceptAnything"}]}')
        self.callback(run, "podman", "rmi", "--all", "--force")

        file = ROOT / "deploy/Containerfile"
        [self.base] = re.findall(r"^FROM (debian:\S+)$", file.read_text(), re.M)
        run("podman", "import", os.environ["BASE_IMAGE"], f"docker.io/library/{self.base}")
        binaries = folder / "binaries" / run("dpkg", "--print-architecture").strip()
        run("install", "-Ds", MNEME, binaries / "bin/mneme")
        run("install", "-Dm644", "-t", binaries / "share/doc/mneme", os.environ["NOTICES"])
        self.image = f"mneme:{run(MNEME, '--version').split()[1]}"
        self._build(self.image, "-f", file, f"--build-context=binaries={binaries.parent}", ROOT)

    def derive(self, image: str, text: str, *files: Any) -> None:
        """Builds another image from the text of a Containerfile, which may copy `files`."""
        (context := self.folder / image.replace("/", "-").replace(":", "-")).mkdir()
        for file in files:
            shutil.copy(file, context)
        (context / "Containerfile").write_text(text)
        self._build(image, context)

    def _build(self, image: str, *arguments: Any) -> None:
        build = ["podman", "build", "--pull-never", "--network=host", "--tag", image]
        run("nsenter", "--net=/run/netns/host", *build, *arguments)
