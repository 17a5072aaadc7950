"""The directory in which a user watches a running attempt.

::

    view/command      the full command, without credentials
         output.log   both streams, without greedw's marks
         files/       the copy of the new and changed files in the project (``live_files``)
         outside/     the same for the paths outside the project

It is in the state directory, because the daemon must not wait for the project's disk. The delivery
keeps the first two files, and those that the user has added. Without a delivery, the view stays
until ``greedw clean``.
"""

import asyncio
import fcntl
import os
import re
import shutil
import struct
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, Final

from greedw_daemon.cluster.state_files import is_disk_full, read_file, write_file
from greedw_daemon.whole_runs.directories import (
    SentFiles,
    program_files,
    read_command,
    read_submission,
    size_of,
)
from greedw_daemon.whole_runs.origin.command_text import masked_line, runnable_line
from greedw_daemon.whole_runs.path_lists import PathList, WholeCommand
from greedw_p2p.cluster.whole_runs.records import Submission
from greedw_p2p.cluster.whole_runs.sent_run import SentRun
from greedw_p2p.compute.program_errors import shell_word
from greedw_p2p.compute.programs.marked_lines import MARK_START, without_marks
from greedw_p2p.compute.shipping.file_layout import is_within
from greedw_p2p.compute.shipping.launch import LaunchSettings
from greedw_p2p.config import secondary_prefix
from greedw_p2p.disk_limit import RECORD_BYTES_MAX, require_room
from greedw_p2p.errors import DataSetError
from greedw_p2p.limits import MIB

if TYPE_CHECKING:  # commands also use this module, and must not wait for the whole daemon's imports
    from greedw_daemon.whole_runs.context import WholeRunContext

_POSITION: Final = struct.Struct("<3Q")
"""The size of the log, and the bytes of each stream that it has."""

_READ_BYTES: Final = 4 * MIB
_CREDENTIALS_S: Final = 5.0
_TERMINAL_VARIABLES: Final = frozenset({"TERM", "NO_COLOR"})
_HIDDEN: Final = re.compile(r".*?/\.[^/]*")


async def create_view(run: SentRun, context: "WholeRunContext") -> None:
    """Create an attempt's view, unless it exists; raises OSError and GreedwError."""
    files = SentFiles.of(context.state_dir, run)
    if not files.command.exists():
        secrets = await known_secrets(run, context)
        command = await asyncio.to_thread(read_command, files.state_dir, run.order.submission)
        await asyncio.to_thread(_write_command, files, command, secrets)


async def record_restart(run: SentRun, context: "WholeRunContext") -> None:
    """Store the command that submits a run again; raises OSError and GreedwError."""
    files = SentFiles.of(context.state_dir, run)
    if not files.restart.exists():
        secrets = await known_secrets(run, context)
        text = await asyncio.to_thread(
            restart_command, files.state_dir, run.order.submission, secrets
        )
        await asyncio.to_thread(write_file, files.restart, os.fsencode(text))


async def known_secrets(run: SentRun, context: "WholeRunContext") -> dict[str, str]:
    """Return the variable for each of a run's credentials, if a daemon still has them."""
    with suppress(DataSetError, TimeoutError):
        async with asyncio.timeout(_CREDENTIALS_S):
            values = await context.programs.credentials.obtain(run.order.submission.command.digest)
        return {os.fsdecode(value): name for name, value in values.items()}
    return {}


def complete_view(files: SentFiles, command: WholeCommand) -> list[Path]:
    """Return the command, and the log if it fits; raises OSError and StateDirError. This blocks."""
    if not files.command.exists():
        _write_command(files, command, {})
    try:
        extend_output_log(files, partial(_require_room, files), is_final=True)
    except OSError as error:
        if not is_disk_full(error):
            raise
        return [files.command]
    return [files.command, files.log]


def complete_log(files: SentFiles, delivered: Path) -> None:
    """Add the output that has followed the results; raises OSError and StateDirError."""
    if delivered.exists() and files.log.exists():
        extend_output_log(files, partial(_require_room, files), is_final=True)
        with files.log.open("rb") as source, delivered.open("ab") as target:
            source.seek(size_of(delivered))  # the end, if both are one file
            shutil.copyfileobj(source, target)


def note_copies(files: SentFiles, paths: Iterable[str]) -> None:
    """Record the files that greedw is about to create in a view; raises OSError."""
    with files.copied.open("ab") as record:
        record.writelines(os.fsencode(os.path.relpath(one, files.view)) + b"\0" for one in paths)


def copies_in(files: SentFiles) -> set[str]:
    """Return the paths of ``note_copies``, relative to the view."""
    return set(map(os.fsdecode, (read_file(files.copied) or b"").split(b"\0")))


def move_users_files(files: SentFiles, target: Path) -> int:
    """Take the files that greedw has not created out of a view, and count all in the target."""
    copies = copies_in(files) | {files.command.name, files.log.name}
    for path in list(files.view.rglob("*")):
        name = path.relative_to(files.view)
        if (path.is_symlink() or not path.is_dir()) and str(name) not in copies:
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.move(path, target / name)
    return sum(not path.is_dir() for path in target.rglob("*"))


def extend_output_log(
    files: SentFiles, make_room: Callable[[int], None] = lambda _: None, *, is_final: bool = False
) -> None:
    """Append the streams' new bytes; raises OSError and GreedwError. This blocks."""
    with files.log.open("ab") as log:
        with suppress(OSError):  # the daemon and a command may both be here
            fcntl.flock(log, fcntl.LOCK_EX)
        stored = read_file(files.log_position) or b""
        recorded: list[int] = (
            list(_POSITION.unpack(stored)) if len(stored) == _POSITION.size else []
        )
        is_intact = recorded and recorded[0] <= size_of(files.log)  # unless the power has failed
        size, *offsets = recorded if is_intact else list[int]((0, 0, 0))
        if size_of(files.log) > size:
            log.truncate(size)
        for number, path in enumerate(files.outputs):
            while part := _next_part(path, offsets[number], is_final=is_final):
                make_room(len(part))
                size += _append(log, without_marks(part))
                offsets[number] += len(part)
                files.log_position.touch()
                with files.log_position.open("r+b") as position:
                    position.write(_POSITION.pack(size, *offsets))


def restart_command(
    state_dir: Path, submission: Submission, secrets: Mapping[str, str], host: str = ""
) -> str:
    """Return a shell command that submits a run again, by default for other hosts. This blocks."""
    command, project = read_submission(state_dir, submission)
    launch = LaunchSettings.read(program_files(state_dir, submission.command))
    on, options = _other_machines(command)
    if host:
        on = host if command.training is None else ",".join(command.training.machines)
        options = command.options
    words = ["greedw", "run", "--on", on, *(["--detach"] if command.is_detached else [])]
    for path in _extra_paths(command, project):
        words += "--with", path
    for name in sorted(launch.variables.keys() - _TERMINAL_VARIABLES - {*launch.credential_names}):
        words += "--env", f"{name}={os.fsdecode(launch.variables[name])}"
    for name in launch.credential_names:
        words += "--env", name
    words += *options, *_typed_words(command)
    return f"cd {shell_word(os.fsdecode(command.working))} && {runnable_line(words, secrets)}"


def _other_machines(command: WholeCommand) -> tuple[str, tuple[str, ...]]:
    """Return the value of ``--on`` without a run's host, and the options that still apply."""
    if (training := command.training) is None:
        return "any", command.options
    first, *others = training.machines
    others = [name for name in others if not name.startswith(secondary_prefix(first))]
    if training.ranks is not None:
        ranks = f"--ranks={training.ranks.ranks or 'all'}"  # the user's may name the host
        kept = (one for one in command.options if not one.startswith("--ranks="))
        return ",".join(others) or "NAME", (ranks, *kept)
    return (",".join(others), command.options) if others[1:] else (next(iter(others), "any"), ())


def _require_room(files: SentFiles, nbytes: int) -> None:
    require_room(files.path, nbytes if nbytes > RECORD_BYTES_MAX else 0)


def _write_command(files: SentFiles, command: WholeCommand, secrets: Mapping[str, str]) -> None:
    files.view.mkdir(parents=True, exist_ok=True)
    files.log.touch()
    write_file(files.command, os.fsencode(masked_line(_typed_words(command), secrets) + "\n"))


def _typed_words(command: WholeCommand) -> list[str]:
    """Return the command as its user has given it. Release 0.7.0 has stored less."""
    words = list(map(os.fsdecode, command.typed or command.words))
    is_option = command.is_python and words[:1] and words[0].startswith("-")
    return ["python", *words] if is_option else words


def _extra_paths(command: WholeCommand, project: PathList) -> list[str]:
    """Return the sent paths that may have needed ``--with``."""
    top = os.fsdecode(command.project)
    places = set(map(os.fsdecode, {*command.places.values()} - command.temporary_paths.keys()))
    dotted = (one for one in project.states if b"/." in one.path)
    inner = (one.name[len(top) :] for one in dotted if one.path.startswith(command.project))
    hidden = {
        top + found[0] for name in inner if name[:1] == "/" and (found := _HIDDEN.match(name))
    }
    given = set(map(os.fsdecode, command.given))
    return sorted({one for one in places if not is_within(one, top)} | hidden | given)


def _next_part(path: Path, offset: int, *, is_final: bool) -> bytes:
    """Return the next bytes of a stream. An incomplete marked line waits for its end."""
    if size_of(path) <= offset:
        return b""
    with path.open("rb") as stream:
        stream.seek(offset)
        part = stream.read(_READ_BYTES)
    if is_final and len(part) < _READ_BYTES:
        return part
    start = part.find(MARK_START, part.rfind(b"\n") + 1)
    if start < 0:
        start = part.rfind(MARK_START[:1])
    is_mark = start >= 0 and MARK_START.startswith(part[start : start + len(MARK_START)])
    return part[:start] if is_mark and len(part) - start < _READ_BYTES else part


def _append(log: BinaryIO, content: bytes) -> int:
    log.write(content)
    log.flush()
    return len(content)
