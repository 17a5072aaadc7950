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
from msgspec.structs import replace

from greedw_daemon.cluster.setup import found_cluster, join_cluster
from greedw_daemon.cluster.state_dir import CONSENSUS_STATE, HISTORY, StateDir
from greedw_daemon.configuration.settings import Settings
from greedw_daemon.configuration.sources import RawSetting, handle_settings
from greedw_daemon.control.server import ControlServer
from greedw_daemon.events.call import handle_events_call, last_event
from greedw_daemon.events.feed import EventFeed
from greedw_daemon.history.job_history import JobHistoryStore
from greedw_daemon.monitoring.lazy_endpoint import Metrics
from greedw_daemon.network.addresses import address_for_peers, is_loopback, replacement_address
from greedw_daemon.network.authenticator import TlsAuthenticator
from greedw_daemon.network.exclusions import Exclusions
from greedw_daemon.network.listener import Listener
from greedw_daemon.network.reachability import LISTEN_HINT, LOOPBACK_ONLY, is_loopback_only
from greedw_daemon.process.address_wait import connection_warnings
from greedw_daemon.process.kernels import Kernels
from greedw_daemon.process.previous_run import (
    RESTART_EVENT,
    STARTED_EVENT,
    listen_on_previous_port,
    previous_run,
)
from greedw_daemon.process.reloading import reload
from greedw_daemon.process.shutdown import Shutdown, wait_extending_timeout
from greedw_daemon.process.state_keeper import StateKeeper
from greedw_daemon.process.tick_loop import TickLoop
from greedw_daemon.process.unprepared import unprepared_error, unprepared_status
from greedw_daemon.programs.permission import ProgramPermission
from greedw_daemon.rpc.acceptor import ConnectionAcceptor
from greedw_daemon.rpc.calls import Call, NodeCalls
from greedw_daemon.security.contexts import TlsContexts
from greedw_daemon.system.failures import FailureTracker, run_isolated
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.system.notify import Notifier
from greedw_daemon.system.tasks import TaskSet
from greedw_daemon.system.throttle import CpuThrottle
from greedw_daemon.upgrading.installation import installation_of_process
from greedw_p2p.config import Address
from greedw_p2p.errors import DaemonError, Exit, StateDirError
from greedw_p2p.explain.forecast import BottleneckDetector
from greedw_p2p.ids import short
from greedw_p2p.node.effects import Severity, Stopped
from greedw_p2p.node.status import HealthWarning

if TYPE_CHECKING:
    from greedw_daemon.runtime import NodeRuntime
    from greedw_daemon.worker.messages import DeviceLost
    from greedw_p2p.ids import JobId

SCHEMA: Final = 1
READY_S: Final = 60.0
"""Maximum time that a call waits for the daemon to be ready; kernels may need compiling first."""

PROCESS_BYTES: Final = 8
"""Size of the random token that distinguishes two processes with the same node id."""

_SHUTDOWN_DELAY_S: Final = 0.05

_CANCEL_ON_DISCONNECT: Final = frozenset({"train", "pagerank", "resume", "allreduce", "events"})
"""Calls that are canceled when the calling command is interrupted."""

log = get_logger()


class Daemon:
    """One ``greedwd`` process."""

    def __init__(
        self,
        settings: Settings,
        raw_settings: Mapping[str, RawSetting | None],
        directory: StateDir,
        notifier: Notifier,
        read_settings: Callable[[], Settings],
    ) -> None:
        """Take ownership of a locked state directory, which ``run`` releases.

        ``raw_settings`` contains the raw values from which ``settings`` was parsed.
        """
        self._settings = settings
        self._read_settings = read_settings
        self._directory = directory
        self._notifier = notifier
        self._feed = EventFeed(directory.path)
        self._throttle = CpuThrottle(settings)
        self._device_losses: dict[JobId, list[DeviceLost]] = {}
        self._program_permission = ProgramPermission(settings, read_settings)
        self._metrics = Metrics(self._feed)
        self._acceptor = ConnectionAcceptor(directory, self._feed, lambda: self._runtime)
        self._authenticator = TlsAuthenticator(
            insecure=settings.insecure,
            has_open_invitation=self._acceptor.has_open_invitation,
            exclusions=Exclusions(directory.evicted(), directory.write_evicted),
        )
        self._listener = Listener(self._acceptor, authenticator=self._authenticator)
        self._control = ControlServer(
            directory.path, self._call, cancel_on_disconnect=_CANCEL_ON_DISCONNECT
        )
        self._kernels = Kernels(directory.path)
        self._process_token = os.urandom(PROCESS_BYTES)
        self._bound_address: Address | None = None
        self._address: Address | None = None
        self._listening: dict[str, str] = {}
        """The bound addresses. Recorded in events, so that the next run can reuse the ports."""

        self._follows_upgrade = False
        self._runtime: NodeRuntime | None = None
        self._loaded_history: JobHistoryStore | None = None
        self._leaving_runtime: NodeRuntime | None = None
        self._ready = asyncio.Event()
        self._shutdown_state = Shutdown()
        self._version: Final = version("greedw-p2p")
        self._is_stopping = False
        self._failures = FailureTracker()
        self._installation = installation_of_process()
        writers = {CONSENSUS_STATE: self._write_consensus_state, HISTORY: self._write_history}
        self._state_keeper = StateKeeper(directory.path, self._feed, writers)
        self._bottlenecks = BottleneckDetector(lambda: self._require_runtime().cluster_snapshot())
        self._tick_loop = TickLoop(
            lambda: self._runtime,
            self._throttle,
            notifier,
            self._metrics,
            {
                "checking the state directory": self._state_keeper.periodic_check,
                "checking the control socket": self._check_directory,
                "checking for a new address": self._check_address,
                "checking for a newer greedw": self._follow_upgrade,
                "checking for bottleneck members": self._sample_bottleneck,
            },
        )
        self._tasks = TaskSet()
        # Sources of health warnings about this machine, one per line.
        self._warning_sources: tuple[Callable[[], Iterable[HealthWarning]], ...] = (
            self._failures.health_warnings,
            self._state_keeper.health_warnings,
            self._installation.health_warnings,
        )
        self._calls: dict[str, Call] = {
            "starting": self._kernels.handle_starting,
            "status": self._status,
            "init": self._init,
            "join": self._join,
            "leave": self._leave,
            "tie_breaker": self._tie_breaker,
            "jobs": self._jobs,
            "audit": self._audit,
            "topology": self._topology,
            "events": partial(handle_events_call, self._feed),
            "settings": partial(handle_settings, raw_settings),
            "consent": self._program_permission.handle_call,
            "burden": self._bottleneck,
            "shutdown": self._handle_shutdown,
            **self._acceptor.by_name(),
            **NodeCalls(self._require_runtime).by_name(),
        }

    @property
    def restarts(self) -> bool:
        """Whether the process must re-execute itself after ``run`` returns."""
        return self._shutdown_state.restarts

    async def run(self) -> int:
        """Serve until a signal or a failure; return the exit code.

        Raises:
            ConfigError, DaemonError: the daemon cannot start with these settings.
        """
        self._shutdown_state.watch_signals(self._on_reload)
        asyncio.get_running_loop().set_exception_handler(self._failures.handle)
        try:
            await self._start()
            await self._shutdown_state.requested.wait()
            if self._shutdown_state.restarts:
                # Do not report STOPPING: systemd would kill the process after the stop timeout,
                # even after it has re-executed.
                self._notifier.feed_watchdog()
            else:
                self._notifier.stopping()
            self._is_stopping = True
            await self._shutdown_state.leave_gracefully(self._runtime, self._notifier)
        finally:
            await self._close()
        return 0 if self._shutdown_state.failure is None else 1

    # -- startup and shutdown ---------------------------------------------------------------------

    async def _start(self) -> None:
        settings = self._settings
        self._directory.check_keys()
        # Open the control socket before any slow step, so that commands connect and wait.
        await self._control.open()
        previous = previous_run(self._feed, self._directory)
        self._follows_upgrade = previous.ended_for_upgrade
        bound = self._bound_address = await listen_on_previous_port(
            self._listener.open, settings.listen, previous.port
        )
        self._listening["listening"] = str(bound)
        self._address = address_for_peers(bound, settings.advertise)
        self._authenticator.set_listen_hosts(bound.host, self._address.host)
        if (metrics_address := settings.metrics_listen) is not None:
            bound_metrics_address = await listen_on_previous_port(
                self._metrics.open, metrics_address, previous.metrics_port
            )
            self._listening["metrics"] = str(bound_metrics_address)
        self._tick_loop.start()
        loop = asyncio.get_running_loop()
        loading = loop.run_in_executor(None, self._kernels.load)
        # The thread cannot be canceled; a signal takes effect once it has finished.
        await asyncio.wait((loading,))
        loading.result()
        self._loaded_history = await asyncio.to_thread(JobHistoryStore, self._directory)
        record = self._directory.cluster()
        async with self._state_keeper.changing():
            should_run = record is not None and not self._shutdown_state.is_requested
            if should_run and self._runtime is None:
                await self._start_incarnation()
        self._follows_upgrade = False
        self._feed.record(
            Severity.INFO,
            STARTED_EVENT,
            version=version("greedw-p2p"),
            pid=os.getpid(),
            **self._listening,
            address=str(self._address),
            state_dir=str(self._directory.path),
            cluster=None if record is None else record.name,
        )
        if settings.insecure:
            log.warning("connections are neither encrypted nor authenticated", reason="--insecure")
        runtime = self._runtime
        if runtime is not None and is_loopback_only(runtime.status(), runtime.boot.contacts):
            log.warning(
                "other members cannot dial this node", reason=LOOPBACK_ONLY, hint=LISTEN_HINT
            )
        if settings.metrics_listen and not is_loopback(settings.metrics_listen[0]):
            log.warning("metrics can be read by other machines", address=settings.metrics_listen)
        self._notifier.ready()
        self._ready.set()

    async def _close(self) -> None:
        self._tick_loop.close()
        await self._control.close()
        await self._listener.close()
        await self._metrics.close()
        if self._runtime is not None:
            # Closing waits for the last checkpoint, which takes minutes for a large state.
            limit_s = self._runtime.transfer_allowance_s
            await wait_extending_timeout(self._runtime.close(), self._notifier, limit_s)
            self._runtime = None
        await self._tasks.close()
        if self._loaded_history is not None:
            await self._loaded_history.close()
        self._state_keeper.close()
        self._feed.close()
        self._directory.close()
        if self._shutdown_state.failure is not None:
            log.error("daemon stopped", reason=self._shutdown_state.failure)
        elif self._shutdown_state.is_requested:
            log.info("daemon stopped", reason="as asked")

    def _on_reload(self) -> None:
        self._settings = reload(self._settings, self._read_settings, self._directory.identity.name)
        self._throttle.settings = self._settings
        self._program_permission.apply(self._settings)
        if self._runtime is not None:
            self._runtime.checkpoints_kept = self._settings.keep_checkpoints

    async def _start_incarnation(self) -> None:
        """Start a new incarnation of the node for the state directory's cluster."""
        # Imported lazily: these modules need numba, which ``Kernels.load`` loads in a thread.
        from greedw_daemon.cluster.boot import newest_checkpoint  # noqa: PLC0415
        from greedw_daemon.runtime import NodeRuntime  # noqa: PLC0415

        record = self._directory.cluster()
        assert record is not None
        assert self._address is not None
        # Use a thread: reading and verifying a large state is slow.
        checkpoint = await asyncio.to_thread(newest_checkpoint, self._directory)
        if self._shutdown_state.is_requested:
            return
        self._authenticator.set_contexts(TlsContexts.of(self._directory.path))
        runtime = self._runtime = NodeRuntime(
            self._directory,
            record,
            self._address,
            feed=self._feed,
            authenticator=self._authenticator,
            process=self._process_token,
            checkpoint=checkpoint,
            follows_upgrade=self._follows_upgrade,
            history=self._history,
            checkpoints_kept=self._settings.keep_checkpoints,
            throttle=self._throttle,
            worker_threads=self._settings.threads,
            worker_resources=self._settings.worker_resources,
            device_losses=self._device_losses,
            allows_programs=self._program_permission.allows_members,
            installs_packages=lambda: self._program_permission.installs_packages,
            data_limits=lambda: self._settings.data_limits,
        )
        self._tasks.start(self._watch(runtime), "watch the node")
        self._feed.record(
            Severity.INFO,
            "node started",
            cluster=record.name,
            id=runtime.me.node,
            incarnation=runtime.me.incarnation,
        )

    async def _start_first_incarnation(self) -> None:
        """Start the first incarnation in a new cluster; on failure, delete the cluster record."""
        try:
            await self._start_incarnation()
        except Exception:
            self._directory.clear_cluster()
            raise

    async def _start_next_incarnation(self, runtime: "NodeRuntime") -> None:
        """Replace an ended incarnation with a new one; control calls stay available."""
        async with self._state_keeper.changing():
            if runtime is not self._runtime:
                return
            await runtime.close()
            self._state_keeper.check()  # the new incarnation reads the state files
            if not self._shutdown_state.is_requested:
                await self._start_incarnation()

    async def _watch(self, runtime: "NodeRuntime") -> None:
        """Wait for the node to stop, then re-execute, start a new incarnation, or exit."""
        stopped: Stopped = await asyncio.shield(runtime.ended)
        if stopped.restarts and not self._is_stopping:
            self._feed.record(
                Severity.INFO, RESTART_EVENT, reason=stopped.reason, **self._listening
            )
            self._shutdown_state.restart()
            return
        if stopped.reincarnates and not self._is_stopping:
            self._feed.record(Severity.WARNING, "node began a new life", reason=stopped.reason)
            try:
                await self._start_next_incarnation(runtime)
            except Exception as error:
                # Exit on any error: a daemon that belongs to a cluster is useless without a running
                # node.
                if not isinstance(error, StateDirError):
                    log.exception("no new life")
                self._shutdown_state.fail(f"cannot start a new incarnation: {error}")
            return
        if self._is_stopping or runtime is not self._runtime or runtime is self._leaving_runtime:
            return
        log.error("node stopped", reason=stopped.reason, failed=stopped.failed)
        self._shutdown_state.fail(stopped.reason)

    def _write_consensus_state(self) -> bool:
        return self._runtime is not None and self._runtime.rewrite_consensus_state()

    def _write_history(self) -> bool:
        if self._loaded_history is None or not self._loaded_history.status_entries(set()):
            return False
        self._loaded_history.update(())
        return True

    def _check_directory(self) -> None:
        """Exit if the state directory is gone, since commands cannot reach the daemon."""
        if self._shutdown_state.is_requested or self._control.is_in_place():
            return
        reason = f"the control socket in {self._directory.path} was removed or replaced"
        log.error("state directory lost", reason=reason)
        self._shutdown_state.fail(reason)

    def _sample_bottleneck(self) -> None:
        self._bottlenecks.sample(time.monotonic())

    def _follow_upgrade(self) -> None:
        if self._runtime is not None and not self._shutdown_state.is_requested:
            self._runtime.follow_upgrade()

    def _check_address(self) -> None:
        """Start a new incarnation at the new address if this machine's address has changed."""
        assert self._bound_address is not None
        assert self._address is not None
        new_address = replacement_address(
            self._bound_address, self._settings.advertise, self._address
        )
        if new_address is None or self._shutdown_state.is_requested:
            return
        old_address, self._address = self._address, new_address
        self._authenticator.set_listen_hosts(self._bound_address.host, new_address.host)
        self._feed.record(
            Severity.WARNING, "address changed", before=str(old_address), now=str(new_address)
        )
        if self._runtime is not None:
            self._runtime.end(
                Stopped(f"this machine's address changed to {new_address.host}", reincarnates=True)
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
            status = unprepared_status(self._directory.identity, str(self._address), self._history)
        else:
            status = runtime.status()
        local_warnings: list[HealthWarning] = []
        sources: list[Callable[[], Iterable[HealthWarning]]] = [
            *self._warning_sources,
            partial(connection_warnings, status, self._settings),
        ]
        for get_warnings in sources:
            run_isolated(
                "collecting health warnings",
                partial(_collect_warnings, get_warnings, local_warnings),
            )
        status = replace(
            status,
            concerns=(*status.concerns, *local_warnings),
            pid=os.getpid(),
            version=self._version,
            build=self._installation.running,
            listening=str(self._bound_address),
            insecure=self._settings.insecure,
            is_loopback_only=runtime is not None
            and is_loopback_only(status, runtime.boot.contacts),
            last_event=last_event(self._feed),
        )
        return dict(msgspec.to_builtins(status))

    async def _jobs(self, arguments: dict[str, Any]) -> dict[str, Any]:
        return {"jobs": (await self._status(arguments))["jobs"]}

    async def _audit(self, arguments: dict[str, Any]) -> dict[str, Any]:
        job, runtime = str(arguments.get("job") or ""), self._runtime
        return {
            "audit": msgspec.to_builtins(
                await runtime.audit(job) if runtime else self._history.audit(job, (), short)
            )
        }

    async def _bottleneck(self, _arguments: dict[str, Any]) -> dict[str, Any]:
        # Plan in a thread so that heartbeats are not delayed.
        return {"burden": msgspec.to_builtins(await asyncio.to_thread(self._bottlenecks.find))}

    async def _topology(self, arguments: dict[str, Any]) -> dict[str, Any]:
        topology: dict[str, Any] = (await self._status(arguments))["topology"]
        return topology

    async def _init(self, arguments: dict[str, Any]) -> dict[str, Any]:
        name = str(arguments.get("name", "greedw"))
        async with self._state_keeper.changing():
            response = found_cluster(self._directory, name)
            self._program_permission.update(arguments)
            await self._start_first_incarnation()
            return response | self._program_permission.fields()

    async def _join(self, arguments: dict[str, Any]) -> dict[str, Any]:
        token = str(arguments.get("token") or "")
        async with self._state_keeper.changing():
            assert self._address is not None
            if self._runtime is not None:
                self._runtime.removals.check_not_evicted()
            response = await join_cluster(
                self._directory, token, self._address, self._authenticator
            )
            self._program_permission.update(arguments)
            await self._start_first_incarnation()
            return response | self._program_permission.fields()

    async def _tie_breaker(self, arguments: dict[str, Any]) -> dict[str, Any]:
        node = arguments.get("node")
        if not isinstance(node, str) or not node:
            raise DaemonError(
                f"node must be a member's name or id, not {node!r}", exit_code=Exit.WRONG_USAGE
            )
        await self._require_runtime().removals.choose_tie_breaker(node)
        return {"node": node}

    async def _leave(self, arguments: dict[str, Any]) -> dict[str, Any]:
        del arguments
        self._require_runtime()
        async with self._state_keeper.changing():
            runtime = self._leaving_runtime = self._require_runtime()
            try:
                await runtime.removals.leave()
            except DaemonError:
                self._leaving_runtime = None
                raise
            try:
                await runtime.close()
            finally:
                # Runs even if the daemon is being stopped, because the node has already left.
                self._runtime = self._leaving_runtime = None
                self._directory.clear_cluster()
                self._program_permission.reload()
                self._authenticator.set_contexts(None)
                self._authenticator.exclusions.clear()
            self._acceptor.reset()
            self._feed.record(Severity.INFO, "left the cluster", cluster=runtime.record.name)
        return {"cluster_name": runtime.record.name}

    async def _handle_shutdown(self, arguments: dict[str, Any]) -> dict[str, Any]:
        del arguments
        log.info("stopping after the round in progress", asked_by="shutdown")
        # Delay the shutdown: a daemon without a cluster exits immediately and would cut off this
        # response.
        asyncio.get_running_loop().call_later(_SHUTDOWN_DELAY_S, self._shutdown_state.requested.set)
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
    def _history(self) -> JobHistoryStore:
        assert self._loaded_history is not None, "calls wait until the daemon is ready"
        return self._loaded_history

    def _require_runtime(self) -> "NodeRuntime":
        if self._runtime is None:
            raise unprepared_error()
        return self._runtime


def _collect_warnings(
    get_warnings: Callable[[], Iterable[HealthWarning]], into: list[HealthWarning]
) -> None:
    into.extend(get_warnings())
