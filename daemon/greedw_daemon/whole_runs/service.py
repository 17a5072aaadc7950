"""Connects both sides of whole runs to the peers and to the user's commands.

All its state is on disk or is repeated by a peer, so each incarnation has its own service.
"""

import asyncio
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from greedw_daemon.runs.status import GpuStatus, RunStatus
from greedw_daemon.system.failures import report_failure
from greedw_daemon.system.tasks import TaskSet
from greedw_daemon.whole_runs.context import WholeRunContext
from greedw_daemon.whole_runs.directories import SentFiles
from greedw_daemon.whole_runs.host.hosting import RunHost
from greedw_daemon.whole_runs.origin.gpu_requests import GpuRequests
from greedw_daemon.whole_runs.origin.sending import RunKinship, RunSender
from greedw_daemon.whole_runs.status import (
    ended_status,
    gpu_status,
    hosted_statuses,
    open_status,
    resubmission_advice,
)
from greedw_p2p.cluster.whole_runs import records
from greedw_p2p.cluster.whole_runs.edits import StateMessage, as_edit, completed
from greedw_p2p.cluster.whole_runs.origin import incomplete_on, needed_on, orders_for
from greedw_p2p.cluster.whole_runs.placement import KnownHost
from greedw_p2p.cluster.whole_runs.records import Goal, HostPhase, WholeRunMessage, explained
from greedw_p2p.cluster.whole_runs.sent_run import HostChoice, SentPhase, SentRun
from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.ids import ContentDigest, JobId, MemberId, NodeId

_BUSY_INTERVAL_S: Final = 0.2
"""Interval of steps on a host with attempts, and so of the updates of a progress bar."""

_IDLE_INTERVAL_S: Final = 1.0
_REPEAT_S: Final = 30.0

_PAUSE_S_PER_RUN: Final = 0.0001
"""A step visits every open run. With a pause in proportion, steps take a bounded share of the CPU,
and each handles more changes."""

_INTERVAL_S_PER_RUN: Final = 0.002
"""For the same reason, a long queue lengthens the interval of steps without an event."""


class WholeRunService:
    """The whole runs of one node."""

    def __init__(
        self,
        context: WholeRunContext,
        send: Callable[[MemberId, WholeRunMessage], None],
        evicted: Iterable[NodeId],
    ) -> None:
        """Read the stored runs; raises StateDirError."""
        self._context = context
        self._me = context.me.node
        self._send_to_peer = send
        self._evicted = evicted
        self._wake = asyncio.Event()
        self._changing = asyncio.Lock()
        self._host = RunHost(context, self._wake.set)
        self._sender = RunSender(context, self._wake.set)
        self._hosts: dict[NodeId, KnownHost] = {}
        self.gpu_requests: Final = GpuRequests(lambda: self.hosts, self._send)
        self._sent: dict[tuple[NodeId, type], StateMessage] = {}
        self._received: dict[tuple[NodeId, type], StateMessage] = {}
        """The newest complete messages, to which edits apply."""

        self._ended: dict[JobId, tuple[SentRun, RunStatus]] = {}
        """The statuses of ended runs with their records, because each needs up to three files."""

        self._repeat_s = 0.0
        self._tasks = TaskSet()
        self._tasks.start(self._run(), "whole runs")

    @property
    def hosts(self) -> dict[NodeId, KnownHost]:
        """The responding nodes that have sent a report, including this one."""
        responds = self._context.is_responding
        return {n: host for n, host in self._hosts.items() if n == self._me or responds(n)}

    @property
    def runs_own_command(self) -> bool:
        """Whether the command that is running here was submitted on this machine."""
        running = self._host.queue.running
        return running is not None and self._context.is_on_this_machine(running.id.origin)

    def programs(self) -> list[ContentDigest]:
        """Return the commands whose credentials are needed."""
        hosted = (one for one in self._host.queue.attempts if one.phase <= HostPhase.RUNNING)
        orders = *(one.order for one in hosted), *(run.order for run in self._sender.open_runs)
        return [order.submission.command.digest for order in orders]

    def statuses(self) -> list[RunStatus]:
        """Describe this node's runs, and those on the connected hosts."""
        others = {
            run.id: run for host in self.hosts.values() for run in hosted_statuses(host, self._me)
        }
        for name in self._ended.keys() - self._sender.runs.keys():
            del self._ended[name]
        return [*others.values(), *map(self.status_of, self._sender.runs)]

    def gpus(self) -> tuple[GpuStatus, ...]:
        """Describe the GPUs of the connected hosts."""
        hosts = sorted(self.hosts.values(), key=lambda host: host.name)
        return tuple(gpu_status(host) for host in hosts if host.report.device.has_gpu)

    def status_of(self, name: JobId) -> RunStatus:
        """Describe one of this node's runs; raises DaemonError."""
        run = self._run_named(name)
        if run.phase is SentPhase.ENDED:
            return self._ended_status(run)
        error = self._sender.error_of(run)
        problem = "" if error is None else explained(error)
        activity = self._sender.progress_of(run).waits_for
        return open_status(run, self._context.state_dir, self.hosts, activity, problem)

    def error_of(self, name: JobId) -> Exception | None:
        """Return this node's newest failure for a run; raises DaemonError."""
        return self._sender.error_of(self._run_named(name))

    async def submit(
        self, name: str, submission: records.Submission, choice: HostChoice, restarts: int
    ) -> JobId:
        """Store a new run, and return its id; raises DaemonError."""
        kinship = await asyncio.to_thread(RunKinship.of, self._context.state_dir, submission)
        async with self._changing:
            return await self._sender.submit(name, submission, choice, restarts, kinship)

    async def interrupt(self, name: JobId) -> None:
        """Send SIGINT to a run's command; raises DaemonError."""
        async with self._changing:
            await self._sender.store(self._run_named(name).interrupted())

    async def resume(self, names: Collection[JobId]) -> None:
        """Give stopped or failed runs a new attempt; raises DaemonError before any change."""
        async with self._changing:
            runs = [self._run_named(name) for name in dict.fromkeys(names)]
            for run in runs:
                self._require_resumable(run)
            for run in runs:
                await self._sender.store(run.resumed())

    async def stop(self, names: Collection[JobId]) -> None:
        """Stop any nodes' runs, without waiting for their ends; raises DaemonError."""
        try:
            await self._stop_own(names)
        finally:  # the hosts need no record of this machine, whose disk may be full
            self._stop_on_hosts(set(names))

    def _stop_on_hosts(self, wanted: Collection[JobId]) -> None:
        hosts = self.hosts.items()
        found = [(n, one) for n, host in hosts for one in host.report.attempts]
        # A host may take a step between two requests. It must not free its device before it has
        # those for the waiting runs.
        for node, attempt in sorted(found, key=lambda pair: pair[1].phase):
            if attempt.id.run in wanted:
                self._send(node, records.StopWholeRun(attempt.id.run))
                self._send(attempt.id.origin, records.StopWholeRun(attempt.id.run))

    def retry(self) -> None:
        """Repeat the failed work now, because its cause may be gone."""
        self._host.work.retry()
        self._sender.work.retry()
        self._wake.set()

    async def notice_removals(self) -> None:
        """Take note of the files that ``greedw clean`` has removed."""
        async with self._changing:
            self._sender.read_runs()
            self._host.check_results()
        self.retry()

    def peer_connected(self, node: NodeId) -> None:
        """Repeat all messages to a peer."""
        self._forget_sent(node)
        self.retry()

    def on_message(self, sender: NodeId, message: WholeRunMessage) -> None:
        """Handle a message of a peer, or of this node's other side."""
        if isinstance(message, StateMessage):
            complete = completed(self._received.get((sender, type(message))), message)
            if complete is None:
                self._send(sender, records.RepeatWholeRuns())
                return
            message = self._received[sender, type(message)] = complete
        match message:
            case records.RunOrders(orders, needed, incomplete):
                self._host.incomplete[sender] = set(incomplete)
                self._host.needed[sender] = needed
                self._host.orders[sender] = tuple(o for o in orders if o.attempt.origin == sender)
            case records.HostReport():
                member = self._context.mesh.member_of(sender) or self._context.member
                is_local = self._context.is_on_this_machine(sender)
                self._hosts[sender] = KnownHost(member.name, message, is_local)
            case records.HostProgress(attempts):
                self._sender.progress[sender] = {one.attempt: one for one in attempts}
                return
            case records.StopWholeRun(run):
                self._host.stop(run)
                self._tasks.start(self._stop_for_peer(run), f"stop {run}")
            case records.RepeatWholeRuns():
                self._forget_sent(sender)
            case records.GpuRequest():
                self._host.request_gpu_reading()
        self._wake.set()

    async def close(self) -> None:
        """Stop after the current step. The running command continues."""
        async with self._changing:
            await self._tasks.close()
        await self._host.close()
        await self._sender.work.close()

    def _run_named(self, name: JobId) -> SentRun:
        if name not in self._sender.runs:
            raise DaemonError(f"there is no run {name} here", hint="greedw jobs lists them")
        return self._sender.runs[name]

    def _ended_status(self, run: SentRun) -> RunStatus:
        described, status = self._ended.get(run.id, (None, None))
        if described is not run or status is None:
            status = ended_status(run, SentFiles.of(self._context.state_dir, run))
            self._ended[run.id] = run, status
        if status.whole is None or status.is_closed or not self._names_evicted_host(run):
            return status
        if status.whole.is_lost:
            return replace(status, is_closed=True)
        advice = f"it cannot be resumed; {resubmission_advice(run)}"
        whole = replace(status.whole, outcome=(*status.whole.outcome, advice))
        whole = replace(whole, problems=(*whole.problems, advice))
        return replace(status, is_closed=True, whole=whole)

    def _names_evicted_host(self, run: SentRun) -> bool:
        return run.choice.named is not None and run.choice.named in self._evicted

    def _require_resumable(self, run: SentRun) -> None:
        if run.phase is not SentPhase.ENDED or run.is_finished:
            raise DaemonError(
                f"the run {run.id} is {self.status_of(run.id).state} already",
                hint=f"to see its output: greedw run --attach {run.id}",
                exit_code=Exit.REFUSED,
            )
        if run.is_outdated:
            raise DaemonError(
                f"the run {run.id} cannot be resumed, because its submitted files are outdated",
                hint=f"greedw jobs {run.id} has the command that repeats it",
                exit_code=Exit.REFUSED,
            )
        if self._names_evicted_host(run):
            is_lost = SentFiles.of(self._context.state_dir, run).loss.exists()
            continuation = f"greedw jobs {run.id} has the command that continues it elsewhere"
            raise DaemonError(
                f"the run {run.id} may run only on {run.host_name or 'a machine'}, which has been "
                "evicted",
                hint=continuation if is_lost else resubmission_advice(run),
                exit_code=Exit.REFUSED,
            )

    async def _stop_own(self, names: Collection[JobId]) -> None:
        """Store all stops between two steps, so that one message takes them to a host."""
        async with self._changing:
            runs = (self._sender.runs[name] for name in names if name in self._sender.runs)
            # If the disk fills up, no waiting run may be left behind a stopped one.
            for run in sorted(runs, key=lambda run: run.phase):
                self._sender.note_stop(run)
                if run.order.goal < Goal.STOP:
                    await self._sender.store(run.with_goal(Goal.STOP))

    async def _stop_for_peer(self, name: JobId) -> None:
        with suppress(DaemonError):  # the host has the request too
            await self._stop_own([name])

    async def _run(self) -> None:
        await self._host.detect_device()
        while True:
            self._wake.clear()
            try:
                async with self._changing:
                    await self._host.advance()
                    await self._sender.advance(self.hosts, set(self._evicted))
                self._exchange(self._host.report())
                self.gpu_requests.ask_for_waiting(self._sender.open_runs)
            except Exception as error:  # noqa: BLE001 - the next step may succeed
                report_failure("advancing whole runs", error)
            await self._wait_for_step()

    async def _wait_for_step(self) -> None:
        attempts = self._host.queue.attempts
        runs = len(attempts) + len(self._sender.open_runs)
        interval_s = _IDLE_INTERVAL_S
        if any(one.phase <= HostPhase.RUNNING for one in attempts):
            interval_s = min(max(_INTERVAL_S_PER_RUN * runs, _BUSY_INTERVAL_S), _IDLE_INTERVAL_S)
        await asyncio.sleep(_PAUSE_S_PER_RUN * runs)
        with suppress(TimeoutError):
            async with asyncio.timeout(interval_s):
                await self._wake.wait()

    def _exchange(self, report: records.HostReport) -> None:
        """Send the messages that have changed, and at intervals all of them."""
        if is_repeated := time.monotonic() >= self._repeat_s:
            self._repeat_s = time.monotonic() + _REPEAT_S
        for node in (self._me, *(member.node for member in self._context.mesh.members())):
            for message in self._messages_for(node, report):
                previous = self._sent.get((node, type(message)))
                if is_repeated or previous != message:
                    self._sent[node, type(message)] = message
                    if previous is None or node == self._me:
                        self._send(node, message)
                    else:
                        self._send(node, as_edit(previous, message))

    def _forget_sent(self, node: NodeId) -> None:
        self._sent = {key: message for key, message in self._sent.items() if key[0] != node}

    def _messages_for(self, node: NodeId, report: records.HostReport) -> Sequence[StateMessage]:
        messages: list[StateMessage] = [report]
        if self._host.orders.get(node):
            messages.append(self._host.progress(node))
        if self._sender.runs and node in self._hosts:
            runs = self._sender.runs.values()
            orders = orders_for(node, self._hosts[node].report, runs)
            kept = needed_on(node, runs), incomplete_on(node, runs)
            messages.append(records.RunOrders(orders, *kept))
        return messages

    def _send(self, node: NodeId, message: WholeRunMessage) -> None:
        if node == self._me:
            self.on_message(node, message)
        elif (member := self._context.mesh.member_of(node)) is not None:
            self._send_to_peer(member.id, message)
