"""Gives a sample the same measurements on every host, in its own process and in its workers."""

import math
import os
import time

from greedw_daemon.system import measurements

_WAIT_S = 170


def fix_memory():
    """Leave room for a worker, whatever the other tests use."""
    measurements.fix_memory(8 * 2**30)


def fix_speeds():
    """Let nothing but ``work`` take time."""
    fix_memory()
    measurements.fix_clock()


def fix_reading():
    """Let the analysis scan all samples, and count the time to read them as negligible."""
    from greedw_p2p.compute.analysis import regrouping, sample_scan  # noqa: PLC0415

    sample_scan._READING_S_MAX = regrouping._READING_FRACTION_MAX = math.inf


def keep_job():
    """Never let the script take its steps back, which depends on the real time of the rounds."""
    from greedw_cli.scripts import followed_job  # noqa: PLC0415
    from greedw_p2p.scripts.script_process import job_follower  # noqa: PLC0415

    followed_job._RETURN_MS_MIN = math.inf
    # It also does if its worker thread computes a checked step alone.
    job_follower.lacks_outcome = lambda _: False


def use_worker_process():
    """Give this machine a worker process, and never a thread of the script."""
    from greedw_cli.scripts.script_process import worker_choice  # noqa: PLC0415

    worker_choice.WorkerChoice.obstacle = lambda *_: "a test needs a process"


def work(seconds, clock_factor=1):
    """Take exactly this time. It also passes really, because the daemons time whole rounds."""
    time.sleep(seconds)
    measurements.advance_clock(clock_factor * seconds)


def fix_hand_over(step_s=10):
    """Let a job take over after the step in OWN_STEPS, if that variable is set.

    Each own step takes ``step_s`` more on the fixed clock. The script reports its speed only after
    that step, and then waits for the decision, so the members may take any time to load.
    """
    if "OWN_STEPS" not in os.environ or "GREEDW_MEMBER" in os.environ:
        return
    from greedw_cli.scripts.script_process.pending_job import RemotePendingJob  # noqa: PLC0415
    from greedw_p2p.scripts.script_process import own_loop  # noqa: PLC0415

    own_steps = int(os.environ["OWN_STEPS"])
    end_step = own_loop.StepTimer.end
    note_progress = RemotePendingJob.note_progress

    def end_slow_step(timer, **options):
        measurements.advance_clock(step_s)
        end_step(timer, **options)

    def wait_for_decision(pending, step, measured_s):
        note_progress(pending, step, measured_s if step >= own_steps else 0)
        deadline_s = time.monotonic() + _WAIT_S
        while step >= own_steps and not _is_decided(pending):
            if time.monotonic() > deadline_s:
                raise SystemExit(f"no hand-over: {pending.reason} {pending.status}")
            time.sleep(0.02)

    fix_speeds()
    own_loop._REPORT_INTERVAL_S = 0
    own_loop.StepTimer.end = end_slow_step
    RemotePendingJob.note_progress = wait_for_decision


def _is_decided(pending):
    lacks_memory = pending._lacks_memory and pending.reason
    return pending.is_ready or pending.failure or pending.lacks_files or lacks_memory
