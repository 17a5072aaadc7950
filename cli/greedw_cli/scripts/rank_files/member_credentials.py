"""Removes the credentials that a rank above 0 has stored in its machine's home directory.

Such a rank uses its machine's hidden entries. A call such as ``wandb.login`` would leave the user's
key in ``~/.netrc``, where later runs of other people find it. The rank's Python therefore records
each small hidden file before its first write, and the file returns to that state at the rank's end
if it then holds a credential.
"""

import io
import os
import posix
import stat
from contextlib import suppress
from pathlib import Path
from typing import Final

from greedw_cli.scripts.rank_files.homes import hidden_entry
from greedw_cli.scripts.rank_files.paths import status_of, version_of
from greedw_daemon.whole_runs.hidden_entries import (
    CREDENTIAL_DEPTH_MAX,
    SMALL_BYTES_MAX,
    holds_credential,
)
from greedw_p2p.errors import MalformedMessageError
from greedw_p2p.record import Record, pack, unpack

_DIRECTORY: Final = "earlier-settings"


class _EarlierFile(Record, frozen=True):
    """``content`` is None for a new file."""

    path: bytes
    content: bytes | None = None
    modified_ns: int = 0


def record_setting(path: str, scratch: Path) -> None:
    """Record a file that a process is about to write. This bypasses all hooks."""
    if not hidden_entry(path) or _inner(path).count(os.sep) >= CREDENTIAL_DEPTH_MAX:
        return
    earlier, status = _EarlierFile(os.fsencode(path)), status_of(path)
    if status and (status.st_size > SMALL_BYTES_MAX or not stat.S_ISREG(status.st_mode)):
        return
    with suppress(FileExistsError):
        posix.mkdir(scratch / _DIRECTORY, 0o700)
    with suppress(FileExistsError, PermissionError):
        if status:
            with io.FileIO(posix.open(path, os.O_RDONLY)) as file:
                earlier = _EarlierFile(earlier.path, file.readall(), status.st_mtime_ns)
        name = scratch / _DIRECTORY / version_of(path, None).hex()
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
        with io.FileIO(posix.open(name, flags, 0o600), "w") as record:
            record.write(pack(earlier))


def remove_credentials(scratch: Path) -> None:
    """Restore the recorded files that hold credentials, after the rank's processes have ended."""
    for record in scratch.glob(f"{_DIRECTORY}/*"):
        with suppress(OSError, MalformedMessageError):
            earlier = unpack(record.read_bytes(), _EarlierFile)
            record.unlink()
            _restore(earlier)


def _restore(earlier: _EarlierFile) -> None:
    given = os.fsdecode(earlier.path)
    path = Path(given).resolve()
    # Another rank of this machine may have restored an older state.
    is_written = path.stat().st_mtime_ns > earlier.modified_ns
    if not (is_written and holds_credential(str(path), _inner(given))):
        return
    if earlier.content is None:
        path.unlink()
    else:
        path.write_bytes(earlier.content)
        os.utime(path, ns=(earlier.modified_ns, earlier.modified_ns))


def _inner(path: str) -> str:
    return path.removeprefix(os.path.expanduser("~") + os.sep)
