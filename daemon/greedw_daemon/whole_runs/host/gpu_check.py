"""Warns if the framework of a whole run cannot use its host's GPU.

The probe is ``greedw_p2p/compute/programs/gpu_probe.py``. Rules:

1. A preparation probes unless it remembers a result, so that the warning reaches a detached run's
   user. It leaves the request beside the command's files, for the supervisor.
2. The supervisor repeats the probe beside each command, and its result replaces the remembered one.
3. A result is remembered until a package or a system library changes. A failure that can end
   without such a change, as after a suspend, is not remembered.
4. A probe that hangs or crashes is unknown. Only the supervisor reports that.
"""

import asyncio
import os
import signal
import subprocess
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from greedw_daemon.system.gpus import isolate_gpu, uses_gpu
from greedw_daemon.worker.hosting.process import ProcessExit, inherited_variables
from greedw_daemon.worker.resources import WorkerResources
from greedw_p2p.atomic_files import replacing
from greedw_p2p.compute.programs import gpu_probe
from greedw_p2p.compute.shipping.launch import LaunchSettings

_REQUEST_FILE: Final = "gpu-check"
_RESULTS_FILE: Final = "gpu-checks"
_RESULTS_MAX: Final = 32
_LIBRARY_CACHE: Final = b"/etc/ld.so.cache"
"""Changes when a driver or a CUDA library is installed."""

_UNUSABLE: Final = "cannot use its GPU: "
_VARIABLES: Final = (
    "CUDA_VISIBLE_DEVICES",
    "HIP_VISIBLE_DEVICES",
    "ROCR_VISIBLE_DEVICES",
    "JAX_PLATFORMS",
    "JAX_PLATFORM_NAME",
    "LD_LIBRARY_PATH",
)
"""The run's variables that decide whether a framework finds a GPU."""

_RUN_SCRIPT: Final = (
    "import sys; sys.path = [path for path in sys.path if path]; "
    "import runpy; runpy.run_path(sys.argv.pop(1), run_name='__main__')"
)
"""Runs a file without its directory or the working directory on the path. -P needs Python 3.11."""

_PREPARATION_S_MAX: Final = 30.0
_CLOSING_S_MAX: Final = 10.0
"""The command has imported the same framework, so the probe of a short one is nearly done."""

_KILL_S: Final = 1.0
_POLL_S: Final = 0.02
_TAIL_BYTES: Final = 2**16


class _Request(msgspec.Struct, frozen=True):
    python: bytes
    frameworks: tuple[str, ...]
    variables: dict[str, bytes]


class _Report(msgspec.Struct, frozen=True):
    """The probe's output, or else the ``failure`` that leaves the GPU's state unknown."""

    obstacle: str = ""
    is_lasting: bool = True
    search_path: tuple[bytes, ...] = ()
    failure: str = ""

    @property
    def warning(self) -> str:
        return self.obstacle and _UNUSABLE + self.obstacle

    def change_times(self) -> list[int]:
        return [_change_time(path) for path in (*self.search_path, _LIBRARY_CACHE)]


class _Result(msgspec.Struct, frozen=True):
    request: _Request
    report: _Report
    change_times: list[int]


class _Probe:
    """One process of the probe."""

    def __init__(self, request: _Request) -> None:
        """Start the process; raises OSError."""
        variables = {name: os.fsdecode(value) for name, value in request.variables.items()}
        self._output = tempfile.TemporaryFile()  # noqa: SIM115 - ``finish`` closes it
        try:
            self._process = subprocess.Popen(  # noqa: S603 - greedw's own script
                [request.python, "-c", _RUN_SCRIPT, gpu_probe.__file__, *request.frameworks],
                env=inherited_variables() | variables,
                stdin=subprocess.DEVNULL,
                stdout=self._output,
                stderr=self._output,
                start_new_session=True,  # or it would count as a process of the command
            )
        except OSError:
            self._output.close()
            raise

    def has_ended(self) -> bool:
        return self._process.poll() is not None

    def finish(self, timeout_s: float) -> _Report:
        """Wait for the report, and kill a process that is late."""
        with self._output as output:
            try:
                status = self._process.wait(timeout_s)
            except subprocess.TimeoutExpired:
                # A process that hangs in the driver survives even SIGKILL.
                with suppress(ProcessLookupError, subprocess.TimeoutExpired):
                    os.killpg(self._process.pid, signal.SIGKILL)
                    self._process.wait(_KILL_S)
                return _Report(failure="the test has not ended in time")
            output.seek(max(output.seek(0, os.SEEK_END) - _TAIL_BYTES, 0))
            text = output.read().decode(errors="replace").strip()
        line = text.partition(gpu_probe.REPORT_KEY)[2].partition("\n")[0]
        with suppress(msgspec.DecodeError, UnicodeError):
            return msgspec.json.decode(line, type=_Report)
        last_line = text.rpartition("\n")[2] if status > 0 else ""
        return _Report(failure=last_line or f"the test {ProcessExit(status, '')}")


async def prepare_gpu_check(
    state_dir: Path, program: Path, resources: WorkerResources, frameworks: tuple[str, ...]
) -> str:
    """Return the warning for an unpacked command, worded to follow the machine's name, or ""."""
    request = await asyncio.to_thread(_write_request, program, resources, frameworks)
    if request is None:
        return ""
    if (report := await asyncio.to_thread(_recall, state_dir, request)) is not None:
        return report.warning
    try:
        probe = _Probe(request)
    except OSError:
        return ""
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout(_PREPARATION_S_MAX):
                while not probe.has_ended():  # noqa: ASYNC110 - the loop's subprocesses fork
                    await asyncio.sleep(_POLL_S)
    finally:
        report = await asyncio.to_thread(probe.finish, 0)
    await asyncio.to_thread(_remember, state_dir, request, report)
    return report.warning


class RepeatedGpuCheck:
    """The supervisor's probe. ``warning`` is for the run's closing lines; it may be empty."""

    def __init__(self, state_dir: Path, program: Path, output: Path) -> None:
        """Start the probe, if the preparation has asked for one. ``output`` has its warnings."""
        self.warning = ""
        self._state_dir = state_dir
        self._running: tuple[_Request, _Probe] | None = None
        self._shown = b""
        with suppress(OSError):
            self._shown = output.read_bytes()
        try:
            packed = program.with_name(_REQUEST_FILE).read_bytes()
            request = msgspec.msgpack.decode(packed, type=_Request)
            self._running = request, _Probe(request)
        except (OSError, msgspec.DecodeError) as error:
            if program.with_name(_REQUEST_FILE).exists():
                self.warning = f"the host could not test its GPU: {error}"

    def poll(self) -> str:
        """Return the line for the output once the probe has ended; empty if it has no news."""
        return self.finish() if self._running and self._running[1].has_ended() else ""

    def finish(self, timeout_s: float = _CLOSING_S_MAX) -> str:
        """Like ``poll``, but wait for the probe."""
        if self._running is None:
            return ""
        request, probe = self._running
        self._running = None
        report = probe.finish(timeout_s)
        if report.failure:
            report = _recall_obstacle(self._state_dir, request) or report
        else:
            _remember(self._state_dir, request, report)
        text = f"could not test its GPU: {report.failure}" if report.failure else report.warning
        self.warning = text and f"the host {text}"
        if not text and _UNUSABLE.encode() in self._shown:  # the run has waited in the queue
            return "note: the warning about the GPU is outdated: a new test finds no fault"
        return "" if text.encode() in self._shown else f"warning: {self.warning}"


def _write_request(
    program: Path, resources: WorkerResources, frameworks: tuple[str, ...]
) -> _Request | None:
    """Store the request for the supervisor; None if the run has no GPU or no framework."""
    request = None
    if frameworks and uses_gpu(resources.device, os.environ):
        inherited = inherited_variables() | isolate_gpu(resources.device, os.environ)[1]
        variables = _relevant(inherited) | _relevant(LaunchSettings.read(program).variables)
        request = _Request(os.fsencode(resources.interpreter), frameworks, variables)
    with suppress(OSError):  # the check never fails a run
        if request is None:
            program.with_name(_REQUEST_FILE).unlink(missing_ok=True)
        else:
            _replace_file(program.with_name(_REQUEST_FILE), request)
    return request


def _relevant(variables: Mapping[str, str] | Mapping[str, bytes]) -> dict[str, bytes]:
    return {name: os.fsencode(variables[name]) for name in _VARIABLES if name in variables}


def _change_time(path: bytes) -> int:
    try:
        return os.stat(path).st_mtime_ns
    except OSError:
        return 0


def _recall(state_dir: Path, request: _Request) -> _Report | None:
    for result in _read_results(state_dir):
        if result.request == request and result.change_times == result.report.change_times():
            return result.report
    return None


def _recall_obstacle(state_dir: Path, request: _Request) -> _Report | None:
    report = _recall(state_dir, request)
    return report if report is not None and report.obstacle else None


def _remember(state_dir: Path, request: _Request, report: _Report) -> None:
    """Replace a request's result. A concurrent write can lose one, which costs a further probe."""
    results = [result for result in _read_results(state_dir) if result.request != request]
    if report.is_lasting:
        results.append(_Result(request, report, report.change_times()))
    with suppress(OSError):
        _replace_file(state_dir / _RESULTS_FILE, results[-_RESULTS_MAX:])


def _replace_file(path: Path, content: object) -> None:
    """Replace a file atomically. A sync would delay the run, and a lost file does no harm."""
    with replacing(path) as draft:
        draft.write_bytes(msgspec.msgpack.encode(content))


def _read_results(state_dir: Path) -> list[_Result]:
    try:
        packed = (state_dir / _RESULTS_FILE).read_bytes()
        return msgspec.msgpack.decode(packed, type=list[_Result])
    except (OSError, msgspec.DecodeError):
        return []
