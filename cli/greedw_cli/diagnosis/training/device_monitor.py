"""Describes the daemon's device, and samples the memory that all processes use on it.

This module also runs in the interpreter for programs, as ``device_monitor DEVICE``. It then writes
a ``TrainingSetup``, and answers each byte of its input with the current use and the peak since the
previous answer. The peaks of single processes cannot be added, because they may not coincide.
"""

import importlib.metadata
import importlib.util
import os
import select
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Final, TypeVar

import msgspec

from greedw_cli.diagnosis.training.processes import error_text
from greedw_daemon.system.nvidia import query_nvidia
from greedw_p2p.compute.programs.gpu_memory import free_and_total_bytes
from greedw_p2p.errors import ConfigError, DaemonError

_T = TypeVar("_T")

NOISE_BYTES: Final = 32 * 2**20
"""A difference in memory that the allocator's block size or a desktop can cause."""

_CONTEXT_BYTES: Final = 2**30
"""The room that a script must leave for a worker, as in ``DeviceMemory.has_room_for_context``."""

_SAMPLE_S: Final = 0.002
_ANSWER_TIMEOUT_S: Final = 120.0
_RELEASE_TIMEOUT_S: Final = 10.0


class TrainingSetup(msgspec.Struct, frozen=True):
    """The device and the packages of programs. ``device`` is empty without PyTorch."""

    device: str = ""
    description: str = ""
    versions: dict[str, str] = {}
    has_unusable_gpu: bool = False
    dedicated_bytes: int = 0
    """The device's memory; 0 if it is unknown, or shared with the host."""

    @property
    def has_gpu(self) -> bool:
        """Whether programs compute on an accelerator."""
        return self.device != "cpu"


class DeviceMonitor:
    """The client of the monitor's process. Its methods raise DaemonError if that process fails."""

    def __init__(self, process: subprocess.Popen[bytes], directory: Path) -> None:
        self._process, self._directory = process, directory
        self.setup: Final = self._read(TrainingSetup)
        self.idle_bytes = self._sample()[0] if self.setup.device else 0
        """The memory that was in use at the start of the measurement."""

    def start_measurement(self) -> None:
        """Give the previous run's worker time to free its memory, and reset the peak."""
        deadline_s = time.monotonic() + _RELEASE_TIMEOUT_S
        while self._sample()[0] > self.idle_bytes + NOISE_BYTES and time.monotonic() < deadline_s:
            time.sleep(0.1)
        self.idle_bytes = self._sample()[0]

    def peak_bytes(self) -> int:
        """Return the measurement's peak above ``idle_bytes``; 0 if the device reports none."""
        return max(self._sample()[1] - self.idle_bytes, 0)

    def fillable_bytes(self) -> int:
        """Return the free memory, without room for the contexts of a script and its worker."""
        self.start_measurement()
        total = self.setup.dedicated_bytes
        return max(total - self.idle_bytes - 2 * min(_CONTEXT_BYTES, total // 8), 0)

    def _sample(self) -> tuple[int, int]:
        assert self._process.stdin is not None
        with suppress(BrokenPipeError):  # reading reports the process's error
            self._process.stdin.write(b"\n")
        return self._read(tuple[int, int])

    def _read(self, kind: type[_T]) -> _T:
        pipe, deadline_s = self._process.stdout, time.monotonic() + _ANSWER_TIMEOUT_S
        assert pipe is not None
        line, problem = b"", f"did not respond within {_ANSWER_TIMEOUT_S:g} s"
        while (left_s := deadline_s - time.monotonic()) > 0:
            if not select.select([pipe], [], [], left_s)[0]:
                break
            if not (byte := pipe.read(1)):
                problem = f"failed:\n{error_text(self._directory)}"
                break
            line += byte
            if byte == b"\n":
                with suppress(ValueError, msgspec.DecodeError):  # libraries may print too
                    return msgspec.json.decode(line, type=kind)
                line = b""
        raise DaemonError(
            f"the test of this machine's device {problem}",
            hint="greedw doctor checks the interpreter for programs and the device",
        )


def _write(answer: object) -> None:
    sys.stdout.write(f"\n{msgspec.json.encode(answer).decode()}\n")
    sys.stdout.flush()


def _driver_version() -> str:
    versions = (line for line in query_nvidia("driver_version") if line[:1].isdigit())
    return next(versions, "not found")


def _serve(name: str) -> None:
    from greedw_p2p.compute.programs.host import ProgramHost  # noqa: PLC0415 - only in the monitor
    from greedw_p2p.compute.pytorch.devices import select_device  # noqa: PLC0415
    from greedw_p2p.compute.pytorch.tensors import torch  # noqa: PLC0415

    warnings: list[str] = []
    host = ProgramHost(name, warn=warnings.append)
    try:
        device = select_device(host)
    except ConfigError as error:
        sys.exit(str(error))
    versions = {"Python": sys.version.split()[0], "PyTorch": str(torch.__version__)}
    if torch.version.hip:
        versions["ROCm"] = torch.version.hip
    else:
        versions |= {"CUDA": torch.version.cuda or "none", "driver": _driver_version()}
    for package in filter(importlib.util.find_spec, ("transformers", "accelerate", "bitsandbytes")):
        versions[package] = importlib.metadata.version(package)
    module = torch.get_device_module(device)
    dedicated = 0
    with suppress(AttributeError, RuntimeError):  # the device does not report its memory
        if not getattr(module.get_device_properties(device), "is_integrated", False):
            dedicated = module.mem_get_info(device)[1]
    _write(TrainingSetup(str(device), host.device_description, versions, bool(warnings), dedicated))
    peak = 0
    interval_s: float | None = _SAMPLE_S
    while True:
        is_asked = select.select([0], [], [], interval_s)[0]
        try:
            free, total = free_and_total_bytes(module, device)
        except (AttributeError, RuntimeError):  # the device does not report its memory
            free, total, interval_s = 0, 0, None
        peak = max(peak, total - free)
        if is_asked:
            if not os.read(0, 1):
                return
            _write((total - free, peak))
            peak = 0


if __name__ == "__main__":
    if importlib.util.find_spec("torch") is None:
        _write(TrainingSetup())
    else:
        _serve(sys.argv[1])
