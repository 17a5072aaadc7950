"""Gives a node's device to a whole run, to a local script, or to the cluster's jobs and ranks.

The log orders jobs and ranks among themselves. The other decisions need no entry, because a node
sees all users of its own device. Rules:

1. A whole run gets the device when no other user has it or waits for it. A job that can spare this
   member (``spare_members.py``) is asked to unload its worker.
2. Jobs and ranks do not queue behind a whole run that waits for other users. Those may depend on
   them, which would be a deadlock. Nothing depends on a new script, so it does queue.
3. A new user that finds the device free lets a waiting whole run go first. With rule 1, the two
   sides therefore alternate.
4. The scripts on one device compute their own steps in their order of arrival, and only while the
   cluster does not compute there. A script that has begun its steps keeps the device.
5. A script on a GPU already waits before its first model, because its set-up and its checks would
   take the GPU from the running training. It gets a reservation if it waits for a run that has a
   place in the log's queue. Later jobs therefore do not pass it. The reservation ends if the
   script has had the GPU for ``SET_UP_US_MAX`` without a training, as an evaluation does.
"""

from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from greedw_p2p.ids import JobId

SET_UP_US_MAX: Final = 120_000_000

Users = Callable[[], Sequence[JobId]]


class _Stage(Enum):
    """A script's place among the users of its device."""

    UNRESERVED = auto()
    """It has no pending job, and no place in the log's queue."""

    RESERVED = auto()
    """It has no pending job yet, but needs a place in that queue."""

    WAITING = auto()
    """It has a pending job, and has not begun its steps."""

    TRAINING = auto()


@dataclass(frozen=True, slots=True)
class _Script:
    device: str
    stage: _Stage
    job: JobId | None = None
    is_granted: bool = False


class DeviceOwner:
    """One node's device. ``whole_run`` is the whole run that has it."""

    def __init__(
        self,
        jobs: Users = tuple,
        scripts_and_ranks: Users = tuple,
        spare_job: Callable[[], JobId | None] = lambda: None,
    ) -> None:
        """Take the functions that describe the node's current users.

        Args:
            jobs: lists the jobs that have the device or wait for it.
            scripts_and_ranks: lists the other runs that do, except whole runs.
            spare_job: returns the running job if it could continue without this member.
        """
        self.whole_run: JobId | None = None
        self._jobs = jobs
        self._scripts_and_ranks = scripts_and_ranks
        self._spare_job = spare_job
        self._waiting_run: JobId | None = None
        self._known: set[JobId] = set()
        self._queued_scripts: set[JobId] = set()
        """The scripts that wait for ``_waiting_run``."""

        self._scripts: dict[JobId, _Script] = {}
        """The started scripts by their runs, in their order of arrival."""

        self._set_up_ends_us: dict[JobId, int] = {}

    @property
    def other_user(self) -> str:
        """The user for which a whole run would wait; empty if there is none."""
        return "" if self.whole_run else next(iter(self._lasting_users()), "")

    @property
    def is_in_use(self) -> bool:
        """Whether a whole run, a job, ranks or a script has the device or waits for it."""
        return self.whole_run is not None or bool(self._all_users())

    @property
    def preempting_run(self) -> JobId | None:
        """The whole run that has the device, or that only a job's idle worker keeps waiting."""
        if self.whole_run is not None or self._waiting_run is None:
            return self.whole_run
        return None if self._lasting_users() else self._waiting_run

    @property
    def reservations(self) -> tuple[JobId, ...]:
        """The runs that need a reservation before they have a pending job."""
        return tuple(run for run, one in self._scripts.items() if one.stage is _Stage.RESERVED)

    # -- whole runs and the other users -----------------------------------------------------------

    def request(self, run: JobId | None) -> bool:
        """Name the next whole run while none is running, and return whether it has the device."""
        users = self._users()
        self._known.intersection_update(self._all_users())
        self._waiting_run = run
        self.whole_run = run if run == self.whole_run or not users else None
        if run is None or self.whole_run is not None:
            self._queued_scripts.clear()
        return self.whole_run is not None

    def claim(self, user: JobId) -> JobId | None:
        """Return the whole run for which another user must wait, if there is one."""
        is_first = user not in self._known and self._users() == [user]
        if is_first and self.whole_run is None:
            self.whole_run = self._waiting_run
        self._known.add(user)
        return self.whole_run

    def claim_for_new_script(self, script: JobId) -> JobId | None:
        """Like ``claim``, but the script also waits for a whole run that has arrived before it."""
        if script not in self._known and self.whole_run is None and self._waiting_run is not None:
            self._queued_scripts.add(script)
        run = self.claim(script)
        return self._waiting_run if script in self._queued_scripts else run

    def _all_users(self) -> list[JobId]:
        return [*self._jobs(), *self._scripts_and_ranks()]

    def _users(self) -> list[JobId]:
        return [user for user in self._all_users() if user not in self._queued_scripts]

    def _lasting_users(self) -> list[JobId]:
        users = self._users()
        spare = self._spare_job() if users else None
        # A run's first job has the id of its script, which still counts.
        if spare is not None and spare in users and spare in self._jobs():
            users.remove(spare)
        return users

    # -- started scripts --------------------------------------------------------------------------

    def retain_scripts(self, pending_jobs: Container[JobId], others: Container[JobId]) -> None:
        """Forget all scripts but those with these pending jobs, and these runs without one."""
        self._scripts = {
            run: one
            for run, one in self._scripts.items()
            if (run in others if one.job is None else one.job in pending_jobs)
        }

    def end_unused_reservations(self, now_us: int) -> None:
        """Apply the time limit of rule 5."""
        granted = (run for run in self.reservations if self._scripts[run].is_granted)
        known = self._set_up_ends_us
        self._set_up_ends_us = {run: known.get(run, now_us + SET_UP_US_MAX) for run in granted}
        for run, end_us in self._set_up_ends_us.items():
            if now_us >= end_us:
                self._scripts[run] = _Script(self._scripts[run].device, _Stage.UNRESERVED)

    def claim_gpu(self, run: JobId, device: str, cluster_user: str) -> str:
        """Return the run for which a script's first model must wait; empty if there is none.

        ``cluster_user`` is the other run or job for which the cluster computes on this machine.
        """
        script = self._scripts.setdefault(run, _Script(device, _Stage.UNRESERVED))
        user = self._script_before(run, device) or cluster_user
        if script.job is None and user:
            stage = _Stage.RESERVED if self._follows_place(run, device) else _Stage.UNRESERVED
            self._scripts[run] = _Script(device, stage)
        elif script.job is None:
            self._scripts[run] = _Script(device, script.stage, is_granted=True)
        return user

    def claim_undistributed(self, run: JobId, device: str, cluster_user: str) -> str:
        """Like ``claim_gpu``, for a script that will never have a job, and thus no reservation."""
        self._scripts[run] = _Script(device, _Stage.UNRESERVED)
        return self._script_before(run, device) or cluster_user

    def claim_steps(
        self, run: JobId, job: JobId, device: str, cluster_user: str, *, has_begun: bool
    ) -> str:
        """Like ``claim_gpu``, for the own steps of a script with a pending job."""
        known = self._scripts.get(run)
        is_training = has_begun or (known is not None and known.stage is _Stage.TRAINING)
        user = "" if is_training else self._script_before(run, device) or cluster_user
        self._scripts[run] = _Script(device, _Stage.WAITING if user else _Stage.TRAINING, job)
        return user

    def _rivals(self, device: str) -> list[JobId]:
        return [run for run, one in self._scripts.items() if one.device == device]

    def _script_before(self, run: JobId, device: str) -> JobId | None:
        """Return the other script that trains on a device, or else has arrived first."""
        rivals = self._rivals(device)
        training = (one for one in rivals if self._scripts[one].stage is _Stage.TRAINING)
        first = next(training, None) or next(iter(rivals), None)
        return None if first == run else first

    def _follows_place(self, run: JobId, device: str) -> bool:
        """Return whether a waiting script is directly behind a run with a place in the queue.

        Behind any other run, its reservation would keep the whole cluster idle.
        """
        rivals = self._rivals(device)
        earlier = rivals[: rivals.index(run)]
        return not earlier or self._scripts[earlier[-1]].stage is not _Stage.UNRESERVED
