"""Updates a file of a mirror in place, so that its open descriptors and locks stay valid."""

import os
from pathlib import Path

from greedw_p2p.limits import MIB


def update_in_place(local: str, content: Path, start: int, known_size: int) -> int:
    """Write new content from an offset on, and return the size at which it ends.

    The rank's processes may append at any time. Their bytes after ``known_size`` are kept, and
    follow the new content.
    """
    size, added = start + content.stat().st_size, bytearray()
    with open(local, "r+b", buffering=0) as file, open(local, "ab", buffering=0) as appender:
        # Only appending makes room without a race. Each gap holds the bytes of another process.
        end, missing = known_size, size - known_size
        while missing > 0:
            missing -= (nbytes := appender.write(bytes(min(missing, MIB))))
            added += os.pread(file.fileno(), max(appender.tell() - nbytes - end, 0), end)
            end = appender.tell()
        if size < known_size:
            file.seek(known_size)
            added += file.readall()
            file.truncate(size + len(added))
    with open(local, "r+b") as file, content.open("rb") as source:
        file.seek(start)
        while part := source.read(MIB):
            file.write(part)
        file.write(added)
    return size
