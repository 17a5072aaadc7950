"""Starts and watches an attempt's supervisor, which outlives the daemon."""

import asyncio
import os
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from greedw_daemon.checkpoints.files import make_parents
from greedw_daemon.system.gpus import isolate_gpu, slot_variables
from greedw_daemon.system.system_calls import pidfd_open
from greedw_daemon.whole_runs.context import WholeRunContext
from greedw_daemon.whole_runs.directories import HostedFiles
from greedw_daemon.whole_runs.host.end_space import EndSpace
from greedw_daemon.whole_runs.host.preparation import PreparedRun
from greedw_daemon.worker.hosting.process import THREAD_CAPS, inherited_variables
from greedw_p2p.cluster.whole_runs.records import AttemptOutcome, Ending, Goal, RunOrder, as_reason
from greedw_p2p.compute.programs.marked_lines import marked
from greedw_p2p.record import pack

_MODULE: Final = "greedw_daemon.whole_runs.supervisor"
_POLL_S: Final = 0.1
_RECOVERIES_MAX: Final = 3
_INTERRUPTS_MAX: Final = 100


class AttemptProcess:
    """The supervisor of the running attempt. An earlier daemon may have started it."""

    def __init__(self, order: RunOrder, context: WholeRunContext) -> None:
        self.files: Final = HostedFiles.of(context.state_dir, order.attempt)
        self._submission = order.submission
        self._only_results = order.only_results
        self._context = context
        self._child: subprocess.Popen[bytes] | None = None
        self._start_error = ""
        self._started_s: float | None = None

    def start(self, prepared: PreparedRun, warnings: Sequence[str]) -> None:
        """Start the command, whose output begins with warnings. ``outcome`` reports a failure."""
        self._started_s = time.monotonic()
        context, environment = self._context, prepared.environment
        variables = isolate_gpu(environment.resources.device, os.environ)[1]
        variables |= slot_variables(environment.resources.device, os.environ)
        variables |= {name: os.fsdecode(value) for name, value in prepared.credentials.items()}
        if context.worker_threads:
            variables |= dict.fromkeys(THREAD_CAPS, str(context.worker_threads))
        try:
            make_parents(self.files.path)
            self.files.run_results.released.unlink(missing_ok=True)
            if self._only_results:
                self.files.only_results.touch()
                self._spawn(prepared.launcher, (), {})
                return
            if lines := [f"warning: {context.member.name} {one}" for one in warnings]:
                self.files.outputs[1].write_bytes(b"".join(map(marked, lines)))
            interpreters = environment.resources.interpreter, environment.base
            self._spawn(prepared.launcher, interpreters, variables)
        except OSError as error:
            self._start_error = f"it cannot be started: {error}"

    def pass_requests(self, order: RunOrder) -> None:
        """Tell the supervisor of a stop and of interrupts. The caller repeats this."""
        numbers = range(1, min(order.interrupts, _INTERRUPTS_MAX) + 1)
        stops = [self.files.stop_request] if order.goal is Goal.STOP else []
        for request in (*map(self.files.interrupt_request, numbers), *stops):
            EndSpace(self.files.path).create_empty(request)

    def renew_stop(self) -> None:
        """Tell the supervisor of a further stop, which also ends the listing of the results."""
        with suppress(OSError):
            os.utime(self.files.stop_request)

    async def outcome(self) -> AttemptOutcome:
        """Wait for the attempt's end; raises OSError and StateDirError."""
        outcome = await self._wait_for_outcome()
        if self._started_s is None:
            return outcome
        return replace(outcome, duration_s=int(time.monotonic() - self._started_s))

    async def _wait_for_outcome(self) -> AttemptOutcome:
        if self._start_error or not self.files.path.exists():
            reason = self._start_error or "the daemon there ended just before its start"
            return AttemptOutcome(Ending.LOST, as_reason(reason))
        for recoveries in range(_RECOVERIES_MAX + 1):
            if recoveries:
                self._spawn([sys.executable], (), {})
            if self._child is not None and self._child.returncode is None:
                await _exit_of(self._child.pid)
            while self._is_alive():  # noqa: ASYNC110 - the process may not be a child
                await asyncio.sleep(_POLL_S)
            if (outcome := self.files.read_outcome()) is not None:
                return outcome
        error = self.files.log.read_text(errors="replace").strip().rpartition("\n")[2]
        reason = (
            f"its files cannot be listed, and stay below {self.files.run.parent} there: {error}"
        )
        return AttemptOutcome(Ending.LOST, as_reason(reason))

    def _is_alive(self) -> bool:
        if self._child is not None:
            return self._child.poll() is None
        if (lock := self.files.lock()) is not None:
            os.close(lock)
        return lock is None

    def _spawn(
        self, launcher: Sequence[str], interpreters: Sequence[str], variables: Mapping[str, str]
    ) -> None:
        self._child = None
        if (lock := self.files.lock()) is None:
            return
        arguments = str(self.files.path), pack(self._submission).hex(), *interpreters
        try:
            with self.files.log.open("ab") as log:
                self._child = subprocess.Popen(  # noqa: S603 - greedw's own module
                    [*launcher, "-P", "-m", _MODULE, *arguments],
                    env={**inherited_variables(), **variables},
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    pass_fds=(lock,),
                    start_new_session=True,
                )
        finally:
            os.close(lock)


async def _exit_of(child: int) -> None:
    """Wait for the exit of a child; return at once if the kernel cannot report it."""
    try:
        descriptor = pidfd_open(child)
    except OSError:
        return
    loop, exited = asyncio.get_running_loop(), asyncio.Event()
    try:
        loop.add_reader(descriptor, exited.set)
        await exited.wait()
    finally:
        loop.remove_reader(descriptor)
        os.close(descriptor)
