"""Lets chosen operations fail in the script's process of a real run, and records its transitions.

The cluster is real. Only the script's estimates and its reasons to wait are set here, so that a
training of a few steps takes the same path on any host.
"""

import errno
import os
import signal
import time
from collections import Counter
from functools import partial

from greedw_cli.scripts.followed_job import RemoteJob
from greedw_cli.scripts.script_process import training_process
from greedw_cli.scripts.script_process.pending_job import RemotePendingJob
from greedw_cli.scripts.script_process.training_call import TrainingCall
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.scripts.script_process import own_loop
from greedw_p2p.scripts.script_process import script_role as roles
from greedw_p2p.scripts.script_process.job_follower import JobFollower
from greedw_p2p.scripts.script_process.outdated_weights import OutdatedWeights
from greedw_p2p.scripts.script_process.remote_training import RemoteTraining

ERRORS = {
    "daemon": partial(DaemonError, "injected", exit_code=Exit.NOT_RUNNING),
    "disk": partial(OSError, errno.ENOSPC, "injected"),
    "bug": partial(KeyError, "injected"),
    "refusal": partial(ProgramError, "injected"),
    "interrupt": KeyboardInterrupt,
}
OPERATIONS = {
    TrainingCall: (
        "reserve", "offer", "complete_offer", "submit", "replace_queued", "hand_over", "end_job",
        "record_own_state", "note_own_steps", "start_seconds",
    ),
    RemoteJob: ("loss_of", "end"),
    JobFollower: ("forget_gradients", "catch_up"),
    OutdatedWeights: ("compute_steps",),
    training_process: ("load_start",),
}  # fmt: skip


class Injector:
    """A fault names an operation, or a transition after which the next operation fails."""

    def __init__(self, scenario, trace):
        self._start, self._actions, self._faults = scenario
        self._trace = trace
        self._calls = Counter()
        self._due = None
        self._role = self._training = None
        self._choose_path()
        for owner, names in OPERATIONS.items():
            for name in names:
                setattr(owner, name, self._wrap(name, getattr(owner, name)))
        roles.transition = partial(self._transition, roles.transition)

    def after_step(self, step):
        if [step, "diverge"] in self._actions:
            self._training.diverge("done something")
        if [step, "die"] in self._actions and "died" not in self._trace.read_text():
            self._record("died")
            os.kill(os.getpid(), signal.SIGKILL)
        deadline_s = time.monotonic() + 150
        while isinstance(self._role, roles.Offered) and self._start == "default":
            if self._role.pending.is_ready or self._role.pending.failure:
                break
            assert time.monotonic() < deadline_s, self._role.pending.status
            time.sleep(0.05)

    def finish(self):
        """End the training once more, as a framework's handler of exceptions does."""
        self._training.finish()

    def _choose_path(self):
        note_progress = RemotePendingJob.note_progress
        create = RemoteTraining.__init__

        def keep(training, *arguments):
            self._training = training
            create(training, *arguments)

        RemoteTraining.__init__ = keep
        own_loop._REPORT_INTERVAL_S = 0
        RemotePendingJob.note_progress = lambda job, step, _: note_progress(job, step, 100.0)
        RemotePendingJob._promises_gain = lambda job, **_: job.status.forecast is not None
        RemotePendingJob.pays_to_wait = self._start == "waiting"
        if self._start in {"queued", "replaced"}:
            RemotePendingJob.claim_device = lambda _: False
            RemotePendingJob.wait_in_queue = lambda _: self._start == "replaced"
        has_change = any(action == "change" for _, action in self._actions)
        TrainingCall.start_seconds = lambda _: 0.0 if has_change else 1e6

    def _wrap(self, name, function):
        def call(*arguments, **options):
            self._enter(name)
            return function(*arguments, **options)

        return call

    def _transition(self, transition, role, event):
        if isinstance(event, roles.JobReady):
            self._enter("JobReady")
        name = f"{type(role).__name__} {type(event).__name__}"
        self._record(name)
        self._count(name)
        result = transition(role, event)
        self._role = result.role
        return result

    def _count(self, name):
        self._calls[name] += 1
        for operation, error, number in self._faults:
            if operation == name and number in {0, self._calls[name]}:
                self._due = error

    def _enter(self, name):
        self._count(name)
        if (error := self._due) is not None:
            self._due = None
            self._record("fault")
            raise ERRORS[error]()

    def _record(self, line):
        with self._trace.open("a") as file:
            file.write(f"{line}\n")
