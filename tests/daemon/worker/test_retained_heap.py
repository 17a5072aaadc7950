"""A worker's heap keeps the pages of freed activations, up to a limit."""

import platform
import subprocess
import sys

import pytest

SCRIPT = """
import mmap, pathlib, sys
from greedw_daemon.system.system_calls import retain_heap

def resident_mib():
    return int(pathlib.Path("/proc/self/statm").read_text().split()[1]) * mmap.PAGESIZE >> 20

retain_heap(int(sys.argv[1]) << 20)
activations = [b"x" * size for size in [8 << 20] * 10]
before = resident_mib()
del activations
print(before - resident_mib())
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="the setting belongs to glibc")
@pytest.mark.parametrize(("limit_mib", "is_released"), [(256, False), (8, True)])
def test_freed_memory_is_released_only_above_the_limit(limit_mib, is_released):
    command = [sys.executable, "-c", SCRIPT, str(limit_mib)]
    released_mib = int(subprocess.check_output(command, timeout=60))
    assert (released_mib > 40) == is_released
