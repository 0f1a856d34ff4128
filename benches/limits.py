"""Cgroups that enforce a limit of memory."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from needs import own_memory_cgroup


def join(group: Path) -> None:
    (group / "cgroup.procs").write_text(str(os.getpid()))


class Limits:
    """Memory cgroups below this process's own. They are removed when `stack` is closed."""

    def __init__(self, stack: ExitStack, mib: int, *names: str) -> None:
        self.parent, is_v2 = own_memory_cgroup()
        self.home = self.parent

        def make(name: str) -> Path:
            group = self.parent / f"mneme-bench-{os.getpid()}-{name}"
            group.mkdir()
            stack.callback(group.rmdir)
            return group

        control = self.parent / "cgroup.subtree_control"
        if is_v2 and "memory" not in control.read_text():
            # Only a group without processes can give its children a controller.
            self.home = make("driver")
            join(self.home)
            stack.callback(join, self.parent)
            control.write_text("+memory")
            stack.callback(control.write_text, "-memory")
        self.groups = {name: make(name) for name in names}
        for group in self.groups.values():
            (group / ("memory.max" if is_v2 else "memory.limit_in_bytes")).write_text(f"{mib}M")

    @contextmanager
    def inside(self, name: str) -> Iterator[None]:
        """Processes that are started meanwhile stay in the group `name`."""
        join(self.groups[name])
        try:
            yield
        finally:
            join(self.home)
