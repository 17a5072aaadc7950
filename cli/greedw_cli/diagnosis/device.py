"""The ``doctor`` check of the device that PyTorch programs compute on.

The probe runs this module in the interpreter for programs, as ``device DEVICE``. It needs its own
process, because a faulty GPU driver can hang or crash its caller.
"""

import importlib.util
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from greedw_cli.diagnosis.findings import Finding, Verdict, fail, failure, ok, warn
from greedw_cli.isolation import daemon_environment
from greedw_cli.machine.service import SYSTEM_STATE_DIR, hides_gpus, unit_path
from greedw_daemon.configuration.settings import collect_raw_settings, read_settings
from greedw_daemon.configuration.sources import SYSTEM_FILE
from greedw_daemon.system.nvidia import WSL_LIBRARIES
from greedw_daemon.system.terminal_text import plain
from greedw_daemon.worker.hosting.process import ProcessExit, interpreter_error, worker_environment
from greedw_daemon.worker.resources import WorkerResources
from greedw_p2p.errors import ConfigError

PROBE_TIMEOUT_S: Final = 60.0
"""Enough to import PyTorch from a slow disk and to initialize a GPU."""

_KILL_TIMEOUT_S: Final = 2.0
_SUBJECT: Final = "device"
_DRIVER_ADVICE: Final = 'check the GPU driver and the PyTorch build, or set device = "cpu"'
_WSL_ADVICE: Final = (
    "a full GPU spills into host memory here, so use smaller batches if steps are slow. By "
    "default, Linux has half of the memory and accepts no connections from other machines: see "
    "memory and networkingMode in .wslconfig"
)


class DeviceReport(msgspec.Struct, frozen=True):
    """The result of the probe; all fields are empty if PyTorch is not installed."""

    description: str = ""
    has_unusable_gpu: bool = False
    error: str = ""
    hint: str = ""
    gpu: str = ""
    """The selected device, such as ``cuda:0``, unless that is the CPU."""


def device_findings(state_dir: Path, timeout_s: float = PROBE_TIMEOUT_S) -> Iterator[Finding]:
    """Check the device with the daemon's settings. Without PyTorch, there is no finding."""
    try:
        settings = read_settings(collect_raw_settings({"state-dir": str(state_dir)}))
    except ConfigError as error:
        yield warn(_SUBJECT, f"not checked: {error}", error.hint)
        return
    result = _probe(settings.worker_resources, daemon_environment(state_dir), timeout_s)
    if isinstance(result, Finding):
        yield result
    elif result != DeviceReport():
        is_service = os.path.realpath(state_dir) == os.path.realpath(SYSTEM_STATE_DIR)
        yield evaluate_device(result, is_hidden=is_service and hides_gpus(unit_path(user=False)))


def evaluate_device(report: DeviceReport, *, is_hidden: bool) -> Finding:
    """Convert a report into a finding. ``is_hidden`` means that the daemon sees no GPU."""
    if report.error:
        return fail(_SUBJECT, report.error, report.hint)
    if report.has_unusable_gpu:
        text = f"this machine has a GPU, but PyTorch programs compute on {report.description}"
        return warn(_SUBJECT, text, _DRIVER_ADVICE)
    if is_hidden and report.gpu:
        return warn(
            _SUBJECT,
            f"{report.description} works, but the service's sandbox hides it",
            f'set device = "{report.gpu}" in {SYSTEM_FILE}, then run greedw '
            "service install and systemctl restart greedwd",
        )
    text = f"PyTorch programs compute on {report.description}"
    if WSL_LIBRARIES.exists() and report.gpu:
        return Finding(Verdict.OK, _SUBJECT, f"{text}, under WSL2", _WSL_ADVICE)
    return ok(_SUBJECT, text)


def _probe(
    resources: WorkerResources, environment: dict[str, str] | None, timeout_s: float
) -> DeviceReport | Finding:
    """Run the probe and return its report, or a finding if the probe fails."""
    try:
        process = subprocess.Popen(  # noqa: S603 - interpreter from the local settings
            [resources.interpreter, "-P", "-m", __name__, resources.device],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=worker_environment(1, resources, environment or os.environ),
        )
    except OSError as error:
        problem = f"cannot be started: {error.strerror}"
        return failure(_SUBJECT, interpreter_error(resources.interpreter, problem))
    try:
        output, errors = process.communicate(timeout=timeout_s)
    except subprocess.TimeoutExpired:
        process.kill()
        with suppress(subprocess.TimeoutExpired):  # a process that hangs in a driver does not exit
            process.communicate(timeout=_KILL_TIMEOUT_S)
        return warn(_SUBJECT, f"PyTorch did not respond within {timeout_s:g} s", _DRIVER_ADVICE)
    with suppress(msgspec.DecodeError):
        return msgspec.json.decode(output.strip().rpartition(b"\n")[2], type=DeviceReport)
    last_line = plain(errors.decode(errors="replace").strip().rpartition("\n")[2])
    if "greedw_cli" in last_line:
        problem = "does not have this version of greedw"
        return failure(_SUBJECT, interpreter_error(resources.interpreter, problem))
    text = f"the test of PyTorch {ProcessExit(process.returncode, '')}: {last_line}"
    return warn(_SUBJECT, text.removesuffix(": "), _DRIVER_ADVICE)


def _report(device: str) -> DeviceReport:
    """Select a device as a worker does."""
    if importlib.util.find_spec("torch") is None:
        return DeviceReport()
    from greedw_p2p.compute.programs.host import ProgramHost  # noqa: PLC0415 - only in the probe
    from greedw_p2p.compute.pytorch.devices import select_device  # noqa: PLC0415

    warnings: list[str] = []
    host = ProgramHost(device, warn=warnings.append)
    try:
        selected = select_device(host)
    except ConfigError as error:
        return DeviceReport(error=str(error), hint=error.hint)
    gpu = "" if selected.type == "cpu" else str(selected)
    return DeviceReport(host.device_description, has_unusable_gpu=bool(warnings), gpu=gpu)


if __name__ == "__main__":
    sys.stdout.write(f"\n{msgspec.json.encode(_report(sys.argv[1])).decode()}\n")
