"""Compares a run of ``greedw run`` with one of ``python``, and describes the result."""

import math
from collections.abc import Iterator
from typing import Final

import numpy as np

from greedw_cli import formatting
from greedw_cli.diagnosis.findings import Finding, fail, ok, warn
from greedw_cli.diagnosis.training.cluster_runs import ClusterWork
from greedw_cli.diagnosis.training.device_monitor import NOISE_BYTES
from greedw_cli.diagnosis.training.script_runner import ScriptOutcome
from greedw_p2p.sizes import format_size

_ADVICE: Final = "include this output in a bug report"
_MEMORY_RATIO_MAX: Final = 1.15


def compare(
    name: str, tolerance: float, alone: ScriptOutcome, run: ScriptOutcome, work: ClusterWork
) -> Finding:
    """Return the finding of one case. ``alone`` is the outcome under ``python``."""
    is_same, differences = _differences(tolerance, alone, run)
    details = "\n".join(
        (
            differences,
            *work.machines,
            f"batches: {_splitting_text(work)}",
            *_time_lines(alone, run, work),
            *_memory_lines(alone, run),
            *run.notes,
        )
    )

    def text(summary: str) -> str:
        return f"{summary} ({alone.method})\n{details}"

    if not is_same:
        return fail(name, text("the result differs from python's"), _ADVICE)
    steps = len(alone.losses)
    if work.steps < steps:
        return fail(name, text(f"the job computed only {work.steps} of {steps} steps"), _ADVICE)
    if problems := "; ".join(_problems(alone, run, work)):
        return warn(name, text(f"same result as python, but {problems}"), _ADVICE)
    return ok(name, text("same result as python"))


def compare_hand_over(
    name: str, tolerance: float, alone: ScriptOutcome, run: ScriptOutcome, work: ClusterWork
) -> Finding:
    """Return the finding of a case whose script begins with its own steps."""
    if work.steps > work.first_step or not _differences(tolerance, alone, run)[0]:
        return compare(name, tolerance, alone, run, work)
    text = f"same result as python, but no job took over within {run.total_s:.0f} s"
    return warn(name, "\n".join((text, *run.notes)), _ADVICE)


def compare_ranks(name: str, tolerance: float, alone: ScriptOutcome, run: ScriptOutcome) -> Finding:
    """Return the finding of a case with ``--ranks``, which has no job."""
    is_same, differences = _differences(tolerance, alone, run)
    step, python_step = (formatting.millis(1e3 * one.step_s) for one in (run, alone))
    details = "\n".join((differences, f"step: {step}, python {python_step}", *run.notes))
    if not is_same:
        return fail(name, f"the result differs from python's ({run.method})\n{details}", _ADVICE)
    return ok(name, f"same result as python ({run.method})\n{details}")


def _differences(tolerance: float, alone: ScriptOutcome, run: ScriptOutcome) -> tuple[bool, str]:
    """Return whether the results are finite and within a tolerance, and describe them."""
    losses = _loss_difference(alone, run)
    weights = float(np.linalg.norm(run.update - alone.update) / np.linalg.norm(alone.update))
    text = f"differences: losses {losses:.1e}, weights {weights:.1e} (limit {tolerance:.0e})"
    return losses <= tolerance and weights <= tolerance, text


def _loss_difference(alone: ScriptOutcome, run: ScriptOutcome) -> float:
    """Return the largest relative difference of a step's or an evaluation's loss."""
    expected, found = (np.array([*one.losses, *one.evaluations]) for one in (alone, run))
    return float(np.abs(found / expected - 1).max()) if len(found) == len(expected) else math.inf


def _problems(alone: ScriptOutcome, run: ScriptOutcome, work: ClusterWork) -> Iterator[str]:
    if work.can_split is False:
        yield "batches stayed whole"
    if work.idle:
        yield f"{formatting.listing(work.idle)} computed nothing"
    expected, found = _without_contexts(alone, run)
    if expected and found > _MEMORY_RATIO_MAX * expected + NOISE_BYTES:
        yield f"it needed {found / expected:.2f} times the device memory"


def _time_lines(alone: ScriptOutcome, run: ScriptOutcome, work: ClusterWork) -> Iterator[str]:
    if work.first_step:  # only the run with greedw was slowed down, so times are not comparable
        yield f"hand-over: after step {work.first_step} of {len(run.losses)}"
        return
    step_ms = None if work.step_s is None else 1e3 * work.step_s
    yield f"step: {formatting.millis(step_ms)}, python {formatting.millis(1e3 * alone.step_s)}"
    yield f"whole script: {run.total_s:.0f} s, python {alone.total_s:.0f} s"


def _splitting_text(work: ClusterWork) -> str:
    if work.can_split:
        return "split" if len(work.machines) > 1 else "can be split, but one machine computed"
    return "unknown" if work.can_split is None else "whole"


def _without_contexts(alone: ScriptOutcome, run: ScriptOutcome) -> tuple[int, int]:
    """Return both peaks. Under ``greedw run``, the script and the worker each have a context."""
    context = alone.context_bytes
    return max(alone.peak_bytes - context, 0), max(run.peak_bytes - 2 * context, 0)


def _memory_lines(alone: ScriptOutcome, run: ScriptOutcome) -> Iterator[str]:
    size, (expected, found) = format_size, _without_contexts(alone, run)
    if not expected:
        yield "peak device memory: not measurable on this device"
        return
    yield f"peak device memory: {size(run.peak_bytes)}, python {size(alone.peak_bytes)}"
    yield (
        f"without GPU contexts (two against one, {size(alone.context_bytes)} each): "
        f"{size(found)}, python {size(expected)} ({found / expected:.2f} times)"
    )
