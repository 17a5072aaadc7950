"""System calls that the standard library provides only if built against a recent glibc.

conda-forge and older standalone Python builds lack them. The kernel has had them since Linux 5.3.
"""

import ctypes
import os
from typing import Final

MFD_CLOEXEC: Final = 0x1
MFD_ALLOW_SEALING: Final = 0x2
F_ADD_SEALS: Final = 1033
F_SEAL_SEAL: Final = 0x1
F_SEAL_SHRINK: Final = 0x2
F_SEAL_GROW: Final = 0x4

_MEMFD_CREATE: Final = {"x86_64": 319, "aarch64": 279}
_PIDFD_OPEN: Final = {"x86_64": 434, "aarch64": 434}


def memfd_create(name: str, flags: int) -> int:
    """Return the descriptor of a new, empty anonymous file.

    Raises:
        OSError: the host is out of descriptors or memory, or a sandbox forbids the call.
    """
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name, flags)
    return _call(_MEMFD_CREATE, ctypes.c_char_p(name.encode()), ctypes.c_uint(flags))


def pidfd_open(process: int) -> int:
    """Return a descriptor that becomes readable when the process exits.

    Raises:
        OSError: the process does not exist, no descriptor is left, or a sandbox forbids the call.
    """
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(process)
    return _call(_PIDFD_OPEN, ctypes.c_int(process), ctypes.c_uint(0))


def _call(numbers: dict[str, int], *arguments: object) -> int:
    """Make a system call that returns a descriptor; raise OSError from errno on failure."""
    number = numbers.get(os.uname().machine, -1)  # -1 fails with ENOSYS
    result = int(ctypes.CDLL(None, use_errno=True).syscall(ctypes.c_long(number), *arguments))
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result
