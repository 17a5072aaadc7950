"""The turns of several processes on one emulated GPU.

A file holds the time at which the GPU's last reserved pass ends. No lock is held during a pass,
because a rank that waits for a collective would then block the other ranks of its GPU.
"""

import fcntl


def reserve(path, now_s, pass_s):
    """Reserve the GPU for a pass, and return the seconds until that pass starts."""
    with open(path, "a+", encoding="ascii") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.seek(0)
        start_s = max(float(file.read() or 0), now_s)
        file.truncate(0)
        file.write(str(start_s + pass_s))
    return start_s - now_s
