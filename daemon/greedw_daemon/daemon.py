"""The daemon: components that live as long as the process, across node incarnations.

The state directory lock, the listening port and the control socket are held from startup to
shutdown. A node runs while the directory belongs to a cluster: from startup, ``init`` or ``join``
until ``leave``.
"""

import asyncio
import os
import time
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from importlib.metadata import version
from typing import TYPE_CHECKING, Any, Final

import msgspec

from greedw_daemon.calls import Call, NodeCalls
from greedw_daemon.cluster.setup import found_cluster, join_cluster
from greedw_daemon.cluster.state_dir import AGREEMENT, HISTORY, StateDir
from greedw_daemon.configuration.consent import WhosePrograms
from greedw_daemon.configuration.settings import Settings
from greedw_daemon.configuration.sources import Told, answer_settings
from greedw_daemon.consent import Consent
from greedw_daemon.control.server import ControlServer
from greedw_daemon.events.call import answer_events, last_event
from greedw_daemon.events.feed import EventFeed
from greedw_daemon.jobs.book import JobBook
from greedw_daemon.kernels import Kernels
from greedw_daemon.monitoring.switch import Metrics
from greedw_daemon.network.addresses import address_for_peers, is_loopback, moved_address
from greedw_daemon.network.exclusions import Exclusions
from greedw_daemon.network.guard import Guard
from greedw_daemon.network.listener import Listener
from greedw_daemon.network.reach import LISTEN_HINT, ONLY_HERE, is_cut_off
from greedw_daemon.politeness import Politeness
from greedw_daemon.process.ending import Ending
from greedw_daemon.process.late_address import connection_concerns
from greedw_daemon.process.previous_run import RESTARTS, STARTED, open_again, previous_run
from greedw_daemon.process.pulse import Pulse
from greedw_daemon.process.reloading import reload
from greedw_daemon.process.safekeeping import StateKeeper
from greedw_daemon.process.unprepared import unprepared_error, unprepared_status
from greedw_daemon.reception import Reception
from greedw_daemon.security.contexts import Contexts
from greedw_daemon.system.failures import Failures, carry_on
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.system.notify import Notifier
from greedw_daemon.system.tasks import TaskSet
from greedw_daemon.upgrading.installation import installation_of_process
from greedw_p2p.config import Address
from greedw_p2p.errors import DaemonError, Exit, StateDirError
from greedw_p2p.explain.forecast import Burdens
from greedw_p2p.ids import short
from greedw_p2p.node.effects import Severity, Stopped
from greedw_p2p.node.status import Concern

if TYPE_CHECKING:
    from greedw_daemon.runtime import NodeRuntime

SCHEMA: Final = 1
READY_S: Final = 60.0
"""Maximum time that a call waits for the daemon to be ready; kernels may need compiling first."""

PROCESS_BYTES: Final = 8
"""Size of the random token that distinguishes two processes with the same node id."""

_ANSWER_S: Final = 0.05

_ABANDONABLE: Final = frozenset({"train", "pagerank", "resume", "allreduce", "events"})
"""Calls that are canceled when the calling command is interrupted."""

log = get_logger()


class Daemon:
    """One ``greedwd`` process."""

    def __init__(
        self,
        settings: Settings,
        told: Mapping[str, Told | None],
        directory: StateDir,
        notifier: Notifier,
        read_settings: Callable[[], Settings],
    ) -> None:
        """Take ownership of a locked state directory, which ``run`` releases.

        ``told`` contains the raw values from which ``settings`` was parsed.
        """
        self._settings = settings
        self._read_settings = read_settings
        self._directory = directory
        self._notifier = notifier
        self._feed = EventFeed(directory.path)
        self._politeness = Politeness(settings)
        self._consent = Consent(settings, read_settings)
        self._metrics = Metrics(self._feed)
        self._reception = Reception(directory, self._feed, lambda: self._runtime)
        self._guard = Guard(
            insecure=settings.insecure,
            has_invited=self._reception.has_invited,
            exclusions=Exclusions(directory.evicted(), directory.write_evicted),
        )
        self._listener = Listener(self._reception, guard=self._guard)
        self._control = ControlServer(directory.path, self._call, abandonable=_ABANDONABLE)
        self._kernels = Kernels(directory.path)
        self._process = os.urandom(PROCESS_BYTES)
        self._bound: Address | None = None
        self._address: Address | None = None
        self._listening: dict[str, str] = {}
        """The bound addresses, as fields of the events from which the next run reads its ports."""

        self._follows_upgrade = False
        self._runtime: NodeRuntime | None = None
        self._read_book: JobBook | None = None
        self._leaving: NodeRuntime | None = None
        self._ready = asyncio.Event()
        self._ending = Ending()
        self._version: Final = version("greedw-p2p")
        self._is_stopping = False
        self._failures = Failures()
        self._installation = installation_of_process()
        writers = {AGREEMENT: self._write_agreement, HISTORY: self._write_history}
        self._keeper = StateKeeper(directory.path, self._feed, writers)
        self._burdens = Burdens(lambda: self._prepared().survey())
        self._pulse = Pulse(
            lambda: self._runtime,
            self._politeness,
            notifier,
            self._metrics,
            {
                "checking the state directory": self._keeper.look_now_and_then,
                "checking the control socket": self._check_directory,
                "checking for a new address": self._follow_address,
                "checking for a newer greedw": self._follow_others,
                "checking for bottleneck members": self._sample_bottleneck,
            },
        )
        self._tasks = TaskSet()
        # Sources of health warnings about this machine, one per line.
        self._concerned: tuple[Callable[[], Iterable[Concern]], ...] = (
            self._failures.concerns,
            self._keeper.concerns,
            self._installation.concerns,
        )
        self._calls: dict[str, Call] = {
            "starting": self._kernels.answer,
            "status": self._status,
            "init": self._init,
            "join": self._join,
            "leave": self._leave,
            "jobs": self._jobs,
            "audit": self._audit,
            "topology": self._topology,
            "events": partial(answer_events, self._feed),
            "settings": partial(answer_settings, told),
            "consent": self._consent.answer,
            "burden": self._bottleneck,
            "shutdown": self._shutdown,
            **self._reception.by_name(),
            **NodeCalls(self._prepared).by_name(),
        }

    @property
    def restarts(self) -> bool:
        """Whether the process must re-execute itself after ``run`` returns."""
        return self._ending.restarts

    async def run(self) -> int:
        """Serve until a signal or a failure; return the exit code.

        Raises:
            ConfigError, DaemonError: the daemon cannot start with these settings.
        """
        self._ending.watch_signals(self._reload_asked)
        asyncio.get_running_loop().set_exception_handler(self._failures.handle)
        try:
            await self._start()
            await self._ending.asked.wait()
            if self._ending.restarts:
                # Do not report STOPPING: systemd would kill the process after the stop timeout,
                # even after it has re-executed.
                self._notifier.alive()
            else:
                self._notifier.stopping()
            self._is_stopping = True
            await self._ending.leave_politely(self._runtime, self._notifier)
        finally:
            await self._close()
        return 0 if self._ending.failure is None else 1

    # -- startup and shutdown ---------------------------------------------------------------------

    async def _start(self) -> None:
        settings = self._settings
        self._directory.check_keys()
        # Open the control socket before any slow step, so that commands connect and wait.
        await self._control.open()
        previous = previous_run(self._feed, self._directory)
        self._follows_upgrade = previous.ended_for_upgrade
        bound = self._bound = await open_again(self._listener.open, settings.listen, previous.port)
        self._listening["listening"] = str(bound)
        self._address = address_for_peers(bound, settings.advertise)
        self._guard.listen_at(bound.host, self._address.host)
        if (place := settings.metrics_listen) is not None:
            served = await open_again(self._metrics.open, place, previous.metrics_port)
            self._listening["metrics"] = str(served)
        self._pulse.start()
        loop = asyncio.get_running_loop()
        loading = loop.run_in_executor(None, self._kernels.load)
        # The thread cannot be canceled; a signal takes effect once it has finished.
        await asyncio.wait((loading,))
        loading.result()
        self._read_book = await asyncio.to_thread(JobBook, self._directory)
        record = self._directory.cluster()
        async with self._keeper.changing():
            wanted = record is not None and not self._ending.is_asked
            if wanted and self._runtime is None:
                await self._begin_life()
        self._follows_upgrade = False
        self._feed.note(
            Severity.INFO,
            STARTED,
            version=version("greedw-p2p"),
            pid=os.getpid(),
            **self._listening,
            address=str(self._address),
            state_dir=str(self._directory.path),
            cluster=None if record is None else record.name,
        )
        if settings.insecure:
            log.warning("connections are neither encrypted nor authenticated", reason="--insecure")
        life = self._runtime
        if life is not None and is_cut_off(life.status(), life.boot.contacts):
            log.warning("other members cannot dial this node", reason=ONLY_HERE, hint=LISTEN_HINT)
        if settings.metrics_listen and not is_loopback(settings.metrics_listen[0]):
            log.warning("metrics can be read by other machines", address=settings.metrics_listen)
        self._notifier.ready()
        self._ready.set()

    async def _close(self) -> None:
        self._pulse.close()
        await self._control.close()
        await self._listener.close()
        await self._metrics.close()
        if self._runtime is not None:
            await self._runtime.close()
            self._runtime = None
        await self._tasks.close()
        if self._read_book is not None:
            await self._read_book.close()
        self._keeper.close()
        self._feed.close()
        self._directory.close()
        if self._ending.failure is not None:
            log.error("daemon stopped", reason=self._ending.failure)
        elif self._ending.is_asked:
            log.info("daemon stopped", reason="as asked")

    def _reload_asked(self) -> None:
        self._settings = reload(self._settings, self._read_settings, self._directory.identity.name)
        self._politeness.wishes = self._settings
        self._consent.programs = WhosePrograms(self._settings.programs)
        if self._runtime is not None:
            self._runtime.checkpoints_kept = self._settings.keep_checkpoints

    async def _begin_life(self) -> None:
        """Start a new incarnation of the node for the state directory's cluster."""
        # See Kernels.load.
        from greedw_daemon.cluster.boot import newest_checkpoint  # noqa: PLC0415
        from greedw_daemon.runtime import NodeRuntime  # noqa: PLC0415

        record = self._directory.cluster()
        assert record is not None
        assert self._address is not None
        # Use a thread: reading and verifying a large state is slow.
        checkpoint = await asyncio.to_thread(newest_checkpoint, self._directory)
        if self._ending.is_asked:
            return
        self._guard.enter(Contexts.of(self._directory.path))
        runtime = self._runtime = NodeRuntime(
            self._directory,
            record,
            self._address,
            feed=self._feed,
            guard=self._guard,
            process=self._process,
            checkpoint=checkpoint,
            follows_upgrade=self._follows_upgrade,
            book=self._book,
            checkpoints_kept=self._settings.keep_checkpoints,
            politeness=self._politeness,
            worker_threads=self._settings.threads,
            equipment=self._settings.equipment,
            allows_programs=self._consent.allows_members,
            data_limits=lambda: self._settings.data_limits,
        )
        self._tasks.start(self._watch(runtime), "watch the node")
        self._feed.note(
            Severity.INFO,
            "node started",
            cluster=record.name,
            id=runtime.me.node,
            incarnation=runtime.me.incarnation,
        )

    async def _begin_first_life(self) -> None:
        """Start the first incarnation in a new cluster; on failure, delete the cluster record."""
        try:
            await self._begin_life()
        except Exception:
            self._directory.forget_cluster()
            raise

    async def _begin_next_life(self, runtime: "NodeRuntime") -> None:
        """Replace an incarnation that gave up its votes with a new one; calls stay available."""
        async with self._keeper.changing():
            if runtime is not self._runtime:
                return
            await runtime.close()
            self._keeper.look()  # the new incarnation starts from these files
            if not self._ending.is_asked:
                await self._begin_life()

    async def _watch(self, runtime: "NodeRuntime") -> None:
        """Wait for the node to stop, then re-execute, start a new incarnation, or exit."""
        stopped: Stopped = await asyncio.shield(runtime.ended)
        if stopped.restarts and not self._is_stopping:
            self._feed.note(Severity.INFO, RESTARTS, reason=stopped.reason, **self._listening)
            self._ending.restart()
            return
        if stopped.reborn and not self._is_stopping:
            self._feed.note(Severity.WARNING, "node began a new life", reason=stopped.reason)
            try:
                await self._begin_next_life(runtime)
            except Exception as error:
                # Exit on any error: a daemon that belongs to a cluster is useless without a running
                # node.
                if not isinstance(error, StateDirError):
                    log.exception("no new life")
                self._ending.fail(f"cannot start a new incarnation: {error}")
            return
        if self._is_stopping or runtime is not self._runtime or runtime is self._leaving:
            return
        log.error("node stopped", reason=stopped.reason, failed=stopped.failed)
        self._ending.fail(stopped.reason)

    def _write_agreement(self) -> bool:
        return self._runtime is not None and self._runtime.write_agreement_again()

    def _write_history(self) -> bool:
        if self._read_book is None or not self._read_book.described(set()):
            return False
        self._read_book.note(())
        return True

    def _check_directory(self) -> None:
        """Exit if the state directory is gone, since commands cannot reach the daemon."""
        if self._ending.is_asked or self._control.is_in_place():
            return
        reason = f"the control socket in {self._directory.path} was removed or replaced"
        log.error("state directory lost", reason=reason)
        self._ending.fail(reason)

    def _sample_bottleneck(self) -> None:
        self._burdens.look_now_and_then(time.monotonic())

    def _follow_others(self) -> None:
        if self._runtime is not None and not self._ending.is_asked:
            self._runtime.follow_others()

    def _follow_address(self) -> None:
        """Start a new incarnation at the new address if this machine's address has changed."""
        assert self._bound is not None
        assert self._address is not None
        moved = moved_address(self._bound, self._settings.advertise, self._address)
        if moved is None or self._ending.is_asked:
            return
        before, self._address = self._address, moved
        self._guard.listen_at(self._bound.host, moved.host)
        self._feed.note(Severity.WARNING, "address changed", before=str(before), now=str(moved))
        if self._runtime is not None:
            self._runtime.end(
                Stopped(f"this machine's address changed to {moved.host}", reborn=True)
            )

    # -- control calls ----------------------------------------------------------------------------

    async def _call(self, name: str, arguments: dict[str, Any]) -> dict[str, Any]:
        call = self._calls.get(name)
        if call is None:
            raise DaemonError(
                f"the daemon does not support the call {name!r}",
                hint="the command and the daemon have different versions: restart greedwd",
                exit_code=Exit.INCOMPATIBLE,
            )
        if self._is_stopping and name not in {"status", "events", "starting"}:
            raise DaemonError("the daemon is stopping", exit_code=Exit.NOT_RUNNING)
        if name not in {"shutdown", "events", "starting"}:
            await self._wait_ready()
        return {"schema": SCHEMA} | await call(arguments)

    async def _status(self, arguments: dict[str, Any]) -> dict[str, Any]:
        del arguments
        runtime = self._runtime
        if runtime is None:
            status = unprepared_status(self._directory.identity, str(self._address), self._book)
        else:
            status = runtime.status()
        own: list[Concern] = []
        told: list[Callable[[], Iterable[Concern]]] = [
            *self._concerned,
            partial(connection_concerns, status, self._settings),
        ]
        for concerns in told:
            carry_on("collecting health warnings", partial(_gather, concerns, own))
        return status | {
            "concerns": [*status["concerns"], *msgspec.to_builtins(own)],
            "pid": os.getpid(),
            "version": self._version,
            "build": self._installation.running,
            "listening": str(self._bound),
            "insecure": self._settings.insecure,
            "cut_off": runtime is not None and is_cut_off(status, runtime.boot.contacts),
            "prepared": runtime is not None,
            "last_event": last_event(self._feed),
        }

    async def _jobs(self, arguments: dict[str, Any]) -> dict[str, Any]:
        return {"jobs": (await self._status(arguments))["jobs"]}

    async def _audit(self, arguments: dict[str, Any]) -> dict[str, Any]:
        job, runtime = str(arguments.get("job") or ""), self._runtime
        return {"audit": await runtime.audit(job) if runtime else self._book.audit(job, (), short)}

    async def _bottleneck(self, _arguments: dict[str, Any]) -> dict[str, Any]:
        # Plan in a thread so that heartbeats are not delayed.
        return {"burden": msgspec.to_builtins(await asyncio.to_thread(self._burdens.find))}

    async def _topology(self, arguments: dict[str, Any]) -> dict[str, Any]:
        topology: dict[str, Any] = (await self._status(arguments))["topology"]
        return topology

    async def _init(self, arguments: dict[str, Any]) -> dict[str, Any]:
        name = str(arguments.get("name", "greedw"))
        async with self._keeper.changing():
            answer = found_cluster(self._directory, name)
            self._consent.take(arguments)
            await self._begin_first_life()
            return answer | {"programs": self._consent.programs.value}

    async def _join(self, arguments: dict[str, Any]) -> dict[str, Any]:
        token = str(arguments.get("token") or "")
        async with self._keeper.changing():
            assert self._address is not None
            if self._runtime is not None:
                self._runtime.removals.check_not_evicted()
            answer = await join_cluster(self._directory, token, self._address, self._guard)
            self._consent.take(arguments)
            await self._begin_first_life()
            return answer | {"programs": self._consent.programs.value}

    async def _leave(self, arguments: dict[str, Any]) -> dict[str, Any]:
        del arguments
        self._prepared()
        async with self._keeper.changing():
            runtime = self._leaving = self._prepared()
            try:
                await runtime.removals.leave()
            except DaemonError:
                self._leaving = None
                raise
            try:
                await runtime.close()
            finally:
                # Runs even if the daemon is being stopped, because the node has already left.
                self._runtime = self._leaving = None
                self._directory.forget_cluster()
                self._consent.look()
                self._guard.enter(None)
                self._guard.exclusions.forget()
            self._reception.forget()
            self._feed.note(Severity.INFO, "left the cluster", cluster=runtime.record.name)
        return {"cluster_name": runtime.record.name}

    async def _shutdown(self, arguments: dict[str, Any]) -> dict[str, Any]:
        del arguments
        log.info("stopping after the round in progress", asked_by="shutdown")
        # Delay the shutdown: a daemon without a cluster exits immediately and would cut off this
        # response.
        asyncio.get_running_loop().call_later(_ANSWER_S, self._ending.asked.set)
        return {}

    # -- internals --------------------------------------------------------------------------------

    async def _wait_ready(self) -> None:
        try:
            async with asyncio.timeout(READY_S):
                await self._ready.wait()
        except TimeoutError:
            raise DaemonError(
                f"the daemon is not ready yet after {READY_S:.0f} s",
                hint=(
                    "it is compiling kernels, which can be slow on a busy machine; try again, or "
                    "check its log"
                ),
                exit_code=Exit.UNREACHABLE,
            ) from None

    @property
    def _book(self) -> JobBook:
        assert self._read_book is not None, "calls wait until the daemon is ready"
        return self._read_book

    def _prepared(self) -> "NodeRuntime":
        if self._runtime is None:
            raise unprepared_error()
        return self._runtime


def _gather(concerns: Callable[[], Iterable[Concern]], into: list[Concern]) -> None:
    into.extend(concerns())
