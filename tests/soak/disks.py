"""A node's disk: ext4 in a loop-mounted file, which can hang, fill up and fail."""

from __future__ import annotations

import errno
import fcntl
import os
import struct
import subprocess
from pathlib import Path

DISK_BYTES = 768 << 20

# EXT4_IOC_SHUTDOWN, and its flag that drops whatever the journal has not committed.
_SHUTDOWN = 0x8004587D
_NO_LOG_FLUSH = 2


class Disk:
    """The file system at `path`. The kernel frees its loop device when it is unmounted."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._image = path.with_suffix(".img")
        self._filler = path / "filler"

    def create(self) -> None:
        self.path.mkdir()
        with self._image.open("wb") as image:
            image.truncate(DISK_BYTES)
        subprocess.run(["mkfs.ext4", "-q", "-m", "0", self._image], check=True)
        self._mount()

    def freeze(self) -> None:
        """Makes every write wait."""
        self._check_mounted()
        subprocess.run(["fsfreeze", "--freeze", self.path], check=True)

    def thaw(self) -> None:
        """Ends a freeze, if there is one. A process that waits for the disk cannot be killed."""
        if os.path.ismount(self.path):
            subprocess.run(["fsfreeze", "--unfreeze", self.path], capture_output=True, check=False)

    def fill(self) -> None:
        """Takes all free space. A further call takes what the node has freed since."""
        self._check_mounted()
        with self._filler.open("ab") as filler:
            for step in (64 << 20, 1 << 20, 4096):
                try:
                    while True:
                        end = os.fstat(filler.fileno()).st_size
                        os.posix_fallocate(filler.fileno(), end, step)
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise

    def make_room(self) -> None:
        self._filler.unlink()

    def fail(self) -> None:
        """Makes every read and write fail until `remount`."""
        self._check_mounted()
        folder = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.ioctl(folder, _SHUTDOWN, struct.pack("I", _NO_LOG_FLUSH))
        finally:
            os.close(folder)

    def remount(self) -> None:
        subprocess.run(["umount", self.path], check=True)
        self._mount()

    def remove(self) -> None:
        """Unmounts the disk, unless it was never mounted. The image stays."""
        subprocess.run(["umount", "--lazy", self.path], capture_output=True, check=False)

    def _mount(self) -> None:
        subprocess.run(["mount", "-o", "loop", self._image, self.path], check=True)

    def _check_mounted(self) -> None:
        # These faults would otherwise hit the file system that holds the folder.
        if not self.path.is_mount():
            raise RuntimeError(f"{self.path} is not mounted")
