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

from msgspec.structs import asdict, replace

from greedw_daemon.cluster.setup import found_cluster, join_cluster
from greedw_daemon.cluster.state_dir import CONSENSUS_STATE, HISTORY, StateDir
from greedw_daemon.configuration.secondary_role import secondary_role
from greedw_daemon.configuration.settings import Settings
from greedw_daemon.configuration.sources import RawSetting, describe_settings
from greedw_daemon.control import calls
from greedw_daemon.control.call import CallRoute, EmptyReply, routes_by_name
from greedw_daemon.control.diagnostic_calls import (
    AuditJob,
    AuditReply,
    BottleneckReply,
    FindBottleneck,
)
from greedw_daemon.control.server import ControlServer
from greedw_daemon.control.status import DaemonStatus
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
from greedw_daemon.process.secondaries import Secondaries
from greedw_daemon.process.shutdown import LEAVE_TIMEOUT_MAX_S, Shutdown, wait_extending_timeout
from greedw_daemon.process.state_keeper import StateKeeper
from greedw_daemon.process.tick_loop import TickLoop
from greedw_daemon.process.unprepared import unprepared_error, unprepared_status
from greedw_daemon.programs.permission import ProgramPermission
from greedw_daemon.rpc.acceptor import ConnectionAcceptor
from greedw_daemon.rpc.events import handle_events_call, last_event
from greedw_daemon.rpc.node_calls import NodeCalls
from greedw_daemon.rpc.run_calls import RunCalls
from greedw_daemon.rpc.whole_run_calls import WholeRunCalls
from greedw_daemon.security.contexts import TlsContexts
from greedw_daemon.system.failures import FailureTracker, run_isolated
from greedw_daemon.system.log_setup import get_logger
from greedw_daemon.system.notify import Notifier
from greedw_daemon.system.suspend import SuspendInhibitor
from greedw_daemon.system.tasks import TaskSet
from greedw_daemon.system.throttle import CpuThrottle, read_busy_times
from greedw_daemon.upgrading.installation import installation_of_process
from greedw_daemon.whole_runs.host.suspend_check import suspend_warnings
from greedw_daemon.worker.hosting.process import inherited_variables
from greedw_daemon.worker.resources import threads_per_node
from greedw_p2p.cluster.node.effects import Severity, Stopped
from greedw_p2p.cluster.node.status import HealthWarning, TopologyStatus
from greedw_p2p.config import Address
from greedw_p2p.errors import DaemonError, Exit, StateDirError
from greedw_p2p.ids import short
from greedw_p2p.plan.explain.forecast import BottleneckDetector

if TYPE_CHECKING:
    from greedw_daemon.runtime import NodeRuntime
    from greedw_daemon.worker.messages import DeviceLost
    from greedw_p2p.ids import JobId

READY_S: Final = 60.0
"""Maximum time that a call waits for the daemon to be ready; kernels may need compiling first."""

PROCESS_BYTES: Final = 8
"""Size of the random token that distinguishes two processes with the same node id."""

_SHUTDOWN_DELAY_S: Final = 0.05

_SERVED_WHILE_STARTING: Final = calls.GetStartupProgress, calls.GetEvents, calls.ShutDown
_SERVED_WHILE_STOPPING: Final = calls.GetStartupProgress, calls.GetEvents, calls.GetStatus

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
        self._settings, self._raw_settings = settings, raw_settings
        self._read_settings = read_settings
        self._directory = directory
        self._notifier = notifier
        self._feed = EventFeed(directory.path)
        self._role = secondary_role()
        primary_pid = None if self._role is None else self._role.primary_pid
        self._throttle = CpuThrottle(settings, busy_s=partial(read_busy_times, primary_pid))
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
        self._secondaries = Secondaries(directory, settings, raw_settings, self._shutdown_state)
        self._version: Final = version("greedw-p2p")
        self._is_stopping = False
        self._failures = FailureTracker()
        self._installation = installation_of_process()
        writers = {CONSENSUS_STATE: self._write_consensus_state, HISTORY: self._write_history}
        self._state_keeper = StateKeeper(directory.path, self._feed, writers)
        self._bottlenecks = BottleneckDetector(lambda: self._require_runtime().cluster_snapshot())
        self._inhibitor = SuspendInhibitor()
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
                "supervising the secondary nodes": self._supervise_secondaries,
                "preventing a suspend": self._prevent_suspend,
            },
        )
        self._tasks = TaskSet()
        # Sources of health warnings about this machine, one per line.
        self._warning_sources: tuple[Callable[[], Iterable[HealthWarning]], ...] = (
            self._failures.health_warnings,
            self._state_keeper.health_warnings,
            self._installation.health_warnings,
            self._secondaries.health_warnings,
        )
        routes = self._create_routes()
        self._routes = routes_by_name(routes)
        self._control = ControlServer(directory.path, self._call, [route.call for route in routes])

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
            if self._runtime is not None:
                await self._runtime.ranks.close()
            if self._secondaries:
                await wait_extending_timeout(
                    self._secondaries.stop(), self._notifier, LEAVE_TIMEOUT_MAX_S
                )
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
        preferred_port = 0 if self._role is None else self._role.port
        bound = self._bound_address = await listen_on_previous_port(
            self._listener.open, settings.listen, preferred_port or previous.port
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
        await self._secondaries.find_gpus()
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
        self._inhibitor.close()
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
        self._secondaries.reload()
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
        nodes = 1 + len(self._secondaries) if self._role is None else self._role.nodes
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
            worker_threads=threads_per_node(self._settings.threads, nodes),
            worker_resources=self._settings.worker_resources.shared_by(nodes),
            device_losses=self._device_losses,
            allows_programs=self._program_permission.allows_members,
            installs_packages=lambda: self._program_permission.installs_packages,
            data_limits=lambda: self._settings.data_limits,
            previous=self._runtime,
        )
        self._tasks.start(self._watch(runtime), "watch the node")
        self._feed.record(
            Severity.INFO,
            "node started",
            cluster=record.name,
            id=runtime.me.node,
            incarnation=runtime.me.incarnation,
        )
        self._supervise_secondaries()

    def _supervise_secondaries(self) -> None:
        if self._runtime is not None and self._bound_address is not None:
            self._secondaries.supervise(self._runtime, self._bound_address)

    def _prevent_suspend(self) -> None:
        runtime = self._runtime
        self._inhibitor.update(is_working=runtime is not None and runtime.take_activity())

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
        if self._loaded_history is None or not self._loaded_history.status_entries(()):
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

    def _create_routes(self) -> list[CallRoute]:
        return [
            calls.GetStatus.handled_by(self._status),
            calls.LeaveCluster.handled_by(self._leave),
            calls.ShutDown.handled_by(self._handle_shutdown),
            calls.GetStartupProgress.handled_by(self._startup_progress),
            calls.FoundCluster.handled_by(self._init),
            calls.JoinCluster.handled_by(self._join),
            calls.GetJobs.handled_by(self._jobs),
            calls.GetTopology.handled_by(self._topology),
            calls.GetSettings.handled_by(self._get_settings),
            calls.GetEnvironment.handled_by(self._environment),
            calls.UpdatePermissions.handled_by(self._permissions),
            AuditJob.handled_by(self._audit),
            FindBottleneck.handled_by(self._bottleneck),
            calls.GetEvents.handled_by(partial(handle_events_call, self._feed)),
            *self._acceptor.routes(),
            *NodeCalls(self._require_runtime).routes(),
            *RunCalls(self._require_runtime).routes(),
            *WholeRunCalls(self._require_runtime).routes(),
        ]

    async def _call(self, name: str, arguments: dict[str, Any]) -> dict[str, Any]:
        route = self._routes.get(name)
        if route is None:
            raise DaemonError(
                f"the daemon does not support the call {name!r}",
                hint="the command and the daemon have different versions: restart greedwd",
                exit_code=Exit.INCOMPATIBLE,
            )
        if self._is_stopping and route.call not in _SERVED_WHILE_STOPPING:
            raise DaemonError("the daemon is stopping", exit_code=Exit.NOT_RUNNING)
        if route.call not in _SERVED_WHILE_STARTING:
            await self._wait_ready()
        return await route.answer(arguments)

    async def _status(self, call: calls.GetStatus) -> DaemonStatus:
        if call.shows_gpus and self._runtime is not None:
            await self._runtime.whole_runs.gpu_requests.refresh()
        runtime = self._runtime
        if runtime is None:
            status = unprepared_status(self._directory.identity, str(self._address), self._history)
        else:
            status = runtime.status()
        local_warnings: list[HealthWarning] = []
        sources: list[Callable[[], Iterable[HealthWarning]]] = [
            *self._warning_sources,
            partial(connection_warnings, status, self._settings),
            partial(suspend_warnings, () if runtime is None else runtime.whole_runs.hosts.values()),
        ]
        for get_warnings in sources:
            run_isolated(
                "collecting health warnings",
                partial(_collect_warnings, get_warnings, local_warnings),
            )
        return replace(
            status,
            health_warnings=(*status.health_warnings, *local_warnings),
            pid=os.getpid(),
            version=self._version,
            build=self._installation.running,
            listening=str(self._bound_address),
            insecure=self._settings.insecure,
            is_loopback_only=runtime is not None
            and is_loopback_only(status, runtime.boot.contacts),
            secondaries=self._secondaries.names,
            last_event=last_event(self._feed),
        )

    async def _startup_progress(self, _call: calls.GetStartupProgress) -> calls.StartupProgress:
        return calls.StartupProgress(**await self._kernels.handle_starting({}))

    async def _jobs(self, _call: calls.GetJobs) -> calls.JobsReply:
        return calls.JobsReply((await self._status(calls.GetStatus())).jobs)

    async def _topology(self, _call: calls.GetTopology) -> TopologyStatus:
        return (await self._status(calls.GetStatus())).topology

    async def _get_settings(self, _call: calls.GetSettings) -> calls.SettingsReply:
        return calls.SettingsReply(describe_settings(self._raw_settings))

    async def _environment(self, _call: calls.GetEnvironment) -> calls.EnvironmentReply:
        return calls.EnvironmentReply(inherited_variables())

    async def _permissions(self, call: calls.UpdatePermissions) -> calls.Permissions:
        permission = self._program_permission
        permission.update(programs=call.programs, packages=call.packages)
        if call.programs is not None or call.packages is not None:
            self._secondaries.reload()
        return calls.Permissions(
            programs=permission.programs, packages=permission.installs_packages
        )

    async def _audit(self, call: AuditJob) -> AuditReply:
        if self._runtime is None:
            return AuditReply(self._history.audit(call.job, (), short))
        return AuditReply(await self._runtime.audit(call.job, is_partial=call.is_partial))

    async def _bottleneck(self, _call: FindBottleneck) -> BottleneckReply:
        # Plan in a thread so that heartbeats are not delayed.
        return BottleneckReply(await asyncio.to_thread(self._bottlenecks.find))

    async def _init(self, call: calls.FoundCluster) -> calls.MembershipReply:
        async with self._state_keeper.changing():
            found_cluster(self._directory, call.name)
            return await self._enter_cluster(call)

    async def _join(self, call: calls.JoinCluster) -> calls.MembershipReply:
        async with self._state_keeper.changing():
            assert self._address is not None
            if self._runtime is not None:
                self._runtime.removals.check_not_evicted()
            await join_cluster(self._directory, call.token, self._address, self._authenticator)
            return await self._enter_cluster(call)

    async def _enter_cluster(
        self, call: calls.FoundCluster | calls.JoinCluster
    ) -> calls.MembershipReply:
        identity, record = self._directory.identity, self._directory.cluster()
        assert record is not None
        permissions = await self._permissions(calls.UpdatePermissions(call.programs, call.packages))
        await self._start_first_incarnation()
        return calls.MembershipReply(
            identity.node, identity.name, record.cluster, record.name, **asdict(permissions)
        )

    async def _leave(self, _call: calls.LeaveCluster) -> calls.LeaveReply:
        self._require_runtime()
        async with self._state_keeper.changing(), self._secondaries.stopped():
            runtime = self._leaving_runtime = self._require_runtime()
            try:
                await runtime.removals.leave()
            except DaemonError:
                self._leaving_runtime = None
                raise
            try:
                await runtime.ranks.close()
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
        return calls.LeaveReply(runtime.record.name)

    async def _handle_shutdown(self, _call: calls.ShutDown) -> EmptyReply:
        log.info("stopping after the round in progress", asked_by="shutdown")
        # Delay the shutdown: a daemon without a cluster exits immediately and would cut off this
        # response.
        asyncio.get_running_loop().call_later(_SHUTDOWN_DELAY_S, self._shutdown_state.requested.set)
        return EmptyReply()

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
