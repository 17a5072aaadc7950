"""This node's part of one launch: it performs the effects of a ``Participant``."""

import asyncio
import os
import shlex
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from greedw_daemon.cluster.state_files import remove_tree
from greedw_daemon.jobs.device_wait import wait_for_device
from greedw_daemon.jobs.job_environment import JobEnvironment
from greedw_daemon.ranks import protocol
from greedw_daemon.ranks.hosting.context import RankContext
from greedw_daemon.ranks.hosting.file_relay import FileReplies, FileRequests
from greedw_daemon.ranks.hosting.process import (
    PreparedProgram,
    gpu_obstacle,
    run_benchmark,
    run_rank,
)
from greedw_daemon.ranks.hosting.socket_server import Client
from greedw_daemon.ranks.hosting.summation import Summation, input_region, load_kernels
from greedw_daemon.system.clock import monotonic_us
from greedw_daemon.system.gpus import installed_gpus, is_cpu_only, isolate_gpu
from greedw_daemon.system.tasks import TaskSet
from greedw_daemon.upgrading.installation import installation_of_process
from greedw_daemon.worker.duty_cycle import SLEEP_US_MAX
from greedw_daemon.worker.hosting.process import ProcessExit
from greedw_daemon.worker.resources import resolve_threads, threads_per_node
from greedw_p2p.cluster.log.history import DeviceLoad
from greedw_p2p.cluster.node.events import InstallProgress
from greedw_p2p.cluster.ranks import effects as fx
from greedw_p2p.cluster.ranks.participant import Participant
from greedw_p2p.cluster.ranks.records import (
    FileMessage,
    Orders,
    RankContent,
    RankFailure,
    RankNotice,
)
from greedw_p2p.cluster.ranks.sums import LANES, RankUsage
from greedw_p2p.compute.program_errors import OUT_OF_MEMORY
from greedw_p2p.description.kinds import PROGRAM
from greedw_p2p.errors import DaemonError, GreedwError
from greedw_p2p.ids import NodeId
from greedw_p2p.limits import PAUSED_PERCENT, TEXT_CHARS_MAX
from greedw_p2p.wire.messages import JobExpected

SCRATCH_PREFIX: Final = ".rank-"
"""Start of the names of the ranks' private directories, in the state directory."""


class HostedLaunch:
    """The files, processes and sums of this node's ranks."""

    def __init__(
        self,
        participant: Participant,
        context: Callable[[], RankContext],
        *,
        send: Callable[[NodeId, RankContent], None],
        to_supervisor: Callable[[protocol.LocalMessage], None],
        settle: Callable[[], None],
    ) -> None:
        """``settle`` performs the participant's new effects."""
        self.id: Final = participant.launch
        self._participant, self._context = participant, context
        self._send, self._to_supervisor, self._settle = send, to_supervisor, settle
        self._me, self._name = context().me.node, context().mesh.me.name
        self.summation: Final = Summation(self.id, context, self._sum_ended)
        self._requests = FileRequests(partial(send, participant.origin))
        self.replies: Final = FileReplies(to_supervisor, send)
        self.program: PreparedProgram | None = None
        self._summing: dict[int, Client] = {}
        self._tasks = TaskSet()
        self._removals = TaskSet()
        self._is_released = False
        self._computing_since_us: dict[int, int] = {}
        self._usages: dict[int, RankUsage] = {}
        self._rested_us = Counter[int]()
        """Each rank's delays for the CPU limit, which count as its computing time."""

    async def prepare(self) -> None:
        """Fetch the program, its data and its packages, and report the outcome."""
        context, orders, run = self._context(), self._participant.orders, self.id.run
        programs, environment = context.programs, JobEnvironment(run, context)
        if (installation := installation_of_process()).has_changed():
            raise DaemonError(installation.refusal_message())
        await asyncio.to_thread(load_kernels, with_int8=orders.options.is_fastest)
        announced = JobExpected(run, PROGRAM, None, orders.program, orders.program_bytes)
        main = await programs.prepare_announced(announced, self._participant.origin)
        credentials, directory = await programs.credentials_for(main), programs.directory_of(main)
        await environment.provide(directory)
        if environment.warning:
            self._notify(f"warning: {self._name} {environment.warning}")
        await wait_for_device(
            context.device,
            run,
            lambda other: context.post(InstallProgress(run, "", whole_run=other)),
        )
        secrets = await programs.secrets_in(main)
        self.program = PreparedProgram(directory, environment.resources, credentials, secrets)
        if self._participant.has_gpu:
            await self._check_gpu(self.program)
        self._report(self._participant.prepared)

    def refuse(self, error: GreedwError) -> None:
        """End the run, because this node cannot prepare it."""
        hints = [getattr(error, "hint", "")]
        if self._participant.origin != self._me:
            hints.append(f"To run without it: --without {shlex.quote(self._name)}")
        text = f"{self._name} cannot run it: {error}"
        self.fail(RankFailure.of(text, "\n".join(filter(None, hints)), is_final=True))

    def fail(self, failure: RankFailure) -> None:
        """Report a failure to the coordinator."""
        self._report(partial(self._participant.failed, failure))

    def perform(self, effect: fx.HostEffect) -> None:
        """Perform an effect of the participant."""
        match effect:
            case fx.RunBenchmark():
                self._tasks.start(self._benchmark(), "measure the device")
            case fx.StartRanks(orders):
                self._start(orders)
            case fx.BeginSum():
                self.summation.begin(effect)
            case fx.AbortSum():
                self.summation.abort()
            case fx.Deliver(number, lost):
                self._computing_since_us = dict.fromkeys(self._summing, monotonic_us())
                done = protocol.SumDone(self.summation.publish(number), lost)
                for client in self._summing.values():
                    client.send(done)

    def on_file_message(self, sender: NodeId, message: FileMessage) -> None:
        """Handle a reply of the user's machine, or a request of one of the launch's ranks."""
        orders = self._participant.orders
        if message.is_reply:
            if sender == self._participant.origin:
                self._requests.on_reply(message)
        elif sender in orders.nodes and message.rank in orders.ranks_on(sender):
            self.replies.on_request(sender, message)

    def rank_exited(self, rank: int, ended: ProcessExit) -> None:
        """Report a rank's exit."""
        if ended.return_code == 0:
            self._report(partial(self._participant.rank_finished, rank))
        else:
            is_shown = not rank or not ended.last_lines
            output = "" if is_shown else f". Its last output:\n{ended.last_lines}"
            failure = RankFailure.of(f"rank {rank} on {self._name} {ended}{output}")
            # The exception is not visible if a shell or Hydra has handled it.
            is_full = bool(OUT_OF_MEMORY.search(ended.last_lines))
            self._report(partial(self._participant.failed, failure, is_out_of_memory=is_full))

    async def serve(self, client: Client, attach: protocol.Attach) -> None:
        """Serve a connection of a rank; raises DaemonError."""
        rank, ranks = attach.rank, self._participant.orders.ranks_on(self._me)
        if rank not in ranks:
            raise DaemonError(f"{self._name} has no rank {rank}")
        if not attach.sums:
            client.send(protocol.Attached())
        elif rank in self._summing:
            raise DaemonError(
                f"two processes of rank {rank} use torch.distributed at the same time",
                hint="start them with torch.multiprocessing.spawn or torchrun, one for each rank",
            )
        elif (number := self._participant.next_sum(rank)) is None:
            self._settle()
            raise DaemonError(f"an earlier process of rank {rank} has left a collective open")
        else:
            attached = protocol.Attached(input_region(ranks.index(rank)), number % LANES)
            client.send_descriptor(attached, self.summation.descriptor)
            self._summing[rank] = client
        try:
            while True:
                await self._handle(client, rank, await client.receive())
        finally:
            if attach.sums:
                del self._summing[rank]

    def release(self) -> None:
        """Stop reporting. Ranks in a sum keep waiting, so that only the first error is shown."""
        self._is_released = True
        self.summation.abort()
        self._requests.close()
        self._to_supervisor(protocol.StopRank())

    async def close(self) -> None:
        """End the ranks' processes, and free all resources."""
        await self.summation.close()
        await self._tasks.close()
        await self._removals.finish()
        self._context().data_sets.withdraw(self.id.run)

    async def _handle(self, client: Client, rank: int, message: protocol.LocalMessage) -> None:
        match message:
            case protocol.StartSum() if self._summing.get(rank) is client:
                if message.usage != RankUsage():  # a script's launcher measures nothing
                    busy_us = message.usage.busy_us + self._rested_us[rank]
                    self._usages[rank] = replace(message.usage, busy_us=busy_us)
                usage = self._usages.get(rank, message.usage)
                await self._respect_cpu_limit(rank)
                self._report(partial(self._participant.requested, rank, message.sum, usage))
            case protocol.FileMessages(payloads):
                client.send(protocol.FileMessages(await self._requests.ask(rank, payloads)))
            case protocol.Notice(text):
                self._notify(text)
            case protocol.LocalFailure(text, hint):
                subject = f"rank {rank} on {self._name}: " if rank else ""
                self.fail(RankFailure.of(subject + text, hint, is_final=True))
                client.send(protocol.Notice(""))
            case _:
                raise DaemonError(f"a rank cannot send {type(message).__name__}")

    async def _respect_cpu_limit(self, rank: int) -> None:
        """Delay a sum until the computation before it is within the owner's share of the time."""
        percent = max(self._context().throttle.percent, PAUSED_PERCENT)
        if percent < 100 and (since_us := self._computing_since_us.get(rank)):
            rest_us = (monotonic_us() - since_us) * (100 - percent) // percent
            self._rested_us[rank] += (rest_us := min(rest_us, SLEEP_US_MAX))
            await asyncio.sleep(rest_us / 1e6)
            self._computing_since_us[rank] = monotonic_us()

    async def _check_gpu(self, program: PreparedProgram) -> None:
        try:
            obstacle = await gpu_obstacle(program)
        except (OSError, DaemonError) as error:
            self._notify(f"warning: the test of the GPU on {self._name} has failed: {error}")
            return
        if not obstacle:
            return
        if installed_gpus():  # an uncounted GPU is often only the processor's graphics unit
            self._notify(
                f"warning: {self._name} cannot use its GPU: {obstacle}. Check the GPU driver and "
                "the PyTorch build there"
            )
        self._report(self._participant.gpu_unusable)

    async def _benchmark(self) -> None:
        assert self.program is not None, "the benchmark follows the preparation"
        context = self._context()
        try:
            load = await run_benchmark(self.program, resolve_threads(context.worker_threads))
        except (OSError, DaemonError) as error:
            self._notify(
                f"warning: the benchmark on {self._name} has failed, so all devices count as "
                f"equally fast: {error}"
            )
            load = DeviceLoad()
        busy_us = load.busy_us * 100 // max(context.throttle.percent, PAUSED_PERCENT)
        self._report(partial(self._participant.measured, replace(load, busy_us=busy_us)))

    def _start(self, orders: Orders) -> None:
        self.summation.open(orders)
        context, options, ranks = self._context(), orders.options, orders.ranks_on(self._me)
        threads = resolve_threads(threads_per_node(context.worker_threads, len(ranks)))
        for rank in ranks:
            settings = protocol.RankSettings(
                os.fsencode(context.state_dir.absolute()),
                self.id.run,
                rank,
                orders.machines,
                self.id.restarts,
                options.restarts_max,
                may_lose_ranks=0 < options.ranks_min < len(orders.placement),
                is_fastest=options.is_fastest,
                device=isolate_gpu(context.worker_resources.device, os.environ)[0],
                threads=threads,
                is_cpu_only=is_cpu_only(context.worker_resources.device),
            )
            if rank:
                self._tasks.start(self._run(settings), f"rank {rank}")
            else:
                self._to_supervisor(settings)

    async def _run(self, settings: protocol.RankSettings) -> None:
        assert self.program is not None, "ranks start after the preparation"
        scratch = self._context().state_dir / f"{SCRATCH_PREFIX}{settings.rank}"
        try:
            await self._remove(scratch)
            self.rank_exited(settings.rank, await run_rank(settings, self.program, scratch))
        except OSError as error:
            self.refuse(DaemonError(f"rank {settings.rank} cannot be started: {error}"))
        finally:
            await self._remove(scratch)

    async def _remove(self, scratch: Path) -> None:
        """Remove a rank's directory, which the next launch uses again.

        Cancellation does not stop a thread, so ``close`` waits for the removal.
        """
        self._removals.start(asyncio.to_thread(remove_tree, scratch), "remove a rank's files")
        await self._removals.finish()

    def _sum_ended(self, number: int, reason: str | None) -> None:
        if reason is None:
            progress = number, monotonic_us(), self.summation.sent_bytes
            self._report(partial(self._participant.sum_finished, *progress))
        else:
            self._report(partial(self._participant.sum_failed, reason))

    def _notify(self, text: str) -> None:
        self._send(self._participant.origin, RankNotice(text[:TEXT_CHARS_MAX]))

    def _report(self, event: Callable[[], None]) -> None:
        if not self._is_released:
            event()
            self._settle()
