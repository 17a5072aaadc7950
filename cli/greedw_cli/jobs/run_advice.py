"""Variants of a run's command that would use the idle machines, and their effects."""

import os
import shlex
from typing import Any, Final

from greedw_daemon.jobs.replies import StepLimit
from greedw_daemon.runs.record import RunRecord
from greedw_p2p.compute.program_errors import NeedsRanksError
from greedw_p2p.scripts.refusals.rank_advice import LARGER_BATCH, OWN_OPTION, RANK_ADVICE

WHOLE_BATCH_EFFECT: Final = "batch statistics and in-batch negatives stay within each batch"

_PART_SAMPLES_MIN: Final = 2
"""Batch normalization and in-batch negatives fail with a single sample."""


def command_with(record: RunRecord, *options: str) -> str:
    """Return a run's command with further options, and without those that they rule out."""
    given: dict[str, Any] = record.given_options | {
        "keep_every": record.keep_every,
        "ignore_checks": record.ignores_checks,
    }
    if "--ranks" in options:
        given = {name: given.get(name) for name in ("fastest", "without")}
    if "--on" in options:
        given = {"without": given.get("without")}
    on = () if record.hosting is None else ("--on", ",".join(record.hosting.machines))
    words = ["greedw", "run", *on, *options]
    for machine in given.pop("without", None) or ():
        words += "--without", machine
    for name, value in given.items():
        if value and (flag := f"--{name.replace('_', '-')}") not in options:
            words += [flag] if value is True else [flag, str(value)]
    for path in record.extra:
        words += "--with", os.fsdecode(path.removeprefix(os.path.join(record.directory, b"")))
    for variable in record.variables:  # the record has only the names of credentials
        words += "--env", os.fsdecode(variable)
    return f"{shlex.join(words)} {(record.hosting or record).command_line}"


def refusal_hint(error: Exception, record: RunRecord) -> str:
    """Return an error's hint, with the command for a script that can train as ranks."""
    if not isinstance(error, NeedsRanksError):
        return RANK_ADVICE.hint_for(error)
    ranks = error.ranks
    effect = "As ranks, its processes run on several machines, with the same global batch"
    if ranks in {"all", "1"}:  # a script that counts its devices has seen only one of them
        ranks = "all"
        effect = f"As under torchrun, {LARGER_BATCH}. {OWN_OPTION}"
    lines = error.hint, f"{effect}. Run: {command_with(record, '--ranks', ranks)}"
    return "\n".join(filter(None, lines))


def step_limit_reason(limit: StepLimit, record: RunRecord) -> str:
    """Return why machines are idle in each step, and the remedy."""
    text = f"a step has work for only {limit.parts} of the {limit.machines} machines"
    if limit.remedy:  # unlike the others, it keeps the result
        return f"{text}. To use all, {limit.remedy}"
    if advice := RANK_ADVICE.text(WHOLE_BATCH_EFFECT if limit.has_whole_batches else ""):
        return f"{text}. {advice}"
    largest = limit.batch_size * limit.parts // limit.machines if limit.has_whole_batches else 0
    sizes = [n for n in range(_PART_SAMPLES_MIN, largest + 1) if limit.batch_size % n == 0]
    if not sizes:
        return f"{text}. To use all, give the script more gradient accumulation"
    size = sizes[-1]
    has_single_sample = 0 < limit.last_batch_size % size < _PART_SAMPLES_MIN
    change = ". Give the loader drop_last=True, and run" if has_single_sample else ""
    return (
        f"{text}. Parts of {size} samples would use all, but the model and the loss then see only "
        f"one part at a time{change}: {command_with(record, '--micro-batch', str(size))}"
    )
