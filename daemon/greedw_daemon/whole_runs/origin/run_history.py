"""Decides which ended runs an origin forgets.

Besides its newest ones, it keeps:

1. The newest sweep, and each sweep with an open run. A missing run would split its sweep, and hide
   the failures before it from ``greedw jobs --follow``.
2. The runs that have not succeeded, for ``keep-data`` days. Their hosts keep their results as long.
3. The runs that an open run depends on, and those with files that exist nowhere else.
"""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from greedw_daemon.whole_runs.directories import UNDELIVERED, VIEW, SentFiles, sent_record_path
from greedw_daemon.whole_runs.origin.delivery_records import read_missing
from greedw_p2p.cluster.whole_runs.sent_run import SentPhase, SentRun
from greedw_p2p.errors import GreedwError
from greedw_p2p.ids import JobId
from greedw_p2p.limits import ENDED_RUNS_KEPT, SWEEP_S


def forgotten_runs(state_dir: Path, runs: Sequence[SentRun], oldest_s: float) -> list[JobId]:
    """Choose among all runs, in order. ``oldest_s`` is the Unix time of rule 2. This blocks."""
    ended = [run for run in runs if run.phase is SentPhase.ENDED]
    kept = set[JobId]()
    sweeps = _sweeps(runs)
    for sweep in sweeps:
        if sweep is sweeps[-1] or any(run.phase is not SentPhase.ENDED for run in sweep):
            kept.update(run.id for run in sweep)
    old = (run for run in ended[:-ENDED_RUNS_KEPT] if run.id not in kept)
    unneeded = [run.id for run in old if not _is_needed(state_dir, run, oldest_s)]
    if unneeded:  # these lists together are quadratic in a sweep's runs
        kept.update(*(run.earlier for run in runs if run.phase is not SentPhase.ENDED))
    return [name for name in unneeded if name not in kept]


def _sweeps(runs: Sequence[SentRun]) -> list[list[SentRun]]:
    sweeps: list[list[SentRun]] = []
    previous_s = 0
    for run in runs:
        started_s = run.order.submission.started_s
        if not sweeps or started_s - previous_s > SWEEP_S:
            sweeps.append([])
        sweeps[-1].append(run)
        previous_s = started_s
    return sweeps


def _is_needed(state_dir: Path, run: SentRun, oldest_s: float) -> bool:
    record = sent_record_path(state_dir, run.id)
    with suppress(OSError, GreedwError):
        has_failed = not run.is_finished or read_missing(SentFiles.of(state_dir, run)).error
        if has_failed and record.stat().st_mtime >= oldest_s:
            return True
    return any(any(record.parent.glob(f"*/{name}")) for name in (UNDELIVERED, VIEW))
