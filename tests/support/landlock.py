"""Finds Landlock, and hides it from a process as an old kernel or a container does."""

import ctypes

import pytest

needs_landlock = pytest.mark.skipif(
    ctypes.CDLL(None).syscall(444, 0, 0, 1) < 2, reason="the kernel has no Landlock"
)

HIDE_LANDLOCK = """
import ctypes, errno, struct
_rules = [(0x20, 0, 0, 0), (0x15, 0, 1, 444), (6, 0, 0, 0x50000 | errno.ENOSYS), (6, 0, 0, 0x7FFF0000)]
_filter = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *one) for one in _rules))
_prctl = ctypes.CDLL(None).prctl
assert _prctl(38, *map(ctypes.c_ulong, (1, 0, 0, 0))) == 0
assert _prctl(22, ctypes.c_ulong(2), struct.pack("HP", len(_rules), ctypes.addressof(_filter))) == 0
"""  # noqa: E501
"""Code that installs a seccomp filter, with which ``landlock_create_ruleset`` does not exist."""
