"""``greedw jobs audit``: verify that a job counted each sample once per epoch."""

from collections.abc import Iterator, Sequence
from typing import Annotated

import typer

from greedw_cli import formatting
from greedw_cli.console import print_json, print_line
from greedw_cli.daemon import CALL_TIMEOUT_S, AsJson, StateDir, connect
from greedw_cli.jobs.job_choice import choose_job, known_jobs
from greedw_cli.jobs.job_text import TRAINING, JobTerms, terms_of
from greedw_cli.status_details import JobDetails
from greedw_daemon.control.call import reply_json
from greedw_daemon.control.diagnostic_calls import AuditJob
from greedw_p2p.cluster.log.audit_report import AuditReport, EpochSamples, RoundSpan
from greedw_p2p.cluster.node.status import JobStage
from greedw_p2p.errors import DaemonError, Exit
from greedw_p2p.limits import STATE_TRANSFER_TIMEOUT_S

_INDENT = " " * 12


def audit(
    context: typer.Context,
    job: Annotated[
        str | None,
        typer.Argument(
            metavar="JOB",
            show_default=False,
            description="The job's id, or a prefix of it. Default: the newest job.",
        ),
    ] = None,
    *,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Verify that each sample was counted exactly once per epoch; exit with 1 if not."""
    client = connect(context, state_dir, CALL_TIMEOUT_S + STATE_TRANSFER_TIMEOUT_S)
    jobs = known_jobs(client)
    selected = _select_job(jobs, job)
    job_id = selected.id
    report = client.send(AuditJob(job_id)).audit
    if as_json:
        print_json(reply_json(report))
    else:
        for line in audit_lines(report, terms_of(selected.kind)):
            print_line(line)
        for line in other_job_lines(jobs, selected):
            print_line(line)
        if selected.state is JobStage.INTERRUPTED:
            print_line(f"unknown     rounds after {report.round:,}: {_other_member_hint(job_id)}")
    if not report.complete:
        raise typer.Exit(Exit.FAILED)


def _select_job(jobs: Sequence[JobDetails], given: str | None) -> JobDetails:
    """Return the job with the given id prefix, or the newest job.

    Raises:
        DaemonError: this node does not know the job, or the prefix is ambiguous.
    """
    if given is not None and not any(job.id.startswith(given) for job in jobs):
        raise DaemonError(
            f"this node does not know a job {given!r}",
            hint=f"greedw jobs lists the known jobs; or {_other_member_hint(given)}",
        )
    if not jobs:
        raise DaemonError("no job has been started here", hint="greedw run SCRIPT starts one")
    return jobs[-1] if given is None else choose_job(jobs, given)


def other_job_lines(jobs: Sequence[JobDetails], audited: JobDetails) -> Iterator[str]:
    """Name the other jobs of a script's run, which has one for each hand-over."""
    run = audited.run or audited.id
    for job in jobs:
        if job is not audited and (job.run or job.id) == run:
            yield f"omitted     another job of this run: greedw jobs audit {job.id}"


def _other_member_hint(job: str) -> str:
    return f"run greedw jobs audit {job} on another machine"


def audit_lines(report: AuditReport, terms: JobTerms = TRAINING) -> Iterator[str]:
    """Yield the verdict, then the details. ``terms`` names the job's work units and passes."""
    yield f"audit       {_verdict(report, terms.unit)}"
    yield f"job         {report.job}, {report.state}, round {report.round:,} of {report.rounds:,}"
    if report.resumed_from is not None:
        earlier_rounds = formatting.plural(report.first_round - 1, "round")
        yield (
            f"{_INDENT}resumed after {earlier_rounds} of {report.resumed_from}, which has its own "
            "audit"
        )
    elif report.first_round > 1:
        yield f"{_INDENT}this job and its audit begin with round {report.first_round:,}"
    if not report.known:
        yield f"{_INDENT}{_other_member_hint(report.job)}"
        return
    counted = f"{report.samples:,} of {formatting.plural(report.expected, terms.unit)}"
    yield f"{f'{terms.unit}s':<11} {counted} counted"
    if report.skipped:
        skipped = formatting.plural(report.skipped, terms.unit)
        yield f"missing     {skipped} in skipped local steps"
    if report.missing:
        yield f"missing     rounds {_rounds(report.missing)}"
        if not report.faults:
            yield f"{_INDENT}this node may not have received them; {_other_member_hint(report.job)}"
    for number, fault in enumerate(report.faults):
        head = "wrong       " if number == 0 else _INDENT
        yield f"{head}round {fault.round:,} in entry {fault.entry:,}: {fault.kind}, {fault.what}"
    if report.more_faults:
        yield f"{_INDENT}and {report.more_faults:,} more"
    for number, epochs in enumerate(report.epochs):
        head = f"{f'{terms.pass_name}s':<12}" if number == 0 else _INDENT
        yield f"{head}{_epochs(epochs, terms.unit)}"
    computed = report.samples + report.skipped
    for number, node in enumerate(report.nodes):
        head = "nodes       " if number == 0 else _INDENT
        share = formatting.percent(node.samples / computed if computed else None)
        yield f"{head}{node.name}: {formatting.plural(node.samples, terms.unit)} ({share})"
    yield f"witness     {_witness_text(report)}"


def _verdict(report: AuditReport, unit: str) -> str:
    if not report.known:
        return "unknown: this node did not take part and has not received the counts"
    if report.complete:
        so_far = "" if report.state != JobStage.RUNNING else " so far"
        return f"complete{so_far}: each {unit} of each round was counted once"
    return "NOT complete: see what is missing or wrong below"


def _rounds(spans: Sequence[RoundSpan]) -> str:
    return ", ".join(
        f"{s.first:,}" if s.first == s.last else f"{s.first:,} to {s.last:,}" for s in spans
    )


def _epochs(epochs: EpochSamples, unit: str) -> str:
    epoch_range, each = f"{epochs.first:,}", ""
    if epochs.last > epochs.first:
        epoch_range, each = f"{epoch_range} to {epochs.last:,}", " each"
    wrong = "" if epochs.samples == epochs.expected else "   <- differs"
    return f"{epoch_range}: {epochs.samples:,} of {epochs.expected:,} {unit}s{each}{wrong}"


def _witness_text(report: AuditReport) -> str:
    if not report.not_witnessed:
        return "this node saw every round committed"
    rounds = _rounds(report.not_witnessed)
    return f"this node did not see these rounds committed in its current incarnation: {rounds}"
