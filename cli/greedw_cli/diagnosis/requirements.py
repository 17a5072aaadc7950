"""``doctor`` checks of the daemon's system requirements, using the daemon's own code."""

import asyncio
import os
import tempfile
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final, cast

import uvloop

from greedw_cli import formatting
from greedw_cli.diagnosis.findings import Finding, fail, ok, warn
from greedw_daemon.control import calls
from greedw_daemon.control.client import ControlClient
from greedw_daemon.control.server import ControlServer
from greedw_daemon.jobs.job_request import JobRequest
from greedw_daemon.system.clock import boot_time_s
from greedw_daemon.worker.hosting.host import Worker, WorkerListener
from greedw_daemon.worker.hosting.job_memory import JobMemory
from greedw_daemon.worker.shared_memory import Regions
from greedw_p2p.description.kinds import MNIST_2NN
from greedw_p2p.errors import GreedwError
from greedw_p2p.ids import JobId
from greedw_p2p.sizes import format_size

_TEST_JOB: Final = JobId("doctor-1")
_CALL_TIMEOUT_S: Final = 5.0
_DAY_S: Final = 86_400.0

_WORKER_ADVICE: Final = (
    "greedwd computes in a worker process with shared memory: check for a sandbox that blocks "
    "memfd_create or pidfd_open (Linux 5.3 or later), and for resource limits (ulimit -a)"
)


def requirement_findings(state_dir: Path) -> Iterator[Finding]:
    """Open a job as the daemon would, serve a control socket, and read the clocks."""
    yield worker_finding()
    yield socket_finding(state_dir)
    yield time_finding()


class _NullListener:
    """A worker listener that ignores all reports."""

    def __getattr__(self, _name: str) -> Callable[..., None]:
        return lambda *_, **__: None


def worker_finding() -> Finding:
    """Check that a worker can open a job in sealed shared memory and then exit."""
    start_s = time.monotonic()
    try:
        nbytes = uvloop.run(_open_job())
    except (GreedwError, OSError) as error:
        return fail("worker", str(error), _WORKER_ADVICE)
    elapsed = formatting.age(round((time.monotonic() - start_s) * 1000))
    return ok("worker", f"opens a job in {elapsed}, in {format_size(nbytes)} of shared memory")


async def _open_job() -> int:
    memory = JobMemory()
    try:
        worker = await Worker.start(_TEST_JOB, cast("WorkerListener", _NullListener()), memory)
        try:
            data_info = await worker.probe_data(MNIST_2NN, "")
            await worker.prepare(
                JobRequest(kind=MNIST_2NN).spec(_TEST_JOB, data_info), initialise=True
            )
            return Regions.of(memory.layout).total
        finally:
            await worker.stop()
    finally:
        memory.close()


def socket_finding(state_dir: Path) -> Finding:
    """Check that a control socket works in the state directory's file system."""
    existing_dir = next(path for path in (state_dir, *state_dir.parents) if os.path.exists(path))
    try:
        with tempfile.TemporaryDirectory(prefix="greedw-doctor-", dir=existing_dir) as directory:
            uvloop.run(_serve_once(Path(directory)))
    except (GreedwError, OSError) as error:
        advice = "the file system may not support Unix sockets: choose a directory on a local disk"
        return fail("socket", f"commands could not reach a daemon in {state_dir}: {error}", advice)
    return ok("socket", f"commands can reach a daemon in {state_dir}")


async def _serve_once(directory: Path) -> None:
    async def echo_arguments(_name: str, arguments: dict[str, Any]) -> dict[str, Any]:
        return arguments

    server = ControlServer(directory, echo_arguments)
    await server.open()
    try:
        await asyncio.to_thread(
            ControlClient(directory, _CALL_TIMEOUT_S, starting_s=0).send, calls.RefreshRuns()
        )
    finally:
        await server.close()


def time_finding(now_s: Callable[[], float] = time.time) -> Finding:
    """Check the clocks; a computer without a battery-backed clock boots with a past date."""
    try:
        boot_time_s()
    except OSError as error:
        advice = "a sandbox or an emulated kernel may block it: run greedwd outside the sandbox"
        return fail("time", f"cannot read the boot-time clock: {error.strerror}", advice)
    now = now_s()
    text = f"{datetime.fromtimestamp(now, UTC):%Y-%m-%d %H:%M} UTC"
    if now < Path(__file__).stat().st_mtime - _DAY_S:
        advice = (
            "peers would reject its certificates: set the clock, or wait for time synchronization"
        )
        return warn("time", f"{text}, which is before greedw was installed", advice)
    return ok("time", text)
