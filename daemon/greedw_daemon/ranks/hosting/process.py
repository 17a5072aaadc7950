"""The process of a rank other than rank 0."""

import asyncio
import contextlib
import os
import signal
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Final

import msgspec

from greedw_daemon.ranks.protocol import RankSettings
from greedw_daemon.system.gpus import isolate_gpu
from greedw_daemon.worker.hosting.masking import CredentialMask
from greedw_daemon.worker.hosting.output import WorkerOutput
from greedw_daemon.worker.hosting.process import ProcessExit, worker_environment
from greedw_daemon.worker.resources import WorkerResources
from greedw_p2p.ids import JobId

_MODULE: Final = "greedw_daemon.ranks.files.member"
_POLL_S: Final = 0.05
_TERMINATE_S: Final = 10.0
_READ_BYTES: Final = 2**16
_TAIL_BYTES: Final = 3000
_TAIL_LINES: Final = 20


@dataclass(frozen=True, slots=True)
class PreparedProgram:
    """A program's working directory, with the interpreter and the credentials that it needs."""

    directory: Path
    resources: WorkerResources
    credentials: Mapping[str, bytes]


class _Output:
    """Logs a process's output, and keeps its end."""

    def __init__(self, pipe: IO[bytes], run: JobId, credentials: Mapping[str, bytes]) -> None:
        self._pipe, self._log, self._mask = pipe, WorkerOutput(run), CredentialMask()
        self._mask.add(credentials.items())
        self._tail = b""
        os.set_blocking(pipe.fileno(), False)
        asyncio.get_running_loop().add_reader(pipe.fileno(), self._read)

    def close(self) -> str:
        """Return the last lines."""
        self._read()
        asyncio.get_running_loop().remove_reader(self._pipe.fileno())
        self._pipe.close()
        self._log.flush()
        lines = self._tail.decode(errors="replace").strip().splitlines()
        return "\n".join(lines[-_TAIL_LINES:])

    def _read(self) -> None:
        with contextlib.suppress(BlockingIOError):
            if not (data := os.read(self._pipe.fileno(), _READ_BYTES)):
                asyncio.get_running_loop().remove_reader(self._pipe.fileno())
            data = self._mask.output(data)
            self._log.feed(data)
            self._tail = (self._tail + data)[-_TAIL_BYTES:]


async def run_rank(settings: RankSettings, program: PreparedProgram, scratch: Path) -> ProcessExit:
    """Run a rank until it exits, or end it on cancellation; raises OSError."""
    process = _spawn(settings, program, scratch)
    assert process.stdout is not None, "the output is a pipe"
    output = _Output(process.stdout, JobId(settings.run), program.credentials)
    try:
        await _wait(process)
    finally:
        for number in (signal.SIGTERM, signal.SIGKILL):
            with contextlib.suppress(ProcessLookupError, TimeoutError):
                os.killpg(process.pid, number)
                async with asyncio.timeout(_TERMINATE_S):
                    await _wait(process)
        last_lines = output.close()
    return ProcessExit(process.returncode, last_lines)


def _spawn(
    settings: RankSettings, program: PreparedProgram, scratch: Path
) -> subprocess.Popen[bytes]:
    scratch.mkdir(mode=0o700)
    resources = program.resources
    variables = isolate_gpu(resources.device, os.environ)[1]
    variables |= {name: os.fsdecode(value) for name, value in program.credentials.items()}
    paths = program.directory.absolute(), scratch.absolute()
    process = subprocess.Popen(  # noqa: S603 - greedw's own module, with the job's interpreter
        [resources.interpreter, "-P", "-m", _MODULE, *paths],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        env=worker_environment(settings.threads, resources) | variables,
        start_new_session=True,
    )
    assert process.stdin is not None, "the input is a pipe"
    with contextlib.suppress(BrokenPipeError), process.stdin:  # its output then has the cause
        process.stdin.write(msgspec.msgpack.encode(settings))
    return process


async def _wait(process: subprocess.Popen[bytes]) -> None:
    while process.poll() is None:  # noqa: ASYNC110 - the loop's own subprocesses fork the daemon
        await asyncio.sleep(_POLL_S)
