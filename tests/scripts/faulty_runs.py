"""Runs a small training along a path of ``script_role.py``, and lets chosen operations fail."""

import contextlib
import errno
import gc
import io
import mmap
import os
from collections import Counter
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

import torch

import greedw
from greedw_cli.scripts.script_clock import ScriptClock
from greedw_cli.scripts.script_process.training_call import RunJobs, TrainingCall
from greedw_daemon.runs.record import RunRecord
from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.scripts import running
from greedw_p2p.scripts.script_process import failures, job_follower, own_loop
from greedw_p2p.scripts.script_process import script_role as roles
from greedw_p2p.scripts.script_process.pending_guard import PendingGuard
from greedw_p2p.scripts.script_process.remote_training import RemoteTraining
from greedw_p2p.scripts.session import ScriptSession
from tests.scripts import forked_jobs
from tests.scripts.forked_jobs import ForkedJob, ForkedPendingJob, ForkedRun

STEPS = 12
ERRORS = {
    "daemon": partial(DaemonError, "injected", exit_code=Exit.NOT_RUNNING),
    "disk": partial(OSError, errno.ENOSPC, "injected"),
    "bug": partial(KeyError, "injected"),
    "refusal": partial(ProgramError, "injected"),
    "interrupt": KeyboardInterrupt,
}
TOWARD_JOB = (
    "FirstStepBegan", "SubmissionBegan", "JobQueued", "JobOffered", "JobReady", "JobStarted"
)  # fmt: skip


class Fault(NamedTuple):
    """An operation fails at its call with this number, or at all calls for 0."""

    operation: str
    error: str
    number: int = 1


class Scenario(NamedTuple):
    """A way to start, the script's actions by step, and the failures."""

    start: str = "default"
    actions: tuple[tuple[int, str], ...] = ()
    faults: tuple[Fault, ...] = ()


class Outcome(NamedTuple):
    """``trace`` has the operations with their numbers, and the transitions as pairs of names."""

    weights: list[float]
    steps: int
    trace: list[tuple[str, int | str]]
    raised: list[Fault]
    messages: list[str]
    reason: str
    followed: set[int]


class Pending(ForkedPendingJob):
    def claim_device(self):
        return self.run.start not in {"queued", "replaced"}

    @property
    def pays_to_wait(self):
        return self.run.start == "waiting"

    def wait_at_start(self):
        return False


class LeftJob:
    settings = SimpleNamespace(steps=STEPS)

    def follow(self, _clock, **_):
        pass

    def leave(self):
        self.end()

    def end(self):
        pass


class Directory:
    path = Path(os.devnull)  # nothing can be stored, as on a full disk

    def read(self):
        return RunRecord(b"", (), 0)

    def record_when_possible(self, _event):
        pass


class Run(ForkedRun):
    training = None

    def __init__(self, start):
        super().__init__(own_steps=0 if start == "submitted" else 2)
        self.start = start
        self.offered = []
        self.survives_failures = True

    def begin(self, recipe):
        self.training = RemoteTraining(recipe, self)
        if self.start == "restart":
            self.training.restart(partial(ForkedRun.submit, self, recipe, None, None))
        else:
            self.training.start()
        return self.training

    def leaving_job(self, step):
        """Use the real method, with a job and a record whose operations can fail."""
        run = RunJobs(Directory(), ScriptClock(), None, ())
        call = TrainingCall(run, is_restartable=False)
        call.adopt(LeftJob())
        return call.leaving_job(step)

    def reserve(self, recipe):
        return Pending(self, recipe)

    def replace_queued(self, recipe):
        return Pending(self, recipe) if self.start == "replaced" else None

    def offer(self, pending, recipe, summary, changes, **_):
        pending.load(recipe, summary, changes)
        self.offered.append(pending)


OPERATIONS = {
    Run: (
        "reserve", "offer", "complete_offer", "submit", "replace_queued", "hand_over", "withdraw",
        "own_restart_path", "record_own_state", "note_own_steps", "start_seconds",
    ),
    Pending: ("claim_device", "note_progress"),
    PendingGuard: ("check", "check_hand_over"),
    ForkedJob: ("loss_of", "stored_steps"),
    LeftJob: ("end",),
    Directory: ("record_when_possible",),
    job_follower: ("KeptState",),
    job_follower.JobFollower: ("prepare_hand_over", "forget_gradients"),
}  # fmt: skip


class Injector:
    """Patches this process, which must be a fork."""

    def __init__(self, faults):
        self.trace = []
        self.raised = []
        self._faults = faults
        self._calls = Counter()
        for owner, names in OPERATIONS.items():
            for name in names:
                setattr(owner, name, self._wrap(name, getattr(owner, name)))
        roles.transition = partial(self._transition, roles.transition)

    def _wrap(self, name, method):
        def call(*arguments, **options):
            self._enter(name)
            return method(*arguments, **options)

        return call

    def _transition(self, transition, role, event):
        if (name := type(event).__name__) in TOWARD_JOB:
            self._enter(name)
        self.trace.append((type(role).__name__, name))
        return transition(role, event)

    def _enter(self, name):
        self._calls[name] += 1
        for fault in self._faults:
            if fault.operation == name and fault.number in {0, self._calls[name]}:
                self.raised.append(fault)
                raise ERRORS[fault.error]()
        self.trace.append((name, self._calls[name]))


class Samples(torch.utils.data.Dataset):
    def __init__(self):
        self.values = torch.randn(16, 3)
        self.shared = mmap.mmap(-1, 1)
        self.offset = 0

    def __len__(self):
        return len(self.values)

    def __getitem__(self, index):
        return self.values[index] + self.offset + self.shared[0]


def _train(actions, run=None, last_step=STEPS):
    """Return the weights and the number of steps. Without a ``run``, this is plain python."""
    torch.manual_seed(0)
    model = torch.nn.Linear(3, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)
    loader = torch.utils.data.DataLoader(Samples(), 4)
    done = 0
    with contextlib.suppress(KeyboardInterrupt):
        for step in greedw.train(model, loader, optimizer, _loss, steps=STEPS) if last_step else ():
            done = step.number
            if (done, "change") in actions:
                optimizer.param_groups[0]["lr"] *= 0.9
            if (done, "attribute") in actions:
                loader.dataset.offset += 1
            if (done, "shared memory") in actions:
                loader.dataset.shared[0] += 1
            if (done, "diverge") in actions and run is not None:
                run.training.diverge("done something")
            if (done, "break") in actions or done == last_step < STEPS:
                break
    if run is not None:
        run.training.finish()  # as a framework's handler of exceptions does
    return torch.cat([model.weight[0], model.bias]).tolist(), done


def _loss(model, batch):
    return (model(batch) - 1).square().mean()


def _run(scenario):
    gc.collect = lambda *_: 0  # it would take most of the test's time
    job_follower.KeptState = forked_jobs.ForkedState
    own_loop._REPORT_INTERVAL_S = 0
    failures.Backoff.is_over = True
    injector = Injector(scenario.faults)
    run = Run(scenario.start)
    running.install_adapters(ScriptSession(is_member=False, begin=run.begin))
    with contextlib.redirect_stderr(io.StringIO()) as errors:
        weights, steps = _train(scenario.actions, run)
    run.directory.cleanup()
    left_behind = [pending for pending in run.offered if pending.child is not None]
    for pending in left_behind:
        ForkedRun.withdraw(run, pending)
    assert not left_behind or any(fault.operation == "withdraw" for fault in injector.raised)
    followed = {step for job in run.jobs for step in job.steps_read}
    reports = errors.getvalue().splitlines(), run.alone_reason
    return Outcome(weights, steps, injector.trace, injector.raised, *reports, followed)


def run_scenario(scenario):
    """Return a scenario's outcome, which must have the weights of python."""
    forked_jobs._preload("torch._dynamo")
    torch.set_num_threads(1)
    try:
        outcome = forked_jobs.in_fork(partial(_run, scenario))
    except AssertionError as error:
        raise AssertionError(scenario) from error
    if all(fault.error != "interrupt" for fault in outcome.raised):
        breaks = (step for step, action in scenario.actions if action == "break")
        assert outcome.steps == next(breaks, STEPS), scenario
    assert outcome.weights == _train(scenario.actions, last_step=outcome.steps)[0], scenario
    return outcome
