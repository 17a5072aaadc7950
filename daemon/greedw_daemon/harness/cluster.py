"""A cluster of real daemons on this machine, which trains while its members and links change.

The methods that ``docs/harness.md`` lists are public, as ``greedw_daemon.LocalCluster``.
"""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Final, Self

from greedw_daemon.cluster.state_dir import clean_name
from greedw_daemon.control import calls
from greedw_daemon.control.job_calls import SubmitTraining
from greedw_daemon.emulation.conditions import Conditions, NodeConditions
from greedw_daemon.harness.lab import CONDITIONS_FILE, set_conditions
from greedw_daemon.harness.lab_profile import validate_conditions
from greedw_daemon.harness.local_daemons import LocalDaemons
from greedw_daemon.harness.process import DaemonProcess
from greedw_daemon.jobs.job_request import JobRequest
from greedw_p2p.cluster.node.status import JobStage, JobStatus
from greedw_p2p.errors import DaemonError, Exit

MEMBERS_TIMEOUT_S: Final = 30.0
JOB_TIMEOUT_S: Final = 300.0
"""Timeout of a wait that involves a job. The first job also compiles its kernels."""


class LocalCluster(LocalDaemons):
    """Named machines, each a ``greedwd`` process with its own state directory and port.

    Use ``formed`` in a ``with`` statement, which stops all processes at its end. A method raises
    ``DaemonError`` for a wrong argument, after a timeout, and if a daemon exits by itself.
    """

    @classmethod
    def formed(
        cls, members: Sequence[str], *, joining: Sequence[str] = (), directory: Path | None = None
    ) -> Self:
        """Start the ``members`` with unlimited links, and return once they are one cluster.

        Args:
            members: the machines' names. The first one has the tie-breaking vote.
            joining: further machines, which stay off until ``join``.
            directory: a new directory that keeps the states and logs; by default a temporary one.
        """
        names = [*members, *joining]
        if not members or len(set(names)) < len(names):
            raise _usage_error(f"a cluster needs a member, and distinct names, not {names}")
        for name in names:
            if not name or clean_name(name) != name:
                raise _usage_error(f"{name!r} is no name for a machine; use letters and digits")
        if directory is not None:
            directory = _new_directory(Path(directory))
        cluster = cls(names, directory=directory)
        with ExitStack() as on_failure:
            on_failure.enter_context(cluster)
            set_conditions(cluster, dict.fromkeys(names, NodeConditions()))
            cluster.start(*members)
            cluster.form(names=members)
            on_failure.pop_all()
        return cluster

    def form(self, cluster: str = "local", names: Iterable[str] = ()) -> None:
        """Create a cluster on the first named daemon (default: all) and join the others to it.

        The members are admitted in the given order, on which the placement of ranks depends.
        """
        founder, *others = members = list(names or self.daemons)
        call = calls.FoundCluster(cluster)
        self.send(self._daemon(founder), call, f"{founder} to create the cluster")
        for name in others:
            self.join(name, by=founder)
        self.wait_for_members(members)

    # -- changing the machines -----------------------------------------------------------------

    def join(self, name: str, *, by: str | None = None) -> None:
        """Start a machine if it is off, invite it, and wait until it is admitted.

        The invitation comes from ``by``, or else from the first running member.
        """
        daemon = self._daemon(name)
        inviter = self._first_member() if by is None else self._daemon(by)
        self.request_join(name, by=inviter.name)
        self.wait_for(
            lambda: name in alive_members(inviter.status()),
            MEMBERS_TIMEOUT_S,
            f"{name} to be admitted",
            log_source=daemon,
        )

    def request_join(self, name: str, *, by: str) -> None:
        """Like ``join``, but return before the admission, which a running job can postpone."""
        daemon, description = self._daemon(name), f"{name} to join"
        if not daemon.expected_to_run:  # a start would hide an unexpected exit
            self.start(name)
        token = self.send(self._daemon(by), calls.CreateInvite(ttl_s=600), description).token
        self.send(daemon, calls.JoinCluster(token), description, MEMBERS_TIMEOUT_S)

    def leave(self, name: str) -> None:
        """Remove a member after the current round. Its daemon keeps running, and can join again."""
        daemon = self._daemon(name)
        if not daemon.is_running():
            raise _usage_error(f"{name} cannot leave, because it is not running")
        self.send(daemon, calls.LeaveCluster(), f"{name} to leave", JOB_TIMEOUT_S)

    def kill(self, name: str) -> None:
        """Kill a machine's daemon with SIGKILL, which also ends its workers. Its files stay."""
        daemon = self._daemon(name)
        if daemon.is_running():
            daemon.kill()
        daemon.expected_to_run = False

    def restart(self, name: str) -> None:
        """Start a machine from its files, killing it first if it runs, and wait until it responds.

        A member then rejoins by itself, as soon as the cluster has a quorum.
        """
        self.kill(name)
        self.start(name)

    def set_link(self, name: str, *, mbit: float) -> None:
        """Limit a machine's upload and its download to ``mbit`` Mbit/s; 0 removes the limit."""
        self._set_conditions(name, replace(self._conditions_of(name), up_mbit=mbit, down_mbit=mbit))

    def set_slowdown(self, name: str, factor: float) -> None:
        """Make a machine compute ``factor`` times as slowly as this computer."""
        self._set_conditions(name, replace(self._conditions_of(name), slowdown=factor))

    def wait_for_members(self, names: Iterable[str], timeout_s: float = MEMBERS_TIMEOUT_S) -> None:
        """Wait until each named daemon reports exactly the named daemons as alive."""
        expected = sorted(names)
        for name in expected:
            daemon = self._daemon(name)
            self.wait_for(
                partial(_has_members, daemon, expected),
                timeout_s,
                f"{name} to report the members {', '.join(expected)}",
                log_source=daemon,
            )

    # -- training ------------------------------------------------------------------------------

    def train(self, model: str, **options: object) -> str:
        """Submit the training of a built-in model, and return the job's id without waiting for it.

        The options are those of ``greedw train``, such as ``epochs=2`` or ``learning_rate=0.05``.
        """
        call = SubmitTraining(JobRequest.parse({**options, "kind": model}))
        return self.send(self._first_member(), call, f"{model} to load", JOB_TIMEOUT_S).job

    def wait_for_round(self, job: str, number: int, timeout_s: float = JOB_TIMEOUT_S) -> JobStatus:
        """Wait until a job has completed ``number`` rounds, and return its status.

        Raises:
            DaemonError: the job has ended with fewer rounds.
        """

        def at_round() -> JobStatus | None:
            status = self._status_of(job)
            if status is None or status.round >= number:
                return status
            if _is_final(status):
                raise _ended_error(status, f"round {number}")
            return None

        return self.wait_for(at_round, timeout_s, f"round {number} of job {job}")

    def wait_for_job(self, job: str, timeout_s: float = JOB_TIMEOUT_S) -> JobStatus:
        """Wait until a job has finished, and return its status.

        Raises:
            DaemonError: the job has ended in another way.
        """

        def final_status() -> JobStatus | None:
            status = self._status_of(job)
            return status if status is not None and _is_final(status) else None

        status = self.wait_for(final_status, timeout_s, f"job {job} to finish")
        if status.state is not JobStage.FINISHED:
            raise _ended_error(status, "its end")
        return status

    # -- internals -----------------------------------------------------------------------------

    def _daemon(self, name: str) -> DaemonProcess:
        if name not in self.daemons:
            raise _usage_error(
                f"this cluster has no machine {name!r}, only {', '.join(self.daemons)}; "
                "LocalCluster.formed needs all names, as members or in joining"
            )
        return self.daemons[name]

    def _running_members(self) -> list[DaemonProcess]:
        running = (daemon for daemon in self.daemons.values() if daemon.is_running())
        members = [daemon for daemon in running if daemon.send(calls.GetStatus()).has_cluster]
        if not members:
            raise _usage_error("no member of the cluster is running; restart one first")
        return members

    def _first_member(self) -> DaemonProcess:
        return self._running_members()[0]

    def _status_of(self, job: str) -> JobStatus | None:
        """Return the most advanced status of a job, because a restarted member lags behind."""
        listed = [daemon.send(calls.GetJobs()).jobs for daemon in self._running_members()]
        known = [status for statuses in listed for status in statuses if status.id == job]
        if not known:
            raise _usage_error(f"no running member knows a job {job!r}")
        # An interrupted job continues as soon as its restarted members have a quorum.
        current = (status for status in known if status.state is not JobStage.INTERRUPTED)
        return max(current, key=lambda status: (status.round, _is_final(status)), default=None)

    @cached_property
    def _conditions(self) -> Conditions:
        return Conditions(self.directory / CONDITIONS_FILE)

    def _conditions_of(self, name: str) -> NodeConditions:
        return self._conditions.of(self._daemon(name).name)

    def _set_conditions(self, name: str, node: NodeConditions) -> None:
        try:
            validate_conditions(node)
        except ValueError as error:
            raise _usage_error(f"{name}: {error}") from error
        self._conditions.set(name, node)


def alive_members(status: Mapping[str, Any]) -> list[str]:
    """Return the sorted names of the members that a node reports as alive, including itself."""
    return sorted(m["name"] for m in status["members"] if m["state"] == "alive")


def _has_members(daemon: DaemonProcess, expected: list[str]) -> bool:
    return alive_members(daemon.status()) == expected


def _is_final(status: JobStatus) -> bool:
    return status.state.has_ended and not status.handing_over


def _new_directory(path: Path) -> Path:
    try:
        path.mkdir(mode=0o700, parents=True)
    except OSError as error:
        raise _usage_error(f"the directory {path} cannot be created: {error.strerror}") from error
    return path.absolute()


def _ended_error(status: JobStatus, awaited: str) -> DaemonError:
    summary = f"job {status.id} is {status.state} after {status.round} rounds, before {awaited}"
    return DaemonError(f"{summary}: {status.reason}" if status.reason else summary)


def _usage_error(message: str) -> DaemonError:
    return DaemonError(message, exit_code=Exit.WRONG_USAGE)
