"""Runs a command under a seccomp filter that refuses what Linux 4.18 lacks, and the named calls.

usage: sandbox.py [CALL=ERRNO...] -- COMMAND...
"""

from __future__ import annotations

import ctypes
import errno
import os
import platform
import struct
import sys

# The numbers on x86-64 and on aarch64.
CALLS = {
    "fallocate": (285, 47),
    "fcntl": (72, 25),
    "flock": (73, 32),
    "getrandom": (318, 278),
    "getsockopt": (55, 209),
    "madvise": (28, 233),
    "memfd_create": (319, 279),
    "preadv2": (327, 286),
    "prctl": (157, 167),
    "pwritev2": (328, 287),
    "recvmmsg": (299, 243),
    "setsockopt": (54, 208),
    "statfs": (137, 43),
}
NUMBER = {call: both[platform.machine() == "aarch64"] for call, both in CALLS.items()}
LOAD, IS, FROM, RETURN = 0x20, 0x15, 0x35, 0x06
REFUSE, ALLOW = 0x50000, 0x7FFF0000
Step = tuple[int, int, int, int]


def refuse(error: int, call: str, *arguments: tuple[int, int, int]) -> list[Step]:
    """Refuses a call if all these arguments match: each is a position, IS or FROM, and a value."""
    steps = [(RETURN, 0, 0, REFUSE | error)]
    for position, test, value in arguments:
        steps = [(LOAD, 0, 0, 16 + 8 * position), (test, 0, len(steps), value), *steps]
    return [(LOAD, 0, 0, 0), (IS, 0, len(steps), NUMBER[call]), *steps]


def newer_than_4_18() -> list[Step]:
    """All later calls, and the later flags and options of the calls for memory, I/O and sockets."""
    steps = [(LOAD, 0, 0, 0), (FROM, 0, 1, 335), (RETURN, 0, 0, REFUSE | errno.ENOSYS)]
    steps += refuse(errno.EINVAL, "madvise", (2, FROM, 20))  # MADV_COLD
    steps += refuse(errno.EINVAL, "memfd_create", (1, FROM, 8))  # MFD_NOEXEC_SEAL
    steps += refuse(errno.EINVAL, "fcntl", (1, IS, 1033), (2, FROM, 16))  # F_SEAL_FUTURE_WRITE
    steps += refuse(errno.EINVAL, "prctl", (0, FROM, 54))  # PR_PAC_RESET_KEYS
    steps += refuse(errno.EINVAL, "getrandom", (2, FROM, 4))  # GRND_INSECURE
    steps += refuse(errno.EOPNOTSUPP, "fallocate", (1, FROM, 128))  # FALLOC_FL_WRITE_ZEROES
    for call in "preadv2", "pwritev2":
        steps += refuse(errno.EOPNOTSUPP, call, (5, FROM, 32))  # RWF_NOAPPEND
    for call in "getsockopt", "setsockopt":
        # IP_LOCAL_PORT_RANGE, SO_TXTIME, TCP_TX_DELAY, UDP_GRO
        for level, option in (0, 51), (1, 61), (6, 37), (17, 104):
            steps += refuse(errno.ENOPROTOOPT, call, (1, IS, level), (2, FROM, option))
    return steps


def install(steps: list[Step]) -> None:
    no_new_privileges, set_seccomp, filter_mode = 38, 22, 2
    steps = [*steps, (RETURN, 0, 0, ALLOW)]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
    program = struct.pack("HP", len(steps), ctypes.addressof(code))
    prctl, word = ctypes.CDLL(None).prctl, ctypes.c_ulong
    assert prctl(no_new_privileges, word(1), word(0), word(0), word(0)) == 0
    assert prctl(set_seccomp, word(filter_mode), program) == 0


if __name__ == "__main__":
    end = sys.argv.index("--")
    install(newer_than_4_18())
    for name, code_name in (word.split("=") for word in sys.argv[1:end]):
        install(refuse(getattr(errno, code_name), name))
    os.execvp(sys.argv[end + 1], sys.argv[end + 1 :])
