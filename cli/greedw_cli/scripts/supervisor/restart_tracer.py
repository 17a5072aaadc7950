"""The process that protects earlier files from a restarted command, until its training call.

After a saved step, Python processes have an overlay, and the tracer covers all other programs. It
restores the earlier files at the training call, because the training continues with them.

A training that starts from its beginning must find the files as its set-up leaves them. The tracer
then covers Python too, and the supervisor restores the earlier files when the command has ended.
"""

import json
import os
import select
import signal
import subprocess
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn

from greedw_cli.scripts.removed_files import ChangeJournal, restore_earlier_files
from greedw_daemon.runs.tracer_pipe import TRACER_PIPE, end_tracing
from greedw_daemon.system.file_tracing import FileTracer, allow_tracer
from greedw_daemon.system.nvidia import load_cuda_module
from greedw_p2p.compute.interception.caches import cache_directories
from greedw_p2p.compute.interception.overlay import RestartOverlay
from greedw_p2p.compute.programs.marked_lines import write_message
from greedw_p2p.compute.shipping.file_access import is_library_path
from greedw_p2p.compute.shipping.file_layout import is_below
from greedw_p2p.compute.shipping.hosted_scripts import script_machine
from greedw_p2p.errors import Exit

_PROCEED: Final = b"1"


class RestartTracer:
    """The supervisor's side of the tracer."""

    def __init__(self, execution: Path, words: Sequence[str], *, has_saved_step: bool) -> None:
        """Start the tracer for a command; raises OSError."""
        self._execution = execution
        self._settings = [list(words), has_saved_step]
        restore_earlier_files(execution.parent)  # the machine may have failed during a restart
        load_cuda_module()  # a traced script could not start the setuid program for that
        os.mkfifo(execution / TRACER_PIPE, 0o600)
        self._process = subprocess.Popen(  # noqa: S603 - this module
            [sys.executable, "-P", "-m", __name__, str(execution)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
            start_new_session=True,  # it must outlast a stop, to restore the files
        )

    def enter(self) -> None:
        """Wait until the tracer has attached, in the command's process before its ``exec``."""
        tracer = self._process
        assert tracer.stdin is not None, "it is a pipe"
        assert tracer.stdout is not None, "it is a pipe"
        allow_tracer(tracer.pid)
        tracer.stdin.write(json.dumps([os.getpid(), *self._settings]).encode() + b"\n")
        if tracer.stdout.read(1) != _PROCEED:
            os._exit(Exit.FAILED)

    def finish(self) -> None:
        """Restore the remaining files, after the command has ended."""
        end_tracing(self._execution)
        self._process.communicate()
        restore_earlier_files(self._execution.parent)


class _Tracing:
    """The tracer's process. One thread traces, and the main thread waits for the end."""

    def __init__(self, execution: Path, *, has_saved_step: bool) -> None:
        self._run = execution.parent
        self._has_saved_step = has_saved_step
        self._pipe = os.open(execution / TRACER_PIPE, os.O_RDWR)
        self._overlay = RestartOverlay.of_execution(execution)
        self._caches = set(cache_directories([os.curdir]).managed)
        self._journal = ChangeJournal(self._run, self._is_protected)
        self._tracer = FileTracer(self._journal, self._overlay.state_file)
        self._lock = threading.Lock()

    def run(self, command: int, words: Sequence[str]) -> NoReturn:
        threading.Thread(target=self._trace, args=(command, words), daemon=True).start()
        select.select([self._pipe, sys.stdin], [], [])  # the input ends with the supervisor
        with self._lock:  # the traced programs now wait at their next call
            if self._has_saved_step:
                restore_earlier_files(self._run, self._journal.own_files())
                for path in self._journal.own_files():
                    self._overlay.apply_replacement(path)
            os._exit(0)

    def _is_protected(self, path: str) -> bool:
        # Old files among those of an upgraded package would break it.
        is_library = is_library_path(path) or "/__pycache__" in path or is_below(path, self._caches)
        return not is_library and self._overlay.is_foreign(path)

    def _trace(self, command: int, words: Sequence[str]) -> None:
        try:
            self._tracer.attach(command)
        except OSError as error:
            _continue_untraced(words, error)
        else:
            os.write(1, _PROCEED)
            self._follow()
        finally:
            os.write(self._pipe, b"\n")

    def _follow(self) -> None:
        try:
            while event := self._tracer.wait():
                with self._lock:
                    self._tracer.handle(*event)
        except OSError as error:
            write_message(
                f"error: the restart is stopped, because it would change a file that greedw cannot "
                f"save in {self._run}: {error}. Free some space or move that file, and resume again"
            )
        finally:
            self._tracer.kill()  # no process is left, unless the protection has failed


def _continue_untraced(words: Sequence[str], error: OSError) -> None:
    """Permit only a command whose shell scripts do nothing but prepare and start one program."""
    from greedw_cli.scripts.rank_start import shell_stages  # noqa: PLC0415 - rarely needed
    from greedw_p2p.compute.shipping.command_imports import CommandImports  # noqa: PLC0415

    text = (
        "greedw cannot undo a restarted command's changes to earlier files, because ptrace fails "
        f"on {script_machine()} ({error.strerror})"
    )
    with suppress(OSError):
        if shell_stages.shell_use(CommandImports(words, ())) is shell_stages.ShellUse.WRAPPER:
            write_message(f"warning: {text}")
            os.write(1, _PROCEED)
            return
    write_message(f"error: {text}. Reduce the shell script to its training, and resume again")


def _main() -> None:
    # The supervisor and Slurm signal all processes of a run.
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    if line := sys.stdin.readline():
        command, words, has_saved_step = json.loads(line)
        _Tracing(Path(sys.argv[1]), has_saved_step=has_saved_step).run(command, words)


if __name__ == "__main__":
    _main()
