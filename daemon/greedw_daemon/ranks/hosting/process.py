"""The processes of the ranks other than rank 0, and of the benchmark."""

import asyncio
import contextlib
import os
import re
import signal
import subprocess
import tempfile
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Final

import msgspec

from greedw_daemon.ranks.protocol import OBSTACLE_KEY, RankSettings
from greedw_daemon.runs.termination import KILL_WAIT_S, SUPERVISOR_EXIT_S
from greedw_daemon.system.gpus import is_cpu_only, isolate_gpu
from greedw_daemon.worker.hosting.masking import CredentialMask
from greedw_daemon.worker.hosting.output import WorkerOutput
from greedw_daemon.worker.hosting.process import ProcessExit, worker_environment
from greedw_daemon.worker.resources import WorkerResources
from greedw_p2p.cluster.log.history import DeviceLoad
from greedw_p2p.errors import DaemonError
from greedw_p2p.ids import JobId

_MODULE: Final = "greedw_cli.scripts.member_supervisor.main"
_BENCHMARK_MODULE: Final = "greedw_daemon.ranks.probes.benchmark"
_GPU_PROBE_MODULE: Final = "greedw_daemon.ranks.probes.gpu_probe"
_BENCHMARK_TIMEOUT_S: Final = 120.0
"""The first import of PyTorch in a new environment can take a minute."""

_POLL_S: Final = 0.05
_READ_BYTES: Final = 2**16
_TAIL_BYTES: Final = 3000
_TAIL_LINES: Final = 20


@dataclass(frozen=True, slots=True)
class PreparedProgram:
    """A program's working directory, with the interpreter and the credentials that it needs."""

    directory: Path
    resources: WorkerResources
    credentials: Mapping[str, bytes]
    secrets: Collection[bytes] = ()
    """The credentials in its arguments and files."""


class _Output:
    """Logs a process's output, and keeps its end."""

    def __init__(self, pipe: IO[bytes], run: JobId, secrets: Iterable[bytes]) -> None:
        self._pipe, self._log, self._mask = pipe, WorkerOutput(run), CredentialMask()
        self._mask.add_values(secrets)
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
    secrets = *program.credentials.values(), *program.secrets
    output = _Output(process.stdout, JobId(settings.run), secrets)
    try:
        await _wait(process)
    finally:
        process.terminate()  # that process passes it on to the command
        await _wait_at_most(process, SUPERVISOR_EXIT_S)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await _wait_at_most(process, KILL_WAIT_S)
        last_lines = output.close()
    return ProcessExit(process.returncode, last_lines)


async def run_benchmark(program: PreparedProgram, threads: int) -> DeviceLoad:
    """Measure the node's device; raises OSError and DaemonError."""
    resources = program.resources
    device = isolate_gpu(resources.device, os.environ)[0]
    device = "cpu" if is_cpu_only(resources.device) else device
    text = await _output_of(resources, threads, _BENCHMARK_MODULE, device)
    if not (found := re.search(r"^(\d+) (\d+)$", text, re.MULTILINE)):
        raise DaemonError(text.rpartition("\n")[2] or "it has printed no result")
    return DeviceLoad(busy_us=int(found[1]), memory_bytes=int(found[2]))


async def gpu_obstacle(program: PreparedProgram) -> str:
    """Return why a program's PyTorch uses no GPU, or else ""; raises OSError and DaemonError."""
    text = await _output_of(program.resources, 1, _GPU_PROBE_MODULE)
    return text.partition(OBSTACLE_KEY)[2].partition("\n")[0]


async def _output_of(resources: WorkerResources, threads: int, module: str, *arguments: str) -> str:
    """Run a module on the node's device; raises OSError and DaemonError."""
    variables = isolate_gpu(resources.device, os.environ)[1]
    with tempfile.TemporaryFile() as output:
        process = subprocess.Popen(  # noqa: ASYNC220, S603 - as for a rank
            [resources.interpreter, "-P", "-m", module, *arguments],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            env=worker_environment(threads, resources) | variables,
        )
        try:
            async with asyncio.timeout(_BENCHMARK_TIMEOUT_S):
                await _wait(process)
        except TimeoutError:
            raise DaemonError(f"it has not ended in {_BENCHMARK_TIMEOUT_S:.0f} s") from None
        finally:
            process.kill()
            await _wait_at_most(process, KILL_WAIT_S)
        output.seek(0)
        text = output.read(_READ_BYTES).decode(errors="replace").strip()
    if process.returncode:
        raise DaemonError(text.rpartition("\n")[2] or f"it {ProcessExit(process.returncode, '')}")
    return text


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


async def _wait_at_most(process: subprocess.Popen[bytes], seconds: float) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await _wait(process)


async def _wait(process: subprocess.Popen[bytes]) -> None:
    while process.poll() is None:  # noqa: ASYNC110 - the loop's own subprocesses fork the daemon
        await asyncio.sleep(_POLL_S)
