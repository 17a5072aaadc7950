"""Restores the earlier files that ``rm`` removes during a restart's set-up, as in a shell launcher.

No overlay applies to a shell, whose next commands must find the files gone. A wrapper of ``rm``
therefore saves them in the run's directory, where they also outlast a crash.
"""

import filecmp
import itertools
import os
import shlex
import shutil
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from greedw_p2p.disk_limit import require_room
from greedw_p2p.interception.overlay import may_be_result
from greedw_p2p.programs.marked_lines import write_message

_SAVED: Final = "removed-files"
_MARKER: Final = "saves-removals"
"""Exists in an execution's directory until the set-up ends. Its time is that of the restart."""


def wrap_rm(execution: Path) -> None:
    """Add the wrapper to the programs of an execution; raises OSError."""
    if not (program := shutil.which("rm")):
        return
    marker = execution / _MARKER
    marker.touch()
    save = shlex.join([sys.executable, "-E", "-P", "-m", __name__, str(execution)])
    source = (
        "#!/bin/sh\n"
        f'if [ -e {shlex.quote(str(marker))} ]; then {save} "$@" || exit; fi\n'
        f'exec {shlex.quote(program)} "$@"\n'
    )
    wrapper = execution / "bin" / "rm"
    wrapper.write_bytes(os.fsencode(source))
    wrapper.chmod(0o700)


def restore_removed(execution: Path) -> list[str]:
    """End the saving, move back the files that are still missing, and return their paths."""
    (execution / _MARKER).unlink(missing_ok=True)
    saved = execution.parent / _SAVED
    restored: list[str] = []
    for copy in _files_in(saved):
        path = os.sep / copy.relative_to(saved)
        try:
            if not os.path.lexists(path):
                _link_or_copy(copy, path)
                restored.append(str(path))
            elif not _are_equal(copy, path):
                _keep_beside(copy, path)
            copy.unlink()
        except OSError as error:
            sys.stderr.write(f"warning: {path} cannot be restored from {copy}: {error.strerror}\n")
    return restored


def _are_equal(one: Path, other: Path) -> bool:
    if one.is_symlink() or other.is_symlink():
        return one.is_symlink() and other.is_symlink() and one.readlink() == other.readlink()
    return one.samefile(other) or filecmp.cmp(one, other, shallow=False)


def _keep_beside(copy: Path, path: Path) -> None:
    """Keep an earlier file under another name, because the script may have the new one open."""
    names = (Path(f"{path}.before-restart-{number}") for number in itertools.count(1))
    target = next(itertools.filterfalse(os.path.lexists, names))
    _link_or_copy(copy, target)
    write_message(f"warning: the restart has written {path} again. The earlier file is {target}")


def _save(execution: Path, words: Sequence[str]) -> None:
    restart_ns = (execution / _MARKER).stat().st_mtime_ns
    for word in filter(os.path.lexists, words):
        parent, name = os.path.split(word)
        for path in _files_in(Path(os.path.abspath(Path(parent).resolve() / name))):
            copy = execution.parent / _SAVED / path.relative_to(os.sep)
            # A later file is probably the launcher's temporary one.
            if path.lstat().st_mtime_ns < restart_ns and not os.path.lexists(copy):
                _link_or_copy(path, copy)


def _files_in(path: Path) -> Iterator[Path]:
    if path.is_dir() and not path.is_symlink():
        for entry in sorted(path.iterdir()):
            yield from _files_in(entry)
    elif may_be_result(str(path)):
        yield path


def _link_or_copy(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    try:
        os.link(source, target, follow_symlinks=False)
    except OSError:  # another file system
        require_room(target, source.lstat().st_size)
        partial = target.with_name(".greedw-partial")
        try:
            shutil.copy2(source, partial, follow_symlinks=False)
            partial.replace(target)
        finally:
            partial.unlink(missing_ok=True)


if __name__ == "__main__":
    try:
        _save(Path(sys.argv[1]), sys.argv[2:])
    except OSError as failure:
        sys.exit(f"error: rm is skipped, because greedw cannot save the earlier files: {failure}")
