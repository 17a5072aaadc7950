"""Connects a ``RankNode`` to the peers, to the local runs' supervisors, and to the ranks."""

import asyncio
import os
import random
from functools import partial
from typing import Final

from greedw_daemon.cluster.state_files import remove_tree
from greedw_daemon.data_plane.plane import DataPlane
from greedw_daemon.ranks import protocol
from greedw_daemon.ranks.hosting.context import RankContext
from greedw_daemon.ranks.hosting.launch import SCRATCH_PREFIX, HostedLaunch
from greedw_daemon.ranks.hosting.socket_server import Client, SocketServer
from greedw_daemon.store.entries import PACKED, data_entry, program_entry, working_copy_entry
from greedw_daemon.system.failures import report_failure
from greedw_daemon.system.gpus import uses_gpu
from greedw_daemon.system.tasks import TaskSet
from greedw_daemon.worker.hosting.process import ProcessExit
from greedw_p2p.cluster.log.history import RankStatus
from greedw_p2p.cluster.ranks import effects as fx
from greedw_p2p.cluster.ranks.node import RankNode
from greedw_p2p.cluster.ranks.records import (
    FileMessage,
    LaunchId,
    Orders,
    RankContent,
    RankFailure,
    RankNotice,
    RankOptions,
)
from greedw_p2p.description.exclusion import Exclusion
from greedw_p2p.errors import DaemonError, GreedwError
from greedw_p2p.ids import ContentDigest, JobId, NodeId
from greedw_p2p.record import pack, unpack
from greedw_p2p.wire.messages import RankMessage

_PIN_OWNER: Final = "ranks"


class RankService:
    """The ranks of this daemon, for as long as it belongs to one cluster."""

    def __init__(self, context: RankContext) -> None:
        self._context, self._me = context, context.me.node
        has_gpu = uses_gpu(context.worker_resources.device, os.environ)
        self._node = RankNode(
            self._me, context.mesh.me.name, random.SystemRandom(), has_gpu=has_gpu
        )
        self.server: Final = SocketServer(context.state_dir, self._serve)
        self._supervisors: dict[JobId, tuple[Client, ContentDigest]] = {}
        self._launch: HostedLaunch | None = None
        self._preparation: asyncio.Task[None] | None = None
        self._tasks, self._closings = TaskSet(), TaskSet()
        self._is_settling = self._is_closed = False
        for leftover in context.state_dir.glob(f"{SCRATCH_PREFIX}*"):
            self._closings.start(asyncio.to_thread(remove_tree, leftover), "remove a rank's files")

    @property
    def runs(self) -> tuple[JobId, ...]:
        """The local runs."""
        return self._node.runs

    @property
    def has_ranks(self) -> bool:
        """Whether ranks run on this node."""
        return self._node.participant is not None and bool(self._node.participant.orders.placement)

    @property
    def device_users(self) -> list[JobId]:
        """The run whose ranks are being prepared or are running on this node."""
        return [] if self._launch is None else [self._launch.id.run]

    @property
    def is_ending_ranks(self) -> bool:
        """Whether the ranks of an ended launch may still hold the device."""
        return len(self._closings) > 0

    @property
    def planes(self) -> list[DataPlane]:
        """The data planes of the current launch's lanes."""
        return [] if self._launch is None else self._launch.summation.planes

    def programs(self) -> list[ContentDigest]:
        """Return the programs that are in use."""
        participant = self._node.participant
        hosted = [] if participant is None else [participant.orders.program]
        return hosted + [program for _, program in self._supervisors.values()]

    def move_to(self, context: RankContext) -> None:
        """Continue in the node's next incarnation."""
        self._context = context
        self._pin()
        if self._launch is not None and self._launch.program is None:
            self._start_preparation(self._launch)

    def tick(self) -> None:
        """Advance the timers."""
        if self._launch is not None:
            self._launch.summation.tick()
        if self._launch is not None or self.runs:
            self._node.tick(self._context.rank_facts())
            self._settle()

    def port_closed(self, node: NodeId) -> None:
        """See ``RankNode.port_closed``."""
        self._node.port_closed(node)

    def on_message(self, message: RankMessage) -> None:
        """Handle a message for this node."""
        match content := message.content:
            case RankNotice(text):
                self._to_supervisor(message.launch.run, protocol.Notice(text))
            case FileMessage():
                if launch := self._hosted(message.launch):
                    launch.on_file_message(message.source, content)
            case _:
                if not self._is_closed:
                    self._node.on_message(message.source, message.launch, content)
                    self._settle()

    async def close(self) -> None:
        """End all ranks and local runs."""
        self._is_closed = True
        self._node.shut_down()
        self._settle()
        await self._tasks.close()
        await self._closings.finish()
        await self.server.close()

    # -- effects ----------------------------------------------------------------------------------

    def _settle(self) -> None:
        """Perform the pending effects. The data plane may call back while it does."""
        if self._is_settling:
            return
        self._is_settling, effects = True, self._node.effects
        while effects:
            try:
                self._perform(effects.pop(0))
            except Exception as error:  # noqa: BLE001 - the other ranks must not wait forever
                self._report_bug(error)
        self._is_settling = False

    def _report_bug(self, error: Exception) -> None:
        report_failure("running ranks", error)
        if self._node.participant is not None:
            text = f"the daemon on {self._context.mesh.me.name} has failed: {error!r}"
            self._node.participant.failed(RankFailure.of(text, "its log has the details"))

    def _perform(self, effect: fx.RankEffect) -> None:
        match effect:
            case fx.SendToNode(to, launch, content):
                self._send(launch, to, content)
            case fx.PrepareRanks():
                self._host(effect.launch)
            case fx.Release():
                self._release()
            case fx.Inform(run, news):
                message = (
                    protocol.Notice(news) if isinstance(news, str) else protocol.Status(pack(news))
                )
                self._to_supervisor(run, message)
            case fx.RunEnded(run, failure):
                end = (
                    protocol.LocalFailure(failure.text, failure.hint)
                    if failure
                    else protocol.Finished()
                )
                self._to_supervisor(run, end)
            case _:
                assert self._launch is not None, "a participant prepares first"
                self._launch.perform(effect)

    def _send(self, launch: LaunchId, to: NodeId, content: RankContent) -> None:
        message = RankMessage(self._me, to, launch, content)
        if to == self._me:  # later, so that no event overtakes a pending effect
            asyncio.get_running_loop().call_soon(self.on_message, message)
        else:
            self._context.send_rank_message(message)

    def _to_supervisor(self, run: JobId, message: protocol.LocalMessage) -> None:
        if run in self._supervisors:
            self._supervisors[run][0].send(message)

    def _host(self, launch: LaunchId) -> None:
        assert self._node.participant is not None, "it has emitted the effect"
        self._launch = HostedLaunch(
            self._node.participant,
            lambda: self._context,
            send=partial(self._send, launch),
            to_supervisor=partial(self._to_supervisor, launch.run),
            settle=self._settle,
        )
        self._pin()
        self._start_preparation(self._launch)

    def _start_preparation(self, launch: HostedLaunch) -> None:
        if self._preparation is not None:
            self._preparation.cancel()
        self._preparation = self._tasks.start(self._prepare(launch), "prepare ranks")

    async def _prepare(self, launch: HostedLaunch) -> None:
        try:
            await self._closings.finish()  # the earlier ranks may still hold the GPU
            await self.server.open()
            await launch.prepare()
        except GreedwError as error:
            launch.refuse(error)
        except Exception as error:  # noqa: BLE001 - the other nodes must not wait forever
            self._report_bug(error)
            self._settle()

    def _release(self) -> None:
        launch, self._launch = self._launch, None
        if self._preparation is not None:
            self._preparation.cancel()
        if launch is not None:
            launch.release()
            self._closings.start(launch.close(), "end ranks")
        self._pin()

    def _pin(self) -> None:
        kinds = program_entry, data_entry, working_copy_entry
        if entries := [kind(program) for program in self.programs() for kind in kinds]:
            self._context.store.pin(_PIN_OWNER, entries)
        else:
            self._context.store.release(_PIN_OWNER)

    def _hosted(self, launch: LaunchId) -> HostedLaunch | None:
        return self._launch if self._launch is not None and self._launch.id == launch else None

    # -- local connections ------------------------------------------------------------------------

    async def _serve(self, client: Client) -> None:
        match first := await client.receive():
            case protocol.Submit() if first.run not in self._supervisors and not self._is_closed:
                await self._serve_supervisor(client, first)
            case protocol.Attach() if launch := self._hosted(
                LaunchId(JobId(first.run), first.restarts)
            ):
                await launch.serve(client, first)
            case protocol.OpenLink() if launch := self._hosted(
                LaunchId(JobId(first.run), first.restarts)
            ):
                await launch.summation.accept_link(client, first)
            case _:
                raise DaemonError("the run has ended")

    async def _serve_supervisor(self, client: Client, request: protocol.Submit) -> None:
        run, program, context = JobId(request.run), ContentDigest(request.program), self._context
        without = Exclusion(context.nodes_named(request.without), tuple(map(NodeId, request.named)))
        if self._me in without:
            raise DaemonError(
                "--without names this machine, but rank 0 runs here",
                hint="start the run on a machine that takes part",
            )
        nbytes = context.store.path(program_entry(program), PACKED).stat().st_size
        counts = request.ranks, request.ranks_min, request.restarts_max
        options = RankOptions(*counts, request.is_fastest, request.counts)
        earlier = [unpack(packed, RankStatus) for packed in request.earlier]
        self._supervisors[run] = client, program
        self._pin()
        context.data_sets.end_upload(program)
        self._node.submit(run, Orders(1, program, nbytes, options), without, earlier)
        try:
            while True:
                match message := await client.receive():
                    case protocol.Exited(restarts, status, last_output):
                        if launch := self._hosted(LaunchId(run, restarts)):
                            launch.rank_exited(0, ProcessExit(status, last_output))
                    case protocol.FileCall() if self._launch is not None:
                        self._launch.replies.on_served(message)
                    case _:
                        pass
        finally:
            del self._supervisors[run]
            self._node.stop(run, RankFailure("the run is stopped"))
            self._settle()
            self._pin()
