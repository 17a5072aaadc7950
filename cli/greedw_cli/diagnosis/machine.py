"""``doctor`` checks of the local machine, which need no running daemon."""

import os
import platform
import shutil
from collections.abc import Callable, Iterator
from importlib.metadata import version
from pathlib import Path
from typing import Final, NamedTuple

from greedw_cli.diagnosis.compiler import compiler_findings
from greedw_cli.diagnosis.device import device_findings
from greedw_cli.diagnosis.findings import Finding, fail, failure, ok, warn
from greedw_cli.diagnosis.requirements import requirement_findings
from greedw_cli.diagnosis.suspend import suspend_findings
from greedw_cli.diagnosis.wsl import wsl_findings
from greedw_cli.experiments.simulation_pool import SimulationPool
from greedw_cli.measuring.bench_kernels import single_thread_throughput
from greedw_daemon.process.kernels import allow_cache_in
from greedw_p2p.description.kinds import MNIST_2NN, PAGERANK, TEXT_CNN
from greedw_p2p.errors import ConfigError
from greedw_p2p.limits import MIB
from greedw_p2p.loading.registry import open_data
from greedw_p2p.sizes import format_size

EMBEDDED: Final = {"digits": MNIST_2NN, "definitions": TEXT_CNN, "graph": PAGERANK}
"""The built-in data sets, each with a job kind that uses it."""

_LIBRARIES: Final = ("numpy", "numba", "msgspec", "uvloop")
_WARN_BELOW_BYTES: Final = 1024 * MIB
"""Free space below which doctor warns: enough for several jobs' checkpoints and other files."""

_FAIL_BELOW_BYTES: Final = 64 * MIB
_STEPS: Final = 50


class KernelSelfTest(NamedTuple):
    """Kernel cache statistics and throughput from a short training run in a subprocess."""

    compiled: int
    loaded: int
    cache: str
    lanes: int
    samples_per_s: float


def machine_findings(state_dir: Path) -> Iterator[Finding]:
    """Check versions, kernels, the device, system requirements, data and disk space."""
    allow_cache_in(state_dir)
    yield ok("versions", ", ".join(f"{name} {number}" for name, number in versions().items()))
    yield from wsl_findings()
    yield from kernel_findings()
    yield from device_findings(state_dir)
    yield from compiler_findings(state_dir)
    yield from suspend_findings(state_dir)
    yield from requirement_findings(state_dir)
    yield data_finding()
    yield disk_finding(state_dir)


def versions() -> dict[str, str]:
    """Return the versions of greedw, Python, and the compute and network libraries."""
    result = {"greedw": version("greedw-p2p"), "Python": platform.python_version()}
    return result | {name: version(name) for name in _LIBRARIES}


def run_kernel_self_test() -> KernelSelfTest:
    """Train for a few steps, and return the throughput and kernel cache statistics."""
    throughput = single_thread_throughput(MNIST_2NN, _STEPS)
    # Imported lazily: it loads numba, which would slow down other commands.
    from greedw_p2p.kernels.compiled import count_kernels  # noqa: PLC0415
    from greedw_p2p.kernels.simd import LANES  # noqa: PLC0415

    counts = count_kernels()
    return KernelSelfTest(counts.compiled, counts.loaded, counts.cache_dir, LANES, throughput)


def kernel_findings(
    self_test: Callable[[], KernelSelfTest] = run_kernel_self_test,
) -> Iterator[Finding]:
    """Check the kernels by training briefly in a subprocess, which may crash.

    If executable memory is forbidden (systemd's MemoryDenyWriteExecute), LLVM aborts the process
    that requests it.
    """
    try:
        with SimulationPool(2) as pool:  # a pool of one would run in this process
            (result,) = pool.map(_run_self_test, self_test, (1,))
    except (ImportError, OSError, RuntimeError) as error:
        yield fail(
            "kernels",
            f"compiled code does not run here: {error}",
            "reinstall numba and llvmlite; a service must not set MemoryDenyWriteExecute",
        )
        return
    yield from evaluate_kernels(result)


def _run_self_test(self_test: Callable[[], KernelSelfTest], _number: int) -> KernelSelfTest:
    return self_test()


def evaluate_kernels(result: KernelSelfTest) -> Iterator[Finding]:
    """Convert the result of ``run_kernel_self_test`` into findings."""
    throughput = f"{result.samples_per_s:,.0f} digits/s on one of {os.cpu_count()} processors"
    if result.lanes:
        yield ok("processor", f"{throughput} ({MNIST_2NN}), SIMD width {result.lanes}")
    else:
        yield warn(
            "processor",
            f"{throughput}; the CPU has no fused multiply-add, so models use plain numpy",
            "a virtual machine may hide this feature: configure it to use the host's CPU type",
        )
    if result.cache:
        counts = f"{result.loaded} loaded from the cache, {result.compiled} compiled"
        yield ok("kernels", f"{counts}; cache in {result.cache}")
    else:
        yield warn(
            "kernels",
            "compiled code cannot be cached, so every start recompiles it",
            "set NUMBA_CACHE_DIR to a directory that this user can write to",
        )


def data_finding() -> Finding:
    """Read the embedded data sets; members whose digests differ cannot train together."""
    try:
        digests = {name: open_data(kind, "").digest.hex() for name, kind in EMBEDDED.items()}
    except ConfigError as error:
        return fail("data", str(error), "the installation is damaged: reinstall greedw")
    return ok("data", ", ".join(f"{name} {digest}" for name, digest in digests.items()))


def disk_finding(state_dir: Path) -> Finding:
    """Check write access and free space in the state directory, which holds checkpoints."""
    existing_dir = next(path for path in (state_dir, *state_dir.parents) if os.path.exists(path))
    if not os.access(existing_dir, os.W_OK):
        advice = "run the command as the user that the daemon runs as, or choose another directory"
        return fail("disk", f"this user cannot write to {existing_dir}", advice)
    try:
        free = shutil.disk_usage(existing_dir).free
    except OSError as error:
        return failure(
            "disk",
            ConfigError(f"cannot determine the free space in {existing_dir}: {error.strerror}"),
        )
    text = f"{format_size(free)} free for {state_dir}"
    if free >= _WARN_BELOW_BYTES:
        return ok("disk", text)
    advice = "free up space, or keep fewer checkpoints: greedwd --keep-checkpoints 1"
    return (warn if free >= _FAIL_BELOW_BYTES else fail)("disk", text, advice)
