"""The command line `mneme`: the script that comes with the package, and `python -m mneme`."""

from __future__ import annotations

import os
import signal
import sys

from mneme import _mneme


def main() -> None:
    """Runs the command line and ends the process with its exit code."""
    # The command handles Ctrl-C itself. Python's handler would only set a flag.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    code = _mneme.run(["mneme", *sys.argv[1:]])
    # Python has nothing to clean up, and the threads of a stopped cluster may linger.
    os._exit(code)
