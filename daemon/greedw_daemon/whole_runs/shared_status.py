"""Describes a shared training as one run, from the statuses of its whole run and of its script."""

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from greedw_daemon.runs.status import RunStatus, WholeRunDetails
from greedw_p2p.cluster.log.history import RunState
from greedw_p2p.ids import JobId


def merged_statuses(
    scripts: Iterable[RunStatus], whole_runs: Iterable[RunStatus], submitters: Mapping[JobId, str]
) -> list[RunStatus]:
    """Return one status for each run. ``submitters`` has the origins of the hosted scripts."""
    whole = {run.id: run for run in whole_runs}
    plain: list[RunStatus] = []
    for script in scripts:
        if script.id in submitters:
            attempt = whole.get(script.id, _as_whole_run(script, submitters[script.id]))
            whole[script.id] = _merged(attempt, script)
        else:
            plain.append(script)
    return [*plain, *whole.values()]


def _as_whole_run(script: RunStatus, submitter: str) -> RunStatus:
    """Describe a run whose attempt this node does not know, because it is over or out of reach."""
    details = WholeRunDetails(script.machine, script.exit_code, is_shared=True)
    run = replace(script, machine=submitter, is_local=False, whole=details)
    if script.state is RunState.INTERRUPTED:  # only a new attempt can restart the script
        return replace(run, state=RunState.FAILED, waits_for="")
    return run


def _merged(run: RunStatus, script: RunStatus) -> RunStatus:
    run = replace(
        run,
        job=script.job,
        needs_job=script.needs_job,
        timing=script.timing,
        ranks=script.ranks,
        own_steps=script.own_steps,
        alone_reason=script.alone_reason,
    )
    if run.has_ended:  # without a job, a new attempt starts the script from its beginning
        return replace(run, is_closed=run.is_closed or (script.is_closed and bool(script.job)))
    if run.state is not RunState.RUNNING or script.state is RunState.INTERRUPTED:
        return run
    state = RunState.QUEUED if script.state is RunState.QUEUED else run.state
    return replace(run, state=state, waits_for=run.waits_for or script.waits_for)
