"""Limits the directories that a process can change, with Linux's unprivileged Landlock."""

import ctypes
import os
import stat
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

SYSTEM_DIRECTORIES: Final = ("/dev", "/proc", "/sys")
"""Directories whose entries are interfaces of the kernel, or shared memory."""

_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 444, 445, 446  # on all architectures
_GET_VERSION: Final = 1
_PATH_BENEATH: Final = 1
_PR_SET_NO_NEW_PRIVS: Final = 38

_CHANGES: Final = 0b1_1111_1111_0010
"""Writing to a file; removing and creating an entry of any type."""

_WRITE_FILE: Final = 1 << 1
_MOVE: Final = 1 << 13
"""Version 1, in Linux 5.13 to 5.18, lacks this right, and denies all moves between directories."""

_TRUNCATE: Final = 1 << 14


def limit_writes(paths: Iterable[str]) -> bool:
    """Deny changes outside some files and directories to this thread, and to all that it starts.

    Files that are open stay writable, and so do all permissions and timestamps.

    Returns:
        False if the kernel lacks Landlock, or a sandbox forbids it.
    """
    libc = ctypes.CDLL(None, use_errno=True)

    def call(number: int, *arguments: int | bytes) -> int:
        values = (ctypes.c_long(one) if isinstance(one, int) else one for one in arguments)
        return int(libc.syscall(ctypes.c_long(number), *values))

    if (version := call(_CREATE_RULESET, 0, 0, _GET_VERSION)) < 1:
        return False
    move = _MOVE if version >= 2 else 0
    truncate = _TRUNCATE if version >= 3 else 0
    rights = bytes(ctypes.c_uint64(_CHANGES | move | truncate))
    file_rights = bytes(ctypes.c_uint64(_WRITE_FILE | truncate))
    if (ruleset := call(_CREATE_RULESET, rights, len(rights), 0)) < 0:
        return False
    try:
        for path in paths:
            with suppress(OSError):
                descriptor = os.open(path, os.O_PATH)
                given = rights if stat.S_ISDIR(os.fstat(descriptor).st_mode) else file_rights
                call(_ADD_RULE, ruleset, _PATH_BENEATH, given + bytes(ctypes.c_int(descriptor)), 0)
                os.close(descriptor)
        libc.prctl(_PR_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0)))
        return call(_RESTRICT_SELF, ruleset, 0) == 0
    finally:
        os.close(ruleset)
