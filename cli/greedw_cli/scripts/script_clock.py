"""Compares a run's time with the estimate for its command on the best machine alone.

The estimate is the command's time, minus the time that only greedw causes, plus the best machine's
time for the same steps. The script's loading, evaluations and saving therefore count on both sides.
Left out are greedw's imports and checks, the submission, the script's loop between kept steps,
whose batches the step time includes, and the script's waits for a CPU core and for the GPU, which
it shares with the worker. This machine's time per step is that of the script's own steps,
converted to the size of the jobs' steps. A worker's time lacks the costs of the script's loop.

Other programs may have slowed down those few steps, also in ways that no wait shows. The jobs
therefore limit the estimate: a machine that has computed a fraction of their samples in their time
needs at most that time divided by the fraction.

The run's time budget is the sum of its jobs' budgets. Its start-up lasts until the first job has
been submitted, and its end has the rest. A script that has left a job or has had several also works
by itself, so its process's time outside the jobs counts as computing.
"""

import math
import time
from collections.abc import Generator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from msgspec.structs import astuple, replace

from greedw_cli.console import print_stderr
from greedw_cli.jobs.time_text import comparison_text
from greedw_daemon.history.time_budget import fitted
from greedw_daemon.runs.run_output import store_alone_reason
from greedw_daemon.runs.run_times import read_times, write_times
from greedw_daemon.system.measurements import work_ns
from greedw_daemon.worker.run_queue import ProgramRunQueueWait
from greedw_p2p.cluster.log.history import RunTimes, TimeParts
from greedw_p2p.cluster.node.status import JobStatus, JobTiming, ModeStatus, TimeComparison
from greedw_p2p.compute.programs.device_turn import DEVICE_TURN
from greedw_p2p.compute.programs.garbage import fewer_collections
from greedw_p2p.compute.shipping.hosted_scripts import script_machine
from greedw_p2p.ids import JobId
from greedw_p2p.plan.mode import is_faster

_CORRECTION_S: Final = 150.0
"""The lifetime of a ``ForecastCorrection``. It doubles to five minutes after the first slow job."""

_DELAY_S_MIN: Final = 10.0
_DELAY_FRACTION_MIN: Final = 0.2
"""From this delay by other programs on, the speed of an idle machine is no fair comparison."""

_REASON_FILE: Final = "alone"
_SHARES_FILE: Final = "shares"
_LOAD_FILE: Final = "load"
_OWN_STEPS_MIN: Final = 4
"""Fewer own steps can only lower the job's estimate. The first is not timed, and it takes three
more to recognize one that compiles the model again."""


class ForecastCorrection:
    """The time by which a job's steps were slower than its forecast, for the next job's forecast.

    The cause may pass, such as another program's load, and only a new job can show that. The
    correction therefore expires, twice as late after each job that was slower than the script.
    """

    def __init__(self, error_us: int = 0, slow_jobs: int = 0) -> None:
        self._error_us: Final = error_us
        self._end_s = time.monotonic() + _CORRECTION_S * (1 << slow_jobs)

    @property
    def step_us(self) -> int:
        """The time to add to a forecast step now."""
        return self._error_us if time.monotonic() < self._end_s else 0

    def observe(self, step_us: int, alone_us: int) -> None:
        """End the correction if a forecast shows the cause, whose end the members then report."""
        if not is_faster(step_us, alone_us):
            self._end_s = 0.0


class JobPace:
    """The time per step that a job has shown, which corrects the next job's forecast."""

    def __init__(self) -> None:
        self._machines: Final = set[str]()
        self.step_us = 0
        """The best time with help from another machine; 0 if it is unknown."""

    def observe(self, own_name: str, present: AbstractSet[str], mode: ModeStatus | None) -> None:
        """Note a status. ``mode`` is None unless the job runs and has estimates."""
        self._machines.update(present)
        if not self._machines <= present:  # the next job may have the missing machine again
            self.step_us = 0
        elif mode is not None:
            is_other_fastest = mode.solo_ms > 0 and mode.fastest != own_name
            step_ms = min(mode.active_ms, mode.solo_ms) if is_other_fastest else mode.active_ms
            self.step_us = round(1e3 * step_ms)


class OtherLoad:
    """Sums a script's waits for a core in own steps, during which greedw has no worker here."""

    def __init__(self) -> None:
        self._before: tuple[float, float] | None = None
        self._elapsed_s = self._waited_s = 0.0

    def observe(self, now_s: float, waited_s: float) -> None:
        """Note the end of such steps. ``waited_s`` is the total wait that greedw has not caused."""
        if self._before is not None:
            self._elapsed_s += now_s - self._before[0]
            self._waited_s += waited_s - self._before[1]
        self._before = now_s, waited_s

    def interrupt(self) -> None:
        """Leave out the time until the next observation."""
        self._before = None

    @property
    def delay_s(self) -> float:
        """The time that other programs have cost; 0 unless that distorts a comparison."""
        is_large = self._waited_s >= max(_DELAY_S_MIN, _DELAY_FRACTION_MIN * self._elapsed_s)
        return self._waited_s if is_large else 0.0


class ScriptClock:
    """Sums the time that the training process spends only because of greedw."""

    def __init__(self) -> None:
        self._run_queue = ProgramRunQueueWait()
        self._excluded_ns = self._waited_ns = self._delay_ns = 0
        self._paused_ns: int | None = None
        self._omitted_at_pause_ns = self._omitted_in_pauses_ns = 0
        self._submitted_ns: int | None = None
        self._queued_s = 0.0
        self._has_begun_alone = False
        self._depth = self._own_steps = self._followed_steps = 0
        self._followed_s = 0.0
        """The script's estimated time for the followed steps."""

        self.machine, self.step_s = "", 0.0
        """This machine's name, and the script's own time per step; empty and 0 if unknown."""

    @property
    def queued_s(self) -> float:
        """The wait in the queue that no job has measured."""
        return self._queued_s + DEVICE_TURN.queued_s

    @property
    def greedw_s(self) -> float:
        """The time so far that ``python`` would not need on an idle machine."""
        pause_ns = 0 if self._paused_ns is None else self._now_ns() - self._paused_ns
        return (self._greedw_ns() + pause_ns) / 1e9

    @property
    def waited_s(self) -> float:
        """The total wait for a core that has delayed the script."""
        return (self._waits_ns() - DEVICE_TURN.waited_ns + self._delay_ns) / 1e9

    def add_queued(self, seconds: float) -> None:
        """Add a wait in the queue."""
        self._queued_s += seconds

    def exclude_set_up(self, cpu_s: float) -> None:
        """Leave out greedw's CPU time before this clock, and the waits for a core until then."""
        self._excluded_ns += round(1e9 * cpu_s) + self._run_queue.earlier_ns

    def note_start(self) -> None:
        """Note that a training begins. The first one ends the run's start-up."""
        self._submitted_ns = self._submitted_ns or time.monotonic_ns()

    def note_first_job(self) -> None:
        """Note that the run's first job has started."""
        self._has_begun_alone = self._own_steps > 0

    def own_time_s(self) -> float:
        """Return a clock that counts only the script's own time."""
        return ((self._paused_ns or self._now_ns()) - self._excluded_ns) / 1e9

    def core_wait_s(self) -> float:
        """Return the waits for a core in ``own_time_s``, during which a device may have worked."""
        omitted_ns = self._omitted_at_pause_ns if self._paused_ns else self._run_queue.omitted_ns
        return (omitted_ns - self._omitted_in_pauses_ns) / 1e9

    def note_own_steps(self, count: int, step_s: float, delay_s: float) -> None:
        """Add steps that the script has computed itself, and their delay by other processes."""
        self._delay_ns += round(1e9 * delay_s)
        self._own_steps, self.step_s = self._own_steps + count, step_s or self.step_s

    def note_followed_steps(self, count: int, step_s: float) -> None:
        """Add steps that jobs have computed, and the script's mean time for such a step."""
        self._followed_steps += count
        self._followed_s += count * step_s

    def pause(self) -> None:
        """Stop counting the time as the script's own."""
        if self._paused_ns is None:
            self._paused_ns = self._now_ns()
            self._omitted_at_pause_ns = self._run_queue.omitted_ns

    def resume(self) -> None:
        """Count the time as the script's own again, except within ``excluding``."""
        if self._paused_ns is not None and not self._depth:
            self._excluded_ns += self._now_ns() - self._paused_ns
            self._omitted_in_pauses_ns += self._run_queue.omitted_ns - self._omitted_at_pause_ns
            self._paused_ns = None

    @contextmanager
    def excluding(self) -> Generator[None]:
        """Return a context whose time is not the script's own."""
        self.pause()
        self._depth += 1
        try:
            with fewer_collections():
                yield
        finally:
            self._depth -= 1
            self.resume()

    def times(
        self,
        jobs: Sequence[JobStatus],
        steps: Sequence[tuple[str, int]],
        samples: Mapping[str, int] | None = None,
        *,
        is_restart: bool,
    ) -> RunTimes | None:
        """Return the times without the script's own part, which ``finish_times`` adds.

        ``steps`` has each job that the script has followed, with the number of its steps.
        ``samples`` has each machine's samples in those steps, if they are known.
        A restarted script has not run beside all of its ``jobs``, so only their times are compared.
        Otherwise, the budget's start-up counts from the origin of the monotonic clock.
        """
        known = [job.timing for job in jobs if job.timing is not None and job.timing.best]
        if not steps:  # a job that the members have started in vain does not count
            return None if is_restart else self._times_alone()
        if not known or len(known) < len(jobs):  # a daemon has restarted, or a job has failed early
            return None if is_restart else RunTimes(0, 0, int(1e6 * self.queued_s), "")
        fastest = min(known, key=lambda timing: timing.alone_step_ms)
        queued_s = self.queued_s + sum(timing.queued_seconds for timing in known)
        self.resume()
        total_s = self._greedw_ns() / 1e9 - queued_s
        if is_restart:
            total_s = sum(timing.seconds for timing in known)
        step_ms = {job.id: job.timing.alone_step_ms for job in jobs if job.timing is not None}
        alone_s = (
            sum(count * step_ms.get(JobId(job), fastest.alone_step_ms) for job, count in steps)
            / 1e3
        )
        best = fastest.best
        is_best_measured = best == self.machine and self._own_steps >= _OWN_STEPS_MIN
        step_s = self._followed_s / self._followed_steps if self._followed_steps else self.step_s
        if step_s and (is_best_measured or 1e3 * step_s <= fastest.alone_step_ms):
            best, alone_s = self.machine, sum(count for _, count in steps) * step_s
        elif step_s and not is_restart:  # the best machine would also take the own steps
            alone_s -= self._own_steps * self.step_s * (1 - fastest.alone_step_ms / 1e3 / step_s)
        if samples and samples.get(best):
            alone_s = min(alone_s, _alone_limit_s(known, total_s, samples, best))
        total_us, alone_us, queued_us = (max(int(1e6 * s), 0) for s in (total_s, alone_s, queued_s))
        parts = _summed_parts(known)
        if parts is not None and is_restart:
            parts = fitted(parts, total_us)
        elif parts is not None:
            followed = sum(count for _, count in steps)
            has_own_steps = (
                self._own_steps > 0
                or len(jobs) > 1
                or jobs[0].first_round + followed < jobs[0].steps
            )
            parts = self._with_script(parts, known[0], queued_us, has_own_steps=has_own_steps)
        return RunTimes(total_us, alone_us, queued_us, best, is_restart, parts)

    def _times_alone(self) -> RunTimes | None:
        """Return the times of a script that has computed all its steps."""
        self.resume()
        queued_us = int(1e6 * self.queued_s)
        greedw_us = max(self._greedw_ns() // 1_000 - queued_us, 0)
        return RunTimes(greedw_us, 0, queued_us, self.machine) if self.machine else None

    def _with_script(
        self, parts: TimeParts, first: JobTiming, queued_us: int, *, has_own_steps: bool
    ) -> TimeParts:
        """Add the time before the first job's start, and that of the script's own steps."""
        submitted_us = (self._submitted_ns or 0) // 1_000 - int(1e6 * self.queued_s)
        # The script has waited for the first job's start, unless it has begun with its own steps.
        included_us = 0 if self._has_begun_alone else round(1e6 * first.start_up_seconds)
        further_us = max(parts.start_up_us - included_us, 0)
        parts = replace(parts, start_up_us=max(submitted_us, 0) + further_us)
        if not has_own_steps:
            return parts
        own_us = fitted(parts, max(time.monotonic_ns() // 1_000 - queued_us, 0)).end_us
        return replace(parts, computing_us=parts.computing_us + own_us)

    def _greedw_ns(self) -> int:
        return self._excluded_ns + self._waits_ns() + self._delay_ns

    def _now_ns(self) -> int:
        # A preemption between the reads of the time and the waits would make the clock jump.
        waits_ns = self._waits_ns()
        now_ns = work_ns()
        if (later_ns := self._waits_ns()) != waits_ns:
            return work_ns() - later_ns
        return now_ns - waits_ns

    def _waits_ns(self) -> int:
        with suppress(OSError):  # the script has trained in a thread, which has ended
            self._waited_ns = self._run_queue.total_ns()
        return self._waited_ns + DEVICE_TURN.waited_ns


def _alone_limit_s(
    timings: Sequence[JobTiming], waited_s: float, samples: Mapping[str, int], best: str
) -> float:
    """Return the longest time for the jobs' steps on one machine that its share can explain."""
    speedup = sum(samples.values()) / samples[best]
    if speedup > 1 and any(one.regrouped and not one.single_node for one in timings):
        return math.inf  # the script would also compute the padding
    # A job's time includes its waits for the script's evaluations.
    return speedup * min(waited_s, sum(one.seconds - one.start_up_seconds for one in timings))


def _summed_parts(timings: Sequence[JobTiming]) -> TimeParts | None:
    """Return the sum of the jobs' budgets; None if one has none."""
    budgets = [astuple(timing.budget) for timing in timings if timing.budget is not None]
    if len(budgets) < len(timings):
        return None
    return TimeParts(*(round(1e6 * sum(parts_s)) for parts_s in zip(*budgets, strict=True)))


def write_alone_reason(execution: Path, reason: str) -> None:
    """Leave the closing line the reason for the script's own steps, or else print it now."""
    store_alone_reason(execution.parent, reason)
    text = (
        f"The script finished on {script_machine()} alone, because {' '.join(reason.splitlines())}"
    )
    try:
        (execution / _REASON_FILE).write_text(text, errors="backslashreplace")
    except OSError:
        print_stderr(text)


def write_shares(execution: Path, text: str) -> None:
    """Leave the closing line the machines' shares of the samples, if the disk allows it."""
    with suppress(OSError):
        (execution / _SHARES_FILE).write_text(text, errors="backslashreplace")


def write_load_note(execution: Path, delay_s: float) -> None:
    """Leave the closing line the reason why it has no estimate, if the disk allows it."""
    text = (
        f"Other programs delayed the script's own steps by {delay_s:.0f} s, so there is no "
        "estimate for python."
    )
    with suppress(OSError):
        (execution / _LOAD_FILE).write_text(text)


def finish_times(run: Path, execution: Path, launch_s: float, started_s: float) -> None:
    """Complete the training process's times when the command has ended, and print and store them.

    ``launch_s`` is greedw's time before it started the command, at the monotonic ``started_s``.
    """
    details: list[str] = []
    for name in (_LOAD_FILE, _SHARES_FILE, _REASON_FILE):
        with suppress(OSError):
            details.append((execution / name).read_text(errors="replace"))
    if (times := read_times(execution)) is None:
        if any(details):
            total_us = int(1e6 * (time.monotonic() - started_s + launch_s))
            _print_closing_line(RunTimes(total_us, 0, 0, ""), details)
        return
    if not times.is_training_only:
        command_us = max(int(1e6 * (time.monotonic() - started_s)) - times.queued_us, 0)
        alone_us = times.alone_us + max(command_us - times.total_us, 0) if times.best else 0
        total_us = command_us + int(1e6 * launch_s)
        if (parts := times.parts) is not None:
            start_up_us = max(parts.start_up_us - int(1e6 * (started_s - launch_s)), 0)
            parts = fitted(replace(parts, start_up_us=start_up_us), total_us)
        times = replace(times, total_us=total_us, alone_us=alone_us, parts=parts)
    write_times(run, times)
    _print_closing_line(times, details)


def _print_closing_line(times: RunTimes, details: Sequence[str]) -> None:
    print_stderr(" ".join(filter(None, (comparison_text(TimeComparison.of_run(times)), *details))))
