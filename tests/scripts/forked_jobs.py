"""A stand-in for the cluster: a fork of the script's process computes each job.

Like a member, the fork has a frozen copy of the script and runs none of its hooks.
"""

import contextlib
import copy
import gc
import importlib
import io
import json
import os
import runpy
import signal
import sys
import tempfile
import time
import traceback
import warnings
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path

import msgspec
import torch

from greedw_p2p.compute.program_errors import ProgramError
from greedw_p2p.compute.programs.host import ProgramHost
from greedw_p2p.errors import GreedwError
from greedw_p2p.scripts import running
from greedw_p2p.scripts.guards.outcome_check import is_checked
from greedw_p2p.scripts.loaders.order_files import read_order
from greedw_p2p.scripts.member.admission import admit
from greedw_p2p.scripts.member.member_guard import MemberGuard
from greedw_p2p.scripts.recipes.checked_outcome import compute_outcome
from greedw_p2p.scripts.recipes.optimization import step_schedulers
from greedw_p2p.scripts.recipes.own_steps import StepBatches, compute_gradient
from greedw_p2p.scripts.recipes.recipe import named_tensors
from greedw_p2p.scripts.recipes.recipe_summary import setting_names
from greedw_p2p.scripts.recipes.step_values import OUTCOME_FIELDS
from greedw_p2p.scripts.recipes.used_settings import fingerprints_of
from greedw_p2p.scripts.recipes.weight_averages import AverageUpdates
from greedw_p2p.scripts.restart.start_state import load_optimizer_state, load_tensors
from greedw_p2p.scripts.script_process import job_follower, own_loop
from greedw_p2p.scripts.script_process.remote_training import RemoteTraining
from greedw_p2p.scripts.session import ScriptSession

COMPOSED = Path(__file__).with_name("samples") / "composed.py"
FOLLOWED_STEPS = []
"""The arguments of each ``note_followed_steps`` in this process."""


def train(recipe, *, discards_writes=True):
    """Return each step's loss or fault, the kept states, and the values for the guards."""
    settings, losses, states, outcomes = recipe.settings, {}, {}, {}
    own_loss, os.environ["GREEDW_MEMBER"] = recipe.loss, "1"

    guard = MemberGuard(recipe, discards_writes=discards_writes)

    def loss(batch, position):
        with guard.watching(position.step):
            return own_loss(batch, position)

    recipe.optimizer._optimizer_step_post_hooks.clear()
    batches = StepBatches(recipe, recipe.orders.batches)
    averages = [
        AverageUpdates(
            *recipe.average_of(rule), partial(recipe.is_average_due, rule), settings.first_step
        )
        for rule in recipe.average_rules
    ]
    reported = setting_names(recipe.optimization)
    for step in range(settings.first_step + 1, settings.steps + 1):
        recipe.zero_grad()
        outcomes[step] = (
            fingerprints_of(recipe.optimizer.param_groups, step - 1) if reported else {}
        )
        if is_checked(settings, step - 1):
            outcomes[step] |= dict(
                zip(OUTCOME_FIELDS, compute_outcome(recipe, step - 1), strict=True)
            )
        try:
            losses[step] = compute_gradient(
                replace(recipe, loss=loss), step - 1, batches.of(step - 1)
            )
        except ProgramError as error:
            losses[step] = error
            break
        for average in averages:
            average.apply_pending()
        recipe.optimizer.step()
        step_schedulers(recipe.schedulers, step)
        for average in averages:
            average.step()
        if settings.keeps(step):
            tensors = {name: one.detach() for name, one in recipe.state_tensors()}
            tensors |= dict(recipe.module.named_buffers())
            parts = tensors, recipe.optimizer.state_dict(), [a.state_dict() for a in averages]
            states[step] = copy.deepcopy(parts)
    return losses, states, outcomes


def start_fork(function):
    """Start a function in a fork of this process. Return its id, and a wait for its result."""
    source, sink = os.pipe()
    if not (child := os.fork()):
        try:
            with open(sink, "wb") as file:
                torch.save(function(), buffer := io.BytesIO())
                file.write(buffer.getvalue())
        except BaseException:  # noqa: BLE001
            traceback.print_exc()
        finally:
            os._exit(0)
    os.close(sink)

    def result():
        with open(source, "rb") as file:
            content = file.read()
        os.waitpid(child, 0)
        assert content, "the fork has failed"
        return torch.load(io.BytesIO(content), weights_only=False)

    return child, result


def in_fork(function):
    """Return a function's result from a fork of this process."""
    return start_fork(function)[1]()


class ForkedJob:
    allows_local_sgd, return_step = False, None
    unread_variables, has_worker_thread = None, False

    def __init__(self, settings, results):
        self.settings, self.steps_read = settings, set()
        self.losses, self.states, self.outcomes = results

    def loss_of(self, step):
        if isinstance(self.losses[step], GreedwError):
            raise self.losses[step]
        self.steps_read.add(step)
        return self.losses[step]

    def wait_for_norm(self, _step):
        pass

    def values_of(self, step):
        return self.outcomes.get(step, {})

    def stored_steps(self):
        return ()

    def restart_path(self, _step):
        return ""

    def requested_checkpoint(self, _step):
        return ""


class ForkedPendingJob:
    """A fork from the time of the offer, which is ready after some of the script's own steps."""

    failure, has_started, is_loading_here, wants_state = None, False, False, False
    lacks_files = False
    pays_to_wait, child, steps = False, None, 0

    def __init__(self, run, recipe):
        self.run, self.recipe = run, recipe

    def consider_thread(self, _recipe, _obstacle):
        pass

    def claim_device(self):
        return True

    def load(self, recipe, summary, changes):
        self.recipe, self.summary, self.changes = recipe, summary, changes
        self.settings, self.steps = recipe.settings, 0
        source, self.sink = os.pipe()
        self.child, self.result = start_fork(partial(self.wait_and_train, source))
        os.close(source)

    def settings_at(self, step):
        return msgspec.structs.replace(self.recipe.settings, first_step=step)

    def wait_and_train(self, source):
        os.close(self.sink)
        step, path, reference = json.loads(os.read(source, 4096))
        if not self.summary.is_examined:  # the script has rewound its first step for this
            summary = self.summary.with_reference(bytes.fromhex(reference))
            self.recipe.discover()
            self.recipe.average_rules[:] = summary.average_rules
            admit(self.recipe, summary, ProgramHost(), print)
        self.recipe.orders.adopt(read_order(Path(path)))
        load_tensors(self.recipe, path)
        load_optimizer_state(self.recipe.optimization, path)
        return train(replace(self.recipe, settings=self.settings_at(step)), discards_writes=False)

    @property
    def is_ready(self):
        return self.steps >= self.run.own_steps

    def note_progress(self, steps_done, _step_s):
        self.steps = steps_done - self.recipe.settings.first_step

    def hand_over(self, step, path):
        self.child = None
        os.write(self.sink, json.dumps([step, path, self.summary.reference().hex()]).encode())
        self.run.jobs.append(ForkedJob(self.settings_at(step), self.result()))
        return self.run.jobs[-1]


class ForkedState:
    def __init__(self, recipe, job, step):
        self.recipe, self.steps_done = recipe, step
        self.tensors, self.optimizer, self.averages = job.states[step]
        self.used_settings = job.outcomes[step]

    def load_tensors(self, skipped):
        targets = named_tensors(self.recipe.module)
        loaded = {name: targets[name] for name in self.tensors if id(targets[name]) not in skipped}
        for name, target in loaded.items():
            target.detach().copy_(self.tensors[name])
        return list(loaded.values())

    def lost_tensor(self):
        return ""


class ForkedRun:
    """A run whose further jobs cost nothing. ``ForkedState`` must replace ``KeptState``.

    With ``own_steps``, each job is pending during that many of the script's steps.
    """

    is_check = False
    needs_own_states, trained_before, allows_jobs, ignores_checks = False, (), True, False
    starting_job = contextlib.nullcontext

    def __init__(self, own_steps=0):
        self.jobs, self.own_steps = [], own_steps
        self.prefers_own_steps = bool(own_steps)
        self.survives_failures = bool(own_steps)
        self.alone_reason = ""

    @cached_property
    def directory(self):
        return tempfile.TemporaryDirectory()

    def begin(self, recipe):
        training = RemoteTraining(recipe, self)
        training.start()
        return training

    def submit(self, recipe, _summary, _changes):
        order = recipe.orders.record()  # Python seeds its generator again in a fork

        def load_and_train():
            recipe.orders.adopt(order)
            return train(recipe)

        self.jobs.append(ForkedJob(recipe.settings, in_fork(load_and_train)))
        return self.jobs[-1]

    def reserve(self, recipe):
        return ForkedPendingJob(self, recipe)

    def offer(self, pending, recipe, summary, changes, *, waits=False):
        assert not waits
        pending.load(recipe, summary, changes)

    def postpone(self, pending, recipe, summary):
        pass

    def begin_alone(self, recipe, summary):
        pass

    def explain_alone(self, reason):
        self.alone_reason = reason

    def suggest_other_machine(self):
        pass

    def note_outage(self):
        pass

    def complete_offer(self, pending, summary):
        pending.summary = summary
        return True

    def hand_over(self, pending, step, path, _share):
        return pending.hand_over(step, path)

    def withdraw(self, pending):
        if pending.child is not None:
            os.kill(pending.child, signal.SIGKILL)
            os.waitpid(pending.child, 0)
        pending.child = None

    def own_time_s(self):
        return time.monotonic()

    def core_wait_s(self):
        return 0.0

    def excluding_time(self):
        return contextlib.nullcontext()

    def note_own_steps(self, count, step_s, _delay_s):
        pass

    def note_followed_steps(self, count, step_s):
        FOLLOWED_STEPS.append((count, step_s))

    def own_restart_path(self, _step):
        return tempfile.mkdtemp(dir=self.directory.name) + "/restart"

    def record_own_state(self, step, path, pending, *, is_published):
        pass

    def start_seconds(self):
        return 0.0

    def record_resume_point(self, step, path):
        pass

    def save_weights(self, recipe, step):
        pass

    def end_job(self, _own_steps, _total):
        pass

    def leaving_job(self, _step):
        return contextlib.nullcontext()

    def can_resend(self, _path):
        return True  # a fork repeats no set-up


def run_script(arguments, *, has_jobs, own_steps=0, script=COMPOSED):
    """Run the script. Return its warnings, and the steps that it has taken from each job."""
    sys.argv, run = ["composed.py", *map(str, arguments)], ForkedRun(own_steps)
    torch.set_num_threads(1)
    gc.collect = lambda *_: 0  # it would take most of the test's time
    if has_jobs:
        job_follower.KeptState = ForkedState
        own_loop._REPORT_INTERVAL_S = 0
        running.install_adapters(ScriptSession(is_member=False, begin=run.begin))
    with contextlib.redirect_stderr(io.StringIO()) as errors:
        runpy.run_path(str(script), run_name="__main__")
    run.directory.cleanup()
    printed = [line for line in errors.getvalue().splitlines() if line.startswith("warning: ")]
    return printed, [job.steps_read for job in run.jobs]


def _preload(package):
    warnings.simplefilter("ignore")
    for name in ("torch._dynamo", package):
        importlib.import_module(name)
    gc.freeze()  # the guards then search only the script's objects


def run_in_fork(package, arguments, **options):
    """Return the result of ``run_script``. The package is imported once, before the fork."""
    _preload(package)
    return in_fork(partial(run_script, arguments, **options))


def printed_in_fork(package, script, **options):
    """Return a script's output or the text of its refusal, and the result of ``run_script``."""

    def run():
        os.chdir(script.parent)
        with contextlib.redirect_stdout(io.StringIO()) as printed:
            try:
                result = run_script([], script=script, **options)
            except ProgramError as error:
                return str(error), [], []
            except SystemExit as error:  # the run has been aborted
                return f"{printed.getvalue()}{error}", [], []
        return printed.getvalue(), *result

    _preload(package)
    return in_fork(run)
